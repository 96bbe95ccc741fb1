"""Tests of `SerialExecutor`, and that long statements don't block the event loop."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from raftsql.replica.executor import SerialExecutor
from raftsql.replica.interface.proposals import FutureReply
from raftsql.replica.requests import Read
from raftsql.replica.write_queue.scheduled_transaction import LockMode, TransactionRequest
from raftsql.sql.commands import CommandKind, ExecuteMany, encode
from raftsql_common.stored_types import Done, ErrorCode, Many, Settings, Statement, decode_result
from tests.support.replica_harness import RecordingReply
from tests.support.running_replica import running

ROWS = 40_000
LONG = (
    f"WITH RECURSIVE x(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM x LIMIT {ROWS})"
    " INSERT INTO t SELECT i FROM x"
)
TURNS = 20
"""A job is assumed to have run in a thread if the event loop made at least this many iterations
during the job. An inline job allows only two or three iterations.
"""


@pytest.fixture
async def executor() -> AsyncIterator[SerialExecutor]:
    failures: list[BaseException] = []
    executor = SerialExecutor("test", failures.append)
    yield executor
    await executor.close()
    assert not failures


async def result_of(executor: SerialExecutor, job: Callable[[], Any], *, short: bool) -> Any:
    later = asyncio.get_running_loop().create_future()
    result = executor.submit(job, later.set_result, short=short)
    return await later if result is None else result


async def test_short_job_returns_result_and_long_job_calls_back(
    executor: SerialExecutor,
) -> None:
    here, results = threading.get_ident(), list[int]()
    assert executor.submit(threading.get_ident, results.append, short=True) == here
    assert executor.submit(threading.get_ident, results.append, short=False) is None
    assert not results
    thread = await executor.run(threading.get_ident)
    assert results == [thread]
    assert thread != here


async def test_short_job_error_is_reported_later_and_stops_executor() -> None:
    failure, ran = asyncio.get_running_loop().create_future(), list[str]()
    executor = SerialExecutor("test", failure.set_result)
    assert executor.submit(lambda: 1 / 0, short=True) is None
    assert not failure.done()
    executor.submit(lambda: ran.append("before the report"), short=True)
    assert isinstance(await failure, ZeroDivisionError)
    executor.submit(lambda: ran.append("after the report"), short=True)
    await executor.restart()
    await executor.run(lambda: ran.append("after the restart"))
    await executor.close()
    assert ran == ["after the restart"]


async def test_restart_waits_for_running_job_and_drops_its_result(
    executor: SerialExecutor,
) -> None:
    begun, release, events = threading.Event(), threading.Event(), list[str]()

    def job() -> str:
        begun.set()
        release.wait()
        events.append("ended")
        return "its result"

    executor.submit(job, events.append, short=False)
    begun.wait()
    executor.cancel()
    asyncio.get_running_loop().call_soon(release.set)
    await executor.restart()
    await executor.run(lambda: events.append("next"))
    assert events == ["ended", "next"]


async def turns_of(result: asyncio.Future[Any]) -> tuple[Any, int]:
    """Await a future.

    Return its result and the number of event loop iterations that passed meanwhile.
    """
    turns = await turns_until(result.done)
    return result.result(), turns


async def turns_until(happened: Callable[[], bool]) -> int:
    turns = 0
    while not happened():
        turns += 1
        await asyncio.sleep(0)
    return turns


async def test_long_write_does_not_block_event_loop(tmp_path: Path) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        result, turns = await turns_of(asyncio.ensure_future(solo.sql(LONG)))
        assert result == Done(ROWS, ROWS)
        assert turns > TURNS
        assert await solo.sql("INSERT INTO t VALUES (1)") == Done(1, ROWS + 1)
        assert solo.replica_loop.replica.leads


@pytest.mark.slow
async def test_long_statement_in_transaction_does_not_block_event_loop(tmp_path: Path) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        writer = solo.replica_loop.replica.scheduler
        transaction = writer.begin(Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE)

        async def execute(*texts: str) -> tuple[Any, int]:
            reply = FutureReply()
            transaction.execute(
                TransactionRequest([Statement(text) for text in texts], reply), None
            )
            (_, packed), turns = await turns_of(reply.future)
            return decode_result(packed), turns

        assert (await execute("INSERT INTO t VALUES (-1)"))[0] == Done(1, 1)
        result, turns = await execute(LONG)
        assert result == Done(ROWS, ROWS + 1)
        assert turns > TURNS
        result, turns = await execute("INSERT INTO t VALUES (-2)", LONG, "INSERT INTO t VALUES (3)")
        assert (result.changes, result.last_insert_rowid) == (ROWS + 2, 2 * ROWS + 3)
        assert turns > TURNS
        transaction.rollback()
        assert await solo.current_rows("SELECT count(*) FROM t") == [[0]]


async def test_batch_in_transaction_runs_once_without_blocking(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        transaction = solo.replica_loop.replica.scheduler.begin(
            Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE
        )
        connection = solo.replica_loop.stores.machine.connection
        many = Many("INSERT INTO t VALUES (?)", [[n] for n in range(ROWS)])
        body = encode(many)

        async def execute(request: TransactionRequest) -> tuple[Any, int]:
            (_, packed), turns = await turns_of(request.reply.future)  # type: ignore[attr-defined]
            return decode_result(packed), turns

        before = connection.total_changes()
        for number in range(1, 3):
            batch = TransactionRequest([ExecuteMany(many, body)], FutureReply())
            transaction.execute(batch, None)
            result, turns = await execute(batch)
            assert (result.changes, result.last_insert_rowid) == (ROWS, number * ROWS)
            assert turns > TURNS
        update = TransactionRequest([Statement("UPDATE t SET a = a + 1")], FutureReply())
        transaction.execute(update, None)
        result, turns = await execute(update)
        assert result.changes == 2 * ROWS
        assert turns > TURNS
        assert connection.total_changes() - before == 4 * ROWS, "a statement was executed twice"
        transaction.rollback()
        assert await solo.current_rows("SELECT count(*) FROM t") == [[0]]


async def test_cancelled_batch_aborts_transaction(tmp_path: Path) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        transaction = solo.replica_loop.replica.scheduler.begin(
            Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE
        )
        endless = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT ? UNION ALL SELECT i + 1 FROM n)"
        many = Many(f"{endless} SELECT max(i) FROM n", [[n] for n in range(100)])
        reply = RecordingReply()
        request = TransactionRequest([ExecuteMany(many, encode(many))], reply)
        transaction.execute(request, None)
        solo.replica_loop.wake()
        interrupter = solo.replica_loop.machine.interrupter
        await turns_until(lambda: interrupter.check is not None)
        request.cancelled = True
        await turns_until(lambda: reply.response_count > 0)
        assert reply.error_code is ErrorCode.CANCELLED
        assert await solo.sql("INSERT INTO t VALUES (1)") == Done(1, 1)


async def test_read_in_write_transaction_can_be_cancelled(
    tmp_path: Path,
) -> None:
    """A read that runs on the writer connection, inside a transaction, can be canceled."""
    async with running(tmp_path, maintenance=False) as solo:
        transaction = solo.replica_loop.replica.scheduler.begin(
            Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE
        )
        endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
        sql = f"{endless} SELECT max(i) FROM n"
        reply = RecordingReply()
        request = TransactionRequest([Statement(sql)], reply)
        transaction.execute(request, Read(sql, None, reply))
        solo.replica_loop.wake()
        interrupter = solo.replica_loop.machine.interrupter
        await turns_until(lambda: interrupter.check is not None)
        request.cancelled = True
        await turns_until(lambda: reply.response_count > 0)
        assert reply.error_code is ErrorCode.CANCELLED


async def test_failed_request_rolls_back_only_its_own_statements(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a CHECK (a IS NOT 'bad'))")
        transaction = solo.replica_loop.replica.scheduler.begin(
            Settings.FOREIGN_KEYS, mode=LockMode.IMMEDIATE
        )
        for texts, fails in (
            (["INSERT INTO t VALUES (-1)"], False),
            (["INSERT INTO t VALUES (-2)", LONG, "INSERT INTO t VALUES ('bad')"], True),
            (["SELECT a FROM t"], False),
        ):
            reply = FutureReply()
            transaction.execute(
                TransactionRequest([Statement(text) for text in texts], reply), None
            )
            result = decode_result((await reply.future)[1])
            assert isinstance(result, Done) is not fails
        assert result.rows == [[-1]]
        transaction.rollback()


async def test_writes_after_verify_entry_are_applied(tmp_path: Path) -> None:
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        together = [
            solo.propose(CommandKind.VERIFY, b"test"),
            solo.sql("INSERT INTO t VALUES (1)"),
            solo.sql(LONG),
        ]
        _, first, long = await asyncio.gather(*together)
        assert first == Done(1, 1)
        assert long == Done(ROWS, ROWS + 1)


@pytest.mark.parametrize("fault", ["job", "callback"])
async def test_no_job_runs_after_first_error(fault: str) -> None:
    failures: asyncio.Queue[BaseException] = asyncio.Queue()
    executor = SerialExecutor("test", failures.put_nowait)
    results: list[Any] = []

    def broken(*_: object) -> None:
        raise ValueError("broken")

    job, done = (broken, results.append) if fault == "job" else (int, broken)
    executor.submit(job, done, short=False)
    executor.submit(int, results.append, short=False)
    assert str(await failures.get()) == "broken"
    assert executor.submit(int, results.append, short=True) is None
    await executor.close()
    assert results == []
    assert failures.empty(), "only the first error must be reported"


@pytest.mark.slow
@pytest.mark.parametrize("clause", ["GROUP BY a HAVING", ", t u WHERE t.a = u.a AND"])
async def test_deep_expression_from_planner_does_not_overflow_stack(
    tmp_path: Path, clause: str
) -> None:
    """SQLite copies the alias for each use, and then links all 360,000 terms into one chain."""
    terms, uses = (" AND ".join([term] * 300) for term in ("1", "x"))
    query = f"SELECT ({terms}) AND ({terms}) AS x FROM t {clause} ({uses}) AND ({uses})"
    async with running(tmp_path, maintenance=False) as solo:
        await solo.sql("CREATE TABLE t(a)")
        assert (await solo.sql(f"INSERT INTO t {query}")).error_code is ErrorCode.SQL
        assert await solo.sql("INSERT INTO t VALUES (1)") == Done(1, 1)


async def test_uses_smaller_stack_if_system_denies_requested_size() -> None:
    executor = SerialExecutor("test", lambda _: None, stack_bytes=1 << 60)
    done = asyncio.Event()
    executor.submit(lambda: None, lambda _: done.set(), short=False)
    await done.wait()
    await executor.close()
    assert threading.stack_size() == 0
