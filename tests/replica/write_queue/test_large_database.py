"""A database that may not fit in memory doesn't write on the event loop."""

import sqlite3
import threading
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from raftsql.engine.files.restore import copy_with_checksums
from raftsql.replica.write_queue import writer_executor
from raftsql.server import memory_limit
from tests.support import server
from tests.support.running_replica import RunningReplica
from tests.support.waiting import until

MIB = 1 << 20


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RunningReplica]:
    """Return the replica of a server with 2 MiB of memory, on which no job counts as slow."""
    monkeypatch.setattr(memory_limit, "read_limit", lambda: 2 * MIB)
    monkeypatch.setattr(writer_executor, "COOL_DOWN_SECONDS", 0)
    async with server.running(tmp_path) as host:
        await server.wait_until_leader(host)
        replica = RunningReplica(server.loop_of(host))
        await replica.write("CREATE TABLE t(id INTEGER PRIMARY KEY, a)")
        yield replica


async def uses_event_loop(node: RunningReplica) -> bool:
    """Return whether any SQL of a frequent write runs on the event loop."""
    threads = set()
    connection = node.replica_loop.machine.connection
    connection.trace_v2(apsw.SQLITE_TRACE_STMT, lambda _: threads.add(threading.current_thread()))
    for _ in range(10):
        await node.sql("UPDATE t SET a = 1 WHERE id = 0")
    return threading.current_thread() in threads


async def until_size_is_checked(node: RunningReplica) -> None:
    await node.replica_loop.log_compaction.compact()
    sweep = node.replica_loop.sweep
    before = sweep.successes
    await until(lambda: sweep.successes > before)


async def test_notices_database_that_grows_and_shrinks(node: RunningReplica) -> None:
    assert await uses_event_loop(node)
    await node.write("INSERT INTO t VALUES (1, zeroblob(?))", MIB)
    await until_size_is_checked(node)
    assert not await uses_event_loop(node)
    await node.write("DELETE FROM t")
    await until_size_is_checked(node)
    assert await uses_event_loop(node)


async def test_notices_restored_database(node: RunningReplica, tmp_path: Path) -> None:
    for size, is_small in (MIB, False), (1, True):
        sent, given = tmp_path / f"sent{size}", tmp_path / f"given{size}"
        with closing(sqlite3.connect(sent)) as connection, connection:
            connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, a)")
            connection.execute("INSERT INTO t VALUES (1, zeroblob(?))", [size])
        copy_with_checksums(sent, given)
        await node.restore(node.upload(given))
        await until_size_is_checked(node)
        assert await uses_event_loop(node) is is_small
