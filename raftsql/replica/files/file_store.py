"""Content-addressed storage for files that will replace the database: restores and snapshots.

Each file is named by its BLAKE3 digest. A node can therefore fetch a file from any other node and
verify it, even before it has the log entry that refers to the file. An incomplete file has the
suffix `.part`, and is renamed once it is complete, verified and durable. When the entry is applied,
the file is moved into place as the database, without another copy.
"""

import logging
import os
import shutil
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import IO, Final, Self

from blake3 import blake3

from raftsql.engine.files.snapshot import Disk
from raftsql.sql.commands import Restore
from raftsql.util.progress import STALL_SECONDS
from raftsql.util.threads import JobThread

log = logging.getLogger("raftsql.replica")

SPARE_BYTES: Final = 128 << 20
"""Disk space in bytes that must remain free after receiving a file, so that the log can grow."""

MAX_FILES: Final = 2
"""Maximum number of complete files to keep.

The store needs one file for an unapplied entry, and a second for the next restore or snapshot.
"""

UNUSED_SECONDS: Final = 4 * 3600.0
"""Time in seconds after which an unused restore file is deleted.

A file that is unused for so long belongs to a failed restore, because the leader of a running
restore asks for it again much sooner.
"""

SYNC_BYTES: Final = 16 << 20
"""Number of bytes written to a large file between two syncs.

A single large fsync at the end would delay journal writes.
"""

READ_BYTES: Final = 1 << 20
"""The read size for computing the digest of a file."""

SNAPSHOT_UNUSED_SECONDS: Final = 60.0
"""Time after which an unused snapshot is deleted. A new snapshot can be created at any time."""

FREE_BYTES: Final = 32 << 20
"""Bytes to truncate in each step when deleting a large file."""

_UNNAMED: Final = ("incoming", "laid-out", "copy")
"""Names of partial files whose digest is unknown. Transfers of these files cannot be resumed."""


class NoSpace(OSError):
    """There is not enough disk space for a file. The message says how much is needed."""


class StoppedEarly(OSError):
    """An operation was interrupted because the node is shutting down."""


class FileStore:
    """A directory of files named by digest. Only one thread at a time may work on each file."""

    def __init__(
        self, directory: Path, disk: Disk, *, unused_seconds: float = UNUSED_SECONDS
    ) -> None:
        self._directory = directory
        self.disk = disk
        self._unused_seconds = unused_seconds
        self.stopped = False
        """Whether the node is shutting down, in which case long operations raise `StoppedEarly`."""
        self.progress = "starting"
        """The latest step of the work on a file. See `util/progress.py`."""
        self._checked: dict[Path, int] = {}
        """The modification time that each file had when this process verified its digest."""
        self._verifying = threading.Lock()
        """The lock that allows only one thread at a time to verify a file.

        Without the lock, a second thread could still have the file open when the file becomes the
        database. Closing that thread's descriptor would release SQLite's POSIX locks.
        """
        self._used_at: dict[str, float] = {}
        """The time when each file was last used, by digest."""

    def named(self, restore: Restore) -> Path:
        """Return the path for the complete file, whether or not it exists."""
        return self._directory / f"{restore.digest.hex()}.db"

    def held(self, restore: Restore) -> Path | None:
        """Return the path of a fully received file, or None if the store doesn't have the file."""
        path = self.named(restore)
        return path if path.exists() and _size(path) == restore.size_bytes else None

    def used(self, digest: str, *, may_resume: bool = False) -> None:
        """Postpone the deletion of a file, for longer if its transfer may have to resume."""
        self._used_at[digest] = time.monotonic() + (STALL_SECONDS if may_resume else 0)

    def verified(self, restore: Restore) -> Path | None:
        """Return the path of the complete file, or None if it is missing or corrupted.

        The digest is recomputed unless this process has verified the file since it last changed.
        """
        self.used(restore.digest.hex(), may_resume=self.held(restore) is None)
        with self._verifying:
            path = self.held(restore)
            if path is None or self._checked.get(path) == path.stat().st_mtime_ns:
                return path
            if self.digest_of(path).digest() != restore.digest:
                log.error("%s is corrupted and will be fetched again", path)
                path.unlink()
                return None
            self._checked[path] = path.stat().st_mtime_ns
            return path

    def distrust(self, restore: Restore) -> None:
        """Make `verified` read a file again. A faulty disk doesn't change its modification time."""
        self._checked.pop(self.named(restore), None)

    def digest_of(self, path: Path) -> blake3:
        """Compute a file's digest. Raise `StoppedEarly` if the node shuts down meanwhile."""
        digest = blake3()
        with path.open("rb") as file:
            while chunk := file.read(READ_BYTES):
                if self.stopped:
                    raise StoppedEarly("the node is shutting down")
                digest.update(chunk)
                self.used(path.stem)
                self.progress = f"verifying the file ({file.tell():,} bytes)"
        return digest

    def begin(self, name: str, *, durable: bool = True) -> PartialFile:
        """Start receiving a file whose digest is not known yet.

        Pass `durable=False` if the file will be rewritten after the transfer. The store then skips
        syncing the file, and requires extra disk space for the rewritten copy.
        """
        path = self.place(name)
        return PartialFile(self, path, 0, durable=durable)

    def place(self, name: str) -> Path:
        """Return the path for a new partial file, deleting any previous file at that path."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        self.disk.sync_directory(self._directory.parent)
        path = self._directory / f"{name}.part"
        path.unlink(missing_ok=True)
        return path

    def resume(self, restore: Restore) -> PartialFile:
        """Start receiving a file, or resume an interrupted transfer. May raise `NoSpace`."""
        path = self._directory / f"{restore.digest.hex()}.part"
        # Only one resumable transfer runs at a time, so other partial files are obsolete.
        for part in self._directory.glob("*.part"):
            if part != path and part.stem not in _UNNAMED:
                part.unlink(missing_ok=True)
        if not path.exists() or _size(path) > restore.size_bytes:
            path = self.place(restore.digest.hex())
        received_bytes = _size(path) if path.exists() else 0
        self.need(restore.size_bytes - received_bytes)
        return PartialFile(self, path, received_bytes)

    def clean(self) -> None:
        """Delete the partial files that an earlier process left and that cannot be resumed."""
        for left in [f"{name}.part" for name in _UNNAMED] + ["*.gone"]:
            for path in self._directory.glob(left):
                path.unlink(missing_ok=True)

    def remove_unused(self) -> None:
        """Delete the files that have not been used recently.

        An unapplied entry may refer to a restore file. For the store of restore files, call this
        method only on a follower that has applied its whole log.
        """
        now = time.monotonic()
        for path in [*self._directory.glob("*.db"), *self._directory.glob("*.part")]:
            used_at = self._used_at.setdefault(path.stem, now)
            if path.stem not in _UNNAMED and now - used_at > self._unused_seconds:
                log.info("deleting unused file %s", path)
                free(path)

    def need(self, size_bytes: int) -> None:
        """Raise `NoSpace` unless the disk has room for `size_bytes` plus `SPARE_BYTES`."""
        free = shutil.disk_usage(self._directory.parent).free
        if free < size_bytes + SPARE_BYTES:
            raise NoSpace(
                f"the node's disk has {free >> 20} MiB free, but "
                f"{(size_bytes + SPARE_BYTES) >> 20} MiB are needed"
            )

    def adopt(self, path: Path) -> Restore:
        """Sync a locally created file, and add it to the store under its digest."""
        actual = Restore(self.digest_of(path).digest(), _size(path))
        self.disk.sync_file(path)
        self.add(path, actual)
        return actual

    def add(self, path: Path, restore: Restore) -> None:
        """Add the already synced file at `path` to the store, using its digest as the file name.

        If the store then has more than MAX_FILES files, delete the oldest files.
        """
        complete = self.named(restore)
        self.used(complete.stem)
        self.disk.rename(path, complete)
        self.disk.sync_directory(self._directory)
        self._checked[complete] = complete.stat().st_mtime_ns
        held = sorted(self._directory.glob("*.db"), key=lambda p: p.stat().st_mtime_ns)
        for old in held[:-MAX_FILES]:
            old.unlink(missing_ok=True)

    def take(self, restore: Restore, target: Path) -> None:
        """Move a complete file out of the store. Raise `OSError` if the file is missing."""
        self.disk.rename(self.named(restore), target)

    def drop(self, restore: Restore) -> None:
        self.named(restore).unlink(missing_ok=True)


class IncrementalSync:
    """Syncs a growing file in a background thread, once for every `SYNC_BYTES`.

    One large fsync at the end would delay the journal, and waiting for each small fsync would slow
    down the writer. The writer therefore waits only for the previous fsync.

    Each sync releases this process's POSIX locks on the file. If SQLite is writing the file, no
    other connection may have the file open.
    """

    def __init__(self, disk: Disk, path: Path) -> None:
        self._disk = disk
        self._path = path
        self._thread = JobThread("sync")
        self._in_flight: Future[None] | None = None
        self._due_at_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            self.finish()
        else:
            self.close()

    def sync_if_due(self) -> None:
        """Start a sync if the file has grown enough. Raise `OSError` if the last sync failed."""
        if not self._path.exists() or (size := _size(self._path)) < self._due_at_bytes:
            return
        self._due_at_bytes = size + SYNC_BYTES
        if self._in_flight is not None:
            self._in_flight.result()
        self._in_flight = self._thread.submit(self._disk.sync_file, self._path)

    def finish(self) -> None:
        """Wait for the last sync, and raise `OSError` if the sync failed.

        Later writes are not synced.
        """
        self.close()
        if self._in_flight is not None:
            self._in_flight.result()

    def close(self) -> None:
        """Wait for the last sync, and ignore its error."""
        self._thread.shutdown()


class PartialFile:
    """A file that is being received. The transfer can be resumed if the file's digest is known."""

    def __init__(
        self, file_store: FileStore, path: Path, received_bytes: int, *, durable: bool = True
    ) -> None:
        self._file_store = file_store
        self.path = path
        self._durable = durable
        self._digest = None if received_bytes else blake3()
        """None for a resumed file, which is hashed at the end. If it were hashed first, the sender
        could meanwhile delete its own file as unused."""
        self._check_at = 0
        self.received_bytes = received_bytes
        self._file = path.open("ab")
        self._syncer = IncrementalSync(file_store.disk, path)

    def write(self, data: bytes) -> None:
        if self.received_bytes >= self._check_at:
            self._check_at = self.received_bytes + SYNC_BYTES
            self._file_store.need(self._extra_bytes + 2 * SYNC_BYTES)
        if self._durable:
            self._syncer.sync_if_due()
        self._file_store.used(self.path.stem, may_resume=True)
        self._file.write(data)
        if self._digest is not None:
            self._digest.update(data)
        self.received_bytes += len(data)
        self._file_store.progress = f"receiving the file ({self.received_bytes:,} bytes)"

    @property
    def _extra_bytes(self) -> int:
        """The additional disk space needed to rewrite this file, in bytes."""
        return 0 if self._durable else self.received_bytes

    def end(self) -> Restore:
        """Close the file and return its digest and size, without renaming it."""
        self._file.close()
        self._syncer.finish()
        self._file_store.need(self._extra_bytes)
        digest = self._digest or self._file_store.digest_of(self.path)
        return Restore(digest.digest(), self.received_bytes)

    def finish(self, wanted: Restore | None = None) -> Restore:
        """Sync the file and add it to the store. Raise `OSError` if it doesn't match `wanted`."""
        actual = self.end()
        if wanted is not None and actual != wanted:
            self.path.unlink()
            raise OSError("the received file does not match the expected digest")
        try:
            self._file_store.disk.sync_file(self.path)
        except OSError:
            self.path.unlink()  # A retry would report success although the data is lost.
            raise
        self._file_store.add(self.path, actual)
        return actual

    def pause(self) -> None:
        """Close the file, keeping it for a resumed transfer.

        If a sync has failed, delete the file.
        """
        self._file.close()
        try:
            self._syncer.finish()
        except OSError:
            self.abandon()

    def abandon(self) -> None:
        self._file.close()
        self._syncer.close()
        self.path.unlink(missing_ok=True)


def free(path: Path) -> None:
    """Delete a large file without delaying the journal. No thread may be reading the file."""
    renamed = path.with_name(f"{path.name}.gone")
    with suppress(FileNotFoundError):
        path.rename(renamed)  # From now on, no other thread can install it as the database.
    if not renamed.exists():
        return
    with renamed.open("r+b") as file:
        shrink(file)
    renamed.unlink()


def shrink(file: IO[bytes]) -> None:
    """Truncate a file in steps, until at most `FREE_BYTES` remain.

    Freeing a gigabyte in one call stalls every fsync on the disk for about 64 ms. Freeing it in
    steps limits the stall to about 5 ms.
    """
    for size in range(file.seek(0, os.SEEK_END) - FREE_BYTES, 0, -FREE_BYTES):
        file.truncate(size)


def _size(path: Path) -> int:
    return path.stat().st_size
