"""Tests that a node replays a backlog of large writes on a disk without room for all of them."""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftsql.engine import apply
from raftsql.engine.files.restore import WAL_LINK, sibling_path
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.writes import chunks
from raftsql.raft.config import RaftConfig
from raftsql.replica.checkpoints import rules
from raftsql.replica.files.background_jobs import ScanPurpose
from raftsql.replica.files.disk_space import DiskSpace, wal_file_bytes
from raftsql.replica.files.file_store import NoSpace
from raftsql.replica.files.shared_database import SharedDatabase
from raftsql.replica.files.startup import open_stores
from raftsql.replica.local_reads import LocalReads
from raftsql.replica.loop import ReplicaLoop
from raftsql.sql.commands import CommandKind
from raftsql.storage.datadir import DataDir
from raftsql.storage.files import Files
from raftsql_common.replica_status import STATUS_FILE, decode_status
from tests.support.running_replica import CLUSTER_ID, RunningReplica, Transport, running
from tests.support.waiting import until

pytestmark = pytest.mark.slow

WRITES = 10
WRITE_BYTES = 10 << 20
"""The size of each write. The whole backlog is three times the smallest hard bound."""

HOLD_VIEW = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
connection.executescript("BEGIN; SELECT count(*) FROM t")
print(flush=True)
sys.stdin.read()
"""


async def fall_behind(directory: Path, parameter_bytes: int = 0) -> None:
    """Leave a stopped node whose log has `WRITES` writes that its database lacks."""
    async with running(directory) as node:
        await node.write("CREATE TABLE t(a)")
        loop = node.replica_loop
        await loop.writer_thread.run(loop.checkpoint_runner.empty_wal)
        database = loop.stores.database
    old = shutil.copy(database, directory.with_name("old"))
    async with running(directory) as node:
        for _ in range(WRITES):
            sql = "INSERT INTO t SELECT zeroblob(?) WHERE ? NOT NULL"
            await node.write(sql, WRITE_BYTES, bytes(parameter_bytes))
    for suffix in "-wal", WAL_LINK, "-shm":
        sibling_path(database, suffix).unlink(missing_ok=True)
    shutil.copy(old, database)


class CatchingUp(RunningReplica):
    """A node that permits local reads, and has not started yet."""

    def __init__(self, directory: Path) -> None:
        datadir = DataDir.open(directory, Files())
        shared = SharedDatabase(datadir, group=os.getgid(), address="n1:1")
        stores = open_stores(datadir, Files(), shared)
        super().__init__(ReplicaLoop(RaftConfig(node=1, cluster=CLUSTER_ID), stores, Transport()))
        self.path = stores.database
        self.local_reads = LocalReads(shared, self.replica_loop)

    async def catch_up(self) -> None:
        self.replica_loop.start()
        self.local_reads.start()
        await self.until_leads()
        assert await self.current_rows("SELECT count(*) FROM t") == [[WRITES]]


@asynccontextmanager
async def catching_up(directory: Path) -> AsyncIterator[CatchingUp]:
    node = CatchingUp(directory)
    try:
        yield node
    finally:
        await node.replica_loop.close()


@pytest.fixture
def wal_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Put the disk at its reserve, and record the WAL's size before each replayed write."""
    sizes: list[int] = []
    replay: Callable[..., bytes] = vars(apply)["replay"]

    def measured(machine: apply.StateMachine, *arguments: Any, **options: Any) -> bytes:
        sizes.append(wal_file_bytes(machine.path))
        return replay(machine, *arguments, **options)

    monkeypatch.setattr(apply, "replay", measured)
    monkeypatch.setattr(DiskSpace, "wal_space_bytes", lambda _: 0)
    monkeypatch.setattr(rules, "MAX_REPLAY_RETRIES", 600)  # The machine may be busy.
    return sizes


@contextmanager
def reading(path: Path) -> Iterator[None]:
    with closing(open_connection(path, ConnectionKind.SERVICE)) as connection:
        connection.execute("BEGIN; SELECT count(*) FROM t").fetchall()
        yield


async def scan_until(node: CatchingUp, is_done: Callable[[], bool]) -> None:
    """Hold a read view as a backup does."""
    with node.replica_loop.installer.jobs.scan(ScanPurpose.COPY) as scan, reading(node.path):
        while not is_done():
            await asyncio.sleep(0.01)
            scan.step(0.5)


@contextmanager
def other_process_reading(path: Path) -> Iterator[None]:
    command = [sys.executable, "-c", HOLD_VIEW, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout is not None
        assert reader.stdout.readline()
        yield


@pytest.mark.parametrize("parameter_bytes", [0, 2 * chunks.CHUNK_BYTES], ids=["plain", "chunked"])
async def test_backlog_stays_below_hard_bound(
    tmp_path: Path, wal_sizes: list[int], parameter_bytes: int
) -> None:
    await fall_behind(tmp_path / "node", parameter_bytes)
    async with catching_up(tmp_path / "node") as node:
        await node.catch_up()
    assert max(wal_sizes) < rules.MIN_BOUND_BYTES


async def test_backlog_waits_until_backup_gives_up(tmp_path: Path, wal_sizes: list[int]) -> None:
    await fall_behind(tmp_path / "node")
    async with catching_up(tmp_path / "node") as node:
        replayed = asyncio.create_task(node.catch_up())
        with pytest.raises(NoSpace):
            await scan_until(node, replayed.done)
        await replayed
    assert max(wal_sizes) < rules.MIN_BOUND_BYTES + 2 * WRITE_BYTES


@pytest.mark.e2e
async def test_backlog_evicts_stuck_local_reader(tmp_path: Path, wal_sizes: list[int]) -> None:
    await fall_behind(tmp_path / "node")
    async with catching_up(tmp_path / "node") as node:
        with other_process_reading(node.path):
            await node.catch_up()
    assert max(wal_sizes) < rules.MIN_BOUND_BYTES + 2 * WRITE_BYTES


async def test_backlog_passes_view_that_node_cannot_close(
    tmp_path: Path, wal_sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rules, "MAX_REPLAY_RETRIES", 1)
    await fall_behind(tmp_path / "node")
    async with catching_up(tmp_path / "node") as node:
        monkeypatch.setattr(node.local_reads, "start", lambda: None)
        with reading(node.path):
            await node.catch_up()
    assert max(wal_sizes) > 2 * rules.MIN_BOUND_BYTES


async def test_backlog_does_not_wait_on_roomy_disk(
    tmp_path: Path, wal_sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DiskSpace, "wal_space_bytes", lambda _: 1 << 40)
    await fall_behind(tmp_path / "node")
    async with catching_up(tmp_path / "node") as node:
        monkeypatch.setattr(node.replica_loop.checkpoint_runner, "empty_wal", pytest.fail)
        await node.catch_up()


async def test_leader_does_not_wait_for_its_own_entries(
    tmp_path: Path, wal_sizes: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path / "node") as node:
        monkeypatch.setattr(node.replica_loop.checkpoint_runner, "empty_wal", pytest.fail)
        await node.write("CREATE TABLE t(a)")
        with reading(node.replica_loop.stores.database):
            await node.write("INSERT INTO t VALUES (zeroblob(?))", 2 * WRITE_BYTES)
            await node.propose(CommandKind.VERIFY, b"")


async def test_hard_bound_pauses_local_reads_beside_backup(
    tmp_path: Path, wal_sizes: list[int]
) -> None:
    await fall_behind(tmp_path / "node")
    async with catching_up(tmp_path / "node") as node:
        await node.catch_up()
        status = node.path.with_name(STATUS_FILE)

        def is_usable() -> bool:
            current = decode_status(status.read_bytes())
            return current is not None and current.current_at is not None

        await until(is_usable)
        with node.replica_loop.installer.jobs.run(), reading(node.path):
            await node.write("INSERT INTO t VALUES (zeroblob(?))", 4 * WRITE_BYTES)
            await until(lambda: not is_usable())
