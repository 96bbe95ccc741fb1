"""Files that will replace a database, named by the digest of their content.

A node can receive a file before the log entry that names it, from any other node, and check it. An
incomplete file is called `.part`; it gets its name once it is complete, verified and durable. At
the entry the file itself becomes the database, without another copy.
"""

from __future__ import annotations

import logging
import shutil
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftsql.engine.snapshot import READ_BYTES, Disk, new_digest
from raftsql.sql.commands import Restore

if TYPE_CHECKING:
    from hashlib import _Hash

log = logging.getLogger("raftsql.replica")

SPARE_BYTES: Final = 128 << 20
"""What a disk must have left beyond a restore's own files: the log goes on meanwhile."""

FILES_MAX: Final = 2
"""Whole files kept at a time: one that an entry names which is not applied here yet, and the next
one. The oldest goes first."""

LEFT_SECONDS: Final = 4 * 3600.0
"""A file that no request has named for so long belongs to a restore that failed: a leader waits a
quarter of this time for the nodes that fetch it, and names it at once then."""

SYNC_BYTES: Final = 16 << 20
"""So much of a file that comes in is synced at a time, since one long sync would hold up those of
the journal; and so often the room on the disk is looked at."""

SNAPSHOT_UNUSED_SECONDS: Final = 60.0
"""A snapshot that no node has read or written for so long: its fetch has ended or failed. Another
one can always be made."""

FREE_BYTES: Final = 32 << 20
"""The bytes of a large file that are freed at a time."""

_UNNAMED: Final = ("incoming", "laid-out", "copy")
"""Unfinished files that can't be resumed after a restart."""


class NoSpace(OSError):
    """The disk can't hold what a restore needs; how much is missing."""


class StoppedEarly(OSError):
    """The node stops; the work goes on after its start."""


class FileStore:
    """The folder of these files. One thread at a time per file; the folder's methods are quick."""

    def __init__(self, folder: Path, disk: Disk, *, unused_seconds: float = LEFT_SECONDS) -> None:
        self._folder = folder
        self._disk = disk
        self._left_seconds = unused_seconds
        self.stopped = False
        """The node stops: long work on files ends with StoppedEarly."""
        self._seen_whole: dict[Path, int] = {}
        """When files were changed last that this process has digested."""
        self._used_at: dict[str, float] = {}
        """When each was asked for last, or grew, or was found here, by its digest."""

    def named(self, restore: Restore) -> Path:
        """Where the whole file is, if it is here."""
        return self._folder / f"{restore.digest.hex()}.db"

    def held(self, restore: Restore) -> Path | None:
        """The whole file, if it is here."""
        path = self.named(restore)
        return path if path.exists() and _size(path) == restore.size_bytes else None

    def used(self, digest: str) -> None:
        """Keep a file for a while."""
        self._used_at[digest] = time.monotonic()

    def sound(self, restore: Restore) -> Path | None:
        """The whole file, if it is here as it was when it came.

        It is read through again when this process has not seen it come, or the file was touched.
        """
        self.used(restore.digest.hex())
        path = self.held(restore)
        if path is None or self._seen_whole.get(path) == path.stat().st_mtime_ns:
            return path
        if self.read_through(path).digest() != restore.digest:
            log.error("%s is damaged: it is not what was put there, and has to be fetched", path)
            path.unlink()
            return None
        self._seen_whole[path] = path.stat().st_mtime_ns
        return path

    def read_through(self, path: Path) -> _Hash:
        """Digest a file, for as long as the node runs."""
        digest = new_digest()
        with path.open("rb") as file:
            while piece := file.read(READ_BYTES):
                if self.stopped:
                    raise StoppedEarly("the node stops")
                digest.update(piece)
        return digest

    def begin(self, name: str, *, lasting: bool = True) -> PartialFile:
        """A new file on its way in; `name` tells it from others under way.

        One that is not `lasting` will be written anew: until then it needs no sync, but more room.
        """
        path = self.place(name)
        return PartialFile(self, path, 0, lasting=lasting)

    def place(self, name: str) -> Path:
        """Where a file may be made that is named later; nothing is there."""
        self._folder.mkdir(exist_ok=True)
        self._disk.sync_folder(self._folder.parent)
        path = self._folder / f"{name}.part"
        path.unlink(missing_ok=True)
        return path

    def resume(self, restore: Restore) -> PartialFile:
        """Go on with a named file where an earlier receiving of it ended, or begin; NoSpace when
        the disk can't take what is missing."""
        path = self._folder / f"{restore.digest.hex()}.part"
        # Only one named file is received at a time: those of others will not be gone on with.
        for part in self._folder.glob("*.part"):
            if part != path and part.stem not in _UNNAMED:
                part.unlink(missing_ok=True)
        if not path.exists() or _size(path) > restore.size_bytes:
            path = self.place(restore.digest.hex())
        received_bytes = _size(path) if path.exists() else 0
        self.need(restore.size_bytes - received_bytes)
        return PartialFile(self, path, received_bytes)

    def clean(self) -> None:
        """Remove what an earlier process was receiving, and can't be asked for again."""
        for left in [f"{name}.part" for name in _UNNAMED] + ["*.gone"]:
            for path in self._folder.glob(left):
                path.unlink(missing_ok=True)

    def remove_unused(self) -> None:
        """Remove the files that have not been used for long. Those of restores only on a node that
        does not lead, and has applied all of its log: an entry there may need them."""
        now = time.monotonic()
        for path in [*self._folder.glob("*.db"), *self._folder.glob("*.part")]:
            used_at = self._used_at.setdefault(path.stem, now)
            if path.stem not in _UNNAMED and now - used_at > self._left_seconds:
                log.info("%s is removed: it is of no use any more", path)
                free(path)

    def need(self, size_bytes: int) -> None:
        """NoSpace unless the disk can take so much more."""
        free = shutil.disk_usage(self._folder.parent).free
        if free < size_bytes + SPARE_BYTES:
            raise NoSpace(
                f"the node's disk has {free >> 20} MiB free, and "
                f"{(size_bytes + SPARE_BYTES) >> 20} MiB are needed"
            )

    def trickle(self, path: Path) -> IncrementalSync:
        """Return an object that syncs a file while it grows. SQLite may be writing it, if no other
        thread has it open: it does not need the locks that a sync drops then."""
        return IncrementalSync(self._disk, path)

    def adopt(self, path: Path) -> Restore:
        """Give a file that was made in its place here the name of what is in it, durably."""
        found = Restore(self.read_through(path).digest(), _size(path))
        self._disk.sync_file(path)
        self.settle(path, found)
        return found

    def settle(self, path: Path, restore: Restore) -> None:
        """Give a durable file its name; others make room for it."""
        whole = self.named(restore)
        self.used(whole.stem)
        self._disk.rename(path, whole)
        self._disk.sync_folder(self._folder)
        self._seen_whole[whole] = whole.stat().st_mtime_ns
        held = sorted(self._folder.glob("*.db"), key=lambda p: p.stat().st_mtime_ns)
        for old in held[:-FILES_MAX]:
            old.unlink(missing_ok=True)

    def take(self, restore: Restore, target: Path) -> None:
        """Move a whole file away; an OSError if it is gone."""
        self._disk.rename(self.named(restore), target)

    def drop(self, restore: Restore) -> None:
        self.named(restore).unlink(missing_ok=True)


class IncrementalSync:
    """Makes a growing file last in small parts, while more is written to it.

    One long sync at the end would hold up those of the journal, and short ones the writer, if it
    waited for each. So it waits for the one before: no more than two parts are not synced.
    """

    def __init__(self, disk: Disk, path: Path) -> None:
        self._disk = disk
        self._path = path
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="sync")
        self._under_way: Future[None] | None = None

    def sync(self) -> None:
        """Begin to make last what the file holds now; an OSError may be that of the last time."""
        if self._under_way is not None:
            self._under_way.result()
        self._under_way = self._thread.submit(self._disk.sync_file, self._path)

    def finish(self) -> None:
        """Wait for the last one, whose OSError the disk tells only once.

        What was written since then is not synced.
        """
        if self._under_way is not None:
            self._under_way.result()
        self.close()

    def close(self) -> None:
        """Let the last one end, whatever becomes of it."""
        self._thread.shutdown()


class PartialFile:
    """A file on its way in. `finish` or `abandon` it; else it can be resumed, if it has a name."""

    def __init__(
        self, file_store: FileStore, path: Path, received_bytes: int, *, lasting: bool = True
    ) -> None:
        self._file_store = file_store
        self.path = path
        self._lasting = lasting
        self._digest = file_store.read_through(path) if received_bytes else new_digest()
        self._looked_at = 0
        self.received_bytes = received_bytes
        self._file = path.open("ab")
        self._trickle = file_store.trickle(path)

    def write(self, data: bytes) -> None:
        if self.received_bytes >= self._looked_at:
            self._looked_at = self.received_bytes + SYNC_BYTES
            self._file_store.need(self._beside_bytes + 2 * SYNC_BYTES)
            if self._lasting:
                self._file.flush()
                self._trickle.sync()
        self._file_store.used(self.path.stem)
        self._file.write(data)
        self._digest.update(data)
        self.received_bytes += len(data)

    @property
    def _beside_bytes(self) -> int:
        """What will be needed beside this file for what is written anew."""
        return 0 if self._lasting else self.received_bytes

    def end(self) -> Restore:
        """All is here; what it is. It has no name yet."""
        self._file.close()
        self._trickle.finish()
        self._file_store.need(self._beside_bytes)
        return Restore(self._digest.digest(), self.received_bytes)

    def finish(self, wanted: Restore | None = None) -> Restore:
        """Make it last under its name; OSError if it is not the one that was wanted."""
        found = self.end()
        if wanted is not None and found != wanted:
            self.path.unlink()
            raise OSError("the file that came is not the one that was named: its digest differs")
        try:
            self._file_store._disk.sync_file(self.path)
        except OSError:
            self.path.unlink()  # It is told once: the next sync would succeed, and prove nothing.
            raise
        self._file_store.settle(self.path, found)
        return found

    def pause(self) -> None:
        """Keep what has come for another try, unless the disk has lost some of it."""
        self._file.close()
        try:
            self._trickle.finish()
        except OSError:
            self.abandon()

    def abandon(self) -> None:
        self._file.close()
        self._trickle.close()
        self.path.unlink(missing_ok=True)


def free(path: Path) -> None:
    """Remove a file that no thread reads, a piece at a time.

    To free a gigabyte at once holds up every sync on the disk: 64 ms where pieces take 5.
    """
    doomed = path.with_name(f"{path.name}.gone")
    with suppress(FileNotFoundError):
        path.rename(doomed)  # No other thread can make it a database now.
    if not doomed.exists():
        return
    with doomed.open("r+b") as file:
        for size in range(_size(doomed) - FREE_BYTES, 0, -FREE_BYTES):
            file.truncate(size)
    doomed.unlink()


def _size(path: Path) -> int:
    return path.stat().st_size
