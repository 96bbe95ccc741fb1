"""Tests of quorum arithmetic, against brute force over all subsets of up to seven voters."""

from collections.abc import Iterator, Sequence
from itertools import combinations, product

import pytest

from raftsql.raft.membership import majority, quorum_value, vote_result

COUNTS = range(1, 8)


def majorities(voters: Sequence[int]) -> Iterator[frozenset[int]]:
    """Yield every subset that contains more than half of the voters."""
    for size in range(len(voters) + 1):
        for chosen in combinations(voters, size):
            if 2 * size > len(voters):
                yield frozenset(chosen)


@pytest.mark.parametrize("count", COUNTS)
def test_majority_is_smallest_size_above_half(count: int) -> None:
    assert majority(count) == min(len(chosen) for chosen in majorities(range(count)))


@pytest.mark.parametrize("count", COUNTS)
def test_majorities_always_overlap(count: int) -> None:
    quorums = list(majorities(range(count)))
    assert all(one & other for one in quorums for other in quorums)


@pytest.mark.parametrize("count", COUNTS)
def test_quorum_value_is_highest_reached_by_a_majority(count: int) -> None:
    quorums = list(majorities(range(count)))
    heights = range(4 if count <= 5 else 3)
    for values in product(heights, repeat=count):
        reached = max(min(values[voter] for voter in chosen) for chosen in quorums)
        assert quorum_value(values) == reached


def test_quorum_value_without_voters_is_zero() -> None:
    assert quorum_value([]) == 0


@pytest.mark.parametrize("count", COUNTS)
def test_vote_is_decided_when_outcome_cannot_change(count: int) -> None:
    quorums = list(majorities(range(count)))
    for votes in product((True, False, None), repeat=count):
        sure = any(all(votes[voter] is True for voter in chosen) for chosen in quorums)
        possible = any(all(votes[voter] is not False for voter in chosen) for chosen in quorums)
        assert vote_result(votes) is (True if sure else None if possible else False)


def test_vote_without_voters_is_lost() -> None:
    assert vote_result([]) is False
