"""How a node divides its limits among readers, and what it does when one fails."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import apsw
import pytest

from raftsql.auth.authenticator import AuthError
from raftsql.engine.queries.reader import ReadBusy
from raftsql.reader.jobs import Obstacle
from raftsql.reader.views import GRACE_MS, SLOW_MS
from raftsql.replica.reads.supervisor import CHECK_MS, IDLE_MS, MAX_MISSED_CHECKS
from raftsql.replica.requests import RequestError
from raftsql.sql.access import Access
from raftsql.sql.commands import ErrorCode
from tests.reader.harness import MAX_HELD, SLOW, USERS, Client, Harness, RelayedClient

TWO_ROWS = "VALUES (1), (2)"


def configure(harness: Harness, **limits: Any) -> None:
    harness.supervisor.configure(harness.supervisor.limits._replace(**limits))


# Permits.


def test_one_user_cannot_occupy_every_permit(harness: Harness) -> None:
    greedy = RelayedClient(harness)
    for _ in range(10):
        greedy.run(SLOW)
    assert len(harness.readers) == 2
    other = RelayedClient(harness, user=2)
    assert other[other.run()] == [[1]]


def test_cluster_without_users_can_use_every_permit(harness: Harness) -> None:
    harness.access = Access()
    client = RelayedClient(harness, user=0)
    for _ in range(10):
        client.run(SLOW)
    assert [bool(reader.slow) for reader in harness.readers] == [True] * 4


def test_slow_query_leaves_its_user_and_one_other_a_reader(harness: Harness) -> None:
    configure(harness, max_workers=2)
    busy, neighbor, other = Client(harness), Client(harness), Client(harness, user=2)
    busy.run(SLOW)
    assert neighbor[neighbor.run()] == other[other.run()] == [[1]]


def test_users_take_turns_at_a_permit(harness: Harness) -> None:
    configure(harness, max_workers=1)
    first, second, third = (Client(harness, user) for user in (1, 2, 3))
    first.run(SLOW)
    waiting, late = second.run(SLOW), third.run(timeout_ms=50)
    harness.advance(51)
    assert (second.reader.slow, third[late]) == ([], ErrorCode.TIMEOUT)
    harness.finish_slow(first.reader)
    again = first.run()
    assert first[again] is None
    harness.advance(51)
    harness.finish_slow(second.reader)
    assert (second[waiting], first[again]) == ([["slow"]], [[1]])


def test_new_work_avoids_a_reader_with_a_slow_query(harness: Harness) -> None:
    configure(harness, max_workers=16, cores=1)
    busy, *others = (Client(harness) for _ in range(2))
    busy.run(SLOW)
    harness.advance(SLOW_MS + 1)
    others += [Client(harness) for _ in range(3)]
    assert busy.reader not in {client.reader for client in others}
    assert len(harness.readers) == 2


# Read views.


def test_transactions_of_one_user_do_not_lock_out_others(harness: Harness) -> None:
    greedy, other = Client(harness), Client(harness, user=2)
    requests = [greedy.begin(number) for number in range(1, MAX_HELD + 1)]
    assert other[other.begin(1)] == [[1]]
    assert [greedy[request] for request in requests[MAX_HELD // 2 :]] == [None] * (MAX_HELD // 2)
    harness.advance(CHECK_MS)
    supervisor = harness.supervisor
    assert (supervisor.held_views, supervisor.waiting_views) == (MAX_HELD // 2 + 1, MAX_HELD // 2)


def test_reads_at_the_limit_wait_in_order(harness: Harness) -> None:
    client = Client(harness)
    opened = list(range(1, MAX_HELD // 2 + 1))
    for number in opened:
        client.begin(number)
    first, late = client.begin(101), client.begin(102, timeout_ms=5)
    paged, small = client.run(TWO_ROWS, page_rows=1), client.run()
    last = client.begin(103)
    assert client[small] == [[1]], "a single page needs no slot"
    harness.advance(10)
    assert "too many read transactions" in client.responses[late].message
    waiting = [first, paged, last]
    while waiting:
        assert [client[request] for request in waiting] == [None] * len(waiting)
        client.roll_back(opened.pop())
        assert client[waiting.pop(0)] == [[1]]


def test_views_move_to_the_reader_that_needs_them(harness: Harness) -> None:
    first, second = Client(harness), Client(harness)
    for number in range(1, MAX_HELD // 2 + 1):
        first.begin(number)
    waiting = second.begin(1)
    assert second[waiting] is None
    first.roll_back(1)
    assert second[waiting] == [[1]]


# Memory.


def open_result(harness: Harness, user: int, held_mb: int, cached_mb: int = 0) -> Client:
    client = Client(harness, user)
    client.reader.memory = held_mb << 20, cached_mb << 20
    harness.advance(1)
    assert client[client.run(TWO_ROWS, page_rows=1)] == [[1]]
    return client


def test_user_with_most_memory_loses_largest_result(harness: Harness) -> None:
    configure(harness, max_memory_bytes=300 << 20)
    clients = [open_result(harness, *held) for held in ((2, 150), (1, 90), (1, 70))]
    assert not any(client.is_closed for client in clients), "each permit covers its reader"
    configure(harness, max_workers=1)
    open_result(harness, 3, 1)
    assert [client.is_closed for client in clients] == [False, True, False]


def test_oldest_caches_give_way_to_open_result(harness: Harness) -> None:
    configure(harness, max_workers=1, max_memory_bytes=256 << 20)
    sizes = (1, 20), (1, 20), (1, 20), (200, 0), (1, 0)
    dropped = []
    for user, size in enumerate(sizes, 1):
        connections = open_result(harness, user, *size).reader.core._connections
        dropped.append(Mock(wraps=connections.drop_caches))
        connections.drop_caches = dropped[-1]  # type: ignore[method-assign]
    assert [drop.called for drop in dropped] == [True, True, False, False, False]
    assert len(harness.live) == len(sizes)


def test_idle_readers_give_way_to_other_users(harness: Harness) -> None:
    configure(harness, max_memory_bytes=64 << 20)
    busy = open_result(harness, 1, 1)
    for user in range(2, 9):
        client = Client(harness, user)
        assert client[client.run()] == [[1]]
        harness.advance(CHECK_MS)
    assert len(harness.live) == 4
    assert not busy.is_closed


def test_idle_reader_is_reused_and_then_exits(harness: Harness) -> None:
    direct, relayed = Client(harness), RelayedClient(harness)
    for _ in range(3):
        direct.run()
        relayed.run()
    assert len(harness.readers) == 1
    for ms in (CHECK_MS, CHECK_MS, IDLE_MS):
        assert not direct.is_closed
        harness.advance(ms)
    assert (harness.live, direct.is_closed, harness.quotas.used) == ([], True, 0)
    assert harness.supervisor.kills == 0


# Failures.


def test_stuck_query_gets_its_error_first_and_then_costs_only_its_reader(harness: Harness) -> None:
    stuck, other = Client(harness), Client(harness, user=2)
    result = other.run(TWO_ROWS, page_rows=1)
    request = stuck.run(SLOW, timeout_ms=5)
    harness.advance(10)
    assert (stuck[request], stuck.is_closed) == (ErrorCode.TIMEOUT, False)
    harness.advance(GRACE_MS)
    assert (stuck.is_closed, harness.supervisor.kills) == (True, 1)
    assert other[other.fetch(result)] == [[2]]


def test_silent_reader_is_avoided_and_then_killed(harness: Harness) -> None:
    client = RelayedClient(harness)
    client.run()
    (frozen,) = harness.readers
    frozen.is_frozen = True
    for _ in range(MAX_MISSED_CHECKS):
        harness.advance(CHECK_MS)
    assert (client[client.run()], frozen.is_killed) == ([[1]], False)
    harness.advance(CHECK_MS)
    assert frozen.is_killed


def test_crash_is_final_only_for_a_query_that_ran_alone(harness: Harness) -> None:
    client = RelayedClient(harness)
    first = client.run(SLOW)
    harness.readers[0].exit(crashed=True)
    second = client.run(SLOW, alone=True)
    harness.readers[1].exit(crashed=True)
    replaced = client.run(SLOW, alone=True)
    harness.readers[2].exit(crashed=False)
    harness.settle()
    assert client[first] is client[replaced] is ErrorCode.READER_LOST
    assert client[second].code == apsw.SQLITE_ABORT


def test_query_that_runs_again_does_not_wait_behind_the_cause(harness: Harness) -> None:
    configure(harness, max_workers=2)
    client = RelayedClient(harness)
    for _ in range(2):
        client.run(SLOW, alone=True)
    innocent = client.run(alone=True)
    assert client[innocent] is None
    harness.advance(SLOW_MS + 1)
    assert client[innocent] is ErrorCode.READER_LOST


def test_lack_of_memory_is_final_only_without_company(harness: Harness) -> None:
    client = Client(harness)
    first, second = client.run(SLOW), client.run(SLOW)
    for _ in range(2):
        harness.finish_slow(client.reader, Obstacle.OUT_OF_MEMORY)
    assert client[first] is client[second] is ErrorCode.READER_LOST
    lone = client.run(SLOW)
    harness.finish_slow(client.reader, Obstacle.OUT_OF_MEMORY)
    assert client[lone].code == apsw.SQLITE_NOMEM
    assert client[client.run()] == [[1]]


def test_reader_that_cannot_start_is_a_reason_to_retry(harness: Harness) -> None:
    client = RelayedClient(harness)
    start, harness.supervisor._start_process = harness._start, Mock(side_effect=ReadBusy)
    with pytest.raises(RequestError) as rejected:
        client.run()
    assert rejected.value.error_code is ErrorCode.OVERLOADED

    def start_frozen(handle: Any) -> Any:
        reader = start(handle)
        reader.is_frozen = True
        return reader

    harness.supervisor._start_process = start_frozen
    request = client.run(alone=True)
    harness.readers[0].exit(crashed=True)
    harness.settle()
    assert client[request] is ErrorCode.OVERLOADED


def test_removed_user_loses_readers_and_changed_password_loses_streams(harness: Harness) -> None:
    configure(harness, max_workers=2)
    removed, outdated, current = Client(harness, user=2), Client(harness), Client(harness)
    outdated.identity.check.side_effect = AuthError("the password has changed")
    harness.access = Access({"a": USERS.users["a"]})
    harness.supervisor.publish()
    harness.settle()
    assert (removed.reader.is_killed, outdated.is_closed) == (True, True)
    assert current[current.run()] == [[1]]


def test_first_user_ends_the_anonymous_readers(harness: Harness) -> None:
    harness.access = Access()
    anonymous = Client(harness, user=0)
    harness.access = USERS
    harness.supervisor.publish()
    assert anonymous.reader.is_killed


def test_drain_closes_each_socket_once_it_is_idle(harness: Harness) -> None:
    configure(harness, max_workers=2)
    idle, fetching = Client(harness), Client(harness)
    result = fetching.run(TWO_ROWS, page_rows=1)
    harness.supervisor.drain()
    harness.settle()
    assert (idle.is_closed, fetching[fetching.run()]) == (True, ErrorCode.WRONG_STREAM)
    assert fetching[fetching.fetch(result)] == [[2]]
    harness.advance(1)
    assert not harness.live


def test_stop_rejects_every_query(harness: Harness) -> None:
    client = RelayedClient(harness)
    requests = [client.run(SLOW) for _ in range(4)]
    harness.supervisor.stop()
    harness.settle()
    assert {client[request] for request in requests} == {ErrorCode.SHUTTING_DOWN}


def test_queries_on_a_socket_keep_a_follower_current(harness: Harness) -> None:
    client = Client(harness)
    harness.advance(CHECK_MS)
    harness.node.expect_readers.assert_not_called()
    client.run()
    harness.advance(CHECK_MS)
    harness.node.expect_readers.assert_called_once()
