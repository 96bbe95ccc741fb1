import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from blake3 import blake3

from raftsql.engine.files.snapshot import Disk
from raftsql.replica.files import file_store as replica_file_store
from raftsql.replica.files.file_store import (
    FileStore,
    IncrementalSync,
    NoSpace,
    StoppedEarly,
    free,
)
from raftsql.sql.commands import Restore
from raftsql.util.progress import STALL_SECONDS


@pytest.fixture
def file_store(tmp_path: Path) -> FileStore:
    return FileStore(tmp_path / "restores", Disk())


def named(content: bytes) -> Restore:
    return Restore(blake3(content).digest(), len(content))


def receive(file_store: FileStore, content: bytes) -> Restore:
    upload = file_store.begin("incoming")
    upload.write(content)
    return upload.finish()


def test_concurrent_verifications_read_file_once(
    file_store: FileStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If two verifications ran, the second could finish after the file has become the node's
    database. Closing the file at that point would release SQLite's locks on the database.
    """
    restore = receive(file_store, b"rows")
    restarted = FileStore(tmp_path / "restores", Disk())
    reads, second_read = [], threading.Event()

    def digest_of(path: Path) -> object:
        reads.append(path)
        if len(reads) > 1:
            second_read.set()
        second_read.wait(0.2)
        return file_store.digest_of(path)

    monkeypatch.setattr(restarted, "digest_of", digest_of)
    with ThreadPoolExecutor(2) as pool:
        assert all(pool.map(restarted.verified, [restore, restore]))
    assert len(reads) == 1


def test_interrupted_deletion_is_finished_on_retry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_file_store, "FREE_BYTES", 100)
    path = tmp_path / "large"
    path.write_bytes(bytes(1_000))
    with monkeypatch.context() as crashes:
        crashes.setattr(Path, "open", lambda *_: pytest.fail("simulated crash"))
        with pytest.raises(pytest.fail.Exception):
            free(path)
    assert not path.exists()
    assert list(tmp_path.iterdir())
    free(path)
    assert not list(tmp_path.iterdir())


def test_file_is_stored_by_digest(file_store: FileStore) -> None:
    assert file_store.held(named(b"content")) is None
    assert receive(file_store, b"content") == named(b"content")
    path = file_store.held(named(b"content"))
    assert path is not None
    assert path.read_bytes() == b"content"
    assert file_store.held(named(b"other")) is None


def test_partial_file_is_not_available(file_store: FileStore) -> None:
    upload = file_store.begin("incoming")
    upload.write(b"content")
    upload.pause()
    assert file_store.held(named(b"content")) is None


def test_transfer_resumes_after_interruption(file_store: FileStore) -> None:
    wanted = named(b"first second")
    upload = file_store.resume(wanted)
    upload.write(b"first ")
    upload.pause()
    upload = file_store.resume(wanted)
    assert upload.received_bytes == 6
    upload.write(b"second")
    assert upload.finish(wanted) == wanted
    assert file_store.held(wanted) is not None


def test_file_with_wrong_digest_is_discarded(file_store: FileStore) -> None:
    wanted = named(b"right")
    upload = file_store.resume(wanted)
    upload.write(b"wrong")
    with pytest.raises(OSError, match="digest"):
        upload.finish(wanted)
    again = file_store.resume(wanted)
    assert again.received_bytes == 0
    again.abandon()


def test_shutdown_interrupts_digest_computation(file_store: FileStore) -> None:
    wanted = named(b"first second")
    upload = file_store.resume(wanted)
    upload.write(b"first ")
    upload.pause()
    file_store.stopped = True
    with pytest.raises(StoppedEarly):
        file_store.resume(wanted).finish()
    file_store.stopped = False
    assert file_store.resume(wanted).finish().size_bytes == 6


def test_resume_deletes_other_partial_files(file_store: FileStore) -> None:
    old, new = named(b"old"), named(b"new")
    for restore in (old, new):
        upload = file_store.resume(restore)
        upload.write(b"x")
        upload.pause()
    again = file_store.resume(new)
    assert again.received_bytes == 1
    again.pause()
    again = file_store.resume(old)
    assert again.received_bytes == 0
    again.abandon()


def test_drop_deletes_file(file_store: FileStore) -> None:
    restore = receive(file_store, b"content")
    file_store.drop(restore)
    assert file_store.held(restore) is None


def test_file_is_verified_again_after_restart(file_store: FileStore, tmp_path: Path) -> None:
    restore = receive(file_store, b"content")
    path = file_store.held(restore)
    assert path is not None
    assert file_store.verified(restore) == path
    changed = path.stat()
    path.write_bytes(b"CONTENT")
    os.utime(path, ns=(changed.st_atime_ns, changed.st_mtime_ns))
    assert file_store.verified(restore) == path, "the modification time is unchanged"
    restarted = FileStore(tmp_path / "restores", Disk())
    assert restarted.held(restore) == path
    assert restarted.verified(restore) is None
    assert restarted.held(restore) is None


def test_adopted_file_is_stored_by_digest(file_store: FileStore) -> None:
    path = file_store.place("laid-out")
    path.write_bytes(b"content")
    assert file_store.adopt(path) == named(b"content")
    assert file_store.verified(named(b"content")) is not None
    assert not path.exists()


def test_keeps_only_newest_files(file_store: FileStore) -> None:
    restores = [receive(file_store, bytes([n])) for n in range(5)]
    held = [file_store.held(restore) is not None for restore in restores]
    assert held == [False, False, False, True, True]


def test_unused_files_are_deleted_after_timeout(
    file_store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1000.0
    monkeypatch.setattr(replica_file_store.time, "monotonic", lambda: now)
    file_store.remove_unused()
    old, in_use = receive(file_store, b"old"), receive(file_store, b"asked for")
    interrupted = file_store.resume(named(b"broken off"))
    interrupted.write(b"broken")
    interrupted.pause()
    file_store.remove_unused()
    now += replica_file_store.UNUSED_SECONDS
    file_store.remove_unused()
    assert file_store.held(old) is not None
    assert file_store.verified(in_use) is not None
    now += 1
    file_store.remove_unused()
    assert file_store.held(old) is None
    assert file_store.held(in_use) is not None
    assert interrupted.path.exists()
    now += STALL_SECONDS
    file_store.remove_unused()
    assert not interrupted.path.exists()


def test_write_fails_before_disk_is_full(
    file_store: FileStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_file_store, "SPARE_BYTES", 1 << 60)
    upload = file_store.begin("incoming")
    with pytest.raises(NoSpace, match="are needed"):
        upload.write(b"content")
    upload.abandon()


class SlowDisk(Disk):
    """A disk whose syncs block until `unblocked` is set."""

    def __init__(self) -> None:
        self.unblocked = threading.Event()
        self.synced: list[Path] = []

    def sync_file(self, path: Path) -> None:
        assert self.unblocked.wait(10), "the sync was never unblocked"
        self.synced.append(path)


def test_incremental_sync_overlaps_with_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replica_file_store, "SYNC_BYTES", 100)
    disk, path = SlowDisk(), tmp_path / "file"
    with IncrementalSync(disk, path) as syncer:
        for size in (1, 50, 100):  # Only the first size is due.
            path.write_bytes(bytes(size))
            syncer.sync_if_due()
        assert disk.synced == []
        disk.unblocked.set()
        path.write_bytes(bytes(101))
        syncer.sync_if_due()
        assert disk.synced, "a sync must wait for the previous sync"
    assert disk.synced == [path] * 2


class BrokenDisk(Disk):
    """A disk that loses writes and, like Linux, reports the loss to only one sync call."""

    def __init__(self) -> None:
        self.has_failed = False

    def sync_file(self, path: Path) -> None:
        if not self.has_failed:
            self.has_failed = True
            raise OSError("lost")


def test_file_is_not_stored_after_failed_sync(tmp_path: Path) -> None:
    file_store = FileStore(tmp_path / "restores", BrokenDisk())
    upload = file_store.begin("incoming")
    upload.write(b"content")
    with pytest.raises(OSError, match="lost"):
        upload.finish()
    upload.abandon()
    assert file_store.held(named(b"content")) is None


class FailingOnce(Disk):
    """A disk whose first sync fails and loses the earlier writes. Later syncs succeed."""

    has_failed = False

    def sync_file(self, path: Path) -> None:
        if not self.has_failed:
            self.has_failed = True
            raise OSError("the disk lost a write")


def received_bytes(file_store: FileStore, wanted: Restore) -> int:
    upload = file_store.resume(wanted)
    upload.abandon()
    return upload.received_bytes


def test_transfer_restarts_after_failed_sync(tmp_path: Path) -> None:
    content = b"content"
    file_store = FileStore(tmp_path / "cut", FailingOnce())
    upload = file_store.resume(named(content))
    upload.write(content[:3])  # The first write starts a sync.
    upload.pause()
    assert received_bytes(file_store, named(content)) == 0

    disk = FailingOnce()
    file_store = FileStore(tmp_path / "whole", disk)
    disk.has_failed = True
    upload = file_store.resume(named(content))
    upload.write(content)
    upload.end()
    disk.has_failed = False
    with pytest.raises(OSError, match="lost"):
        upload.finish(named(content))
    upload.pause()
    assert received_bytes(file_store, named(content)) == 0
