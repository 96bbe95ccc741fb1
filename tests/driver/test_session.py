"""The sequence numbers and the bookmark of a session, and the nodes that it knows."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_driver.session import AVOID_S, Routes, Session


def test_sequences_count_up_from_one() -> None:
    session = Session()
    assert [session.next_sequence(), session.next_sequence(), session.next_sequence()] == [1, 2, 3]


def test_the_floor_waits_for_the_oldest_open_write() -> None:
    session = Session()
    first, second = session.next_sequence(), session.next_sequence()
    session.settle(second)
    assert session.acknowledged == 0
    session.settle(first)
    assert session.acknowledged == 2


def test_the_handler_of_a_signal_may_write_while_a_write_is_settled() -> None:
    session = Session()

    class Interrupted(set[int]):
        def add(self, sequence: int) -> None:
            super().add(sequence)
            taken.append(session.next_sequence())

    taken: list[int] = []
    session._settled = Interrupted()
    first, second = session.next_sequence(), session.next_sequence()
    session.settle(second)
    session.settle(first)
    assert (taken, session.acknowledged) == ([3], 2)


def test_sessions_have_nonces_of_their_own() -> None:
    assert Session().nonce != Session().nonce


@given(st.permutations(range(1, 30)), st.integers(0, 29))
def test_everything_up_to_the_floor_is_settled_and_the_next_is_not(
    order: list[int], number: int
) -> None:
    session = Session()
    for _ in order:
        session.next_sequence()
    settled = set(order[:number])
    for sequence in order[:number]:
        session.settle(sequence)
    assert set(range(1, session.acknowledged + 1)) <= settled
    assert session.acknowledged + 1 not in settled


def routes() -> Routes:
    return Routes(["a:1", "b:2", "c:3"])


def test_the_first_node_is_home_until_it_fails() -> None:
    known = routes()
    assert known.writer(0.2) == "a:1"
    known.unreachable("a:1", now=0.0)
    assert known.writer(0.2) == "b:2"


def test_a_broken_leader_is_forgotten() -> None:
    known = routes()
    known.learned("c:3", [], now=0.0)
    assert known.writer(0.2) == "c:3"
    known.unreachable("c:3", now=0.0)
    assert known.writer(0.2) == "a:1"


def test_home_moves_past_nodes_that_just_failed() -> None:
    known = routes()
    known.unreachable("b:2", now=0.0)
    known.unreachable("a:1", now=0.1)
    assert known.home == "c:3"


def test_when_all_have_failed_they_are_asked_in_turn() -> None:
    known = routes()
    homes = []
    for _ in range(4):
        known.unreachable(known.home, now=0.0)
        homes.append(known.home)
    assert homes == ["b:2", "c:3", "a:1", "b:2"]


def test_a_rumour_about_a_node_that_just_failed_is_not_believed_for_a_moment() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.not_leader("a:1", "c:3", now=0.5)
    assert known.writer(0.5) == "b:2"
    known.not_leader("b:2", "c:3", now=0.5 + AVOID_S)
    assert known.writer(0.5 + AVOID_S) == "c:3"


def test_a_leader_that_came_back_is_found_without_another_word() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.learned("c:3", [], now=0.5)
    assert known.writer(0.5) == "a:1", "which passes it on"
    assert known.writer(AVOID_S) == "c:3"


def test_a_rumour_is_forgotten_when_its_leader_fails_again() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.learned("c:3", [], now=0.5)
    known.unreachable("c:3", now=0.6)
    assert known.writer(0.6 + AVOID_S) == "a:1"


def test_a_node_that_was_reached_again_is_believed_in_at_once() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.reached("c:3")
    known.learned("c:3", [], now=0.1)
    assert known.writer(0.2) == "c:3"


def test_members_that_the_url_does_not_name_are_used_too() -> None:
    known = Routes(["a:1"])
    known.learned("", ["a:1", "d:4"], now=0.0)
    known.unreachable("a:1", now=0.0)
    assert known.home == "d:4"


def test_a_node_that_does_not_lead_stays_home_for_weak_reads_when_it_knows_who_does() -> None:
    known = routes()
    known.not_leader("a:1", "b:2", now=0.0)
    assert (known.writer(0.2), known.home) == ("b:2", "a:1")


def test_a_lead_that_was_lost_without_a_successor_is_forgotten() -> None:
    known = routes()
    known.learned("b:2", [], now=0.0)
    known.not_leader("b:2", "", now=0.0)
    assert known.leader == ""


def test_who_knows_no_leader_is_not_believed_against_who_does() -> None:
    known = routes()
    known.learned("b:2", [], now=0.0)
    known.learned("", ["d:4"], now=0.0)
    known.stepped_down("c:3")
    assert known.writer(0.2) == "b:2"
    assert "d:4" in known.nodes
    known.stepped_down("b:2")
    assert known.writer(0.2) == "a:1"


@pytest.fixture
def hasty_threads() -> Iterator[None]:
    """Threads that interrupt each other wherever they can."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.long
@pytest.mark.usefixtures("hasty_threads")
def test_threads_lose_and_find_nodes_side_by_side() -> None:
    known = routes()

    def work(thread: int) -> None:
        for turn in range(20_000):
            now = turn * 0.4
            known.unreachable(known.nodes[(turn + thread) % 3], now)
            node = known.nodes[turn * thread % 3]
            known.reached(node)
            known.learned(node, [], now)
            assert known.writer(now) in known.nodes

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(work, range(4))) == [None] * 4
