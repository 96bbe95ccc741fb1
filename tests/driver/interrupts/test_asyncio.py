"""A cancellation or Ctrl-C arrives at each point of an asyncio connection's operations."""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest

from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection, connect_async
from raftsql_driver.network import protocol
from raftsql_driver.pool import AsyncConnectionPool
from tests.driver.fake import FakeServer
from tests.driver.interrupts import rows
from tests.driver.interrupts.rows import INSERT
from tests.support.interrupts import IGNORE_LEFTOVERS, Cancellation, Failure, Point, sweep
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = [IGNORE_LEFTOVERS]

FAILS = pytest.mark.parametrize("fails", [False, True], ids=["succeeds", "fails"])

POINTS = pytest.mark.parametrize(
    "points",
    [
        pytest.param(partial(sweep, kind=Cancellation), id="cancellation"),
        pytest.param(partial(sweep, KeyboardInterrupt), id="Ctrl-C", marks=pytest.mark.slow),
    ],
)


async def take_rows(server: FakeServer) -> list[str]:
    return await asyncio.to_thread(rows.take_rows, server)


@pytest.fixture
async def blocks(server: FakeServer, aconnection: AsyncConnection) -> AsyncIterator[Any]:
    """Functions that return each kind of block."""
    async with AsyncConnectionPool(server.url, max_size=1, timeout=0) as pool:
        yield {
            "transaction": aconnection.transaction,
            "connection": lambda: aconnection,
            "pool": pool.connection,
            "connect_async": partial(connect_async, server.url),
        }


async def write_in_block(
    point: Point, block: Callable[[], Any], connection: AsyncConnection, fails: bool
) -> None:
    async with block() as entered:
        point.pause()
        await connection_of(entered, connection).execute(INSERT, ["block"])
        point.resume()
        if fails:
            raise Failure


def connection_of(entered: Any, default: AsyncConnection) -> AsyncConnection:
    return entered if isinstance(entered, AsyncConnection) else default


@POINTS
@FAILS
@pytest.mark.parametrize("name", ["transaction", "connection", "pool", "connect_async"])
async def test_block_ends(
    server: FakeServer, aconnection: Any, blocks: Any, points: Any, name: str, fails: bool
) -> None:
    for point in points():
        await point.run_async(write_in_block(point, blocks[name], aconnection, fails))
        assert not aconnection.in_transaction, point
        allowed = [[]] if fails else [["block"]] if point.error is None else [[], ["block"]]
        assert await take_rows(server) in allowed, point
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS), blocks[name]() as entered:
            await connection_of(entered, aconnection).execute(INSERT, ["next"])
            point.forget()  # The guard must not abort this block instead.
        assert await take_rows(server) == ["next"], point


@POINTS
async def test_statements_of_block_are_stored_together(
    server: FakeServer, aconnection: Any, points: Any
) -> None:
    async def write() -> None:
        async with aconnection.transaction():
            await aconnection.execute(INSERT, ["a"])
            await aconnection.execute(INSERT, ["b"])

    for point in points():
        await point.run_async(write())
        assert not aconnection.in_transaction, point
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS), aconnection:
            await aconnection.execute(INSERT, ["next"])
        stored = await take_rows(server)
        assert stored == ["a", "b", "next"] or (point.error and stored == ["next"]), point


@POINTS
@FAILS
async def test_outer_block_commits_no_nested_block_that_raised(
    server: FakeServer, aconnection: Any, points: Any, fails: bool
) -> None:
    for point in points():
        try:
            async with aconnection.transaction():
                await aconnection.execute(INSERT, ["outer"])
                nested = write_in_block(point, aconnection.transaction, aconnection, fails)
                await point.run_async(nested)
        except errors.TransactionLost:
            assert point.place
            assert await take_rows(server) == [], point
        else:
            assert await take_rows(server) == ["block", "outer"][point.error is not None :], point


@POINTS
async def test_pipeline_ends(server: FakeServer, aconnection: Any, points: Any) -> None:
    await aconnection.set_autocommit(True)
    for point in points():
        await point.run_async(write_in_block(point, aconnection.pipeline, aconnection, False))
        await aconnection.execute(INSERT, ["next"])
        stored = await take_rows(server)
        assert stored == ["block", "next"] or (point.error and stored == ["next"]), point


async def test_block_ends_if_canceled_behind_another_task(
    server: FakeServer, aconnection: Any
) -> None:
    async def write() -> None:
        async with aconnection.transaction():
            await aconnection.execute(INSERT, ["block"])
            others.append(asyncio.create_task(aconnection.execute("SELECT 1")))
            await asyncio.sleep(0)  # The other task now uses the transaction.
            asyncio.current_task().cancel()

    others: list[asyncio.Task[Any]] = []
    await asyncio.gather(write(), return_exceptions=True)
    await asyncio.gather(*others, return_exceptions=True)
    assert not aconnection.in_transaction
    assert await take_rows(server) == []


@pytest.mark.parametrize("kind", [KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("method", ["dispatch", "next_message"])
def test_signal_in_callback_of_event_loop_loses_no_request(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, method: str, kind: type[BaseException]
) -> None:
    def interrupt(*arguments: Any) -> None:
        monkeypatch.setattr(protocol.BaseStream, method, original)
        if method == "next_message":
            original(*arguments)
        raise kind

    original = getattr(protocol.BaseStream, method)
    with asyncio.Runner() as runner:
        connection = runner.run(AsyncConnection.connect(server.url, timeout=20))
        monkeypatch.setattr(protocol.BaseStream, method, interrupt)
        loop = runner.get_loop()
        task = loop.create_task(connection.execute_fetchall("SELECT 1"))
        with pytest.raises(kind):
            loop.run_until_complete(task)
        assert loop.run_until_complete(task) == [(1,)]
        runner.run(connection.close())
