"""A connection's block raises if `close()` inside it has discarded a write, and only then."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, closing
from inspect import isawaitable
from typing import Any

import pytest

import raftsql
from raftsql_driver.errors import ProgrammingError
from raftsql_driver.pool import AsyncConnectionPool, ConnectionPool
from tests.driver.fake import FakeServer

INSERT = "INSERT INTO t VALUES (1)"


async def finish(result: Any) -> None:
    if isawaitable(result):
        await result


@pytest.fixture(autouse=True)
def table(server: FakeServer) -> None:
    server.query("CREATE TABLE t(a)")


@pytest.fixture(params=["blocking", "asyncio", "connect_async", "pool", "async pool"])
async def block(request: pytest.FixtureRequest, server: FakeServer) -> AsyncIterator[Any]:
    """The connection of an open block, and a function that ends the block normally."""
    async with AsyncExitStack() as pools, AsyncExitStack() as stack:
        connection: Any
        match request.param:
            case "blocking":
                connection = stack.enter_context(raftsql.connect(server.url))
            case "asyncio":
                connection = await raftsql.connect_async(server.url)
                await stack.enter_async_context(connection)
            case "connect_async":
                connection = await stack.enter_async_context(raftsql.connect_async(server.url))
            case "pool":
                pool = pools.enter_context(ConnectionPool(server.url))
                connection = stack.enter_context(pool.connection())
            case _:
                async_pool = await pools.enter_async_context(AsyncConnectionPool(server.url))
                connection = await stack.enter_async_context(async_pool.connection())
        yield connection, stack.aclose


async def test_block_raises_if_close_has_discarded_a_write(server: FakeServer, block: Any) -> None:
    connection, end_block = block
    await finish(connection.execute(INSERT))
    await finish(connection.close())
    with pytest.raises(ProgrammingError, match="close"):
        await end_block()
    assert server.query("SELECT a FROM t") == []


@pytest.mark.parametrize(("end", "rows"), [("commit", [(1,)]), ("rollback", [])])
async def test_block_succeeds_if_the_write_ended_before_close(
    server: FakeServer, block: Any, end: str, rows: list[Any]
) -> None:
    connection, end_block = block
    await finish(connection.execute(INSERT))
    await finish(getattr(connection, end)())
    await finish(connection.close())
    await end_block()
    assert server.query("SELECT a FROM t") == rows


async def test_block_succeeds_if_close_has_ended_only_reads(block: Any) -> None:
    connection, end_block = block
    await finish(connection.execute("BEGIN"))
    await finish(connection.execute("SELECT a FROM t"))
    await finish(connection.close())
    await end_block()


def test_block_raises_if_close_has_discarded_a_queued_write(connection: Any) -> None:
    with (
        pytest.raises(ProgrammingError, match="rolled back"),
        connection.pipeline(),
        connection,
        closing(connection),
    ):
        connection.execute(INSERT)


def test_close_does_not_replace_the_exception_of_the_block(connection: Any) -> None:
    connection.execute(INSERT)
    with pytest.raises(KeyError), connection, closing(connection):
        raise KeyError
