"""A quick read runs in a worker if it would wait for the disk."""

import asyncio
import errno
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftsql.engine.queries import inline_reader
from raftsql.replica.files.install import FetchedSnapshot
from raftsql_common.frames import decode_rows
from tests.support.running_replica import RunningReplica, running


@pytest.fixture
def uncached(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Return a list to which a test adds the files that are not in the page cache."""
    paths: list[Path] = []

    def read_without_waiting(descriptor: int, buffers: list[bytearray], *_: int) -> int:
        if any(os.path.samestat(os.fstat(descriptor), path.stat()) for path in paths):
            raise BlockingIOError(errno.EAGAIN, "not cached")
        return len(buffers[0])

    monkeypatch.setattr(os, "RWF_NOWAIT", 8, raising=False)
    monkeypatch.setattr(os, "preadv", read_without_waiting)
    monkeypatch.setattr(inline_reader, "MAX_SECONDS", 60)
    return paths


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RunningReplica]:
    async with running(tmp_path / "d", maintenance=False) as started:
        await started.write("CREATE TABLE t AS SELECT 7 AS a")
        yield started


async def runs_inline(node: RunningReplica) -> bool:
    read, future = node.ask("SELECT a FROM t")
    assert decode_rows((await future).rows) == [[7]]
    return not read.slow_path_reason


async def test_only_the_read_that_misses_runs_in_a_worker(
    node: RunningReplica, uncached: list[Path]
) -> None:
    await node.replica_loop.log_compaction.compact()
    uncached.append(node.replica_loop.stores.database)
    assert [await runs_inline(node) for _ in range(3)] == [False] * 3
    uncached.clear()
    assert await runs_inline(node)


async def test_page_in_uncached_wal_is_read_in_a_worker(
    node: RunningReplica, uncached: list[Path]
) -> None:
    uncached.append(Path(f"{node.replica_loop.stores.database}-wal"))
    assert not await runs_inline(node)
    uncached[:] = [node.replica_loop.stores.database]
    assert await runs_inline(node)


@pytest.mark.parametrize("event", ["snapshot", "reopen", "eviction", "vacuum"])
async def test_asks_about_the_current_file(
    node: RunningReplica, uncached: list[Path], event: str
) -> None:
    loop = node.replica_loop
    installer = loop.installer
    assert await runs_inline(node)
    if event == "vacuum":
        await node.sql("VACUUM")
    elif event == "snapshot":
        copy = loop.stores.database.with_name("copy")
        snapshot = FetchedSnapshot(copy, installer.copy_database(copy).last)
        await loop.writer_thread.run(lambda: installer.install_snapshot(snapshot))
    else:
        reopen = installer.reopen_database if event == "reopen" else installer.evict_readers
        await loop.writer_thread.run(reopen)
    await loop.log_compaction.compact()
    uncached.append(loop.stores.database)
    assert not await runs_inline(node)
    uncached.clear()
    assert await runs_inline(node)


@pytest.mark.e2e
async def test_asking_keeps_the_lock_on_the_database(node: RunningReplica) -> None:
    """Closing any descriptor of the file would let another program checkpoint the WAL."""
    await node.replica_loop.log_compaction.compact()
    assert await node.rows("SELECT a FROM t") == [[7]]
    lock = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'r+'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    command = [sys.executable, "-c", lock, str(node.replica_loop.stores.database)]
    result = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)
    assert "BlockingIOError" in result.stderr
