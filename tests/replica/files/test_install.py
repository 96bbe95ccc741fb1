"""Tests of VERIFY and RESTORE entries on one node, including crashes while replacing the file."""

import asyncio
import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.files.checksum import Checksum, checksum_file, compare
from raftsql.engine.files.restore import copy_with_checksums
from raftsql.engine.files.snapshot import Disk
from raftsql.raft.messages import Entry, EntryKind, Position
from raftsql.replica.files import background_jobs
from raftsql.replica.files.background_jobs import MAX_CACHED_CHECKSUMS, NoChecksum
from raftsql.replica.files.install import FetchedSnapshot
from raftsql.sql.commands import CommandKind, OpenSessionBody, Restore, encode, encode_command
from raftsql_common.stored_types import Done, Failed
from tests.support.engine import logged_write
from tests.support.running_replica import RunningReplica, running
from tests.support.snapshots import digest, take_snapshot
from tests.support.waiting import until


@pytest.fixture
def restore_file(tmp_path: Path) -> Path:
    """Return a restore file, prepared as a leader would prepare a client's upload."""
    sent, path = tmp_path / "sent.db", tmp_path / "given.db"
    with closing(sqlite3.connect(sent)) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.execute("INSERT INTO t VALUES ('given')")
        connection.commit()
    copy_with_checksums(sent, path)
    return path


def named(path: Path) -> Restore:
    return Restore(digest(path), path.stat().st_size)


def provide_from_peer(solo: RunningReplica, path: Path) -> AsyncMock:
    """Give the node this file when it asks its peers for one. Return the mock of `fetch`."""

    def download(*_: object) -> None:
        solo.upload(path)

    fetch = solo.replica_loop.transport.files.fetch = AsyncMock(side_effect=download)
    return fetch


async def filled(solo: RunningReplica) -> None:
    await solo.sql("CREATE TABLE t(a)")
    await solo.sql("INSERT INTO t VALUES ('old')")


async def test_checksum_reflects_state_at_verify_entry(
    tmp_path: Path,
) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        first, _ = await solo.propose(CommandKind.VERIFY, b"")
        await solo.sql("INSERT INTO t VALUES ('later')")
        second, _ = await solo.propose(CommandKind.VERIFY, b"")
        checksums = solo.replica_loop.installer.checksums
        difference = compare(await checksums.of(first), await checksums.of(second))
        assert "t" in difference.tables
        assert (await checksums.of(first)).tables["t"].rows == 1


async def test_each_verify_in_batch_gets_own_checksum(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        results = await asyncio.gather(
            solo.propose(CommandKind.VERIFY, b""),
            solo.sql("INSERT INTO t VALUES ('between')"),
            solo.propose(CommandKind.VERIFY, b""),
        )
        counts = [
            (await solo.replica_loop.installer.checksums.of(index)).tables["t"].rows
            for index, _ in (results[0], results[2])
        ]
        assert counts == [1, 2]


async def test_keeps_only_latest_checksums(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        indexes = []
        for _ in range(9):
            index, _result = await solo.propose(CommandKind.VERIFY, b"")
            await solo.replica_loop.installer.checksums.of(index)
            indexes.append(index)
        with pytest.raises(NoChecksum):
            await solo.replica_loop.installer.checksums.of(indexes[0])
        assert await solo.replica_loop.installer.checksums.of(indexes[1])


async def test_writes_after_restore_apply_to_restored_database(
    tmp_path: Path, restore_file: Path
) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        restore = solo.upload(restore_file)
        await asyncio.gather(
            solo.sql("INSERT INTO t VALUES ('before')"),
            solo.restore(restore),
            solo.sql("INSERT INTO t VALUES ('after')"),
        )
        assert await solo.current_rows("SELECT a FROM t") == [["given"], ["after"]]


async def test_missing_restore_file_is_fetched(tmp_path: Path, restore_file: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        restore = named(restore_file)
        fetch = provide_from_peer(solo, restore_file)
        index, result = await solo.restore(restore)
        assert result == Done(-1, 0)
        fetch.assert_awaited_once()
        assert solo.replica_loop.machine.applied.index == index
        assert await solo.current_rows("SELECT a FROM t") == [["given"]]


async def test_corrupted_restore_file_is_fetched_again(tmp_path: Path, restore_file: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        restore = solo.upload(restore_file)
        held = solo.replica_loop.installer.file_store.held(restore)
        assert held is not None
        held.write_bytes(bytes(restore.size_bytes))
        fetch = provide_from_peer(solo, restore_file)
        await solo.restore(restore)
        fetch.assert_awaited_once()
        assert await solo.current_rows("SELECT a FROM t") == [["given"]]


async def test_later_snapshot_replaces_missing_restore_file(
    tmp_path: Path, restore_file: Path
) -> None:
    async with running(tmp_path / "twin", maintenance=False) as twin:
        await filled(twin)
        index, _ = await twin.restore(twin.upload(restore_file))
        await twin.sql("INSERT INTO t VALUES ('after')")
        copy = tmp_path / "copy"
        meta = take_snapshot(twin.replica_loop.stores.database, copy, Disk())
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        taken = tmp_path / "data" / "database.db-substitute"
        copy.replace(taken)
        snapshot = FetchedSnapshot(taken, meta.last)
        solo.replica_loop.transport.files.fetch = AsyncMock(return_value=snapshot)
        missing = Restore(b"\x01" * 32, 8192)
        # Both entries are in the log already, as on a follower or a new leader.
        restore = encode_command(CommandKind.RESTORE, encode(missing), clock_ms=1, seed=1)
        insert = logged_write(
            "INSERT INTO t VALUES ('after')", after=["CREATE TABLE t AS SELECT 1"], clock_ms=1
        )
        solo.replica_loop.node.propose([restore, insert])
        solo.replica_loop.wake()
        await until(lambda: solo.replica_loop.node.log.applied > index)
        assert meta.last.index == index + 1
        assert solo.replica_loop.machine.applied == meta.last
        assert await solo.current_rows("SELECT a FROM t") == [["given"], ["after"]]


async def test_retried_restore_is_applied_once(tmp_path: Path, restore_file: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        _, opened = await solo.propose(
            CommandKind.OPEN_SESSION, encode(OpenSessionBody(b"nonce", 60_000))
        )
        restore = solo.upload(restore_file)
        first, result = await solo.restore(restore, session=opened.session, sequence=1)
        await solo.sql("INSERT INTO t VALUES ('after')")
        again, same = await solo.restore(restore, session=opened.session, sequence=1)
        assert again > first
        assert same == result
        assert await solo.current_rows("SELECT a FROM t") == [["given"], ["after"]]
        _, unknown = await solo.restore(restore, session=999, sequence=1)
        assert isinstance(unknown, Failed)
        assert await solo.current_rows("SELECT count(*) FROM t") == [[2]]


async def test_malformed_restore_fails_without_effect(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        _, result = await solo.propose(CommandKind.RESTORE, b"\xc1")
        assert isinstance(result, Failed)
        assert await solo.current_rows("SELECT a FROM t") == [["old"]]


class CrashingDisk(Disk):
    """A disk that loses power after `steps` operations."""

    def __init__(self, steps: int) -> None:
        self._left = steps

    def _step(self) -> None:
        if self._left == 0:
            raise OSError("simulated power failure")
        self._left -= 1

    def sync_file(self, path: Path) -> None:
        self._step()
        super().sync_file(path)

    def sync_directory(self, path: Path) -> None:
        self._step()
        super().sync_directory(path)

    def rename(self, source: Path, target: Path) -> None:
        self._step()
        super().rename(source, target)

    def remove(self, path: Path) -> None:
        self._step()
        super().remove(path)


@pytest.mark.slow
async def test_restore_completes_after_crash_at_any_step(
    tmp_path: Path, restore_file: Path
) -> None:
    """The entry is committed, so the node must finish the restore after any crash."""
    steps = 0
    finished = False
    while not finished:
        directory = tmp_path / f"cut-{steps}"
        async with running(directory, maintenance=False) as solo:
            solo.replica_loop.installer.disk = CrashingDisk(steps)
            await filled(solo)
            proposing = asyncio.ensure_future(solo.restore(solo.upload(restore_file)))
            stopped = asyncio.ensure_future(solo.replica_loop.stopped.wait())
            await asyncio.wait(
                {proposing, stopped}, return_when=asyncio.FIRST_COMPLETED, timeout=20
            )
            finished = not stopped.done()
            await asyncio.gather(proposing, return_exceptions=True)
            stopped.cancel()
        async with running(directory, maintenance=False) as again:
            assert await again.current_rows("SELECT a FROM t") == [["given"]], (
                f"crash at step {steps}"
            )
            await again.sql("INSERT INTO t VALUES ('after')")
        steps += 1
    assert steps > 5, "expected more disk operations"


def restoring(index: int, **header: Any) -> Entry:
    payload = encode_command(
        CommandKind.RESTORE, encode(Restore(b"d", 1)), clock_ms=77, seed=0, **header
    )
    return Entry(index=index, term=1, kind=EntryKind.COMMAND, payload=payload)


def test_state_machine_can_skip_restore_entry(tmp_path: Path) -> None:
    machine = StateMachine.open(tmp_path / "database.db")
    payload = logged_write("CREATE TABLE t(a)", clock_ms=1)
    machine.apply([Entry(index=1, term=1, kind=EntryKind.COMMAND, payload=payload)])
    assert machine.apply([restoring(2)]) == []
    assert machine.applied.index == 1
    machine.skip(restoring(2))
    assert machine.applied.index == 2
    assert machine.clock_ms == 77
    machine.close()
    machine = StateMachine.open(tmp_path / "database.db")
    assert machine.applied.index == 2
    with pytest.raises(AssertionError):
        machine.skip(restoring(4))
    machine.close()


async def test_excess_checksums_do_not_block_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unfinished checksum must not be evicted from the cache, because it would then no longer
    count toward the limit.
    """
    free = threading.Event()

    def held(path: Path, begun: Any, between: Callable[[], None], **more: Any) -> Checksum:
        def wait(position: Position) -> None:
            begun(position)
            while not free.wait(0.001):
                between()

        return checksum_file(path, wait, between, **more)

    monkeypatch.setattr(background_jobs, "checksum_file", held)
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        try:
            async with asyncio.timeout(10):
                for _ in range(MAX_CACHED_CHECKSUMS + 3):
                    await solo.propose(CommandKind.VERIFY, b"")
                await solo.sql("INSERT INTO t VALUES ('meanwhile')")
        finally:
            free.set()


async def test_outdated_snapshot_is_deleted(tmp_path: Path) -> None:
    async with running(tmp_path / "data", maintenance=False) as solo:
        await filled(solo)
        path = tmp_path / "data" / "substitute"
        path.touch()
        await solo.replica_loop.installer._supersede_restore(
            FetchedSnapshot(path, solo.replica_loop.machine.applied)
        )
        assert not path.exists()


async def test_uninstalled_snapshot_is_deleted_at_startup(
    tmp_path: Path,
) -> None:
    """A leftover snapshot could be obsolete after `raftsql recover`.

    Deleting the snapshot is safe, because the leader sends a new snapshot if necessary.
    """
    received = tmp_path / "data" / "database.db-received"
    async with running(tmp_path / "data", maintenance=False):
        received.write_bytes(b"received")
    async with running(tmp_path / "data", maintenance=False):
        assert not received.exists()
