"""Disk faults inside a node process: slow or failed syncs, hangs, a full disk and power loss.

This module wraps both paths to the disk: the files of `raftsql.storage` and SQLite's VFS. Before
each write, the wrapper appends the old contents to an undo log. The undo log survives SIGKILL,
because the kernel's page cache holds it. A sync cancels the file's undo records. After a node is
killed, `lose` reverts a random part of the unsynced writes, as a power loss would.

Directory changes are never lost here. The storage tests and the simulator cover those.
"""

import errno
import os
import random
import struct
import threading
import time
from pathlib import Path
from typing import Any, BinaryIO, Final

import apsw

from raftsql_common import routing
from tests.faults.knobs import Hang, Knobs

SECTOR: Final = 512
RECORD: Final = struct.Struct("<QQQI")
"""Header of an undo record: inode, previous file size, offset, and length of the old data."""
SYNCED: Final = (1 << 64) - 1
"""A sentinel file size that marks an undo record as a sync record.

The offset field of a sync record holds the number of newly synced changes.
"""


class UndoLog:
    """A log of the data that unsynced writes have overwritten."""

    def __init__(self, path: Path) -> None:
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_TRUNC | os.O_CLOEXEC
        self._file = os.open(path, flags, 0o600)
        self._lock = threading.Lock()
        self._total: dict[int, int] = {}
        """Total number of changes, by inode."""
        self._synced: dict[int, int] = {}
        """Number of synced changes, by inode."""
        self._unsynced = 0
        """Number of unsynced changes in all files."""

    def before(self, descriptor: int, offset: int, size: int) -> None:
        """Save the current contents of a range that is about to change."""
        stat = os.fstat(descriptor)
        old = os.pread(descriptor, size, offset) if offset < stat.st_size else b""
        with self._lock:
            self._total[stat.st_ino] = self._total.get(stat.st_ino, 0) + 1
            self._unsynced += 1
            os.write(self._file, RECORD.pack(stat.st_ino, stat.st_size, offset, len(old)) + old)

    def marker(self, inode: int) -> int:
        """Return the number of changes made to a file so far.

        Call this method before a sync starts, and pass the result to `synced` afterward.
        """
        with self._lock:
            return self._total.get(inode, 0)

    def synced(self, inode: int, marker: int) -> None:
        """Record that the changes up to `marker` are durable."""
        with self._lock:
            count = marker - self._synced.get(inode, 0)
            if count <= 0:
                return  # A later sync has already finished.
            os.write(self._file, RECORD.pack(inode, SYNCED, count, 0))
            self._synced[inode] = marker
            self._unsynced -= count
            if not self._unsynced:
                os.ftruncate(self._file, 0)


def lose(undo: Path, data: Path, rng: random.Random, *, everything: bool = False) -> int:
    """Revert some or all unsynced writes of a killed node, and return the number of reverted
    writes.
    """
    if not undo.exists():
        return 0  # The node was killed before it wrote anything.
    records: dict[int, list[tuple[int, int, bytes]]] = {}
    content = undo.read_bytes()
    position = 0
    while position + RECORD.size <= len(content):
        inode, size, offset, length = RECORD.unpack_from(content, position)
        position += RECORD.size
        if size == SYNCED:
            records[inode] = records.get(inode, [])[offset:]
            continue
        records.setdefault(inode, []).append((size, offset, content[position : position + length]))
        position += length
    # Other databases have their own undo logs, and may have reused the inodes of deleted files.
    own = (path for path in data.rglob("*") if not path.is_relative_to(data / routing.DIRECTORY))
    paths = {path.stat().st_ino: path for path in own if path.is_file()}
    undo.write_bytes(b"")
    loss_probability = 1.0 if everything else rng.choice((0.0, 0.5, 1.0, 1.0))
    lost = 0
    for inode, changes in records.items():
        if inode in paths:
            lost += _undo_changes(paths[inode], changes, loss_probability, rng)
    return lost


def _undo_changes(
    path: Path, changes: list[tuple[int, int, bytes]], loss_probability: float, rng: random.Random
) -> int:
    lost = 0
    with path.open("r+b") as file:
        for size, offset, old in reversed(changes):
            if rng.random() >= loss_probability:
                continue
            lost += 1
            for start in range(0, len(old), SECTOR):
                if loss_probability == 1.0 or rng.random() < 0.7:
                    file.seek(offset + start)
                    file.write(old[start : start + SECTOR])
            if loss_probability == 1.0:
                file.truncate(size)
    return lost


def install(knobs: Knobs, undo_path: Path) -> None:
    """Patch this process's file operations to follow the fault settings in `Knobs`."""
    undo = UndoLog(undo_path)
    _install_files(knobs, undo)
    _registered.append(_FaultyVFS(knobs, undo))
    _install_syncs(knobs, undo)
    _install_wal_restarts(knobs)


def _install_wal_restarts(knobs: Knobs) -> None:
    from raftsql.replica.checkpoints.compactor import Compactor

    restart_wal = Compactor.restart_wal

    def hanging_restart_wal(self: Compactor) -> bool:
        if knobs.hang is Hang.AT_WAL_RESTART:
            knobs.hang = Hang.NOW
        _wait_while_hung(knobs)
        return restart_wal(self)

    Compactor.restart_wal = hanging_restart_wal  # type: ignore[method-assign]


def _wait_while_hung(knobs: Knobs) -> None:
    while knobs.hang is Hang.NOW:
        time.sleep(0.02)


def _inject_sync_faults(knobs: Knobs) -> None:
    """Delay or fail a sync according to the fault settings in `knobs`."""
    _wait_while_hung(knobs)
    if knobs.slow_ms:
        time.sleep(knobs.slow_ms / 1000)
    if knobs.sync_fails:
        raise OSError(errno.EIO, "sync failed (injected)")


def _disk_full_error() -> OSError:
    return OSError(errno.ENOSPC, "No space left on device (injected)")


def _install_files(knobs: Knobs, undo: UndoLog) -> None:
    from raftsql.storage.files import File

    write, truncate = File.write, File.truncate
    preallocate, sync = File.preallocate, File.sync

    def faulty_write(self: Any, offset: int, data: bytes) -> None:
        _wait_while_hung(knobs)
        if knobs.full:
            raise _disk_full_error()
        undo.before(self._descriptor, offset, len(data))
        write(self, offset, data)

    def faulty_truncate(self: Any, size: int) -> None:
        tail = max(0, self.size() - size)
        undo.before(self._descriptor, size, tail)
        truncate(self, size)

    def faulty_preallocate(self: Any, size: int) -> None:
        if knobs.full:
            raise _disk_full_error()
        undo.before(self._descriptor, size, 0)
        preallocate(self, size)

    def faulty_sync(self: Any) -> None:
        inode = os.fstat(self._descriptor).st_ino
        marker = undo.marker(inode)
        _inject_sync_faults(knobs)
        sync(self)
        undo.synced(inode, marker)

    File.write, File.truncate = faulty_write, faulty_truncate  # type: ignore[method-assign]
    File.preallocate, File.sync = faulty_preallocate, faulty_sync  # type: ignore[method-assign]


def _install_syncs(knobs: Knobs, undo: UndoLog) -> None:
    """Patch the syncs of database files that bypass SQLite's VFS."""
    from raftsql.engine.files.snapshot import Disk

    original = Disk.sync_open_file

    def sync_open_file(self: Disk, file: BinaryIO) -> None:
        inode = os.fstat(file.fileno()).st_ino
        marker = undo.marker(inode)
        _inject_sync_faults(knobs)
        original(self, file)
        undo.synced(inode, marker)

    Disk.sync_open_file = sync_open_file  # type: ignore[method-assign]


class _FaultyVFS(apsw.VFS):
    """A VFS that injects disk faults.

    The VFS is registered as the default, so all connections use it.
    """

    def __init__(self, knobs: Knobs, undo: UndoLog) -> None:
        import raftsql.engine.sqlite.connection  # noqa: F401 - registers the base VFS.

        self.knobs = knobs
        self.undo = undo
        super().__init__("faults", "", makedefault=1)

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        return _FaultyFile(self, name, flags)


_BASE: Final = "cksmvfs"
_registered: Final[list[_FaultyVFS]] = []
"""References that keep the VFS alive.

APSW unregisters a VFS when the object is garbage collected.
"""


class _FaultyFile(apsw.VFSFile):
    def __init__(
        self, vfs: _FaultyVFS, name: str | apsw.URIFilename | None, flags: list[int]
    ) -> None:
        self._knobs = vfs.knobs
        self._undo = vfs.undo
        super().__init__(_BASE, name, flags)
        filename = name.filename() if isinstance(name, apsw.URIFilename) else name
        # Never close this descriptor, because that would release SQLite's POSIX locks on the file.
        self._read_descriptor = _read_descriptor_for(filename) if filename else -1

    def xWrite(self, data: bytes, offset: int) -> None:
        _wait_while_hung(self._knobs)
        if self._knobs.full:
            raise apsw.FullError("No space left on device (injected)")
        if self._read_descriptor >= 0:
            self._undo.before(self._read_descriptor, offset, len(data))
        super().xWrite(data, offset)

    def xTruncate(self, size: int) -> None:
        if self._read_descriptor >= 0:
            tail = max(0, os.fstat(self._read_descriptor).st_size - size)
            self._undo.before(self._read_descriptor, size, tail)
        super().xTruncate(size)

    def xSync(self, flags: int) -> None:
        inode = os.fstat(self._read_descriptor).st_ino if self._read_descriptor >= 0 else -1
        marker = self._undo.marker(inode)
        _wait_while_hung(self._knobs)
        if self._knobs.slow_ms:
            time.sleep(self._knobs.slow_ms / 1000)
        if self._knobs.sync_fails:
            raise apsw.IOError("sync failed (injected)")
        super().xSync(flags)
        self._undo.synced(inode, marker)


_read_descriptors: dict[tuple[int, int], int] = {}


def _read_descriptor_for(filename: str) -> int:
    """Return a read-only descriptor for a file, shared by all connections."""
    stat = os.stat(filename)
    key = (stat.st_dev, stat.st_ino)
    if key not in _read_descriptors:
        _read_descriptors[key] = os.open(filename, os.O_RDONLY | os.O_CLOEXEC)
    return _read_descriptors[key]
