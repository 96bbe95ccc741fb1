"""Connection pools. Most tests run against both the blocking pool and the asyncio pool."""

import asyncio
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from raftsql_driver import errors
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from raftsql_driver.pool import AsyncConnectionPool, ConnectionPool
from tests.driver.fake import FakeServer
from tests.support.waiting import until

KINDS = {"threads": ConnectionPool, "tasks": AsyncConnectionPool}
ASYNC_TYPES = (AsyncConnection, AsyncCursor, AsyncConnectionPool)
MakePool = Callable[..., Any]


async def call_method(function: Any, *args: Any, **options: Any) -> Any:
    """Await an asyncio method, or call a blocking method in a thread."""
    if isinstance(function.__self__, ASYNC_TYPES):
        return await function(*args, **options)
    return await asyncio.to_thread(function, *args, **options)


def callback(pool: Any, body: Callable[[Any], Any]) -> Any:
    """Wrap `body` as a callback for `pool`.

    For an asyncio pool, the callback awaits the result of `body` if that result is awaitable.
    """
    if pool is ConnectionPool:
        return body

    async def awaited(connection: Any) -> None:
        result = body(connection)
        if asyncio.iscoroutine(result):
            await result

    return awaited


@pytest.fixture(params=KINDS)
async def kind(request: pytest.FixtureRequest) -> AsyncIterator[Any]:
    with ThreadPoolExecutor(40) as threads:
        asyncio.get_running_loop().set_default_executor(threads)
        yield KINDS[request.param]


@pytest.fixture
async def make(kind: Any, server: FakeServer) -> AsyncIterator[MakePool]:
    """Yield a factory for pools connected to the fake server, and close the pools afterwards."""
    pools = []

    def make(**options: Any) -> Any:
        pools.append(kind(server.url, **options))
        return pools[-1]

    yield make
    for pool in pools:
        await call_method(pool.close)


async def test_returned_connection_is_reused(make: MakePool) -> None:
    pool = make()
    one = await call_method(pool.getconn)
    await call_method(one.execute, "CREATE TABLE t(a)")
    await call_method(one.execute, "INSERT INTO t VALUES(1)")
    await call_method(pool.putconn, one)
    assert not one.in_transaction
    assert await call_method(pool.getconn) is one
    cursor = await call_method(one.execute, "SELECT * FROM t")
    assert await call_method(cursor.fetchall) == [], "the open transaction must be rolled back"
    await call_method(pool.putconn, one)
    assert pool.get_stats() == {"pool_size": 1, "pool_available": 1, "requests_waiting": 0}


def test_connection_block_commits_or_rolls_back(server: FakeServer) -> None:
    with ConnectionPool(server.url) as pool:
        with pool.connection() as connection:
            connection.execute("CREATE TABLE t(a)")
            connection.execute("INSERT INTO t VALUES(1)")
        with suppress(ZeroDivisionError), pool.connection() as connection:
            connection.execute("INSERT INTO t VALUES(2)")
            raise ZeroDivisionError
    assert server.query("SELECT a FROM t") == [(1,)]


async def test_async_connection_block_commits_or_rolls_back(server: FakeServer) -> None:
    async with AsyncConnectionPool(server.url) as pool:
        async with pool.connection() as connection:
            await connection.execute("CREATE TABLE t(a)")
            await connection.execute("INSERT INTO t VALUES(1)")
        with suppress(ZeroDivisionError):
            async with pool.connection() as connection:
                await connection.execute("INSERT INTO t VALUES(2)")
                raise ZeroDivisionError
    assert server.query("SELECT a FROM t") == [(1,)]


async def test_unlimited_pool_never_waits(make: MakePool) -> None:
    pool = make()
    connections = await asyncio.gather(*(call_method(pool.getconn) for _ in range(30)))
    assert len(set(connections)) == 30
    await asyncio.gather(*(call_method(pool.putconn, item) for item in connections))
    assert pool.get_stats()["pool_available"] == 30


async def test_many_callers_share_few_connections(make: MakePool, server: FakeServer) -> None:
    pool = make(max_size=3)
    server.query("CREATE TABLE t(a)")

    async def insert() -> None:
        for _ in range(3):
            connection = await call_method(pool.getconn)
            await call_method(connection.execute, "INSERT INTO t VALUES(1)")
            await call_method(connection.commit)
            await call_method(pool.putconn, connection)

    await asyncio.gather(*(insert() for _ in range(12)))
    assert server.query("SELECT count(*) FROM t") == [(36,)]
    assert pool.get_stats()["pool_size"] <= 3


async def test_waiters_are_served_in_order(make: MakePool) -> None:
    pool = make(max_size=1)
    borrowed = await call_method(pool.getconn)
    waiting = []
    for number in range(1, 4):
        waiting.append(asyncio.create_task(call_method(pool.getconn)))
        await until(lambda number=number: pool.get_stats()["requests_waiting"] == number)
    await call_method(pool.putconn, borrowed)
    with pytest.raises(errors.PoolTimeout, match="all 1 are in use"):
        await call_method(pool.getconn, timeout=0.01)
    for first, *later in (waiting, waiting[1:], waiting[2:]):
        assert await first is borrowed
        assert not any(item.done() for item in later)
        await call_method(pool.putconn, borrowed)


async def test_rejects_too_many_waiters(make: MakePool) -> None:
    pool = make(max_size=1, max_waiting=1)
    one = await call_method(pool.getconn)
    waiting = asyncio.create_task(call_method(pool.getconn))
    await until(lambda: pool.get_stats()["requests_waiting"])
    with pytest.raises(errors.TooManyRequests):
        await call_method(pool.getconn)
    await call_method(pool.putconn, one)
    await call_method(pool.putconn, await waiting)


async def test_closed_pool_rejects_callers_and_wakes_waiters(make: MakePool) -> None:
    pool = make(max_size=1, open=False)
    assert pool.closed
    with pytest.raises(errors.PoolClosed):
        await call_method(pool.getconn)
    await call_method(pool.open)
    one = await call_method(pool.getconn)
    waiting = [asyncio.create_task(call_method(pool.getconn)) for _ in range(2)]
    await until(lambda: pool.get_stats()["requests_waiting"] == 2)
    await call_method(pool.close)
    for item in waiting:
        with pytest.raises(errors.PoolClosed):
            await item
    await call_method(pool.putconn, one)
    assert one.closed
    assert pool.get_stats()["pool_size"] == 0


async def test_open_with_wait_reports_wrong_address(kind: Any) -> None:
    pool = kind("raftsql://127.0.0.1:1/", open=False)
    with pytest.raises(errors.Unavailable):
        await call_method(pool.open, wait=True)
    assert pool.get_stats()["pool_size"] == 0


async def test_connections_are_configured_once_and_reset_on_return(
    kind: Any, make: MakePool, server: FakeServer
) -> None:
    """If a callback begins a transaction, the pool must end the transaction.

    Otherwise, the next user of the connection would inherit an open transaction.
    """
    server.query("CREATE TABLE t(a)")

    def insert(value: str) -> Any:
        return callback(kind, lambda c: c.execute("INSERT INTO t VALUES(?)", (value,)))

    pool = make(min_size=2, configure=insert("configure"), reset=insert("reset"))
    await call_method(pool.wait)
    connection = await call_method(pool.getconn)
    assert not connection.in_transaction
    await call_method(pool.putconn, connection)
    assert server.query("SELECT a, count(*) FROM t GROUP BY a") == [("configure", 2), ("reset", 3)]


@pytest.mark.parametrize("level", [None, "READ COMMITTED"])
@pytest.mark.parametrize(
    "options", [{"isolation_level": "SERIALIZABLE"}, {"autocommit": False}, {"autocommit": True}]
)
async def test_returned_connection_has_the_pools_isolation_level(
    make: MakePool, options: dict[str, Any], level: str | None
) -> None:
    pool = make(kwargs=options)
    connection = await call_method(pool.getconn)
    mode = connection.isolation_level, connection.autocommit
    if isinstance(connection, AsyncConnection):
        await connection.set_isolation_level(level)
    else:
        connection.isolation_level = level
    await call_method(pool.putconn, connection)
    assert await call_method(pool.getconn) is connection
    assert (connection.isolation_level, connection.autocommit) == mode
    await call_method(pool.putconn, connection)


@pytest.mark.parametrize("name", ["configure", "reset"])
async def test_failing_callback_does_not_leak_capacity(
    kind: Any, make: MakePool, name: str
) -> None:
    calls = []

    def failing_callback(connection: Any) -> None:
        calls.append(connection)
        if len(calls) == 1:
            raise ZeroDivisionError

    pool = make(max_size=1, **{name: callback(kind, failing_callback)})
    with pytest.raises(ZeroDivisionError):
        await call_method(pool.putconn, await call_method(pool.getconn))
    assert calls[0].closed
    assert pool.get_stats()["pool_size"] == 0
    await call_method(pool.putconn, await call_method(pool.getconn, timeout=5))


async def test_putconn_rejects_foreign_or_returned_connection(make: MakePool) -> None:
    pool, other = make(), make()
    connection = await call_method(pool.getconn)
    with pytest.raises(errors.ProgrammingError, match="not borrowed"):
        await call_method(other.putconn, connection)
    await call_method(pool.putconn, connection)
    with pytest.raises(errors.ProgrammingError, match="already been returned"):
        await call_method(pool.putconn, connection)


async def test_connection_closed_by_caller_is_replaced(make: MakePool) -> None:
    pool = make(max_size=1)
    one = await call_method(pool.getconn)
    await call_method(one.close)
    await call_method(pool.putconn, one)
    other = await call_method(pool.getconn, timeout=5)
    assert not other.closed
    await call_method(pool.putconn, other)


@pytest.mark.parametrize("kind", KINDS.values())
@pytest.mark.parametrize(("min_size", "max_size"), [(-1, 4), (5, 4), (0, 0)])
def test_rejects_invalid_sizes(kind: Any, min_size: int, max_size: int) -> None:
    with pytest.raises(errors.ProgrammingError, match="invalid pool size"):
        kind("raftsql://127.0.0.1:1/", min_size=min_size, max_size=max_size)


async def test_reports_pool_usage(make: MakePool, kind: Any) -> None:
    pool = make(max_size=3, name="web")
    one = await call_method(pool.getconn)
    assert repr(pool) == f"<raftsql.{kind.__name__} 'web' open, 1 of 3 in use>"
    await call_method(pool.putconn, one)


async def test_connection_of_canceled_waiter_goes_to_next_waiter(server: FakeServer) -> None:
    async with AsyncConnectionPool(server.url, max_size=1) as pool:
        one = await pool.getconn()
        first, second, third = (asyncio.create_task(pool.getconn()) for _ in range(3))
        await until(lambda: pool.get_stats()["requests_waiting"] == 3)
        third.cancel()
        await pool.putconn(one)  # The connection is assigned to the first task,
        first.cancel()  # which is canceled before it resumes.
        assert await second is one
        assert (await asyncio.gather(first, third, return_exceptions=True)) != [one, one]
        assert first.cancelled()
        await pool.putconn(one)
        assert pool.get_stats() == {"pool_size": 1, "pool_available": 1, "requests_waiting": 0}


async def test_canceled_connect_does_not_leak_capacity(server: FakeServer) -> None:
    reached = asyncio.Event()

    async def configure(connection: Any) -> None:
        if not reached.is_set():
            reached.set()
            await asyncio.Event().wait()

    async with AsyncConnectionPool(server.url, max_size=1, configure=configure) as pool:
        task = asyncio.create_task(pool.getconn())
        await reached.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await pool.putconn(await pool.getconn(timeout=5))


def test_pool_works_in_next_event_loop(server: FakeServer) -> None:
    pool = AsyncConnectionPool(server.url, max_size=1)

    async def read() -> Any:
        async with pool.connection() as connection:
            return await (await connection.execute("SELECT 1")).fetchone()

    assert [asyncio.run(read()) for _ in range(3)] == [(1,)] * 3
    asyncio.run(pool.close())


def test_max_size_can_be_raised(server: FakeServer) -> None:
    with ConnectionPool(server.url, max_size=1, timeout=0) as pool, pool.connection():
        pool.max_size = 2
        with pool.connection(), pytest.raises(errors.PoolTimeout):
            pool.getconn()
