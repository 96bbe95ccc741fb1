"""Tests of file, snapshot and checksum transfers between nodes, over loopback."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftsql.cluster import file_transfer as net_file_transfer
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.cluster.handshake import NodeInfo
from raftsql.cluster.peer_service import PeerService
from raftsql.engine.files import snapshot
from raftsql.net.dialer import Unreachable
from raftsql.raft.membership import Membership
from raftsql.raft.messages import SnapshotMeta
from raftsql.replica.database import Database
from raftsql.replica.files import file_store as replica_file_store
from raftsql.replica.files.background_jobs import NoChecksum
from raftsql.replica.files.install import DatabaseInstaller, FileMissing
from raftsql.sql.commands import CommandKind, Restore
from raftsql.util import progress
from raftsql_proto.peers_pb2_grpc import add_PeersServicer_to_server
from tests.support.fake_nodes import DIALER, serving_nodes
from tests.support.ports import free_ports
from tests.support.running_replica import CLUSTER_ID, RunningReplica, running
from tests.support.waiting import until


def me(node: int, *, cluster: int = CLUSTER_ID, address: str = "h:1") -> NodeInfo:
    return NodeInfo(
        cluster=cluster,
        node=node,
        identity=f"{node}",
        fingerprint="f",
        address=address,
        dialer=DIALER,
    )


class FakeEvents:
    """The only part of `PeerEvents` that file transfers use."""

    def cluster_version(self) -> int:
        return 1

    def membership(self) -> Membership:
        return Membership()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        raise AssertionError(f"unexpected call: {name}")


@asynccontextmanager
async def served(database: Database, node: int = 1) -> AsyncIterator[tuple[FileTransfer, str]]:
    """Serve a replica's files to other nodes, and yield its `FileTransfer` and its address."""
    (port,) = free_ports(1)
    service = PeerService(me(node), FakeEvents())
    service.file_transfer = FileTransfer(me(node), database)
    address = f"127.0.0.1:{port}"
    async with serving_nodes(address, partial(add_PeersServicer_to_server, service)):
        yield service.file_transfer, address


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[tuple[RunningReplica, RunningReplica, str]]:
    async with (
        running(tmp_path / "one", maintenance=False) as one,
        running(tmp_path / "two", maintenance=False) as two,
        served(one.database) as (_, address),
    ):
        yield one, two, address


def held(solo: RunningReplica, tmp_path: Path, size: int = 3_000_000) -> Restore:
    path = tmp_path / "file"
    path.write_bytes((bytes(range(251)) * (size // 251 + 1))[:size])
    return solo.upload(path)


async def test_fetches_whole_file(
    pair: tuple[RunningReplica, RunningReplica, str], tmp_path: Path
) -> None:
    one, two, address = pair
    restore = held(one, tmp_path)
    await FileTransfer(me(2), two.database).fetch_from(1, address, restore)
    path = two.replica_loop.installer.file_store.held(restore)
    assert path is not None
    assert path.read_bytes() == (tmp_path / "file").read_bytes()


async def test_resumes_partial_transfer(
    pair: tuple[RunningReplica, RunningReplica, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    one, two, address = pair
    restore = held(one, tmp_path)
    partial_file = two.replica_loop.installer.file_store.resume(restore)
    partial_file.write((tmp_path / "file").read_bytes()[:2_999_000])
    partial_file.pause()
    taken: list[int] = []
    write = replica_file_store.PartialFile.write

    def counted(upload: replica_file_store.PartialFile, data: bytes) -> None:
        taken.append(len(data))
        write(upload, data)

    monkeypatch.setattr(replica_file_store.PartialFile, "write", counted)
    await FileTransfer(me(2), two.database).fetch_from(1, address, restore)
    assert sum(taken) == 1_000
    assert two.replica_loop.installer.file_store.held(restore) is not None


async def test_queued_snapshot_reports_progress_of_running_transfer(
    pair: tuple[RunningReplica, RunningReplica, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, two, address = pair
    receiver, file = FileTransfer(me(2), two.database), Restore(b"x" * 32, 10)

    async def receive(_node: int, _address: str, _file: Restore, upload: Any) -> None:
        upload.write(b"1234")
        await asyncio.Event().wait()

    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.01)
    monkeypatch.setattr(receiver, "_receive", receive)
    monkeypatch.setattr(receiver, "_install", lambda _: asyncio.Event().wait())
    running_transfer = asyncio.create_task(receiver.fetch_from(1, address, file))
    await until(lambda: "4 bytes" in two.database.files.restores.progress)
    async with aclosing(receiver.InstallSnapshot(Mock())) as responses:
        assert "4 bytes" in (await anext(responses)).progress
    running_transfer.cancel()
    await asyncio.wait([running_transfer])


async def test_discards_damaged_partial_file(
    pair: tuple[RunningReplica, RunningReplica, str], tmp_path: Path
) -> None:
    one, two, address = pair
    restore = held(one, tmp_path)
    file_store, client = two.replica_loop.installer.file_store, FileTransfer(me(2), two.database)
    partial_file = file_store.resume(restore)
    partial_file.write(b"damaged")
    partial_file.pause()
    with pytest.raises(FileMissing, match="digest"):
        await client.fetch_from(1, address, restore)
    assert file_store.held(restore) is None
    await client.fetch_from(1, address, restore)
    assert file_store.held(restore) is not None


@pytest.mark.parametrize("same", [True, False])
async def test_resumes_with_disk_space_for_only_one_file(
    pair: tuple[RunningReplica, RunningReplica, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    same: bool,
) -> None:
    """The free-space check must not require space for bytes that were already received.

    A partial download of a different file must be discarded to free its space.
    """
    one, two, address = pair
    restore = held(one, tmp_path)
    file_store = two.replica_loop.installer.file_store
    partial_file = file_store.resume(restore if same else Restore(b"x" * 32, restore.size_bytes))
    partial_file.write((tmp_path / "file").read_bytes()[:2_000_000])
    partial_file.pause()

    def usage(directory: Path) -> SimpleNamespace:
        taken = sum(path.stat().st_size for path in (directory / "restores").glob("*"))
        return SimpleNamespace(free=replica_file_store.SPARE_BYTES + 3_100_000 - taken)

    monkeypatch.setattr(replica_file_store, "SYNC_BYTES", 10_000)
    monkeypatch.setattr(replica_file_store.shutil, "disk_usage", usage)
    await FileTransfer(me(2), two.database).fetch_from(1, address, restore)
    assert file_store.held(restore) is not None


async def test_fetch_of_missing_file_fails(
    pair: tuple[RunningReplica, RunningReplica, str],
) -> None:
    _, two, address = pair
    with pytest.raises(FileMissing, match="does not have the file"):
        await FileTransfer(me(2), two.database).fetch_from(1, address, Restore(b"x" * 32, 10))


async def test_rejects_node_of_another_cluster(
    pair: tuple[RunningReplica, RunningReplica, str], tmp_path: Path
) -> None:
    one, two, address = pair
    restore = held(one, tmp_path, 100)
    stranger = FileTransfer(me(2, cluster=9), two.database)
    with pytest.raises(FileMissing, match="cluster"):
        await stranger.fetch_from(1, address, restore)
    with pytest.raises(NoChecksum, match="cluster"):
        await stranger.checksum(1, address, 1, 5.0)
    assert "cluster" in await stranger.prefetch(1, address, restore)


async def test_stopped_node_is_unreachable(
    pair: tuple[RunningReplica, RunningReplica, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, two, _ = pair
    monkeypatch.setattr(net_file_transfer, "MAX_FETCH_FAILURES", 1)
    client = FileTransfer(me(2), two.database)
    (port,) = free_ports(1)
    closed_address = f"127.0.0.1:{port}"
    with pytest.raises(Unreachable):
        await client.checksum(1, closed_address, 1, 5.0)
    with pytest.raises(Unreachable):
        await client.prefetch(1, closed_address, Restore(b"x" * 32, 10))
    with pytest.raises(FileMissing, match="unreachable"):
        await client.fetch_from(1, closed_address, Restore(b"x" * 32, 10))


async def test_removed_node_has_no_repair_status(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        assert await FileTransfer(me(1), solo.database).repair_status(7) is None


async def test_transfers_checksum(pair: tuple[RunningReplica, RunningReplica, str]) -> None:
    one, two, address = pair
    await one.sql("CREATE TABLE t(a)")
    index, _ = await one.propose(CommandKind.VERIFY, b"")
    client = FileTransfer(me(2), two.database)
    assert await client.checksum(
        1, address, index, 5.0
    ) == await one.replica_loop.installer.checksums.of(index)
    with pytest.raises(NoChecksum, match="no checksum"):
        await client.checksum(1, address, index - 1, 5.0)
    with pytest.raises((NoChecksum, Unreachable)):
        await client.checksum(1, address, index + 1_000, 0.2)


async def test_fetches_snapshot_only_if_it_includes_requested_index(
    pair: tuple[RunningReplica, RunningReplica, str],
) -> None:
    one, two, address = pair
    await one.sql("CREATE TABLE t(a)")
    applied = one.replica_loop.node.log.applied
    client = FileTransfer(me(2), two.database)
    taken = await client.snapshot(1, applied, address)
    assert taken.last.index == applied
    assert taken.path.parent == two.replica_loop.stores.database.parent
    with pytest.raises(FileMissing, match="not been applied"):
        await client.snapshot(1, applied + 1, address)


@pytest.mark.slow
async def test_chunk_timeout_does_not_limit_snapshot_creation(
    pair: tuple[RunningReplica, RunningReplica, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two, address = pair

    copy_database = DatabaseInstaller.copy_database

    def slow(*arguments: Any) -> SnapshotMeta:
        time.sleep(0.6)
        return copy_database(*arguments)

    monkeypatch.setattr(DatabaseInstaller, "copy_database", slow)
    monkeypatch.setattr(net_file_transfer, "PART_SECONDS", 0.5)
    taken = await FileTransfer(me(2), two.database).snapshot(1, 1, address)
    assert taken.last.index == one.replica_loop.node.log.applied


@pytest.mark.slow
@pytest.mark.parametrize("stalls", [True, False])
async def test_waits_for_snapshot_while_copy_makes_progress(
    pair: tuple[RunningReplica, RunningReplica, str], monkeypatch: pytest.MonkeyPatch, stalls: bool
) -> None:
    one, two, address = pair
    await one.sql("CREATE TABLE t AS SELECT zeroblob(24000000)")
    ended, copy_database = threading.Event(), DatabaseInstaller.copy_database

    def slow(installer: DatabaseInstaller, path: Path, on_progress: Any) -> SnapshotMeta:
        def step(percent: int) -> None:
            on_progress(percent)
            ended.wait(60 if stalls else 0.25)

        return copy_database(installer, path, step)

    monkeypatch.setattr(DatabaseInstaller, "copy_database", slow)
    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 500)
    monkeypatch.setattr(progress, "REPORT_SECONDS", 0.05)
    monkeypatch.setattr(net_file_transfer, "STALL_SECONDS", 2.0)
    fetching = FileTransfer(me(2), two.database).snapshot(1, 1, address)
    try:
        if stalls:
            with pytest.raises(FileMissing, match=r"^node 1 made no progress .* copying"):
                await fetching
        else:
            assert (await fetching).path.exists()
    finally:
        ended.set()


@pytest.mark.slow
async def test_creates_one_snapshot_at_a_time_after_caller_cancels(
    pair: tuple[RunningReplica, RunningReplica, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, two, address = pair
    copying, resume = threading.Event(), threading.Event()
    active, max_active = 0, 0
    copy_database = DatabaseInstaller.copy_database

    def tracked(*arguments: Any) -> SnapshotMeta:
        nonlocal active, max_active
        active += 1
        max_active = max(max_active, active)
        copying.set()
        resume.wait(0.5)
        active -= 1
        return copy_database(*arguments)

    monkeypatch.setattr(DatabaseInstaller, "copy_database", tracked)
    client = FileTransfer(me(2), two.database)
    abandoned = asyncio.create_task(client.snapshot(1, 1, address))
    await asyncio.to_thread(copying.wait)
    abandoned.cancel()
    await asyncio.wait([abandoned])
    taken = await client.snapshot(1, 1, address)
    assert taken.path.exists()
    assert max_active == 1


async def test_removes_leftover_snapshot_at_startup(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        abandoned = solo.replica_loop.installer.snapshots.place("copy")
        abandoned.touch()
    async with running(tmp_path / "data", maintenance=False):
        assert not abandoned.exists()
