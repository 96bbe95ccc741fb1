"""Tests of read sequence numbers, and of the lease that is derived from them."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.raft.read_index import ReadSequences


def test_sequence_numbers_start_at_one() -> None:
    sequences = ReadSequences()
    assert [sequences.send(now) for now in (5, 5, 9)] == [1, 2, 3]


def test_no_lease_before_acknowledgment() -> None:
    sequences = ReadSequences()
    sequences.send(0)
    assert not sequences.lease_valid(0, 100)


def test_lease_starts_at_send_time() -> None:
    sequences = ReadSequences()
    sequences.send(10)
    sequences.send(50)
    assert sequences.confirm(1)
    assert sequences.lease_valid(109, 100)
    assert not sequences.lease_valid(110, 100)
    assert sequences.confirm(2)
    assert sequences.lease_valid(149, 100)
    assert not sequences.lease_valid(150, 100)


def test_ignores_old_or_duplicate_acknowledgment() -> None:
    sequences = ReadSequences()
    sequences.send(10)
    sequences.send(50)
    assert sequences.confirm(2)
    assert not sequences.confirm(1)
    assert not sequences.confirm(2)
    assert sequences.confirmed_at == 50


def test_rejects_acknowledgment_of_unsent_number() -> None:
    with pytest.raises(AssertionError, match="never sent"):
        ReadSequences().confirm(1)


@given(
    steps=st.lists(
        st.one_of(
            st.tuples(st.just("wait"), st.integers(0, 50)),
            st.tuples(st.just("send"), st.just(0)),
            st.tuples(st.just("confirm"), st.integers(0, 12)),
        ),
        max_size=40,
    )
)
def test_lease_follows_latest_confirmed_number(steps: list[tuple[str, int]]) -> None:
    """Compare `ReadSequences` with a dictionary that holds the send time of each sequence
    number.
    """
    sequences, sent, newest, now = ReadSequences(), {0: -1000}, 0, 0
    for action, value in steps:
        match action:
            case "wait":
                now += value
            case "send":
                sent[sequences.send(now)] = now
            case "confirm":
                read_sequence = value % len(sent)
                assert sequences.confirm(read_sequence) is (read_sequence > newest)
                newest = max(newest, read_sequence)
        assert sequences.confirmed == newest
        assert sequences.lease_valid(now, 60) is (now < sent[newest] + 60)
