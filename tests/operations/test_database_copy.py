"""Copying a running node's database in the background."""

from __future__ import annotations

import asyncio
import threading
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftsql.engine import snapshot
from raftsql.replica import install
from raftsql.replica.background_jobs import JobCancelled
from tests.support.admin_cluster import query_file
from tests.support.single_node import SingleNode
from tests.support.snapshots import validate_snapshot


async def test_copy_reflects_applied_index_at_start(tmp_path: Path) -> None:
    async with SingleNode(tmp_path / "data") as node:
        await node.sql("CREATE TABLE t(a)")
        target = tmp_path / "copy"
        meta = await asyncio.to_thread(node.replica_loop.installer.copy_database, target)
        assert meta.last.index == node.replica_loop.node.log.applied
        assert validate_snapshot(target) == meta
        assert query_file(target, "SELECT count(*) FROM t") == [(0,)]


async def test_copy_pauses_between_steps_unless_client_is_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with SingleNode(tmp_path / "data") as node:
        await node.sql("CREATE TABLE t(a)")
        await node.sql("INSERT INTO t VALUES (zeroblob(5000000))")
        ticks, pauses = count(step=0.25), list[float]()
        clock = SimpleNamespace(perf_counter=lambda: next(ticks), sleep=pauses.append)
        monkeypatch.setattr(install, "time", clock)
        node.replica_loop.installer.copy_database(tmp_path / "copy", lambda _: None)
        assert pauses == []
        node.replica_loop.installer.copy_database(tmp_path / "copy")
        assert pauses == [install.COPY_PAUSE * 0.25], "there must be no pause after the last step"
        monkeypatch.undo()


async def test_rejects_copy_while_database_is_being_replaced(tmp_path: Path) -> None:
    async with SingleNode(tmp_path / "data") as node:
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
    async with SingleNode(tmp_path / "data") as node:
        clock = SimpleNamespace(perf_counter=lambda: 0.0, sleep=lambda _: started.set())
        monkeypatch.setattr(install, "time", clock)
        copying = asyncio.create_task(
            asyncio.to_thread(node.replica_loop.installer.copy_database, tmp_path / "data" / "copy")
        )
        await asyncio.to_thread(started.wait)
    with pytest.raises(JobCancelled):
        async with asyncio.timeout(10):
            await copying
