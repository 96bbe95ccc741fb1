"""When a reader runs a query, and how long it keeps the read view."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any
from unittest.mock import patch

import apsw
import pytest

from raftsql.engine.queries.reader import FatalReadError, ReadConnection
from raftsql.reader import views
from raftsql.reader.jobs import StoreJob
from raftsql.reader.views import CACHE_IDLE_MS, GRACE_MS
from raftsql.replica.checkpoints.rules import LARGE_WAL_BYTES
from raftsql.replica.reads.protocol import MAX_STATUS_AGE_MS
from raftsql.sql.access import Access, Role, User
from raftsql.sql.commands import Consistency, ErrorCode, StatementOptions, Timeouts
from raftsql.sql.timeouts import MAX_SNAPSHOT_MS, UNCONTENDED_IDLE_MS
from raftsql_common import frames
from raftsql_common.spool import Spool
from tests.reader.harness import MAX_HELD, SLOW, Client, Harness

ENDLESS_ROWS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
THREE_PAGES = f"{ENDLESS_ROWS} LIMIT 25000"
TWO_ROWS = "VALUES (1), (2)"
PLENTY = 1 << 30


def at(level: Consistency, **options: Any) -> StatementOptions:
    return StatementOptions(consistency=level, **options)


# The status page.


def test_linearizable_read_under_the_lease_needs_nothing_from_the_node(harness: Harness) -> None:
    client = Client(harness)
    assert client[client.run()] == [[1]]
    assert not harness.asked


@pytest.mark.parametrize("doubt", ["lease", "unapplied", "stale page", "torn page", "repair"])
def test_reader_asks_the_node_in_any_doubt(harness: Harness, doubt: str) -> None:
    client = Client(harness)
    if doubt == "lease":
        harness.node.lease_until = harness.node.now + 1
    elif doubt == "unapplied":
        harness.node.log.committed = 1
    elif doubt == "repair":
        harness.replica.suspended = "a repair"
    harness.supervisor.publish()
    harness.node.now += MAX_STATUS_AGE_MS + 1 if doubt == "stale page" else 1
    if doubt == "torn page":
        harness.page._memory[0] ^= 1
    request = client.run()
    assert (client[request], len(harness.asked)) == (None, 1)
    harness.allow()
    assert client[request] == [[1]]


@pytest.mark.parametrize(
    ("fields", "asks"),
    [
        ({"options": at(Consistency.QUORUM)}, True),
        ({"options": at(Consistency.SESSION)}, False),
        ({"options": at(Consistency.SESSION), "token": 1}, True),
        ({"options": at(Consistency.STALE)}, False),
        ({"options": at(Consistency.STALE, max_staleness_ms=100)}, False),
        ({"options": at(Consistency.STALE, max_staleness_ms=99)}, True),
    ],
)
def test_consistency_level_decides_whether_to_ask(
    harness: Harness, fields: dict[str, Any], asks: bool
) -> None:
    client = Client(harness)
    harness.replica.reads.caught_up_at_ms = harness.node.now
    harness.advance(100)
    assert (client[client.run(**fields)] is None) is asks


def test_refusal_and_cancellation_end_the_wait_for_the_node(harness: Harness) -> None:
    client = Client(harness)
    request = client.run(options=at(Consistency.QUORUM))
    client.send(frames.Cancel(request))
    (read,) = harness.asked
    assert read.cancelled
    read.reply.rejected(ErrorCode.CANCELLED, "")
    harness.settle()
    assert client[request] is ErrorCode.CANCELLED


def test_page_reports_the_position_of_its_own_view(harness: Harness) -> None:
    client = Client(harness)
    harness.set_position(3)
    harness.node.log.applied, harness.node.log.committed = 3, 9
    harness.supervisor.publish()
    assert client.responses[client.run(options=at(Consistency.STALE))].index == 3


def test_view_that_is_newer_than_the_permissions_waits_for_them(harness: Harness) -> None:
    client = Client(harness)
    harness.writer.execute("CREATE TABLE secret AS SELECT 42")
    harness.set_position(1)
    harness.access = Access({"a": User(1, "a", b"", 0, Role.NONE)})
    request = client.run("SELECT * FROM secret", options=at(Consistency.STALE))
    assert [read.bookmark_index for read in harness.asked] == [1]
    harness.node.log.applied = 1
    harness.allow()
    assert client[request].error_code is ErrorCode.PERMISSION_DENIED


def test_query_waits_for_the_state_of_a_new_epoch(harness: Harness) -> None:
    client = Client(harness)
    harness.writer.execute("CREATE TABLE secret AS SELECT 42")
    harness.access = Access({"a": User(1, "a", b"", 0, Role.NONE)})
    harness.supervisor.publish()
    late, client.reader._inbox = client.reader._inbox, type(client.reader._inbox)()
    request = client.run("SELECT * FROM secret")
    assert client[request] is None
    client.reader._inbox = late
    client.reader.step()
    assert client[request].error_code is ErrorCode.PERMISSION_DENIED


@pytest.mark.parametrize("is_stored", [False, True])
def test_fetch_fails_only_if_its_own_table_was_revoked(harness: Harness, is_stored: bool) -> None:
    harness.writer.execute("CREATE TABLE a AS VALUES (1), (2); CREATE TABLE b AS VALUES (1), (2)")
    client = Client(harness)
    kept, revoked = (client.run(f"SELECT * FROM {table}", page_rows=1) for table in "ab")
    if is_stored:
        store(harness)
    harness.access = Access({"a": User(1, "a", b"", 0, Role.NONE, {"a": Role.READ})})
    harness.advance(1)
    assert client[client.fetch(kept)] == [[2]]
    assert client[client.fetch(revoked)].error_code is ErrorCode.PERMISSION_DENIED


def test_probe_has_no_response_while_the_node_is_silent(harness: Harness) -> None:
    client = Client(harness)
    harness.node.now += MAX_STATUS_AGE_MS + 1
    client.send(frames.Validate(7, "SELECT 1"))
    assert client[7] is None
    harness.advance(1)
    assert client[7] is not None


# Frames.


@pytest.mark.parametrize(
    ("sql", "fields"),
    [
        ("DELETE FROM t", {}),
        ("PRAGMA foreign_keys", {}),
        ("SELECT load_extension('x')", {}),
        (f"SELECT '{'x' * frames.MAX_QUERY_BYTES}'", {}),
        ("SELECT 1", {"transaction": 1, "begin": frames.Begin.IMMEDIATE}),
    ],
    ids=["write", "setting", "forbidden", "large", "lock"],
)
def test_other_requests_belong_on_the_main_stream(
    harness: Harness, sql: str, fields: dict[str, Any]
) -> None:
    client = Client(harness)
    assert client[client.run(sql, **fields)] is ErrorCode.WRONG_STREAM


@pytest.mark.parametrize("data", [b"\0\0\0\1\xc1", b"\x7f\0\0\0", frames.encode_message([5])])
def test_malformed_input_closes_only_its_stream(harness: Harness, data: bytes) -> None:
    harness.supervisor.configure(harness.supervisor.limits._replace(max_workers=2))
    hostile, neighbor = Client(harness), Client(harness)
    assert hostile.reader is neighbor.reader
    hostile.reader.receive(hostile.stream, data)
    assert hostile.is_closed
    assert neighbor[neighbor.run()] == [[1]]
    assert hostile.reader.core._memory.used == 0


def test_unexpected_error_fails_only_that_query(harness: Harness) -> None:
    client = Client(harness)
    with patch.object(ReadConnection, "first", side_effect=KeyError):
        assert client[client.run()].code == apsw.SQLITE_INTERNAL
    assert client[client.run()] == [[1]]


def test_corrupted_page_reaches_the_node(harness: Harness) -> None:
    client = Client(harness)
    with patch.object(ReadConnection, "first", side_effect=FatalReadError):
        assert client[client.run()] is ErrorCode.SHUTTING_DOWN
    harness.fail.assert_called_once()


# Deadlines and transactions.


def test_slow_query_does_not_hold_up_its_neighbors(harness: Harness) -> None:
    client = Client(harness)
    slow = client.run(SLOW)
    assert client[client.run()] == [[1]]
    assert client[slow] is None


def test_cancelled_query_is_not_run(harness: Harness) -> None:
    client = Client(harness)
    run = frames.Run(9, frames.Work.EXECUTE, frames.encode(frames.Statement(SLOW)))
    client.send(run, frames.Cancel(9))
    assert (client[9], client.reader.slow) == (ErrorCode.CANCELLED, [])


def test_query_behind_a_slow_one_in_its_transaction_times_out(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1, SLOW)
    late, patient = client.run(transaction=1, timeout_ms=5), client.run(transaction=1)
    harness.advance(10)
    assert (client[late], client[patient]) == (ErrorCode.TIMEOUT, None)
    harness.finish_slow(client.reader)
    assert client[patient] == [[1]]


def test_transaction_survives_interrupted_query(harness: Harness) -> None:
    client = Client(harness)
    client.send(frames.Cancel(slow := client.begin(1, SLOW)))
    assert client[slow] is ErrorCode.CANCELLED
    later = client.run(transaction=1)
    harness.finish_slow(client.reader)
    harness.advance(GRACE_MS)
    assert (client[later], harness.supervisor.kills) == ([[1]], 0)


def test_late_result_leaves_no_cursor_open(harness: Harness) -> None:
    client = Client(harness)
    client.reader.is_slow = lambda job: True
    late = client.run(TWO_ROWS, page_rows=1, timeout_ms=5)
    harness.advance(10)
    harness.finish_slow(client.reader)
    assert client[late] is ErrorCode.TIMEOUT
    assert client.reader.core.views.is_idle


def test_closed_stream_interrupts_only_its_own_queries(harness: Harness) -> None:
    harness.supervisor.configure(harness.supervisor.limits._replace(max_workers=2))
    gone, neighbor = Client(harness), Client(harness)
    gone.begin(1, SLOW)
    running = neighbor.run(SLOW)
    gone.reader.core.close(gone.stream)
    assert [job.is_answered for job in gone.reader.slow] == [True, False]
    for _ in range(2):
        harness.finish_slow(gone.reader)
    assert neighbor[running] == [["slow"]]
    assert gone.reader.core.views.is_idle


def test_idle_transaction_keeps_its_snapshot_until_the_wal_is_large(harness: Harness) -> None:
    harness.writer.execute("CREATE TABLE t AS SELECT 1")
    client = Client(harness)
    client.begin(1)
    fetching = client.begin(2, TWO_ROWS, page_rows=1)
    harness.writer.execute("INSERT INTO t VALUES (2)")
    harness.advance(CACHE_IDLE_MS + UNCONTENDED_IDLE_MS)
    assert not client.reader.core._connections._warm
    assert client[client.run("SELECT * FROM t", transaction=1)] == [[1]]
    harness.replica.io.machine.wal_bytes = LARGE_WAL_BYTES + 1
    harness.advance(UNCONTENDED_IDLE_MS + 1)
    assert client[client.run(transaction=1)] is ErrorCode.TRANSACTION_ABORTED
    assert client[client.fetch(fetching)] == [[2]]


def test_snapshot_has_a_maximum_age(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    harness.advance(MAX_SNAPSHOT_MS + 1)
    assert client[client.run(transaction=1)] is ErrorCode.TRANSACTION_TIMEOUT


def test_snapshots_stay_on_the_leader_and_results_outlive_it(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    result = client.run(TWO_ROWS, page_rows=1)
    harness.node.leader, harness.node.term = 2, 2
    harness.advance(1)
    assert client[client.run(transaction=1)] is ErrorCode.NOT_LEADER
    assert client[client.begin(2)] is ErrorCode.WRONG_STREAM
    assert client[client.fetch(result)] == [[2]]


def test_handover_learns_when_the_readers_transactions_have_ended(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    harness.replica.handovers.append("a handover")
    assert harness.supervisor.has_transactions(), "the reader has not reported yet"
    harness.settle()
    assert harness.supervisor.has_transactions()
    assert client[client.begin(2)] is ErrorCode.WRONG_STREAM
    client.roll_back(1)
    assert not harness.supervisor.has_transactions()


def test_too_many_results_in_a_transaction_is_no_reason_to_retry(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    for _ in range(views.MAX_CURSORS):
        client.run(TWO_ROWS, transaction=1, page_rows=1)
    assert client[client.run(transaction=1)] is ErrorCode.BAD_REQUEST


@pytest.mark.parametrize("seed", range(20))
def test_random_use_never_mixes_snapshots(harness: Harness, seed: int) -> None:
    """Each request gets one response, with the value from its transaction's first result."""
    rng = random.Random(seed)
    sql = "SELECT n FROM counter, (VALUES (1), (2), (3))"
    harness.writer.execute("CREATE TABLE counter(n); INSERT INTO counter VALUES (0)")
    clients = [Client(harness, user) for user in (1, 1, 1, 2, 3, 4)]
    for reader in harness.readers:
        reader.is_slow = lambda job: rng.random() < 0.3
    requests: list[tuple[Client, int, int]] = [(clients[0], clients[0].begin(1, sql), 1)]
    for owner in range(2, 400):
        client, earlier, transaction = rng.choice(requests[-12:])
        fields = {"page_rows": rng.choice([1, 9]), "timeout_ms": 900}
        other, reader = rng.choice(clients), rng.choice(harness.readers)
        match rng.randrange(16):
            case 0 | 1:
                requests.append((other, other.begin(owner, sql, **fields), owner))
            case 2:
                requests.append((other, other.run(sql, **fields), -owner))
            case 3 | 4 if transaction > 0:
                request = client.run(sql, transaction=transaction, **fields)
                requests.append((client, request, transaction))
            case 5 | 6 if getattr(client.responses.get(earlier), "cursor", 0):
                requests.append((client, client.fetch(earlier, **fields), transaction))
            case 7 if transaction > 0:
                client.roll_back(transaction)
            case 8:
                client.send(frames.Cancel(earlier))
            case 9:
                rng.choice([harness.supervisor.pause, harness.supervisor.resume])()
                harness.supervisor.store_results(each_bytes=PLENTY, total_bytes=PLENTY)
                harness.advance(rng.choice([1, 20]))
            case 10 if rng.random() < 0.2:
                harness.supervisor.evict("a read pause", spares_results=False)
            case _ if reader.slow:
                harness.writer.execute("UPDATE counter SET n = n + 1")
                harness.finish_slow(reader)
    harness.supervisor.resume()
    harness.advance(0)
    while busy := [reader for reader in harness.readers if reader.slow]:
        harness.finish_slow(busy[0])
    harness.advance(900)
    while busy := [reader for reader in harness.readers if reader.slow]:
        harness.finish_slow(busy[0])
    values: dict[int, set[int]] = {}
    for client, request, transaction in requests:
        assert client[request] is not None
        if isinstance(client[request], list):
            values.setdefault(transaction, set()).update(n for (n,) in client[request])
    assert {len(seen) for seen in values.values()} == {1}
    for client in clients:
        client.reader.core.close(client.stream)
    assert not any(reader.core.views._opened for reader in harness.readers)
    assert all(reader.core.views.is_idle for reader in harness.readers)


# Making room for a restart of the WAL.


def store(harness: Harness, each_bytes: int = PLENTY, total_bytes: int = PLENTY) -> None:
    harness.supervisor.check()
    harness.settle()
    harness.supervisor.store_results(each_bytes=each_bytes, total_bytes=total_bytes)
    harness.settle()
    harness.supervisor.check()
    harness.settle()


def holds_wal(harness: Harness) -> bool:
    harness.writer.execute("CREATE TABLE IF NOT EXISTS grows(x); INSERT INTO grows VALUES (1)")
    _, frames_in_wal, copied = harness.writer.execute("PRAGMA wal_checkpoint(PASSIVE)").get
    return bool(copied < frames_in_wal)


def assert_has_remaining_rows(client: Client, request: int) -> None:
    rows = []
    while client.responses[request].cursor:
        rows += client[request := client.fetch(request)]
    assert rows == [[i] for i in range(2, 25_001)]


def temporary_files(harness: Harness) -> list[str]:
    links = map(os.path.realpath, Path("/proc/self/fd").iterdir())
    directory = str(harness.path.parent.resolve())
    return [link for link in links if directory in link and "(deleted)" in link]


def test_finished_query_does_not_hold_the_wal(harness: Harness) -> None:
    client = Client(harness)
    client.run("SELECT * FROM sqlite_schema")
    assert not holds_wal(harness)


def test_read_pause_delays_only_new_views(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    harness.supervisor.pause()
    new = client.run()
    assert (client[client.run(transaction=1)], client[new]) == ([[1]], None)
    harness.supervisor.resume()
    harness.settle()
    assert client[new] == [[1]]


def test_eviction_ends_a_running_query_even_if_it_ignores_the_interrupt(harness: Harness) -> None:
    client = Client(harness)
    stuck = client.run(SLOW)
    harness.supervisor.evict("a read pause", spares_results=False)
    harness.settle()
    assert client[stuck] is ErrorCode.OVERLOADED
    harness.advance(GRACE_MS)
    assert client.reader.is_killed


def test_eviction_can_spare_a_result_that_the_node_has_not_heard_of(harness: Harness) -> None:
    client = Client(harness)
    result = client.run(TWO_ROWS, page_rows=1)
    assert not harness.supervisor.has_unstored_results
    harness.supervisor.evict("a read pause", spares_results=True)
    assert client[client.fetch(result)] == [[2]]


def test_stored_result_survives_eviction_of_its_neighbor_and_a_long_pause(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    result = client.run(THREE_PAGES, page_rows=1)
    store(harness)
    harness.supervisor.evict("a read pause", spares_results=True)
    assert client[client.run(transaction=1)] is ErrorCode.TRANSACTION_ABORTED
    assert not holds_wal(harness)
    harness.advance(5 * 3_600_000)
    assert_has_remaining_rows(client, result)
    assert client.reader.core.views.is_idle


def test_client_can_fetch_from_a_partly_stored_result(harness: Harness) -> None:
    client = Client(harness)
    result = client.run(THREE_PAGES, page_rows=1)
    store(harness, each_bytes=1)
    assert holds_wal(harness)
    assert_has_remaining_rows(client, result)


def test_results_of_a_transaction_are_stored_once_it_has_stopped_reading(harness: Harness) -> None:
    client = Client(harness)
    client.begin(1)
    results = [client.run(THREE_PAGES, transaction=1, page_rows=1) for _ in range(2)]
    store(harness)
    assert not temporary_files(harness)
    client.roll_back(1)
    store(harness)
    assert not holds_wal(harness)
    assert len(temporary_files(harness)) == len(results)
    for result in results:
        assert_has_remaining_rows(client, result)


def test_endless_results_use_only_their_users_share_until_closed(harness: Harness) -> None:
    greedy, other = Client(harness), Client(harness, user=2)
    endless = [greedy.run(ENDLESS_ROWS, page_rows=1) for _ in range(MAX_HELD // 2)]
    store(harness, total_bytes=1_000_000)
    assert 500_000 <= greedy.reader.handle.usage.stored_bytes < 600_000
    other.run(THREE_PAGES, page_rows=1)
    store(harness, total_bytes=1_000_000)
    assert not other.reader.handle.usage.has_unstored_results
    greedy.send(*(frames.Release(greedy.responses[request].cursor) for request in endless))
    assert len(temporary_files(harness)) == 1


def test_error_in_a_stored_row_follows_the_earlier_rows(harness: Harness) -> None:
    client = Client(harness)
    first = client.run(f"SELECT json(iif(i < 15000, 1, '{{')) FROM ({THREE_PAGES})", page_rows=1)
    store(harness)
    assert len(client[second := client.fetch(first)]) == 10_000
    assert "malformed JSON" in client[client.fetch(second)].message


def test_result_that_cannot_be_written_says_why(harness: Harness) -> None:
    client = Client(harness)
    result = client.run(THREE_PAGES, page_rows=1)
    with patch.object(Spool, "write", side_effect=OSError("No space left")):
        store(harness)
    assert "No space left" in client.responses[client.fetch(result)].message


def test_statement_timeout_limits_storing_a_page(harness: Harness) -> None:
    client = Client(harness)
    client.reader.is_slow = lambda job: isinstance(job, StoreJob)
    result = client.run(THREE_PAGES, page_rows=1, options=StatementOptions(timeouts=Timeouts(100)))
    store(harness)
    harness.advance(101)
    assert "statement timeout" in client.responses[client.fetch(result)].message
