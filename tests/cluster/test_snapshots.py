"""Tests of sending a snapshot to a follower whose missing log entries have been compacted."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest

from raftsql.cluster import file_transfer
from raftsql.cluster.file_transfer import Bandwidth, FileTransfer
from raftsql.engine.files import snapshot
from raftsql.net.dialer import Unreachable
from raftsql.raft.config import RaftConfig
from raftsql.raft.membership import AddMember
from raftsql.replica.database import Database, RaftSnapshot
from raftsql.replica.files import compaction, file_store
from raftsql.replica.files.compaction import LogLimits
from raftsql.replica.files.startup import open_stores
from raftsql.replica.interface.files import DatabaseFiles
from raftsql.replica.loop import ReplicaLoop
from raftsql.storage.datadir import DataDir, Identity
from raftsql.storage.files import Files
from raftsql.util import progress
from tests.cluster.test_file_transfer import me, served
from tests.damage.pages import PAGE, overwrite
from tests.support.admin_cluster import query_file
from tests.support.running_replica import CLUSTER_ID, RunningReplica, Transport, running
from tests.support.waiting import until


@dataclass
class LeaderAndFollower:
    """A leader with a database and a new, empty node, connected in both directions."""

    leader: RunningReplica
    follower: ReplicaLoop
    sender: FileTransfer
    receiver: FileTransfer
    address: str

    @property
    def metrics(self) -> Any:
        return self.leader.replica_loop.node_metrics

    @property
    def term(self) -> int:
        return self.leader.replica_loop.node.term

    async def snapshot(self) -> RaftSnapshot:
        return await self.leader.database.snapshots.create()

    async def installed(self) -> None:
        await until(lambda: self.follower.node_metrics.snapshots_installed > 0)

    async def sent(self) -> None:
        await until(lambda: self.sender.snapshots_sending == 0)

    async def install(self, created: RaftSnapshot, *, term: int = 0) -> str:
        return await self.sender.install(2, self.address, created, term=term or self.term)

    async def keeps_log_after(self, index: int) -> bool:
        """Write, compact the leader's log, and return whether it still continues `index`."""
        for _ in range(10):
            await self.leader.sql("INSERT INTO t VALUES (1)")
        compacting = self.leader.replica_loop.log_compaction.compact()
        assert compacting is not None
        await compacting
        await self.leader.sql("INSERT INTO t VALUES (2)")
        return self.leader.replica_loop.node.log.base.index <= index

    def kept(self) -> list[str]:
        """Return the names of the snapshot files on both nodes."""
        return [
            path.name
            for loop in (self.leader.replica_loop, self.follower)
            for path in loop.stores.datadir.snapshots.glob("*")
        ]


@pytest.fixture
async def pair(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[LeaderAndFollower]:
    monkeypatch.setattr(file_transfer, "RETRY_SECONDS", 0.0)
    async with AsyncExitStack() as stack:
        leader = await stack.enter_async_context(running(tmp_path / "leader", maintenance=False))
        await leader.sql("CREATE TABLE t(v)")
        await leader.sql("INSERT INTO t VALUES (41)")
        files = Files()
        datadir = DataDir.create(tmp_path / "late", files, Identity(CLUSTER_ID, 2, "2"))
        follower = ReplicaLoop(
            RaftConfig(node=2, cluster=CLUSTER_ID), open_stores(datadir, files), Transport()
        )
        follower.start()
        stack.push_async_callback(follower.close)
        sender, leader_address = await stack.enter_async_context(served(leader.database))
        receiver, address = await stack.enter_async_context(served(Database(follower), 2))
        sender._me = me(1, address=leader_address)
        await leader.database.group.change_membership(AddMember(2, address, "2", promote=False))
        yield LeaderAndFollower(leader, follower, sender, receiver, address)
        await sender.stop_sending()


async def test_follower_installs_snapshot(pair: LeaderAndFollower) -> None:
    applied = pair.leader.replica_loop.node.log.applied
    pair.sender.send_snapshot(2)
    await pair.installed()
    assert pair.follower.machine.applied.index == applied
    assert query_file(pair.follower.stores.database, "SELECT v FROM t") == [(41,)]
    await pair.sent()
    assert (pair.metrics.snapshots_sent, pair.metrics.snapshots_taken) == (1, 1)


async def test_reuses_snapshot_and_removes_it_when_unused(
    pair: LeaderAndFollower,
) -> None:
    assert await pair.snapshot() == await pair.snapshot()
    pair.sender.send_snapshot(2)
    await pair.installed()
    await pair.sent()
    assert pair.metrics.snapshots_taken == 1
    snapshots = pair.leader.replica_loop.installer.snapshots
    snapshots.remove_unused()
    assert len(pair.kept()) == 1
    snapshots._unused_seconds = 0.0
    snapshots.remove_unused()
    assert pair.kept() == []


async def test_does_not_reuse_snapshot_from_before_repair(pair: LeaderAndFollower) -> None:
    before = await pair.snapshot()
    await pair.leader.replica_loop.writer_thread.run(
        pair.leader.replica_loop.installer.reopen_database
    )
    assert await pair.snapshot() is not before
    assert pair.metrics.snapshots_taken == 2


async def test_install_discards_checksums_of_old_database(pair: LeaderAndFollower) -> None:
    checksums = pair.follower.installer.checksums
    checksums.begin(pair.follower.stores.database, 0)
    await checksums.of(0)
    pair.sender.send_snapshot(2)
    await pair.installed()
    assert not checksums.has(0)


async def test_stuck_node_rejects_snapshot_from_leader(
    pair: LeaderAndFollower,
) -> None:
    pair.follower.stores.repair_record.failed = 1
    assert await pair.install(await pair.snapshot())
    assert pair.follower.node.installing is None
    assert pair.follower.machine.applied.index == 0


async def test_sends_one_snapshot_for_duplicate_requests(pair: LeaderAndFollower) -> None:
    pair.sender.send_snapshot(2)
    pair.sender.send_snapshot(2)
    await pair.installed()
    await pair.sent()
    assert pair.metrics.snapshots_sent == 1


async def test_rejects_snapshot_with_wrong_digest(pair: LeaderAndFollower) -> None:
    created = await pair.snapshot()
    path = next(pair.leader.replica_loop.stores.datadir.snapshots.glob("*.db"))
    path.write_bytes(bytes(created.file.size_bytes))
    assert "digest" in await pair.install(created)
    assert pair.follower.node.installing is None
    assert pair.kept() == [path.name]


async def test_does_not_send_rejected_snapshot_again(pair: LeaderAndFollower) -> None:
    created = await pair.snapshot()
    overwrite(pair.leader.database.snapshots.store.named(created.file), PAGE, b"\1")
    assert "digest" in await pair.install(created)
    assert await pair.install(await pair.snapshot()) == ""
    await pair.installed()


async def test_rejects_snapshot_that_is_outdated_or_from_stale_term(
    pair: LeaderAndFollower,
) -> None:
    created = await pair.snapshot()
    assert await pair.install(created, term=7) == ""
    await pair.installed()
    assert "already committed" in await pair.install(created, term=7)
    assert "stale term" in await pair.install(created, term=6)


async def test_snapshot_from_newer_leader_replaces_transfer_in_progress(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch
) -> None:
    began, resume, read_part = threading.Event(), threading.Event(), DatabaseFiles._read_part

    def slow(files: DatabaseFiles, *rest: Any) -> bytes:
        began.set()
        resume.wait(20)
        return read_part(files, *rest)

    monkeypatch.setattr(DatabaseFiles, "_read_part", slow)
    created = await pair.snapshot()
    older = asyncio.ensure_future(pair.install(created, term=8))
    await asyncio.to_thread(began.wait)
    assert "newer leader" in await pair.install(created, term=7)
    newer = asyncio.ensure_future(pair.install(created, term=9))
    with pytest.raises(Unreachable):
        await older
    resume.set()
    assert await newer == ""
    await pair.installed()


async def test_does_not_send_snapshot_to_non_member(
    pair: LeaderAndFollower, caplog: pytest.LogCaptureFixture
) -> None:
    pair.sender.send_snapshot(7)
    await pair.sent()
    assert "cannot send a snapshot to node 7" in caplog.text


async def test_waits_before_retrying_failed_transfer(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a delay, a follower with a full disk would be sent the database many times a
    second."""
    monkeypatch.setattr(file_transfer, "RETRY_SECONDS", 3600.0)
    reports: list[int] = []
    monkeypatch.setattr(pair.leader.replica_loop.node, "report_snapshot", reports.append)
    monkeypatch.setattr(file_store, "SPARE_BYTES", 1 << 60)
    pair.sender.send_snapshot(2)
    await until(lambda: pair.metrics.snapshots_failed > 0)
    pair.sender.send_snapshot(2)
    assert (reports, pair.sender.snapshots_sending) == ([], 1)


async def test_retry_delay_doubles_and_resets_after_success(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a fixed delay, the leader would keep copying its database while the follower's disk
    is full."""
    monkeypatch.setattr(file_transfer, "RETRY_SECONDS", 1.0)
    assert [pair.sender._next_backoff(2) for _ in range(8)] == [1, 2, 4, 8, 15, 15, 15, 15]
    pair.sender.send_snapshot(2)
    await pair.installed()
    await pair.sent()
    assert pair.sender._next_backoff(2) == 1


async def test_keeps_log_entries_that_follow_sent_snapshot(pair: LeaderAndFollower) -> None:
    """If the leader compacted the entries that follow the snapshot, the follower would immediately
    need another snapshot. Under continuous writes, the follower would never catch up.
    """
    replica_loop = pair.leader.replica_loop
    replica_loop.log_compaction.limits = LogLimits(max_entries=5, tail_entries=2)
    pair.sender.send_snapshot(2)
    await pair.installed()
    await pair.sent()
    received = pair.follower.machine.applied.index
    for _ in range(20):
        await pair.leader.sql("INSERT INTO t VALUES (1)")
    for is_unpinned in (False, True):
        if is_unpinned:
            replica_loop.log_compaction.sent_snapshots.clear()
        compacting = replica_loop.log_compaction.compact()
        assert compacting is not None
        await compacting
        await pair.leader.sql("INSERT INTO t VALUES (2)")
        assert (replica_loop.node.log.base.index > received) == is_unpinned


@pytest.mark.parametrize("has_room", [True, False])
async def test_keeps_large_log_for_snapshot_while_disk_has_room(
    pair: LeaderAndFollower,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    has_room: bool,
) -> None:
    replica_loop = pair.leader.replica_loop
    replica_loop.log_compaction.limits = LogLimits(tail_entries=2, max_bytes=100)
    pair.sender.send_snapshot(2)
    await pair.installed()
    await pair.sent()
    assert pair.leader.database.snapshots.is_sending is False
    if not has_room:
        monkeypatch.setattr(replica_loop.disk_space, "_measure", lambda: None)
        replica_loop.disk_space.reserve_bytes = replica_loop.disk_space.free_bytes - 200
    assert await pair.keeps_log_after(pair.follower.machine.applied.index) is has_room
    assert ("no room for the log entries that node 2 needs" in caplog.text) is not has_room


async def interrupt_transfer(pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch) -> int:
    """Fail a transfer after two chunks, and return the snapshot's index."""
    pair.leader.replica_loop.log_compaction.limits = LogLimits(tail_entries=2)
    read_part = DatabaseFiles._read_part

    def failing(files: DatabaseFiles, store: Any, file: Any, offset: int, size: int) -> bytes:
        if offset > size:
            raise OSError("interrupted")
        return read_part(files, store, file, offset, size)

    with monkeypatch.context() as patched:
        patched.setattr(file_transfer, "MAX_CHUNK_BYTES", 1_000)
        patched.setattr(DatabaseFiles, "_read_part", failing)
        pair.sender.send_snapshot(2)
        await pair.sent()
    assert pair.metrics.snapshots_failed == 1
    return pair.leader.replica_loop.node.log.applied


async def let_time_pass(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch, seconds: float
) -> None:
    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + seconds)
    monkeypatch.setattr(file_store, "time", clock)
    monkeypatch.setattr(compaction, "time", clock)
    for replica_loop in (pair.leader.replica_loop, pair.follower):
        await replica_loop.installer.remove_unused_files(leads=False)


async def test_interrupted_transfer_resumes_after_compaction_and_cleanup(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = await interrupt_transfer(pair, monkeypatch)
    await let_time_pass(pair, monkeypatch, progress.STALL_SECONDS / 2)
    assert await pair.keeps_log_after(index)
    assert sorted(Path(name).suffix for name in pair.kept()) == [".db", ".part"]
    pair.sender.send_snapshot(2)
    await pair.installed()
    assert pair.metrics.snapshots_taken == 1


async def test_releases_log_and_files_if_transfer_does_not_resume(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = await interrupt_transfer(pair, monkeypatch)
    await let_time_pass(pair, monkeypatch, 2 * progress.STALL_SECONDS)
    assert not await pair.keeps_log_after(index)
    assert pair.kept() == []


async def test_gives_up_on_follower_with_hung_disk(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.01)
    monkeypatch.setattr(file_transfer, "STALL_SECONDS", 0.2)
    recovered = threading.Event()
    pair.receiver._disk.submit(recovered.wait, 60)
    try:
        pair.sender.send_snapshot(2)
        await asyncio.sleep(0)
        assert pair.leader.database.snapshots.is_sending
        await pair.sent()
        await until(lambda: pair.receiver.snapshots_fetching == 0)
    finally:
        recovered.set()
    assert "node 2 made no progress" in caplog.text


@pytest.mark.parametrize("failure", ["low disk space", "SQLite error"])
async def test_can_retry_after_snapshot_creation_fails(
    pair: LeaderAndFollower, monkeypatch: pytest.MonkeyPatch, failure: str
) -> None:
    def full(*_: object) -> None:
        raise apsw.FullError("database or disk is full")

    with monkeypatch.context() as patched:
        if failure == "low disk space":
            patched.setattr(file_store, "SPARE_BYTES", 1 << 60)
        else:
            patched.setattr(snapshot, "_enable_checksums", full)
        pair.sender.send_snapshot(2)
        await pair.sent()
        assert pair.metrics.snapshots_failed == 1
    pair.sender.send_snapshot(2)
    await pair.installed()


# The bandwidth limit.


def test_bandwidth_spreads_chunks_over_time() -> None:
    bandwidth = Bandwidth(1000)
    assert [bandwidth.wait(500, now=10.0) for _ in range(3)] == [0.0, 0.5, 1.0]


def test_bandwidth_does_not_accumulate_while_idle() -> None:
    bandwidth = Bandwidth(1000)
    assert bandwidth.wait(500, now=10.0) == 0.0
    assert [bandwidth.wait(500, now=99.0) for _ in range(2)] == [0.0, 0.5]


def test_unlimited_bandwidth_never_waits() -> None:
    assert [Bandwidth(0).wait(10**9, now=1.0) for _ in range(2)] == [0.0, 0.0]


@pytest.mark.parametrize(
    ("bytes_per_second", "chunk_bytes"),
    [(0, 960 << 10), (100 << 20, 960 << 10), (1 << 20, 256 << 10), (1000, 16 << 10)],
)
def test_chunk_size_shrinks_with_bandwidth(bytes_per_second: int, chunk_bytes: int) -> None:
    assert Bandwidth(bytes_per_second).chunk_bytes == chunk_bytes
