"""Tests of one interactive transaction: isolation, conflicts, pipelined requests and errors."""

from typing import Any

import pytest

from raftsql.engine.queries.reader import RowPage
from raftsql.replica.checkpoints.rules import LARGE_WAL_BYTES
from raftsql.replica.requests import Read
from raftsql.replica.write_queue.scheduled_transaction import TransactionRequest
from raftsql.replica.write_queue.scheduler import MAX_READ_VIEW_AGE_MS, UNCONTENDED_IDLE_MS
from raftsql.sql.commands import ExecuteMany, encode
from raftsql_common.frames import decode_rows
from raftsql_common.stored_types import ErrorCode, Failed, Many, Statement
from tests.support.replica_harness import RecordingReply, ReplicaHarness, command
from tests.support.write_paths import BOTH_PATHS, only_path

pytestmark = BOTH_PATHS


def test_writes_are_visible_only_to_own_transaction(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    assert client.execute("INSERT INTO t (y) VALUES ('a')").done.last_insert_rowid == 1
    assert client.execute("SELECT y FROM t").done.rows == [["a"]]
    assert single_node.rows("SELECT y FROM t") == []
    client.commit()
    assert single_node.rows("SELECT y FROM t") == [["a"]]


def test_savepoints_and_returning_work_before_commit(single_node: ReplicaHarness) -> None:
    client = single_node.begin(immediate=True)
    client.execute("INSERT INTO t (y) VALUES ('a')")
    client.execute("SAVEPOINT s")
    assert client.execute("UPDATE t SET y = 'b' RETURNING y").done.rows == [["b"]]
    client.execute("ROLLBACK TO s")
    assert client.execute("SELECT y FROM t").done.rows == [["a"]]
    assert client.commit().done.changes == -1
    assert single_node.rows("SELECT y FROM t") == [["a"]]


def test_statement_error_leaves_transaction_open(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.execute("INSERT INTO t VALUES (1, 'a')")
    failed = client.execute("INSERT INTO t VALUES (1, 'b')").failed
    assert failed.error_code is ErrorCode.SQL
    client.execute("INSERT INTO t VALUES (2, 'c')")
    client.commit()
    assert single_node.rows("SELECT y FROM t") == [["a"], ["c"]]


def test_responses_carry_commit_index_as_bookmark(
    single_node: ReplicaHarness,
) -> None:
    single_node.wrote("INSERT INTO t VALUES (1, 'a')")
    seen = single_node.node.log.applied
    client = single_node.begin()
    rejected = client.execute("INSERT INTO t VALUES (1, 'b')")
    assert rejected.failed
    assert rejected.indexes == [seen]
    assert client.execute("SELECT y FROM t").indexes == [seen]


def test_lock_timeout_aborts_transaction(
    single_node: ReplicaHarness,
) -> None:
    holder, client = single_node.begin(immediate=True), single_node.begin()
    holder.execute("INSERT INTO t VALUES (1, 'a')")
    client.select("SELECT y FROM t")
    late = client.execute("INSERT INTO t VALUES (2, 'b')", deadline_ms=single_node.now + 10)
    single_node.advance(20)
    assert late.error_code is ErrorCode.TIMEOUT
    assert client.execute("SELECT 1").error_code is ErrorCode.TRANSACTION_ABORTED
    assert client.commit().error_code is ErrorCode.TRANSACTION_ABORTED


@only_path("slow")
def test_partly_read_result_suspends_idle_timeout(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
    (rest,) = client.select(endless).cursors
    assert rest is not None
    single_node.io.machine.wal_bytes = LARGE_WAL_BYTES + 1
    for _ in range(3):
        single_node.advance(UNCONTENDED_IDLE_MS // 2 + 1)
        page = single_node.io.readers.next_page(rest)
        assert isinstance(page, RowPage)
    rest.close()
    single_node.advance(UNCONTENDED_IDLE_MS)
    assert client.select("SELECT 1").rows == [[1]]
    single_node.advance(UNCONTENDED_IDLE_MS + 1)
    assert client.select("SELECT 1").error_code is ErrorCode.TRANSACTION_ABORTED


@only_path("slow")
def test_read_view_has_maximum_age(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    for _ in range(MAX_READ_VIEW_AGE_MS // UNCONTENDED_IDLE_MS):
        assert client.select("SELECT 1").rows == [[1]]
        single_node.advance(UNCONTENDED_IDLE_MS)
    assert client.select("SELECT 1").rows == [[1]]
    single_node.advance(1_000)
    assert client.select("SELECT 1").error_code is ErrorCode.TRANSACTION_TIMEOUT


def test_or_rollback_fails_later_statements_until_rollback(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.execute("INSERT INTO t VALUES (1, 'a')")
    assert client.execute("INSERT OR ROLLBACK INTO t VALUES (1, 'b')").failed
    assert "ROLLBACK" in client.execute("INSERT INTO t VALUES (3, 'c')").failed.message
    assert "ROLLBACK" in client.commit().failed.message
    client.rollback()
    assert single_node.rows("SELECT y FROM t") == []
    assert single_node.wrote("INSERT INTO t VALUES (4, 'd')").changes == 1


def test_deferred_foreign_key_fails_commit_and_leaves_transaction_open(
    single_node: ReplicaHarness,
) -> None:
    single_node.wrote("CREATE TABLE c (p REFERENCES t (x) DEFERRABLE INITIALLY DEFERRED)")
    client = single_node.begin()
    client.execute("INSERT INTO c VALUES (7)")
    assert "FOREIGN KEY" in client.commit().failed.message
    client.execute("INSERT INTO t VALUES (7, 'seven')")
    assert client.commit().done.changes == -1


def test_statement_pipelined_after_commit_is_rejected(single_node: ReplicaHarness) -> None:
    """A failed COMMIT can leave the transaction open.

    A client that pipelines a statement after COMMIT therefore can't know whether the statement
    would run inside the transaction.
    """
    single_node.wrote("CREATE TABLE c (p REFERENCES t (x) DEFERRABLE INITIALLY DEFERRED)")
    client = single_node.begin()
    client.execute("INSERT INTO c VALUES (7)")
    single_node.io.database_paused = True
    statement = client.execute("INSERT INTO t VALUES (8, 'eight')")
    failing = client.commit()
    behind = client.execute("INSERT INTO t VALUES (9, 'nine')")
    single_node.io.database_paused = False
    single_node.io.finish_jobs()
    assert statement.done.changes == 1
    assert behind.error_code is ErrorCode.BAD_REQUEST
    assert "FOREIGN KEY" in failing.failed.message
    assert client.execute("INSERT INTO t VALUES (7, 'seven')").done.changes == 1
    assert client.commit().done.changes == -1
    assert single_node.rows("SELECT x FROM t ORDER BY x") == [[7], [8]]


def test_reads_before_first_write_share_one_read_view(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    assert client.select("SELECT count(*) FROM t").rows == [[0]]
    single_node.wrote("INSERT INTO t (y) VALUES ('other')")
    assert client.select("SELECT count(*) FROM t").rows == [[0]]
    assert client.commit().done.changes == 0
    assert single_node.io.readers.holds == 0


def test_write_after_read_succeeds_without_concurrent_writes(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.select("SELECT count(*) FROM t")
    assert client.execute("INSERT INTO t (y) VALUES ('a')").done.changes == 1
    assert single_node.io.readers.holds == 0
    assert client.commit().done.changes == -1


COUNTING = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 25000)"


@pytest.mark.parametrize("ends", ["commit", "rollback"])
@pytest.mark.parametrize("writes", [True, False])
def test_paged_result_stays_readable_after_transaction_ends(
    single_node: ReplicaHarness, ends: str, writes: bool
) -> None:
    single_node.wrote("INSERT INTO t (y) VALUES ('old')")
    client = single_node.begin()
    reply = client.select(f"{COUNTING} SELECT i, y FROM n, t")
    (more,) = reply.cursors
    assert more is not None
    if writes:
        assert client.execute("UPDATE t SET y = 'new'").done.changes == 1
    page = single_node.io.readers.next_page(more)
    assert isinstance(page, RowPage)
    assert page.more is not None
    getattr(client, ends)()
    last = single_node.io.readers.next_page(page.more)
    assert isinstance(last, RowPage)
    assert decode_rows(last.rows)[-1] == [25_000, "old"]
    assert last.more is None
    assert single_node.io.readers.holds == 0


def test_changed_read_causes_serialization_failure(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.select("SELECT 1")
    client.select("SELECT count(*) FROM t")
    single_node.wrote("INSERT INTO t (y) VALUES ('other')")
    reply = client.execute("INSERT INTO t (y) VALUES ('a')")
    assert reply.error_code is ErrorCode.SERIALIZATION
    assert "SELECT count(*) FROM t" in reply.messages[0]
    assert "run_transaction" in reply.messages[0]
    assert client.execute("SELECT 1").error_code is ErrorCode.SERIALIZATION
    assert client.commit().error_code is ErrorCode.SERIALIZATION
    client.rollback()
    assert single_node.wrote("INSERT INTO t (y) VALUES ('free')").changes == 1
    assert single_node.io.readers.holds == 0


def test_unrelated_write_causes_no_conflict(single_node: ReplicaHarness) -> None:
    single_node.wrote("INSERT INTO t VALUES (1, 'mine'), (2, 'theirs')")
    client = single_node.begin()
    client.select("SELECT y FROM t WHERE x = 1")
    single_node.wrote("UPDATE t SET y = 'changed' WHERE x = 2")
    assert client.execute("UPDATE t SET y = 'saved' WHERE x = 1").done.changes == 1
    assert client.execute("SELECT y FROM t ORDER BY x").done.rows == [["saved"], ["changed"]]
    client.commit()
    assert single_node.rows("SELECT y FROM t ORDER BY x") == [["saved"], ["changed"]]
    assert single_node.io.readers.holds == 0


@pytest.mark.parametrize("theirs", [1, 2])
@only_path("inline")
def test_reads_are_validated_against_commit_in_flight(leader: ReplicaHarness, theirs: int) -> None:
    """The write lock is released while a commit is replicated, so the next lock holder sees rows
    that are not committed yet.
    """
    leader.wrote("INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    before, client = leader.begin(), leader.begin()
    client.select("SELECT y FROM t WHERE x = 1")
    before.execute(f"UPDATE t SET y = 'new' WHERE x = {theirs}")
    committing = before.commit()
    reply = client.execute("UPDATE t SET y = y || '!' WHERE x = 1")
    assert committing.response_count == 0
    if theirs == 1:
        assert reply.error_code is ErrorCode.SERIALIZATION
    else:
        assert reply.done.changes == 1
        client.commit()
    leader.settle()
    rows = [["new"], ["b"]] if theirs == 1 else [["a!"], ["new"]]
    assert leader.rows("SELECT y FROM t ORDER BY x") == rows


def test_savepoint_takes_lock_and_validates_reads(single_node: ReplicaHarness) -> None:
    single_node.wrote("INSERT INTO t VALUES (1, 'mine')")
    succeeding, failing = single_node.begin(), single_node.begin()
    succeeding.select("SELECT y FROM t WHERE x = 1")
    failing.select("SELECT count(*) FROM t")
    single_node.wrote("INSERT INTO t VALUES (2, 'theirs')")
    assert failing.execute("SAVEPOINT s").error_code is ErrorCode.SERIALIZATION
    succeeding.execute("SAVEPOINT s")
    assert succeeding.execute("DELETE FROM t").done.changes == 2
    succeeding.execute("ROLLBACK TO s")
    assert succeeding.execute("SELECT count(*) FROM t").done.rows == [[2]]
    assert succeeding.commit().done


@pytest.mark.parametrize(
    ("change", "holds"),
    [
        ("CREATE TABLE another (x)", True),
        ("CREATE INDEX i ON t (y)", True),
        ("ALTER TABLE t RENAME COLUMN y TO z", False),
        ("ALTER TABLE t ADD COLUMN z", False),
        ("DROP TABLE t", False),
    ],
)
def test_schema_change_conflicts_only_if_result_changes(
    single_node: ReplicaHarness, change: str, holds: bool
) -> None:
    single_node.wrote("INSERT INTO t VALUES (1, 'mine')")
    single_node.wrote("CREATE TABLE log (x)")
    client = single_node.begin()
    client.select("SELECT * FROM t")
    single_node.wrote(change)
    reply = client.execute("INSERT INTO log VALUES (1)")
    assert (reply.done.changes == 1) if holds else (reply.error_code is ErrorCode.SERIALIZATION)


@pytest.mark.parametrize("ends", ["rollback", "lose_leadership", "stop"])
def test_transaction_can_end_during_read_validation(leader: ReplicaHarness, ends: str) -> None:
    leader.wrote("INSERT INTO t VALUES (1, 'a'), (2, 'b')")
    client = leader.begin()
    client.select("SELECT y FROM t WHERE x = 1")
    leader.wrote("UPDATE t SET y = 'new' WHERE x = 2")
    leader.io.database_paused = True
    reply = client.execute("UPDATE t SET y = 'saved' WHERE x = 1")
    assert client.state == "opening"
    {
        "rollback": client.rollback,
        "lose_leadership": leader.lose_leadership,
        "stop": leader.replica.stop,
    }[ends]()
    leader.io.database_paused = False
    leader.io.finish_jobs()
    is_suspect = ends == "lose_leadership"
    expected = ErrorCode.OUTCOME_UNKNOWN if is_suspect else ErrorCode.TRANSACTION_ABORTED
    assert reply.error_code is expected
    assert leader.io.readers.holds == 0
    assert not leader.replica.scheduler.transactions
    assert leader.rows("SELECT y FROM t ORDER BY x") == [["a"], ["new"]]


def test_opening_session_causes_no_conflict(single_node: ReplicaHarness) -> None:
    """A client opens its session between its first read and its first write.

    The session's log entry must not count as a conflicting write.
    """
    client = single_node.begin()
    client.select("SELECT count(*) FROM t")
    single_node.session()
    assert client.execute("INSERT INTO t (y) VALUES ('a')").done.changes == 1


def test_proposed_write_causes_conflict(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.select("SELECT count(*) FROM t")
    leader.write("INSERT INTO t (y) VALUES ('other')")
    leader.pump()
    reply = client.execute("INSERT INTO t (y) VALUES ('a')")
    leader.settle()
    assert reply.error_code is ErrorCode.SERIALIZATION


@only_path("slow")
def test_immediate_takes_lock_even_for_read(single_node: ReplicaHarness) -> None:
    client = single_node.begin(immediate=True)
    assert client.select("SELECT count(*) FROM t").done.rows == [[0]]
    assert client.state == "idle"


def test_write_pipelined_after_read_waits_for_it(
    leader: ReplicaHarness,
) -> None:
    """The client sends the read and the write without waiting, and the requests complete in
    order.
    """
    client = leader.begin()
    reading, writing = RecordingReply(), RecordingReply()
    sql = Statement("SELECT count(*) FROM t")
    client.transaction.execute(TransactionRequest([sql], reading), Read(sql.sql, None, reading))
    insert = Statement("INSERT INTO t (y) VALUES ('a')")
    client.transaction.execute(TransactionRequest([insert], writing), None)
    leader.settle()
    assert reading.rows == [[0]]
    assert writing.done.changes == 1
    assert client.commit().response_count == 0
    leader.settle()
    assert leader.io.readers.holds == 0


def test_read_pipelined_after_write_sees_it(leader: ReplicaHarness) -> None:
    """The client pipelines a read, a write and a second read.

    The second read must not use the read view of the first read.
    """
    client = leader.begin()
    before, writing, after = RecordingReply(), RecordingReply(), RecordingReply()
    sql = Statement("SELECT count(*) FROM t")
    client.transaction.execute(TransactionRequest([sql], before), Read(sql.sql, None, before))
    insert = Statement("INSERT INTO t (y) VALUES ('a')")
    client.transaction.execute(TransactionRequest([insert], writing), None)
    client.transaction.execute(TransactionRequest([sql], after), Read(sql.sql, None, after))
    leader.settle()
    assert before.rows == [[0]]
    assert writing.done.changes == 1
    assert after.done.rows == [[1]]


def test_read_waiting_for_lock_can_be_cancelled(leader: ReplicaHarness) -> None:
    holder, waiting = leader.begin(), leader.begin(immediate=True)
    holder.execute("INSERT INTO t (y) VALUES ('a')")
    reply = RecordingReply()
    sql = Statement("SELECT count(*) FROM t")
    request = TransactionRequest([sql], reply)
    waiting.transaction.execute(request, Read(sql.sql, None, reply))
    assert waiting.state == "waiting"
    request.cancelled = True
    leader.advance(1)
    assert reply.error_code is ErrorCode.CANCELLED
    assert waiting.state == "aborted"


@only_path("slow")
def test_each_statement_responds_before_next_runs(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    single_node.io.database_paused = True
    reply = [client.execute(f"INSERT INTO t (y) VALUES ({n})") for n in range(3)]
    commit = client.commit()
    single_node.io.finish_jobs(2)
    assert [h.response_count for h in reply] == [1, 0, 0]
    single_node.io.finish_jobs()
    single_node.pump()
    single_node.io.finish_jobs()
    assert [h.done.last_insert_rowid for h in reply] == [1, 2, 3]
    assert commit.done.changes == -1


def test_rejects_statement_while_commit_is_in_flight(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.execute("INSERT INTO t (y) VALUES ('a')")
    commit = client.commit()
    assert (
        client.execute("INSERT INTO t (y) VALUES ('b')").error_code is ErrorCode.TRANSACTION_ABORTED
    )
    client.rollback()
    leader.settle()
    assert commit.done.changes == -1
    assert leader.rows("SELECT y FROM t") == [["a"]]


def test_second_commit_has_unknown_outcome(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.execute("INSERT INTO t (y) VALUES ('a')")
    first = client.commit()
    second = client.commit()
    assert second.error_code is ErrorCode.OUTCOME_UNKNOWN
    leader.settle()
    assert first.done.changes == -1


def test_second_commit_behind_running_statement_has_unknown_outcome(
    single_node: ReplicaHarness,
) -> None:
    client = single_node.begin()
    single_node.io.database_paused = True
    client.execute("INSERT INTO t (y) VALUES ('a')")
    first, second = client.commit(), client.commit()
    single_node.io.database_paused = False
    single_node.io.finish_jobs()
    single_node.pump()
    assert second.error_code is ErrorCode.OUTCOME_UNKNOWN
    assert first.done.changes == -1


def test_retried_commit_is_applied_once(leader: ReplicaHarness) -> None:
    """After a lost response, the client repeats the transaction with the same sequence number."""
    session = leader.session()
    for _ in range(2):
        client = leader.begin()
        client.execute("INSERT INTO t (y) VALUES ('once')")
        result = client.commit(session, 1)
        leader.settle()
        assert result.done.changes == -1
    assert leader.rows("SELECT y FROM t") == [["once"]]
    assert leader.wrote("INSERT INTO t (y) VALUES ('more')").changes == 1


def test_commit_with_unknown_session_writes_nothing(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.execute("INSERT INTO t (y) VALUES ('a')")
    result = client.commit(12345, 1)
    leader.settle()
    assert result.failed.error_code is ErrorCode.SESSION_UNKNOWN
    assert leader.rows("SELECT y FROM t") == []


def test_aborted_transaction_repeats_reason(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.execute("INSERT INTO t (y) VALUES ('a')")
    leader.lose_leadership()
    for reply in (client.execute("SELECT 1"), client.select("SELECT 1"), client.commit()):
        assert reply.error_code is ErrorCode.NOT_LEADER
        assert "lost leadership" in reply.messages[0]


@only_path("slow")
def test_empty_transaction_commits_without_log_entry(single_node: ReplicaHarness) -> None:
    last = single_node.node.log.last
    assert single_node.begin().commit().done.changes == 0
    assert single_node.begin(immediate=True).commit().done.changes == 0
    assert single_node.node.log.last == last
    assert not single_node.replica.scheduler.transactions


@only_path("slow")
def test_read_only_commit_with_lock_needs_majority(leader: ReplicaHarness) -> None:
    """Only a majority can confirm that no other leader has written in the meantime."""
    client = leader.begin(immediate=True)
    assert client.execute("SELECT count(*) FROM t").done.rows == [[0]]
    result = client.commit()
    assert result.response_count == 0
    leader.settle()
    assert result.done.changes == -1
    assert not leader.replica.scheduler.transactions


@pytest.mark.slow
def test_thousands_of_statements_can_wait_for_lock(single_node: ReplicaHarness) -> None:
    holder, client = single_node.begin(immediate=True), single_node.begin()
    holder.execute("INSERT INTO t (y) VALUES ('first')")
    waiting = [client.execute("INSERT INTO t (y) VALUES ('x')") for _ in range(3000)]
    holder.rollback()
    single_node.settle()
    assert all(reply.done.changes == 1 for reply in waiting)
    client.commit()
    assert single_node.rows("SELECT count(*) FROM t") == [[3000]]


def many(sql: str, *rows: list[Any]) -> ExecuteMany:
    body = Many(sql, list(rows))
    return ExecuteMany(body, encode(body))


def test_executemany_keeps_rows_before_failure(leader: ReplicaHarness) -> None:
    client = leader.begin()
    reply = RecordingReply()
    rows = many("INSERT INTO t VALUES (?, ?)", [1, "a"], [2, "b"], [1, "c"], [4, "d"])
    client.transaction.execute(TransactionRequest([rows], reply), None)
    leader.pump()
    assert (reply.failed.error_code, reply.failed.row) == (ErrorCode.SQL, 2)
    assert client.execute("SELECT y FROM t").done.rows == [["a"], ["b"]]
    committed = client.commit()
    leader.settle()
    assert committed.done
    last = leader.node.log.last.index
    (entry,) = leader.node.log.slice(last, last, max_bytes=1 << 20, max_entries=1)
    assert rows.body in entry.payload
    assert leader.rows("SELECT y FROM t") == [["a"], ["b"]]


@only_path("slow")
def test_multi_statement_request_sums_changes_or_fails(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    insert = "INSERT INTO t VALUES (1, 'a')"
    result = client.execute(insert, "INSERT INTO t VALUES (2, 'b')").done
    assert (result.changes, result.last_insert_rowid) == (2, 2)
    failed = client.execute("INSERT INTO t VALUES (3, 'c')", insert).failed
    assert isinstance(failed, Failed)


def test_multi_statement_request_is_atomic(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.execute("INSERT INTO t VALUES (1, 'a')")
    client.execute("INSERT INTO t VALUES (2, 'b')", "INSERT INTO t VALUES (1, 'again')")
    assert client.execute("SELECT x FROM t").done.rows == [[1]]
    client.commit()
    assert single_node.rows("SELECT x FROM t") == [[1]]


def test_rollback_does_not_move_clock_backward(single_node: ReplicaHarness) -> None:
    single_node.io.wall_ms = 5_000_000
    client = single_node.begin()
    client.execute("INSERT INTO t (y) VALUES (unixepoch())")
    client.rollback()
    single_node.io.wall_ms = 4_000_000
    single_node.wrote("INSERT INTO t (y) VALUES (unixepoch())")
    assert single_node.rows("SELECT y FROM t") == [[5_000]]


def test_stop_aborts_every_transaction(single_node: ReplicaHarness) -> None:
    client, waiting = single_node.begin(), single_node.begin()
    client.execute("INSERT INTO t (y) VALUES ('a')")
    reply = waiting.execute("INSERT INTO t (y) VALUES ('b')")
    single_node.replica.stop()
    assert reply.response_count == 1
    assert client.execute("SELECT 1").error_codes
    assert single_node.rows("SELECT y FROM t") == []


def test_reading_transaction_is_aborted_on_leadership_loss(leader: ReplicaHarness) -> None:
    client = leader.begin()
    client.select("SELECT count(*) FROM t")
    leader.lose_leadership()
    index = leader.node.log.last.index
    leader.replicate(command(index + 1, leader.node.term, "INSERT INTO t DEFAULT VALUES"))
    assert client.execute("INSERT INTO t (y) VALUES ('a')").error_code is ErrorCode.NOT_LEADER
    assert leader.io.readers.holds == 0


def test_stop_rejects_running_statement_and_new_transactions(single_node: ReplicaHarness) -> None:
    client = single_node.begin()
    client.execute("INSERT INTO t VALUES (1, 'a')")
    single_node.io.database_paused = True
    runs = client.execute("INSERT INTO t VALUES (2, 'b')")
    single_node.replica.stop()
    assert runs.error_code is ErrorCode.TRANSACTION_ABORTED
    assert (
        single_node.begin().execute("INSERT INTO t VALUES (3, 'c')").error_code
        is ErrorCode.SHUTTING_DOWN
    )
    single_node.io.finish_jobs()
    assert runs.response_count == 1
