"""Session sequence numbers, bookmarks and request routing."""

import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_common.request_options import MAX_NUMBER
from raftsql_common.stored_types import SEQUENCE_MASK, TAG_SHIFT
from raftsql_driver.failover.session import AVOID_S, MAX_WRITES, Routes, WriteSession


def test_sequences_count_up_from_one() -> None:
    session = WriteSession()
    sequences = [session.next_sequence() for _ in range(50)]
    assert [sequence & SEQUENCE_MASK for sequence in sequences] == list(range(1, 51))
    assert len({sequence >> TAG_SHIFT for sequence in sequences}) > 40
    assert max(sequences) <= MAX_NUMBER


def test_session_is_replaced_before_its_numbers_reach_the_tag() -> None:
    session = WriteSession(number=7, acknowledged=MAX_WRITES - 1, _last=MAX_WRITES - 1)
    assert session.is_ready(0)
    session.acknowledge(session.next_sequence())
    assert not session.is_ready(0)


def test_floor_stops_at_oldest_pending_write() -> None:
    session = WriteSession()
    first, second = session.next_sequence(), session.next_sequence()
    session.acknowledge(second)
    assert session.acknowledged == 0
    session.acknowledge(first)
    assert session.acknowledged == 2


def test_signal_handler_can_write_while_write_is_finished() -> None:
    session = WriteSession()

    class Interrupted(set[int]):
        def add(self, sequence: int) -> None:
            super().add(sequence)
            taken.append(session.next_sequence() & SEQUENCE_MASK)

    taken: list[int] = []
    session._finished = Interrupted()
    first, second = session.next_sequence(), session.next_sequence()
    session.acknowledge(second)
    session.acknowledge(first)
    assert (taken, session.acknowledged) == ([3], 2)


def test_sessions_have_unique_nonces() -> None:
    assert WriteSession().choose_nonce() != WriteSession().choose_nonce()


@given(st.permutations(range(1, 30)), st.integers(0, 29))
def test_floor_is_end_of_finished_prefix(order: list[int], number: int) -> None:
    session = WriteSession()
    for _ in order:
        session.next_sequence()
    finished = set(order[:number])
    for sequence in order[:number]:
        session.acknowledge(sequence)
    assert set(range(1, session.acknowledged + 1)) <= finished
    assert session.acknowledged + 1 not in finished


def routes() -> Routes:
    return Routes(["a:1", "b:2", "c:3"])


def test_first_node_is_home_until_it_fails() -> None:
    known = routes()
    assert known.write_node(0.2) == "a:1"
    known.unreachable("a:1", now=0.0)
    assert known.write_node(0.2) == "b:2"


def test_failed_leader_is_forgotten() -> None:
    known = routes()
    known.record_leader("c:3", [], now=0.0)
    assert known.write_node(0.2) == "c:3"
    known.unreachable("c:3", now=0.0)
    assert known.write_node(0.2) == "a:1"


def test_home_skips_recently_failed_nodes() -> None:
    known = routes()
    known.unreachable("b:2", now=0.0)
    known.unreachable("a:1", now=0.1)
    assert known.home == "c:3"


def test_nodes_are_tried_in_rotation_when_all_failed() -> None:
    known = routes()
    homes = []
    for _ in range(4):
        known.unreachable(known.home, now=0.0)
        homes.append(known.home)
    assert homes == ["b:2", "c:3", "a:1", "b:2"]


def test_leader_hint_for_recently_failed_node_is_deferred() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.not_leader("a:1", "c:3", now=0.5)
    assert known.write_node(0.5) == "b:2"
    known.not_leader("b:2", "c:3", now=0.5 + AVOID_S)
    assert known.write_node(0.5 + AVOID_S) == "c:3"


def test_deferred_leader_hint_is_used_later() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.record_leader("c:3", [], now=0.5)
    assert known.write_node(0.5) == "a:1", "this node forwards the write to the leader"
    assert known.write_node(AVOID_S) == "c:3"


def test_leader_hint_is_dropped_if_leader_fails_again() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.record_leader("c:3", [], now=0.5)
    known.unreachable("c:3", now=0.6)
    assert known.write_node(0.6 + AVOID_S) == "a:1"


def test_leader_hint_for_reconnected_node_is_used_immediately() -> None:
    known = routes()
    known.unreachable("c:3", now=0.0)
    known.reached("c:3")
    known.record_leader("c:3", [], now=0.1)
    assert known.write_node(0.2) == "c:3"


def test_uses_members_missing_from_url() -> None:
    known = Routes(["a:1"])
    known.record_leader("", ["a:1", "d:4"], now=0.0)
    known.unreachable("a:1", now=0.0)
    assert known.home == "d:4"


def test_follower_that_knows_leader_stays_home_for_weak_reads() -> None:
    known = routes()
    known.not_leader("a:1", "b:2", now=0.0)
    assert (known.write_node(0.2), known.home) == ("b:2", "a:1")


def test_leader_that_steps_down_is_forgotten() -> None:
    known = routes()
    known.record_leader("b:2", [], now=0.0)
    known.not_leader("b:2", "", now=0.0)
    assert known.leader == ""


def test_session_reads_leave_a_node_without_a_leader() -> None:
    known = routes()
    known.record_leader("c:3", [], now=0.0)
    known.not_leader("a:1", "", now=0.0)
    assert (known.write_node(0.2), known.home) == ("c:3", "b:2")


def test_node_without_leader_does_not_override_known_leader() -> None:
    known = routes()
    known.record_leader("b:2", [], now=0.0)
    known.record_leader("", ["d:4"], now=0.0)
    known.stepped_down("c:3")
    assert known.write_node(0.2) == "b:2"
    assert "d:4" in known.nodes
    known.stepped_down("b:2")
    assert known.write_node(0.2) == "a:1"


@pytest.fixture
def frequent_thread_switches() -> Iterator[None]:
    """Make the interpreter switch threads as often as possible."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.mark.slow
@pytest.mark.usefixtures("frequent_thread_switches")
def test_routes_are_thread_safe() -> None:
    known = routes()

    def work(thread: int) -> None:
        for turn in range(20_000):
            now = turn * 0.4
            known.unreachable(known.nodes[(turn + thread) % 3], now)
            node = known.nodes[turn * thread % 3]
            known.reached(node)
            known.record_leader(node, [], now)
            assert known.write_node(now) in known.nodes

    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(work, range(4))) == [None] * 4
