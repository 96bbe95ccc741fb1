"""Tests with real reader processes: crashes, database replacement and the disk reserve."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import sys
from contextlib import closing, suppress
from glob import glob
from pathlib import Path
from types import SimpleNamespace

import apsw
import pytest

from raftsql.engine.queries.reader import ReadBusy
from raftsql.engine.queries.temporary_files import CHECK_BYTES, ReserveVFS
from raftsql.replica.requests import RequestError
from raftsql.replica.write_queue.transactions import Mode
from raftsql.sql.commands import ErrorCode, Failed, Settings
from tests.support.running_replica import RunningReplica, running
from tests.support.usage import family

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
COUNT = "SELECT count(*) FROM t"


def processes(node: RunningReplica) -> list[int]:
    """Return the PIDs of the fork server and its readers."""
    process = node.replica_loop.stores.readers.fork_server._process
    assert process is not None
    return family([process.popen.pid])


async def error_of(result: asyncio.Future[object]) -> ErrorCode:
    with pytest.raises(RequestError) as rejected:
        await result
    return rejected.value.error_code


async def test_reads_recover_after_reader_and_fork_server_crash(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        await node.write("CREATE TABLE t(a)")
        assert await node.rows(COUNT) == [[0]]
        for pid in processes(node):
            os.kill(pid, signal.SIGTERM)
        assert await node.rows(COUNT) == [[0]]

        crashed = node.ask(ENDLESS)
        fork_server, reader = processes(node)
        os.kill(reader, signal.SIGKILL)
        assert await error_of(crashed) is ErrorCode.READER_LOST
        assert await node.rows(COUNT) == [[0]]

        orphaned = node.ask(ENDLESS)
        os.kill(fork_server, signal.SIGKILL)
        await asyncio.to_thread(os.waitid, os.P_PID, fork_server, os.WEXITED | os.WNOWAIT)
        with pytest.raises(ReadBusy):  # The client retries this read.
            node.replica_loop.readers.choose(0, alone=True)
        assert await error_of(orphaned) is ErrorCode.READER_LOST
        assert await node.rows(COUNT) == [[0]]
        assert node.replica_loop.failure is None


async def test_readers_exit_before_database_is_replaced(tmp_path: Path) -> None:
    async with running(tmp_path / "d") as node:
        replica_loop = node.replica_loop
        incoming = tmp_path / "d" / "incoming"
        replica_loop.maintenance.cancel()  # An entry after the copy would be lost with the file.
        await node.write("CREATE TABLE t(a)")
        copy = await asyncio.to_thread(replica_loop.installer.copy_database, incoming)
        cursor = (await node.page("VALUES (1), (2)", page_rows=1)).more
        assert cursor is not None
        endless = node.ask(ENDLESS)
        pids = processes(node)
        replaced = asyncio.Event()
        replica_loop.writer_thread.submit(
            lambda: replica_loop.installer.replace_database(incoming, copy.last),
            lambda _: replaced.set(),
            short=False,
        )
        await replaced.wait()
        for pid in pids:
            with pytest.raises(ProcessLookupError):
                os.kill(pid, 0)
        assert await error_of(endless) is ErrorCode.READER_LOST
        assert not cursor.stream.is_open
        await node.write("INSERT INTO t VALUES (1)")
        assert await node.rows(COUNT) == [[1]]


async def test_temporary_files_of_a_query_cannot_use_the_disk_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The node sees a huge disk. Its reader sees the real one, which is smaller than the reserve.
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=2**62, free=2**62))
    sort = (
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"
        " SELECT count(DISTINCT randomblob(10000)) FROM n"
    )
    async with running(tmp_path / "d") as node:
        node.replica_loop.disk_space.min_free_bytes = 2**59
        node.replica_loop.disk_space.refresh(free_page_bytes=0)
        result = node.ask(sort.format(1000))
        failed = await result
        assert isinstance(failed, Failed)
        assert failed.code == apsw.SQLITE_FULL
        assert await node.rows(sort.format(10)) == [[10]]

        # That error makes SQLite end a transaction, which must not continue on newer rows.
        await node.write("CREATE TABLE t AS SELECT 1")
        transaction = node.database.begin(Settings.FOREIGN_KEYS, mode=Mode.DEFERRED, client="test")
        result = node.ask(sort.format(1000) + ", t", transaction)
        assert (await result).code == apsw.SQLITE_FULL
        await node.write("INSERT INTO t VALUES (2)")
        assert await error_of(node.ask("SELECT * FROM t", transaction))


def test_temporary_files_leave_room_for_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = SimpleNamespace(free=210 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    vfs = ReserveVFS(tmp_path, reserve_bytes=100 << 20)
    vfs.count_write(CHECK_BYTES)
    disk.free = 190 << 20
    with pytest.raises(apsw.FullError):
        vfs.count_write(CHECK_BYTES)
    vfs.unregister()


def unlinked_files(directory: Path) -> int:
    """Return the number of files in `directory` that have no name, but are open in some process."""
    targets = []
    for descriptor in glob("/proc/[0-9]*/fd/*"):
        with suppress(OSError):
            targets.append(str(Path(descriptor).readlink()))
    return sum(
        t.startswith(f"{directory.resolve()}/") and t.endswith(" (deleted)") for t in targets
    )


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_temporary_files_are_in_data_directory(tmp_path: Path) -> None:
    sort = (
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {})"
        " SELECT randomblob(10000) FROM n ORDER BY 1"
    )
    async with running(tmp_path / "d") as node:
        first_page = node.ask(sort.format(4000), page_rows=1)
        await first_page
        assert unlinked_files(tmp_path / "d") == 1, "the reader's file"
        with closing(apsw.Connection(":memory:")) as connection:
            cursor = connection.execute(sort.format(1000))
            assert unlinked_files(tmp_path / "d") == 2, "the file of the node's own process"
            cursor.close(force=True)
