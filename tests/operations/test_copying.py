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
from tests.copies import checked
from tests.operations.nodes import rows
from tests.operations.solo import Solo


async def test_a_copy_is_of_the_moment_it_was_begun(tmp_path: Path) -> None:
    async with Solo(tmp_path / "data") as solo:
        await solo.sql("CREATE TABLE t(a)")
        target = tmp_path / "copy"
        meta = await asyncio.to_thread(solo.replica_loop.installer.copy_database, target)
        assert meta.last.index == solo.replica_loop.node.log.applied
        assert checked(target) == meta
        assert rows(target, "SELECT count(*) FROM t") == [(0,)]


async def test_a_copy_rests_as_long_as_each_step_took_unless_a_client_waits_for_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Solo(tmp_path / "data") as solo:
        await solo.sql("CREATE TABLE t(a)")
        await solo.sql("INSERT INTO t VALUES (zeroblob(5000000))")
        looks, rested = count(step=0.25), list[float]()
        clock = SimpleNamespace(perf_counter=lambda: next(looks), sleep=rested.append)
        monkeypatch.setattr(install, "time", clock)
        solo.replica_loop.installer.copy_database(tmp_path / "copy", lambda _: None)
        assert rested == []
        solo.replica_loop.installer.copy_database(tmp_path / "copy")
        assert rested == [install.COPY_PAUSE * 0.25], "there is no rest after the last step"
        monkeypatch.undo()


async def test_no_copy_is_begun_while_the_database_is_replaced(tmp_path: Path) -> None:
    async with Solo(tmp_path / "data") as solo:
        target = tmp_path / "copy"
        solo.replica_loop.installer.jobs.close()
        with pytest.raises(JobCancelled):
            await asyncio.to_thread(solo.replica_loop.installer.copy_database, target)
        solo.replica_loop.installer.jobs.open()
    assert not target.exists()


async def test_a_copy_ends_when_the_node_stops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process lives as long as the thread that makes it."""
    begun = threading.Event()
    monkeypatch.setattr(snapshot, "PAGES_A_STEP", 0)  # It never ends.
    async with Solo(tmp_path / "data") as solo:
        rest = SimpleNamespace(perf_counter=lambda: 0.0, sleep=lambda _: begun.set())
        monkeypatch.setattr(install, "time", rest)
        copying = asyncio.create_task(
            asyncio.to_thread(solo.replica_loop.installer.copy_database, tmp_path / "data" / "copy")
        )
        await asyncio.to_thread(begun.wait)
    with pytest.raises(JobCancelled):
        async with asyncio.timeout(10):
            await copying
