"""Tests of how a stream handles each client frame, and of its cleanup after a disconnect."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import apsw
import msgspec
import pytest

from raftsql.auth.authenticator import Caller
from raftsql.engine.statements import runner
from raftsql.engine.writes import reservations, sessions, uncommitted
from raftsql.raft.log import Log
from raftsql.raft.messages import Position
from raftsql.replica.database import Database
from raftsql.replica.requests import RequestError
from raftsql.replica.write_queue.claims import RESERVATION_MS, is_superseded
from raftsql.session import client_stream, responses
from raftsql.session.forwarding import ForwardingNode
from raftsql.session.identity import StreamIdentity
from raftsql.sql.access import Access, Role, User
from raftsql.sql.timeouts import DEFAULT_TIMEOUTS, MAX_TIMEOUT_MS
from raftsql_common import frames
from raftsql_common.frames import (
    Begin,
    Cancel,
    Commit,
    ErrorResponse,
    Fetch,
    OpenWriteSession,
    Release,
    Rollback,
    Run,
    Validate,
    decode_client_frames,
    encode,
)
from raftsql_common.request_options import Consistency, StatementOptions, Timeouts
from raftsql_common.stored_types import (
    Done,
    ErrorCode,
    Failed,
    Many,
    Statement,
    Work,
    WriteSessionOpened,
)
from tests.replica.reads.test_reads import reply_to_reads
from tests.session.stream_harness import StreamHarness, decode_response, single_node_stage
from tests.support.replica_harness import ReplicaHarness, command

NUMBERS = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 25000)"


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[StreamHarness]:
    stage = single_node_stage(tmp_path)
    yield StreamHarness(stage)
    stage.io.close()


@pytest.fixture
def follower(tmp_path: Path) -> Iterator[StreamHarness]:
    stage = ReplicaHarness(tmp_path, 3).lead()
    stage.lose_leadership(leader=3)
    harness = StreamHarness(stage)
    harness.service.leader = "n3:1"
    yield harness
    stage.io.close()


def test_write_then_read(harness: StreamHarness) -> None:
    assert harness.execute("INSERT INTO t (y) VALUES (?)", "a") == Done(1, 1)
    assert harness.execute("SELECT y FROM t") == [["a"]]


def test_vacuum_may_use_disk_reserve(harness: StreamHarness) -> None:
    harness.service.replica_loop.disk_space.cluster_is_low = True
    harness.stream.receive([harness.run("VACUUM")])
    assert len(harness.stage.replica.writes) == 1
    harness.stage.replica.writes.queued.clear()
    rejected = harness.execute("REINDEX")
    assert isinstance(rejected, Failed)
    assert rejected.code == apsw.SQLITE_FULL


@pytest.mark.parametrize(
    ("sql", "result"), [("DELETE FROM t WHERE y IN old", Done), ("UPDATE t SET y = 1", Failed)]
)
def test_statement_after_with_decides_about_disk_reserve(
    harness: StreamHarness, sql: str, result: type
) -> None:
    harness.service.replica_loop.disk_space.cluster_is_low = True
    assert isinstance(harness.execute(f"WITH old AS (SELECT 'DELETE') {sql}"), result)


def test_executemany_and_script(harness: StreamHarness) -> None:
    many = Run(1, Work.MANY, encode(Many("INSERT INTO t (y) VALUES (?)", [[1], [2]])))
    assert decode_response(harness.request(many)) == Done(2, 2, counted=(1, 2))
    script = [Statement("INSERT INTO t (y) VALUES (3); DELETE FROM t WHERE y = 1")]
    assert decode_response(harness.request(Run(2, Work.SCRIPT, encode(script)))) == Done(
        2, 3, counted=(1, 2)
    )
    assert harness.execute("SELECT y FROM t") == [[2], [3]]


@pytest.mark.parametrize("has_reservation", [False, True])
def test_leader_does_not_decode_an_admitted_write_again(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch, has_reservation: bool
) -> None:
    harness.execute("CREATE TABLE other (a)")
    if has_reservation:
        harness.execute("INSERT INTO t (y) VALUES (1)", transaction=1, begin=Begin.CONCURRENT)
    assert bool(harness.stage.io.machine.uncommitted.reservations.tables) is has_reservation
    for module in (runner, uncommitted, reservations):
        for name in ("decode_statement", "decode_many"):
            monkeypatch.setattr(module, name, None, raising=False)
    insert = "INSERT INTO other VALUES (?)"
    assert harness.execute(insert + ", (?)" * 499, *range(500)).changes == 500
    many = Run(harness.next_id(), Work.MANY, encode(Many(insert, [[1], [b"2"]])))
    assert decode_response(harness.request(many)).changes == 2


def test_settings_come_from_each_request(harness: StreamHarness) -> None:
    assert harness.execute("PRAGMA foreign_keys = OFF") == Done(0, 0)
    response = harness.execute("PRAGMA foreign_keys", options=StatementOptions(settings=0))
    assert isinstance(response, Done)
    assert response.rows == [[0]]


def test_empty_statement_does_nothing(harness: StreamHarness) -> None:
    assert harness.execute(" -- nothing") == Done(0, 0)


@pytest.mark.parametrize("text", ["COMMIT", "ROLLBACK", "SAVEPOINT s", "BEGIN"])
def test_rejects_transaction_control_outside_transaction(harness: StreamHarness, text: str) -> None:
    response = harness.execute(text)
    assert isinstance(response, Failed)
    assert "transaction" in response.message


def test_transaction_from_begin_to_commit(harness: StreamHarness) -> None:
    inside: dict[str, Any] = {"transaction": 4, "begin": Begin.DEFERRED}
    assert harness.execute("BEGIN", **inside) == Done(0, 0)
    assert harness.execute("INSERT INTO t (y) VALUES (1)", **inside) == Done(1, 1)
    harness.stage.advance(100)
    assert harness.execute("COMMIT", transaction=4) == Done(-1, 0)
    assert harness.execute("SELECT y FROM t") == [[1]]
    late = harness.execute("SELECT 1", transaction=4)
    assert isinstance(late, ErrorResponse)
    assert late.error_code == ErrorCode.TRANSACTION_ABORTED


def test_begin_immediate_waits_for_write_lock(harness: StreamHarness) -> None:
    inside: dict[str, Any] = {"begin": Begin.IMMEDIATE}
    assert harness.execute("BEGIN IMMEDIATE", transaction=4, **inside) == Done(0, 0)
    second = harness.run("BEGIN IMMEDIATE", transaction=5, **inside)
    assert harness.send(second) == []
    assert harness.execute("INSERT INTO t (y) VALUES (1)", transaction=4) == Done(1, 1)
    commit = frames.Commit(harness.next_id(), 4)
    assert {response.id for response in harness.send(commit)} == {second.id, commit.id}
    assert harness.execute("SELECT y FROM t", transaction=5).rows == [[1]]


def test_lock_request_does_not_reopen_lost_transaction(harness: StreamHarness) -> None:
    response = harness.request(harness.run("BEGIN IMMEDIATE", transaction=4, begin=Begin.LOCK))
    assert isinstance(response, ErrorResponse)
    assert response.error_code == ErrorCode.TRANSACTION_ABORTED


def test_script_does_not_end_enclosing_transaction(harness: StreamHarness) -> None:
    script = [Statement("BEGIN; INSERT INTO t (y) VALUES (1); COMMIT")]
    run = Run(1, Work.SCRIPT, encode(script), transaction=4, begin=Begin.IMMEDIATE)
    assert decode_response(harness.request(run)) == Done(1, 1)
    assert harness.stage.rows("SELECT y FROM t") == []
    harness.send(Rollback(2, 4))
    assert harness.stage.rows("SELECT y FROM t") == []


def test_statement_is_not_executed_after_its_max_term(harness: StreamHarness) -> None:
    opened = decode_response(harness.request(OpenWriteSession(1, b"nonce", 60_000)))
    assert isinstance(opened, WriteSessionOpened)
    term = harness.stage.node.term

    def insert(**fields: Any) -> Any:
        return harness.execute("INSERT INTO t (y) VALUES (1)", session=opened.session, **fields)

    applied = insert(sequence=1, max_term=term)
    assert isinstance(applied, Done)
    assert insert(sequence=1, max_term=term - 1) == applied
    for fenced in (
        insert(sequence=2, max_term=term - 1),
        insert(sequence=2),  # An earlier attempt that was delayed.
        insert(transaction=4, begin=Begin.IMMEDIATE, max_term=term - 1),
    ):
        assert fenced.error_code is ErrorCode.NOT_APPLIED
    assert harness.stage.rows("SELECT y FROM t") == [[1]]


def test_retried_commit_gets_outcome_from_log(harness: StreamHarness) -> None:
    opened = decode_response(harness.request(OpenWriteSession(1, b"nonce", 60_000)))
    assert isinstance(opened, WriteSessionOpened)
    begin: dict[str, Any] = {"transaction": 4, "begin": Begin.IMMEDIATE}
    harness.execute("INSERT INTO t (y) VALUES (1)", **begin)
    commit = Commit(50, 4, opened.session, 1)
    assert decode_response(harness.request(commit)) == Done(-1, 0)
    assert decode_response(harness.request(msgspec.structs.replace(commit, id=51))) == Done(-1, 0)
    never = decode_response(harness.request(Commit(52, 5, opened.session, 2)))
    assert isinstance(never, Failed)
    assert never.error_code is ErrorCode.NOT_APPLIED


@pytest.mark.parametrize("begin", [Begin.IMMEDIATE, Begin.CONCURRENT])
def test_pipelined_commit_requires_every_statement(harness: StreamHarness, begin: Begin) -> None:
    """The third statement of transaction 4 never arrives, as if a follower had rejected it."""
    outcomes = []
    for number, statements in ((4, 3), (5, 2)):
        responses = harness.send(
            harness.run("INSERT INTO t (y) VALUES (?)", number, transaction=number, begin=begin),
            harness.run("PRAGMA foreign_keys", transaction=number),
            Commit(50, number, statements=statements),
        )
        outcomes += [decode_response(frame) for frame in responses if frame.id == 50]
    aborted, committed = outcomes
    assert isinstance(aborted, ErrorResponse)
    assert aborted.error_code == ErrorCode.TRANSACTION_ABORTED
    assert isinstance(committed, Done)
    assert harness.stage.rows("SELECT y FROM t") == [[5]]


@pytest.mark.parametrize("begin", [Begin.IMMEDIATE, Begin.CONCURRENT])
def test_pipeline_that_arrives_after_its_outcome_query_is_not_applied(
    harness: StreamHarness, begin: Begin
) -> None:
    opened = decode_response(harness.request(OpenWriteSession(1, b"nonce", 60_000)))
    assert isinstance(opened, WriteSessionOpened)
    commit = Commit(50, 4, opened.session, 1, statements=1)
    never = decode_response(harness.request(commit))
    assert isinstance(never, Failed)
    insert = harness.run("INSERT INTO t (y) VALUES (1)", transaction=4, begin=begin)
    assert decode_response(harness.send(insert, commit)[-1]) == never
    assert harness.stage.rows("SELECT y FROM t") == []


@pytest.mark.parametrize(
    "frame",
    [
        Run(1, 1, b"", session=-1),
        Run(1, 1, b"", session=1 << 63),
        Run(1, 1, b"", sequence=-1),
        Run(1, 1, b"", acknowledged=-1),
        Run(-1, 1, b""),
        frames.Commit(1, 1, session=-1),
        frames.OpenWriteSession(1, b"nonce", (1 << 64) - 1),
        frames.OpenWriteSession(1, b"nonce", -1),
        frames.OpenWriteSession(1, b"", 1000),
        frames.OpenWriteSession(1, b"n" * 65, 1000),
        frames.Fetch(1, -1),
        {"type": 99, "id": 1},
        ["x"],
        7,
    ],
)
def test_rejects_frame_with_out_of_range_field(frame: Any) -> None:
    """A frame with an out-of-range field fails to decode.

    An out-of-range value would not fit in the log entry's header, or could never be applied.
    """
    with pytest.raises(msgspec.MsgspecError):
        frames.decode_client_frames(encode([frame]))


def test_rejects_parameters_shared_by_several_statements(harness: StreamHarness) -> None:
    script = [Statement("INSERT INTO t (y) VALUES (?);" * 2, [1])]
    assert harness.request(Run(1, Work.SCRIPT, encode(script))).error_code == ErrorCode.BAD_REQUEST


def test_rejects_watch_with_oversized_names(harness: StreamHarness) -> None:
    assert (
        harness.request(frames.Watch(1, tables=["t" * 100_000])).error_code == ErrorCode.BAD_REQUEST
    )


def test_retry_gets_first_result_when_disks_are_full(harness: StreamHarness) -> None:
    insert = "INSERT INTO t (y) VALUES (1)"
    session = harness.stage.session()
    first = harness.execute(insert, session=session, sequence=1)
    harness.service.replica_loop.disk_space.cluster_is_low = True
    assert harness.execute(insert, session=session, sequence=1) == first == Done(1, 1)
    assert harness.execute(insert, session=session, sequence=2).code == apsw.SQLITE_FULL
    harness.service.replica_loop.disk_space.cluster_is_low = False
    assert harness.execute(insert, session=session, sequence=2) == Done(1, 2)


@pytest.mark.parametrize(
    "fields",
    [{"work": 77}, {"transaction": 3, "begin": 9}],
    ids=["work", "begin"],
)
def test_rejects_unknown_enum_value_from_newer_client(
    harness: StreamHarness, fields: dict[str, int]
) -> None:
    run = harness.run("SELECT 1")
    for name, value in fields.items():
        setattr(run, name, value)
    rejected = harness.request(run)
    assert isinstance(rejected, ErrorResponse)
    assert rejected.error_code == ErrorCode.BAD_REQUEST
    assert "unknown" in rejected.message
    assert harness.execute("SELECT 1") == [[1]]


def test_duplicate_request_id_does_not_affect_first_request(harness: StreamHarness) -> None:
    harness.stage.io.readers_paused = True
    first, second = harness.run("SELECT 1"), harness.run("SELECT 2")
    second.id = first.id
    harness.send(first, second)
    harness.stage.io.finish_queries()
    received = harness.received()
    assert [decode_response(f) for f in received] == [[[1]]]
    assert not harness.stream.requests


def test_sends_large_result_in_pages(harness: StreamHarness) -> None:
    page = harness.request(harness.run(f"{NUMBERS} SELECT i FROM n"))
    rows = frames.decode_rows(page.rows)
    while page.cursor:
        page = harness.request(Fetch(harness.next_id(), page.cursor))
        rows += frames.decode_rows(page.rows)
    assert rows == [[i] for i in range(1, 25_001)]
    assert harness.stage.io.readers.holds == 0


def test_cursor_lasts_for_hours_until_it_is_released(harness: StreamHarness) -> None:
    page = harness.request(harness.run(f"{NUMBERS} SELECT i FROM n"))
    harness.stage.advance(5 * 3_600_000)
    page = harness.request(Fetch(harness.next_id(), page.cursor))
    assert frames.decode_rows(page.rows)[0] == [10_001]
    harness.send(Release(page.cursor))
    assert harness.stage.io.readers.holds == 0
    late = harness.request(Fetch(harness.next_id(), page.cursor))
    assert late.error_code == ErrorCode.CURSOR_CLOSED


@pytest.mark.parametrize("has_responded", [False, True])
def test_canceling_a_fetch_releases_its_result(harness: StreamHarness, has_responded: bool) -> None:
    page = harness.request(harness.run(f"{NUMBERS} SELECT i FROM n"))
    harness.send(Cancel(page.id))  # A late interrupt of the query has no effect.
    assert harness.stage.io.readers.holds == 1
    fetch = Fetch(harness.next_id(), page.cursor)
    if has_responded:
        assert harness.request(fetch).cursor
        harness.send(Cancel(fetch.id))
    else:
        harness.send(fetch, Cancel(fetch.id))
    assert (len(harness.stream.cursors), harness.stage.io.readers.holds) == (0, 0)


def test_disconnect_closes_cursors_and_transactions(harness: StreamHarness) -> None:
    harness.request(harness.run(f"{NUMBERS} SELECT i FROM n"))
    harness.execute("SELECT 1", transaction=1, begin=Begin.DEFERRED)
    harness.execute("INSERT INTO t (y) VALUES (1)", transaction=2, begin=Begin.IMMEDIATE)
    assert harness.stage.io.readers.holds == 2
    harness.stream.close()
    assert harness.stage.io.readers.holds == 0
    assert not harness.stage.replica.scheduler.transactions
    assert harness.stage.rows("SELECT y FROM t") == []


def test_closes_cursor_of_read_that_finishes_after_disconnect(harness: StreamHarness) -> None:
    harness.stage.io.readers_paused = True
    harness.send(harness.run(f"{NUMBERS} SELECT i FROM n"))
    harness.stream.close()
    harness.stage.io.finish_queries()
    assert harness.stage.io.readers.holds == 0


def test_disconnect_cancels_read_waiting_for_bookmark(harness: StreamHarness) -> None:
    harness.send(
        harness.run(
            "SELECT 1",
            options=StatementOptions(consistency=Consistency.SESSION),
            token=1 << 40,
        )
    )
    assert len(harness.stage.replica.reads) == 1
    harness.stream.close()
    harness.stage.advance(1)
    assert len(harness.stage.replica.reads) == 0


def test_cancels_waiting_read(harness: StreamHarness) -> None:
    run = harness.run(
        "SELECT 1", options=StatementOptions(consistency=Consistency.SESSION), token=1 << 40
    )
    harness.send(run)
    harness.send(Cancel(run.id))
    harness.stage.advance(1)
    (response,) = harness.received()
    assert response.error_code == ErrorCode.CANCELLED


def test_cancels_statement_waiting_for_write_lock(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO t (y) VALUES (1)", transaction=1, begin=Begin.IMMEDIATE)
    run = harness.run("INSERT INTO t (y) VALUES (2)", transaction=2, begin=Begin.IMMEDIATE)
    harness.send(run)
    harness.send(Cancel(run.id))
    harness.stage.advance(1)
    (response,) = harness.received()
    assert response.error_code == ErrorCode.CANCELLED


def test_ignores_cancel_of_unknown_request(harness: StreamHarness) -> None:
    assert harness.send(Cancel(12345)) == []


def test_follower_forwards_writes_and_transactions(follower: StreamHarness) -> None:
    write = follower.run("INSERT INTO t VALUES (1)")
    begin = follower.run("BEGIN", transaction=3, begin=Begin.DEFERRED)
    inside = follower.run("SELECT 1", transaction=3)
    follower.send(write, begin, inside)
    assert [f.id for f in follower.service.forwarded] == [write.id, begin.id, inside.id]


def test_follower_forwards_waiting_reads_during_a_long_replay(follower: StreamHarness) -> None:
    stage = follower.stage
    forwarded = follower.service.forwarded
    index = stage.node.log.last.index + 1
    stage.io.database_paused = True
    stage.replicate(command(index, stage.node.term, "CREATE TABLE slow (x)"))
    waiting = follower.run("SELECT 1")
    session = follower.run(
        "SELECT 2", options=StatementOptions(consistency=Consistency.SESSION), token=index
    )
    follower.stream.receive([waiting, session])
    stage.pump()
    reply_to_reads(stage, index)
    assert (follower.received(), forwarded) == ([], [])

    stage.advance(stage.node.config.max_lag_ms + 1)
    assert [(item.id, item.error_code) for item in follower.received()] == [
        (session.id, ErrorCode.OVERLOADED),
        (waiting.id, ErrorCode.OVERLOADED),
    ]
    retries = [
        follower.run("SELECT 1"),
        follower.run(
            "SELECT 2", options=StatementOptions(consistency=Consistency.SESSION), token=index
        ),
    ]
    follower.send(*retries)
    assert forwarded == retries
    assert follower.execute(
        "SELECT 2", options=StatementOptions(consistency=Consistency.SESSION)
    ) == [[2]]
    assert follower.execute(
        "SELECT 3", options=StatementOptions(consistency=Consistency.STALE)
    ) == [[3]]

    stage.io.database_paused = False
    stage.settle()
    follower.send(follower.run("SELECT 1"))
    assert forwarded == retries


def test_does_not_forward_request_twice(follower: StreamHarness) -> None:
    follower.stream.forwarding_node = ForwardingNode(2)
    rejected = follower.execute("INSERT INTO t VALUES (1)")
    assert isinstance(rejected, ErrorResponse)
    assert (rejected.error_code, rejected.leader) == (ErrorCode.NOT_LEADER, "n3:1")


def test_disconnect_rolls_back_forwarded_transaction(follower: StreamHarness) -> None:
    follower.send(follower.run("BEGIN", transaction=3, begin=Begin.DEFERRED))
    follower.stream.close()
    last = follower.service.forwarded[-1]
    assert isinstance(last, Rollback)
    assert last.transaction == 3


@pytest.mark.parametrize("revoke", [False, True])
def test_rollback_is_logged_only_to_revoke_a_claim(harness: StreamHarness, revoke: bool) -> None:
    begun = harness.request(harness.run("BEGIN IMMEDIATE", transaction=3, begin=Begin.IMMEDIATE))
    harness.request(Rollback(9, 3, revoke))
    assert is_superseded(harness.stage.node.log, begun.claim) == revoke


def test_only_the_leader_confirms_a_forwarded_rollback(follower: StreamHarness) -> None:
    follower.send(follower.run("BEGIN", transaction=3, begin=Begin.DEFERRED))
    assert follower.send(Rollback(9, 3)) == []
    assert follower.service.forwarded[1:] == [Rollback(9, 3)]
    assert 3 not in follower.stream.transactions
    confirmation = frames.Result(9, msgspec.Raw(encode(Done(0, 0))), 7)
    follower.stream.relay(9, confirmation, Mock())
    assert follower.received() == [confirmation]


def test_forwarded_rollback_cannot_replace_an_open_request(follower: StreamHarness) -> None:
    begin = follower.run("BEGIN", transaction=3, begin=Begin.DEFERRED)
    follower.send(begin)
    assert follower.request(Rollback(begin.id, 3)).error_code == ErrorCode.BAD_REQUEST


def test_forgets_forwarded_transaction_ended_by_sql(follower: StreamHarness) -> None:
    follower.send(follower.run("BEGIN", transaction=3, begin=Begin.DEFERRED))
    follower.send(follower.run("COMMIT", transaction=3))
    assert isinstance(follower.service.forwarded[-1], Commit)
    follower.stream.forget_transaction(3)
    follower.send(follower.run("BEGIN", transaction=4, begin=Begin.DEFERRED))
    follower.send(follower.run("ROLLBACK", transaction=4))
    assert not follower.stream.transactions.forwarded


def test_forwards_retry_of_commit_with_unknown_outcome(
    follower: StreamHarness,
) -> None:
    stage = follower.stage
    stage.lead()
    stage.advance(RESERVATION_MS)
    session = stage.session()
    stage.io.sent.clear()
    follower.execute("CREATE TABLE t (x)")
    follower.execute("INSERT INTO t VALUES (1)", transaction=3, begin=Begin.IMMEDIATE)
    stage.io.database_paused = True
    commit = Commit(90, 3, session, 1)
    follower.stream.receive([commit])
    stage.io.database_paused = False
    stage.io.finish_jobs()
    stage.pump()  # The commit is now in the log and in flight to the followers.
    stage.lose_leadership()
    (unknown,) = follower.received()
    assert unknown.error_code == ErrorCode.OUTCOME_UNKNOWN
    follower.stream.receive([Commit(91, 3, session, 1)])
    assert follower.received() == []
    assert follower.service.forwarded == [Commit(91, 3, session, 1)], "the new leader decides"


def test_forwards_cancel_of_forwarded_request(follower: StreamHarness) -> None:
    follower.send(follower.run("INSERT INTO t VALUES (1)"))
    (run,) = follower.service.forwarded
    follower.send(frames.Cancel(run.id))
    assert follower.service.forwarded[1:] == [frames.Cancel(run.id)]
    follower.stream.close()
    assert follower.service.forwarded[2:] == [frames.Cancel(run.id)]


def test_closes_request_that_cannot_be_forwarded(follower: StreamHarness) -> None:
    follower.service.leader = ""
    assert isinstance(follower.execute("INSERT INTO t VALUES (1)"), ErrorResponse)
    assert not follower.stream.requests


class FakeUpstream:
    """A fake connection to a leader, which records what is sent."""

    def __init__(self) -> None:
        self.is_alive = True
        self.sent: list[Any] = []
        self.released: list[int] = []

    def forward(self, frame: Any, client: Any) -> None:
        self.sent.append(frame)

    def release(self, cursor: int) -> None:
        self.released.append(cursor)


def remote_page(cursor: int) -> frames.Page:
    return frames.Page(1, None, msgspec.Raw(encode([])), cursor)


def test_fetches_remote_cursor_only_from_its_leader(follower: StreamHarness) -> None:
    upstream: Any = FakeUpstream()
    follower.stream.relay(1, remote_page(9), upstream)
    follower.stream.relay(2, remote_page(9), upstream)
    first, second = follower.received()
    follower.send(Fetch(3, first.cursor))
    assert [frame.cursor for frame in upstream.sent] == [9]
    upstream.is_alive = False
    assert follower.request(Fetch(4, second.cursor)).error_code == ErrorCode.CURSOR_CLOSED


def test_releases_remote_cursor_on_leader(follower: StreamHarness) -> None:
    upstream: Any = FakeUpstream()
    follower.stream.relay(1, remote_page(7), upstream)
    follower.stream.relay(2, remote_page(8), upstream)
    first, _ = follower.received()
    follower.send(Release(first.cursor))
    assert upstream.released == [7]
    follower.stream.close()
    assert upstream.released == [7, 8]
    follower.stream.relay(3, remote_page(6), upstream)
    assert upstream.released == [7, 8, 6]


def test_relayed_page_that_overflows_queue_fails_without_disconnect(
    follower: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "MAX_QUEUED_BYTES", 1000)
    upstream: Any = FakeUpstream()
    rows = msgspec.Raw(encode([["x" * 600]]))
    for number in (1, 2):
        follower.stream.relay(number, frames.Page(number, None, rows, number), upstream)
    assert not follower.stream.responses.is_lost
    page, rejected = follower.received()
    assert page.cursor
    assert rejected.error_code == ErrorCode.OVERLOADED
    assert upstream.released == [2]


def test_validate_returns_status_of_statement(harness: StreamHarness) -> None:
    texts = ["SELECT 1", "INSERT INTO t VALUES (random())", "ATTACH 'x' AS y"]
    statuses = [harness.request(Validate(harness.next_id(), text)).status for text in texts]
    assert statuses == ["deterministic", "pinned", "rejected"]
    assert harness.request(Validate(harness.next_id(), texts[1], strict=True)).status == "rejected"


async def test_long_request_keeps_its_order(harness: StreamHarness) -> None:
    long = "x" * (client_stream.LONG_BYTES + 1)
    batch = [
        harness.run("INSERT INTO t (y) VALUES (1)"),
        harness.run("INSERT INTO t (y) VALUES (?)", long),
        harness.run("INSERT INTO t (y) VALUES (3)"),
        Validate(77, "SELECT '" + long + "'"),
        harness.run("SELECT length(?) AS n", long),
    ]
    await harness.stream.receive_async(frames.decode_client_frames(encode(batch)))
    harness.stage.settle()
    received = harness.received()
    assert sorted(frame.id for frame in received) == sorted(frame.id for frame in batch)
    assert harness.stage.rows("SELECT length(y) FROM t ORDER BY x") == [[1], [len(long)], [1]]


async def test_checks_identity_once_per_message(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An authentication error must not occur partway through a message, because the client assumes
    that such an error applies to all frames of the message.
    """
    checks = list[StreamIdentity]()
    monkeypatch.setattr(StreamIdentity, "check", lambda identity: checks.append(identity))
    long = harness.run("SELECT length(?)", "x" * (client_stream.LONG_BYTES + 1))
    await harness.stream.receive_async(
        [harness.run("INSERT INTO t (y) VALUES (1)"), long, harness.run("SELECT 1")]
    )
    assert len(checks) == 1


async def test_rejects_invalid_long_request_and_continues(harness: StreamHarness) -> None:
    run = Run(5, Work.EXECUTE, b"\xc1" * (client_stream.LONG_BYTES + 1))
    await harness.stream.receive_async([run, harness.run("SELECT 1")])
    harness.stage.settle()
    bad, good = harness.received()
    assert (bad.id, bad.error_code) == (5, ErrorCode.BAD_REQUEST)
    assert decode_response(good) == [[1]]


ANN = User(1, "ann", b"", 1, Role.WRITE)
EVE = User(2, "eve", b"", 1, Role.WRITE)
REA = User(3, "rea", b"", 1, Role.READ)


def logged_in(user: User, stage: ReplicaHarness) -> StreamHarness:
    """Return a client that is authenticated as `user`."""
    harness = StreamHarness(stage, Caller(user.name, user.number, user.since))
    access = Access({item.name: item for item in (ANN, EVE, REA)})
    harness.service.authenticator.attach(lambda: access)
    harness.stream.identity.check()
    return harness


def test_cannot_hijack_session_that_is_being_opened(tmp_path: Path) -> None:
    """A session's ID is a log index, which an attacker can predict.

    If a forged write arrived first, the owner's first write would be treated as a duplicate and
    would be lost.
    """
    stage = single_node_stage(tmp_path)
    ann, eve = logged_in(ANN, stage), logged_in(EVE, stage)
    guess = stage.node.log.last.index + 1

    def forged() -> Run:
        return eve.run("INSERT INTO t (y) VALUES ('eve')", session=guess, sequence=1)

    opening = OpenWriteSession(ann.next_id(), b"ann", 60_000)
    write = forged()
    ann.stream.receive(decode_client_frames(encode([opening])))
    (rejected,) = eve.send(write)
    (opened,) = map(decode_response, ann.received())
    assert opened == WriteSessionOpened(guess)
    written = ann.execute("INSERT INTO t (y) VALUES ('ann')", session=guess, sequence=1)
    assert written == Done(1, 1)
    assert ann.execute("SELECT y FROM t") == [["ann"]]
    assert rejected.error_code == ErrorCode.OVERLOADED, "a legitimate client retries this error"
    assert isinstance(decode_response(eve.request(forged())), Failed), (
        "the session is hidden from others"
    )
    assert ann.execute("SELECT y FROM t") == [["ann"]]
    stage.io.close()


@pytest.mark.parametrize("commits", [False, True])
def test_session_of_another_user_is_reported_as_unknown(tmp_path: Path, commits: bool) -> None:
    """A running application's session can come to belong to another user.

    That happens when the cluster's first user is created, or when a user is dropped and recreated.
    The driver responds to SESSION_UNKNOWN by opening a new session.
    """
    stage = single_node_stage(tmp_path)
    session = stage.session()  # Opened before authentication was required.
    ann = logged_in(ANN, stage)
    if commits:
        ann.execute("INSERT INTO t (y) VALUES (1)", transaction=1, begin=Begin.IMMEDIATE)
        response = decode_response(ann.request(Commit(90, 1, session, 1)))
    else:
        response = ann.execute("INSERT INTO t (y) VALUES (1)", session=session, sequence=1)
    assert isinstance(response, Failed)
    assert response.error_code is ErrorCode.SESSION_UNKNOWN
    if commits:
        assert decode_response(ann.request(Commit(91, 1))) == Done(-1, 0), (
            "the transaction stays open"
        )
    stage.io.close()


@pytest.mark.parametrize(
    ("begin", "sql"),
    [
        (Begin.IMMEDIATE, "SELECT 1"),
        (Begin.DEFERRED, "SAVEPOINT a"),
        (Begin.DEFERRED, "INSERT INTO t (y) VALUES ('rea')"),
    ],
)
def test_read_only_user_cannot_block_writers(tmp_path: Path, begin: Begin, sql: str) -> None:
    stage = single_node_stage(tmp_path)
    ann, rea = logged_in(ANN, stage), logged_in(REA, stage)
    rea.execute(sql, transaction=7, begin=begin)
    assert ann.execute("INSERT INTO t (y) VALUES ('ann')") == Done(1, 1)
    stage.io.close()


def test_rejects_write_of_read_only_user_in_transaction(tmp_path: Path) -> None:
    stage = single_node_stage(tmp_path)
    insert = "INSERT INTO t (y) VALUES ('rea')"
    response = logged_in(REA, stage).execute(insert, transaction=7, begin=Begin.DEFERRED)
    assert isinstance(response, ErrorResponse)
    assert "permission denied" in response.message
    stage.io.close()


def test_rejects_script_of_read_only_user(tmp_path: Path) -> None:
    """Scripts run on the writer connection, where a slow query would block all writes."""
    stage = single_node_stage(tmp_path)
    script = [Statement("SELECT 1"), Statement("SELECT 2")]
    for user, kind in ((ANN, Done), (REA, ErrorResponse)):
        harness = logged_in(user, stage)
        run = Run(harness.next_id(), Work.SCRIPT, encode(script))
        assert isinstance(decode_response(harness.request(run)), kind)
    stage.io.close()


def test_write_of_read_only_user_never_reaches_writer(tmp_path: Path) -> None:
    stage = single_node_stage(tmp_path)
    response = logged_in(REA, stage).execute("INSERT INTO t (y) SELECT 'rea'")
    assert isinstance(response, ErrorResponse)
    assert response.error_code == ErrorCode.PERMISSION_DENIED
    stage.io.close()


def test_new_leader_defers_user_whose_grant_it_may_not_have_applied(tmp_path: Path) -> None:
    stage = single_node_stage(tmp_path)
    identity = logged_in(REA, stage).stream.identity
    log = Log(base=Position(4, 1), runs=[Position(5, 1), Position(6, 2)], last_index=7, applied=5)
    replica = Mock(leads=True, node=Mock(log=log, term=2, config=stage.node.config))
    identity._database = Database(Mock(replica=replica))
    run = Run(1, 1, b"")
    with pytest.raises(RequestError):
        identity.write_denial(run)
    log.applied = 6
    assert "permission denied" in identity.write_denial(run)
    replica.leads = False
    assert not identity.write_denial(run), "only the leader denies writes"
    stage.io.close()


def test_new_leader_accepts_sessions_opened_in_earlier_terms(tmp_path: Path) -> None:
    stage = single_node_stage(tmp_path)
    authenticator = logged_in(ANN, stage).service.authenticator
    log = Log(base=Position(4, 1), runs=[Position(5, 1), Position(6, 2)], last_index=7)
    loop = Mock(replica=Mock(leads=True, node=Mock(log=log, term=2, config=stage.node.config)))
    loop.replica.io.machine.owner.return_value = None
    identity = StreamIdentity(
        authenticator, Database(loop), Caller(ANN.name, ANN.number, ANN.since)
    )
    for session in (4, 5):
        assert identity.may_use_session(Run(1, 1, b"", session=session))
    for session in (6, 7, 8):
        with pytest.raises(RequestError, match="not open yet"):
            identity.may_use_session(Run(1, 1, b"", session=session))
    stage.io.close()


def test_limits_session_retention(tmp_path: Path) -> None:
    stage = single_node_stage(tmp_path)
    harness = logged_in(ANN, stage)
    for requested, kept in ((60_000, 60_000), (frames.MAX_KEEP_MS, sessions.MAX_KEEP_MS)):
        opened = decode_response(
            harness.request(OpenWriteSession(harness.next_id(), b"ann%d" % requested, requested))
        )
        assert stage.io.machine.sessions.clients[opened.session].keep_ms == kept
    stage.io.close()


@pytest.mark.parametrize(
    ("user", "requested_ms", "expected_ms"),
    [
        (REA, 0, DEFAULT_TIMEOUTS.statement_ms),
        (REA, 10, 10),
        (REA, 600_000, DEFAULT_TIMEOUTS.statement_ms),
        (ANN, 10, 10),
        (ANN, 600_000, 600_000),
        (ANN, MAX_TIMEOUT_MS + 1, MAX_TIMEOUT_MS),
    ],
)
def test_raising_a_timeout_requires_schema_permission(
    harness: StreamHarness, user: User, requested_ms: int, expected_ms: int
) -> None:
    client = logged_in(user, harness.stage)
    result = client.execute(
        "PRAGMA statement_timeout", options=StatementOptions(timeouts=Timeouts(requested_ms))
    )
    assert result.rows == [[expected_ms]]


PATIENT = Timeouts(uncontended_ms=600_000)


@pytest.mark.parametrize("is_contended", [False, True])
def test_extended_idle_timeout_applies_only_while_no_writer_waits(
    harness: StreamHarness, is_contended: bool
) -> None:
    insert = "INSERT INTO t (y) VALUES (1)"
    harness.execute(
        insert, transaction=1, begin=Begin.IMMEDIATE, options=StatementOptions(timeouts=PATIENT)
    )
    harness.stage.advance(65_000)
    if is_contended:
        waiting = harness.stage.write(insert)
        harness.stage.advance(DEFAULT_TIMEOUTS.idle_ms + 1)
        assert waiting.done.changes == 1
    assert isinstance(harness.execute("COMMIT", transaction=1), Done) != is_contended


@pytest.mark.parametrize(
    ("timeouts", "survives"),
    [
        (Timeouts(), False),
        (Timeouts(transaction_ms=600_000), False),
        (Timeouts(idle_ms=600_000), False),
        (Timeouts(transaction_ms=600_000, idle_ms=600_000), True),
    ],
)
def test_raised_timeouts_let_a_transaction_block_writers_for_five_minutes(
    harness: StreamHarness, timeouts: Timeouts, survives: bool
) -> None:
    insert = "INSERT INTO t (y) VALUES (1)"
    harness.execute(
        insert, transaction=1, begin=Begin.IMMEDIATE, options=StatementOptions(timeouts=timeouts)
    )
    waiting = harness.stage.write(insert)
    harness.stage.advance(300_000)
    result = harness.execute("COMMIT", transaction=1)
    assert (
        isinstance(result, Done) if survives else result.error_code == ErrorCode.TRANSACTION_TIMEOUT
    )
    assert waiting.done.changes == 1
