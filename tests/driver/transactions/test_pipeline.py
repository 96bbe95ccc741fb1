"""Pipelines: batching of statements, and the guarantees when a statement fails."""

import asyncio
import threading
from contextlib import nullcontext, suppress
from typing import Any

import pytest

from raftsql_common import frames as f
from raftsql_common.stored_types import ErrorCode
from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, Cursor
from raftsql_driver.network import protocol
from raftsql_driver.transactions import transaction_client
from tests.driver import fake
from tests.driver.fake import FakeServer

INSERT = "INSERT INTO t(b) VALUES(?)"


def test_statements_are_sent_only_at_sync(server: FakeServer, table: Connection) -> None:
    before = len(server.frames)
    with table.pipeline() as pipeline:
        cursors = [table.execute(INSERT, (n,)) for n in range(5)]
        count = table.execute("SELECT count(*) FROM t")
        assert len(server.frames) == before
        with pytest.raises(errors.ProgrammingError, match="no results yet"):
            count.fetchone()
        pipeline.sync()
        assert count.fetchone() == (5,)
        assert [cursor.lastrowid for cursor in cursors] == [1, 2, 3, 4, 5]
        last = table.execute("SELECT max(a) FROM t")
    assert last.fetchall() == [(5,)]
    assert table.in_transaction
    table.rollback()
    assert server.query("SELECT count(*) FROM t") == [(0,)]


def test_error_rolls_back_transaction(server: FakeServer, table: Connection) -> None:
    with table.pipeline() as pipeline:
        table.execute(INSERT, ("x",))
        table.execute("INSERT INTO t(a) VALUES(1)")
        after = table.execute(INSERT, ("y",))
        with pytest.raises(errors.IntegrityError) as caught:
            pipeline.sync()
    assert "statement 1 of the pipeline" in caught.value.__notes__[0]
    with pytest.raises(errors.ProgrammingError, match="has failed"):
        after.fetchone()
    with pytest.raises(errors.IntegrityError, match="roll back first"):
        table.commit()
    table.rollback()
    assert server.query("SELECT count(*) FROM t") == [(0,)]


def test_statements_between_syncs_are_atomic_in_autocommit(
    server: FakeServer, table: Connection
) -> None:
    table.autocommit = True
    with table.pipeline() as pipeline:
        table.execute(INSERT, ("x",))
        pipeline.sync()
        assert not table.in_transaction
        table.execute(INSERT, ("y",))
        table.execute("INSERT INTO t(a) VALUES(1)")
        with pytest.raises(errors.IntegrityError):
            pipeline.sync()
        table.execute(INSERT, ("z",))
    assert server.query("SELECT b FROM t") == [("x",), ("z",)]


def test_statement_that_cannot_be_queued_flushes_pipeline(
    server: FakeServer, table: Connection
) -> None:
    with table.pipeline():
        table.execute(INSERT, ("x",))
        table.executemany(INSERT, [("y",), ("z",)])
        table.execute(INSERT, ("w",))
        table.commit()
        assert server.query("SELECT b FROM t ORDER BY a") == [("x",), ("y",), ("z",), ("w",)]
        table.execute(INSERT, ("never",))
        table.rollback()
    assert not table.in_transaction


def test_exception_in_block_discards_queued_statements(
    server: FakeServer, table: Connection
) -> None:
    with suppress(ZeroDivisionError), table.pipeline():
        table.execute(INSERT, ("x",))
        raise ZeroDivisionError
    assert not table.in_transaction
    assert table.execute("SELECT count(*) FROM t").fetchone() == (0,)


@pytest.mark.parametrize("autocommit", [True, False])
@pytest.mark.parametrize("fails", [True, False])
def test_transaction_in_pipeline_contains_only_its_statements(
    server: FakeServer, table: Connection, *, autocommit: bool, fails: bool
) -> None:
    table.autocommit = autocommit
    with table.pipeline():
        table.execute(INSERT, ("before",))
        with suppress(ZeroDivisionError), table.transaction():
            table.execute(INSERT, ("inside",))
            if fails:
                raise ZeroDivisionError
        table.execute(INSERT, ("after",))
    table.commit()
    expected = [("before",), ("after",)] if fails else [("before",), ("inside",), ("after",)]
    assert server.query("SELECT b FROM t") == expected


def test_cursor_has_result_of_last_statement(table: Connection) -> None:
    cursor = table.cursor()
    with table.pipeline():
        cursor.execute("SELECT 'old'")
        cursor.execute(INSERT, ("x",))
    assert (cursor.description, cursor.rowcount, cursor.fetchall()) == (None, 1, [])
    with table.pipeline():
        cursor.execute(INSERT, ("y",))
        cursor.execute("SELECT 'new'")
    assert (cursor.rowcount, cursor.fetchall()) == (-1, [("new",)])


def test_changing_autocommit_commits_queued_statements(
    server: FakeServer, table: Connection
) -> None:
    table.autocommit = True
    with table.pipeline():
        table.execute(INSERT, ("x",))
        table.autocommit = False
    table.rollback()
    assert server.query("SELECT b FROM t") == [("x",)]


def test_pipeline_that_begins_transaction_follows_new_leader(
    server: FakeServer, table: Connection
) -> None:
    server.faults.reject = [f.ErrorResponse(0, ErrorCode.OVERLOADED, "later")]
    with table.pipeline():
        table.execute(INSERT, ("x",))
        table.execute(INSERT, ("y",))
    table.commit()
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


async def test_async_pipeline(server: FakeServer, aconnection: AsyncConnection) -> None:
    await aconnection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    async with aconnection.pipeline() as pipeline:
        first = await aconnection.execute(INSERT, ("x",))
        rows = await aconnection.execute("SELECT b FROM t")
        await pipeline.sync()
        assert (first.lastrowid, await rows.fetchall()) == (1, [("x",)])
        await aconnection.execute(INSERT, ("y",))
    await aconnection.commit()
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


async def test_statement_from_another_task_during_pipeline_exit_is_not_lost(
    server: FakeServer, aconnection: AsyncConnection
) -> None:
    await aconnection.set_autocommit(True)
    await aconnection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    block = aconnection.pipeline()
    await block.__aenter__()
    await aconnection.execute(INSERT, ("x",))
    exit_task = asyncio.create_task(block.__aexit__(None, None, None))
    await asyncio.sleep(0)
    assert not exit_task.done()
    assert (await aconnection.execute(INSERT, ("y",))).rowcount == 1
    await exit_task
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


# COMMIT is sent together with the statements.


def insert_two(connection: Connection) -> Cursor:
    with connection.pipeline(), connection.transaction():
        connection.execute(INSERT, ("x",))
        return connection.execute(INSERT, ("y",))


@pytest.mark.parametrize("how", ["autocommit", "commit", "block", "open transaction"])
def test_commit_is_sent_with_statements(
    server: FakeServer, table: Connection, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    table.autocommit = how == "autocommit"
    table.execute(INSERT, ("x",))
    if how != "open transaction":
        table.commit()
    sent, encode = list[list[type]](), protocol.encode_message

    def record(batch: list[Any]) -> bytes:
        if kinds := [type(frame) for frame in batch if type(frame) is not f.Validate]:
            sent.append(kinds)
        return encode(batch)

    monkeypatch.setattr(protocol, "encode_message", record)
    with table.pipeline(), table.transaction() if how == "block" else nullcontext():
        cursors = [table.execute(INSERT, (value,)) for value in "yz"]
        if how in ("commit", "open transaction"):
            table.commit()
    assert sent == [[f.Run, f.Run, f.Commit]]
    assert [cursor.lastrowid for cursor in cursors] == [2, 3]
    assert not table.in_transaction
    assert server.query("SELECT b FROM t") == [("x",), ("y",), ("z",)]


def test_handled_error_does_not_prevent_commit(server: FakeServer, table: Connection) -> None:
    table.execute(INSERT, ("x",))
    with pytest.raises(errors.IntegrityError):
        table.execute("INSERT INTO t(a) VALUES(1)")
    with table.pipeline():
        table.execute(INSERT, ("y",))
        table.commit()
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


@pytest.mark.parametrize("code", [ErrorCode.OVERLOADED, ErrorCode.NOT_LEADER])
@pytest.mark.parametrize("rejected", [1, 3])
def test_rejected_pipeline_is_sent_again(
    server: FakeServer, table: Connection, code: ErrorCode, rejected: int
) -> None:
    server.faults.reject = [f.ErrorResponse(0, code, "later")] * rejected
    assert insert_two(table).lastrowid == 2
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


def test_undelivered_pipeline_is_sent_again_after_outcome_query(
    server: FakeServer, table: Connection
) -> None:
    server.faults.break_before = 3
    assert insert_two(table).lastrowid == 2
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


@pytest.mark.parametrize("lost", [f.Commit, f.Run | f.Commit], ids=["commit", "everything"])
def test_pipeline_with_lost_responses_is_applied_once(
    server: FakeServer, table: Connection, monkeypatch: pytest.MonkeyPatch, lost: Any
) -> None:
    dispatch, has_broken = fake.Connection.dispatch, False

    async def lose_responses(stream: fake.Connection, frame: Any) -> Any:
        nonlocal has_broken
        response = await dispatch(stream, frame)
        if has_broken or not isinstance(frame, lost):
            return response
        if has_broken := isinstance(frame, f.Commit):
            stream.out.put_nowait(None)
        return None

    monkeypatch.setattr(fake.Connection, "dispatch", lose_responses)
    if lost is f.Commit:
        assert insert_two(table).lastrowid == 2
    else:
        with pytest.raises(errors.ResultLost):
            insert_two(table)
    assert not table.in_transaction
    assert server.query("SELECT b FROM t") == [("x",), ("y",)]


@pytest.mark.parametrize("commits", [False, True])
def test_explicit_transaction_outlives_rejected_first_statement(
    server: FakeServer, table: Connection, commits: bool
) -> None:
    """Otherwise the transaction's remaining statements would be committed one by one."""
    table.autocommit = True
    table.execute("BEGIN")
    with table.pipeline() as pipeline:
        table.execute("INSERT INTO missing VALUES(1)")
        with pytest.raises(errors.OperationalError, match="missing"):
            table.commit() if commits else pipeline.sync()
    with pytest.raises(errors.OperationalError, match="roll back"):
        table.execute(INSERT, ("x",))
    table.rollback()
    assert server.query("SELECT b FROM t") == []


def test_transaction_cannot_commit_without_its_unsent_statements(
    server: FakeServer, table: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise errors.Unavailable("no session")

    table.execute("BEGIN")
    table.execute("SELECT 1")
    monkeypatch.setattr(transaction_client, "ensure_session", fail)
    with table.pipeline():
        table.execute(INSERT, ("x",))
        for _ in range(2):
            with pytest.raises(errors.Unavailable):
                table.commit()


def test_pipeline_that_interrupts_io_is_not_applied(
    server: FakeServer, table: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A finalizer or a signal handler can run while the driver is handling a message."""
    (stream,) = table._cluster.streams.values()
    table.autocommit = True
    table.execute(INSERT, ("first",))
    with monkeypatch.context() as patch:
        patch.setattr(stream, "_exchanging", threading.get_ident())
        with pytest.raises(errors.InterfaceError, match="finalizer"):
            insert_two(table)
    table.execute(INSERT, ("last",))
    assert server.query("SELECT b FROM t") == [("first",), ("last",)]
