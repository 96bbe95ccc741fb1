"""Asyncio connections, tested against the fake cluster. Mirrors test_connection.py."""

import asyncio
import gc
import os
import time
import weakref
from contextlib import suppress
from typing import Any

import pytest

import raftsql
from raftsql_common import frames as f
from raftsql_driver import errors, rows
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from tests.driver.fake import FakeServer


@pytest.fixture
async def table(aconnection: AsyncConnection) -> AsyncConnection:
    await aconnection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    await aconnection.commit()
    return aconnection


async def test_commit_and_rollback(server: FakeServer, table: AsyncConnection) -> None:
    await table.execute("INSERT INTO t(b) VALUES(?)", ("kept",))
    await table.commit()
    await table.execute("INSERT INTO t(b) VALUES(?)", ("lost",))
    assert table.in_transaction
    await table.rollback()
    assert server.query("SELECT b FROM t") == [("kept",)]


async def test_close_rolls_back(server: FakeServer, table: AsyncConnection) -> None:
    await table.execute("INSERT INTO t(b) VALUES('x')")
    await table.close()
    assert server.query("SELECT b FROM t") == []
    await table.close()
    with pytest.raises(errors.ProgrammingError, match="closed database"):
        await table.commit()


async def test_with_block_commits_or_rolls_back(server: FakeServer, table: AsyncConnection) -> None:
    async with table:
        await table.execute("INSERT INTO t(b) VALUES('kept')")
    with suppress(ZeroDivisionError):
        async with table:
            await table.execute("INSERT INTO t(b) VALUES('lost')")
            raise ZeroDivisionError
    assert server.query("SELECT b FROM t") == [("kept",)]


async def test_transaction_blocks_nest(server: FakeServer, table: AsyncConnection) -> None:
    await table.set_autocommit(True)
    async with table.transaction():
        await table.execute("INSERT INTO t(b) VALUES('outer')")
        with suppress(ZeroDivisionError):
            async with table.transaction():
                await table.execute("INSERT INTO t(b) VALUES('inner')")
                raise ZeroDivisionError
    assert server.query("SELECT b FROM t") == [("outer",)]


async def test_supports_all_fetch_methods(table: AsyncConnection) -> None:
    await table.executemany("INSERT INTO t(b) VALUES(?)", [(str(n),) for n in range(7)])
    cursor = await table.execute("SELECT a FROM t ORDER BY a")
    assert await cursor.fetchone() == (1,)
    assert await cursor.fetchmany(2) == [(2,), (3,)]
    assert await cursor.fetchmany(size=1) == [(4,)]
    assert [row async for row in cursor] == [(5,), (6,), (7,)]
    assert await cursor.fetchone() is None
    assert await cursor.fetchall() == []


async def test_large_result_is_paged(server: FakeServer, table: AsyncConnection) -> None:
    cursor = await table.executemany("INSERT INTO t(b) VALUES(?)", [("x",)] * 4500)
    assert cursor.rowcount == 4500
    cursor = await table.execute("SELECT a FROM t ORDER BY a")
    assert [row[0] async for row in cursor] == list(range(1, 4501))
    assert server.seen["Fetch"] == 4
    cursor = await table.execute("SELECT a FROM t ORDER BY a")
    assert len(await cursor.fetchmany(3000)) == 3000
    assert len(await cursor.fetchall()) == 1500
    cursor = await table.execute("SELECT a FROM t ORDER BY a")
    async with cursor:
        await cursor.fetchone()
    with pytest.raises(errors.ProgrammingError, match="closed cursor"):
        await cursor.fetchone()


async def test_scripts_and_settings(server: FakeServer, aconnection: AsyncConnection) -> None:
    await aconnection.set_isolation_level(None)
    await aconnection.executescript("CREATE TABLE s(a); INSERT INTO s VALUES(1)")
    assert server.query("SELECT a FROM s") == [(1,)]
    await aconnection.set_isolation_level("SERIALIZABLE")
    await aconnection.execute("SELECT 1")
    assert server.frames[-1].begin == f.Begin.DEFERRED


async def test_supports_custom_cursor_and_row_factory(server: FakeServer) -> None:
    class CustomCursor(AsyncCursor):
        pass

    connection = await AsyncConnection.connect(
        server.url, cursor_factory=CustomCursor, row_factory=rows.dict_row
    )
    cursor = connection.cursor(consistency="stale")
    assert type(cursor) is CustomCursor
    assert cursor.connection is connection
    assert await (await cursor.execute("SELECT 1 AS one")).fetchall() == [{"one": 1}]
    await connection.close()


async def test_tasks_share_stream_and_batch_requests(
    server: FakeServer,
) -> None:
    setup = await AsyncConnection.connect(server.url, autocommit=True)
    await setup.execute("CREATE TABLE t(a)")

    async def work() -> None:
        connection = await AsyncConnection.connect(server.url, autocommit=True)
        for _ in range(10):
            await connection.execute("INSERT INTO t VALUES(1)")
        await connection.close()

    await asyncio.gather(*[work() for _ in range(20)])
    assert server.query("SELECT count(*) FROM t") == [(200,)]
    assert server.connections == 1
    await setup.close()


async def test_tasks_in_one_transaction_are_serialized(
    server: FakeServer, table: AsyncConnection
) -> None:
    async def insert() -> None:
        await table.execute("INSERT INTO t(b) VALUES('x')")

    await asyncio.gather(*[insert() for _ in range(20)])
    await table.commit()
    assert server.query("SELECT count(*) FROM t") == [(20,)]


async def test_canceling_task_cancels_request(server: FakeServer) -> None:
    connection = await AsyncConnection.connect(server.url, autocommit=True)
    server.faults.slow_s = 5.0
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await connection.execute("SELECT 1")
    server.faults.slow_s = 0.0
    assert await (await connection.execute("SELECT 2")).fetchone() == (2,)
    assert server.seen["Cancel"] == 1
    await connection.close()


async def test_canceling_task_aborts_transaction(
    server: FakeServer, table: AsyncConnection
) -> None:
    await table.execute("INSERT INTO t(b) VALUES('x')")
    server.faults.slow_s = 5.0
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await table.execute("SELECT 1")
    server.faults.slow_s = 0.0
    with pytest.raises(errors.TransactionLost, match="interrupted"):
        await table.execute("SELECT 1")
    await table.rollback()
    assert await (await table.execute("SELECT * FROM t")).fetchall() == []


async def test_canceling_commit_ends_transaction(
    server: FakeServer, table: AsyncConnection
) -> None:
    await table.execute("INSERT INTO t(b) VALUES('x')")
    server.faults.slow_s = 5.0
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2):
            await table.commit()
    server.faults.slow_s = 0.0
    assert not table.in_transaction
    await table.execute("INSERT INTO t(b) VALUES('y')")
    await table.commit()
    assert server.query("SELECT b FROM t") == [("y",)]


async def test_canceling_wait_for_write_lock_leaves_no_lock(
    server: FakeServer, table: AsyncConnection
) -> None:
    other = await AsyncConnection.connect(server.url, autocommit=True)
    await table.execute("INSERT INTO t(b) VALUES('x')")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.2), other.transaction("IMMEDIATE"):
            pass
    assert not other.in_transaction
    await table.commit()
    await table.execute("INSERT INTO t(b) VALUES('y')", timeout=5)
    await table.commit()
    await other.close()


async def test_canceled_close_leaves_no_transaction(
    server: FakeServer, table: AsyncConnection
) -> None:
    await table.execute("INSERT INTO t(b) VALUES('x')")
    server.faults.slow_s = 0.5
    task = asyncio.create_task(table.execute("SELECT 1"))
    await asyncio.sleep(0)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.01):
            await table.close()
    await asyncio.wait([task])
    server.faults.slow_s = 0.0
    other = await AsyncConnection.connect(server.url, autocommit=True, timeout=5)
    await other.execute("INSERT INTO t(b) VALUES('y')")
    await other.close()
    assert server.query("SELECT b FROM t") == [("y",)]


async def test_garbage_collected_connection_rolls_back(server: FakeServer) -> None:
    connection = await AsyncConnection.connect(server.url)
    await connection.execute("CREATE TABLE t(a)")
    await connection.execute("INSERT INTO t VALUES(1)")
    del connection
    other = await AsyncConnection.connect(server.url, autocommit=True)
    await other.execute("INSERT INTO t VALUES(2)", timeout=5)
    assert await (await other.execute("SELECT a FROM t")).fetchall() == [(2,)]
    await other.close()


async def test_dropped_cursor_releases_server_result(server: FakeServer) -> None:
    connection = await AsyncConnection.connect(server.url, autocommit=True)
    await connection.execute("CREATE TABLE t(a)")
    await connection.executemany("INSERT INTO t VALUES(?)", [(n,) for n in range(4500)])
    assert await (await connection.execute("SELECT a FROM t")).fetchone() == (0,)
    assert len(await (await connection.execute("SELECT a FROM t")).fetchmany(2500)) == 2500
    (stream,) = server.nodes[0].streams
    for _ in range(1000):  # A page in flight is released when it arrives.
        await connection.execute("SELECT 1")
        if not stream.cursors:
            break
    assert stream.cursors == {}
    await connection.close()


async def test_call_times_out(server: FakeServer) -> None:
    connection = await AsyncConnection.connect(server.url, autocommit=True)
    server.faults.slow_s = 5.0
    with pytest.raises(errors.TimedOut):
        await connection.execute("SELECT 1", timeout=0.2)
    server.faults.slow_s = 0.0
    await connection.close()


def test_closed_event_loops_are_not_retained(server: FakeServer) -> None:
    loops = []

    async def work() -> None:
        loops.append(weakref.ref(asyncio.get_running_loop()))
        async with await AsyncConnection.connect(server.url) as connection:
            await connection.execute("SELECT 1")
        await connection.close()

    for _ in range(3):
        asyncio.run(work())
    gc.collect()
    assert [loop() for loop in loops[:2]] == [None, None]


@pytest.mark.e2e
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_session_is_shared_across_event_loops_but_not_forks(
    server: FakeServer,
) -> None:
    async def work() -> int:
        async with await AsyncConnection.connect(server.url, autocommit=True) as connection:
            await connection.execute("CREATE TABLE IF NOT EXISTS t(a)")
        return connection._cluster.state.session.number

    first, second = asyncio.run(work()), asyncio.run(work())
    assert first == second
    child = os.fork()
    if child == 0:
        os._exit(asyncio.run(work()) == first)
    assert os.waitpid(child, 0)[1] == 0


def test_successive_event_loops_use_separate_streams(
    server: FakeServer, capfd: Any, caplog: Any
) -> None:
    async def work() -> Any:
        connection = await AsyncConnection.connect(server.url, autocommit=True)
        return await (await connection.execute("SELECT 1")).fetchone()

    for _ in range(3):
        assert asyncio.run(work()) == (1,)
    assert server.connections == 3
    assert caplog.text == ""
    assert "Error" not in capfd.readouterr().err


def test_connection_closes_with_its_event_loop(server: FakeServer) -> None:
    async def begin() -> AsyncConnection:
        connection = await AsyncConnection.connect(server.url)
        await connection.execute("CREATE TABLE t(a)")
        return connection

    async def resume(connection: AsyncConnection) -> None:
        with pytest.raises(errors.ProgrammingError, match=r"closed database"):
            await connection.execute("SELECT 1")
        await connection.close()

    asyncio.run(resume(asyncio.run(begin())))


async def test_rejects_connection_of_another_event_loop(
    server: FakeServer, table: AsyncConnection
) -> None:
    async def insert() -> None:
        with pytest.raises(errors.ProgrammingError, match="belongs to another event loop"):
            await table.execute("INSERT INTO t(b) VALUES('x')")

    await table.set_autocommit(True)
    await asyncio.to_thread(lambda: asyncio.run(insert()))
    await table.execute("INSERT INTO t(b) VALUES('y')")
    assert server.query("SELECT b FROM t") == [("y",)]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # Only asyncio.run() closes the sockets.
def test_closing_loop_after_connections_reports_no_errors(server: FakeServer, caplog: Any) -> None:
    async def work() -> None:
        connection = await AsyncConnection.connect(server.url)
        await connection.close()

    loop = asyncio.new_event_loop()
    loop.run_until_complete(work())
    loop.close()  # Unlike asyncio.run(), this does not cancel tasks.
    del loop
    asyncio.run(work())  # Using a new loop discards the state of the closed loop.
    gc.collect()
    assert caplog.text == ""


@pytest.mark.slow
async def test_times_out_if_node_ignores_deadline(
    server: FakeServer,
) -> None:
    connection = await AsyncConnection.connect(server.url, autocommit=True)
    await connection.execute("SELECT 1")
    server.faults.slow_s = 60.0
    before = time.monotonic()
    waits = (connection.execute("SELECT 1", timeout=seconds) for seconds in (0.2, 1.1, 1.2))
    outcomes = await asyncio.gather(*waits, return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [errors.TimedOut] * 3
    assert 1.2 <= time.monotonic() - before < 60
    server.faults.slow_s = 0.0
    assert await (await connection.execute("SELECT 1")).fetchone() == (1,)
    await connection.close()


async def test_connect_async_block_closes_connection(server: FakeServer) -> None:
    async with raftsql.connect_async(server.url, autocommit=True) as connection:
        assert await (await connection.execute("SELECT 1")).fetchone() == (1,)
    assert connection.closed
    awaited = await raftsql.connect_async(server.url)
    assert not awaited.closed
    await awaited.close()


async def test_execute_and_connect_work_as_context_managers_and_tasks(server: FakeServer) -> None:
    async with raftsql.connect_async(server.url, autocommit=True) as connection:
        async with connection.execute("SELECT 1") as cursor:
            assert await cursor.fetchall() == [(1,)]
        with pytest.raises(errors.ProgrammingError, match="closed cursor"):
            await cursor.fetchone()
        cursor = await asyncio.create_task(connection.execute("SELECT 2"))
        assert await cursor.fetchone() == (2,)
        cursor = await connection.cursor()
        await cursor.execute("SELECT 3")
        assert await cursor.fetchone() == (3,)
        assert await connection.execute_fetchall("SELECT ?", (4,)) == [(4,)]
    assert connection.closed
    other = await asyncio.create_task(raftsql.connect_async(server.url))
    await other.close()


async def test_connect_async_block_commits_on_clean_exit(
    server: FakeServer, table: AsyncConnection
) -> None:
    async with raftsql.connect_async(server.url) as connection:
        await connection.execute("INSERT INTO t(b) VALUES('kept')")
    assert connection.closed
    assert server.query("SELECT b FROM t") == [("kept",)]


async def test_connect_async_block_rolls_back_on_exception(
    server: FakeServer, table: AsyncConnection
) -> None:
    with suppress(ZeroDivisionError):
        async with raftsql.connect_async(server.url) as connection:
            await connection.execute("INSERT INTO t(b) VALUES('discarded')")
            raise ZeroDivisionError
    assert connection.closed
    assert server.query("SELECT b FROM t") == []


async def test_connect_async_block_raises_commit_error_and_closes(
    server: FakeServer, table: AsyncConnection
) -> None:
    await table.execute("CREATE TABLE child(a REFERENCES t DEFERRABLE INITIALLY DEFERRED)")
    with pytest.raises(errors.IntegrityError):
        async with raftsql.connect_async(server.url) as connection:
            await connection.execute("INSERT INTO child VALUES(1)")
    assert connection.closed


async def test_connection_can_be_closed_inside_connect_async_block(server: FakeServer) -> None:
    async with raftsql.connect_async(server.url) as connection:
        await connection.close()
    assert connection.closed
