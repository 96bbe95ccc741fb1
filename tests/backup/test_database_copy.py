"""Copying a running node's database in the background."""

import asyncio
import threading
from pathlib import Path

import pytest

from raftsql.engine.files import snapshot
from raftsql.engine.files.snapshot import Disk
from raftsql.replica.files import file_store
from raftsql.replica.files.background_jobs import JobCancelled
from tests.support.admin_cluster import query_file
from tests.support.running_replica import running
from tests.support.snapshots import validate_snapshot


async def test_copy_reflects_applied_index_at_start(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as node:
        await node.sql("CREATE TABLE t(a)")
        target = tmp_path / "copy"
        meta = await asyncio.to_thread(node.replica_loop.installer.copy_database, target)
        assert meta.last.index == node.replica_loop.node.log.applied
        assert validate_snapshot(target) == meta
        assert query_file(target, "SELECT count(*) FROM t") == [(0,)]


class FailingInBackground(Disk):
    """A disk whose syncs fail in every thread except the one that created the disk."""

    def __init__(self) -> None:
        self._owner = threading.current_thread()

    def sync_file(self, path: Path) -> None:
        if threading.current_thread() is not self._owner:
            raise OSError("the disk lost a write")


@pytest.mark.parametrize("sync_bytes", [0, 1 << 30], ids=["during the copy", "after the copy"])
async def test_failed_background_sync_discards_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync_bytes: int
) -> None:
    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 1)
    monkeypatch.setattr(file_store, "SYNC_BYTES", sync_bytes)
    async with running(tmp_path / "data", maintenance=False) as node:
        node.replica_loop.installer.disk = FailingInBackground()
        with pytest.raises(OSError, match="lost a write"):
            node.replica_loop.installer.copy_database(tmp_path / "copy")
    assert not (tmp_path / "copy").exists()


async def test_rejects_copy_while_database_is_being_replaced(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as node:
        target = tmp_path / "copy"
        node.replica_loop.installer.jobs.close()
        with pytest.raises(JobCancelled):
            await asyncio.to_thread(node.replica_loop.installer.copy_database, target)
        node.replica_loop.installer.jobs.open()
    assert not target.exists()


async def test_shutdown_cancels_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If shutdown didn't cancel the copy, the copying thread would keep the process alive."""
    started = threading.Event()
    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 0)  # The copy never finishes.
    async with running(tmp_path / "data", maintenance=False) as node:
        copy, target = node.replica_loop.installer.copy_database, tmp_path / "data" / "copy"
        copying = asyncio.create_task(asyncio.to_thread(copy, target, lambda _: started.set()))
        await asyncio.to_thread(started.wait)
    with pytest.raises(JobCancelled):
        async with asyncio.timeout(10):
            await copying
