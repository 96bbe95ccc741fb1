"""An in-memory file system with fault injection, for the storage tests and the simulator.

The model separates the state that applications see (the page cache) from the durable state:

- A write is visible immediately and durable after `sync`. In a `crash`, each unsynced write is
  randomly kept, dropped, truncated at any byte, or kept only in some sectors.
- A directory change (create, rename, unlink) is durable after `sync_directory`. A crash may lose
  any of the unsynced changes, regardless of their order.
- A failed `sync` drops the dirty data, as Linux does. The data stays visible but never reaches the
  disk, and the next `sync` succeeds.

`fail_at(n, fault)` makes the nth call from now fail. Read-only calls are counted too.
"""

import errno
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from random import Random

from raftsql.storage.files import File, Files

SECTOR_BYTES = 512


class Fault(Enum):
    """A fault that can be injected into a file system call."""

    EIO = "the call fails with an I/O error and has no effect"
    ENOSPC = "the call fails with a full disk and has no effect"
    SHORT_WRITE = "half of the data is written, then the disk is full"
    LOST_SYNC = "the sync fails and the dirty data is dropped"
    POWER = "the machine loses power during the call"


class PowerLoss(BaseException):
    """A simulated power loss during a call. Only test code may catch it."""


@dataclass(slots=True)
class Inode:
    """The visible and the durable contents of a file."""

    seen: bytearray = field(default_factory=bytearray)
    disk: bytearray = field(default_factory=bytearray)
    # Changes since the last sync: (offset, data) for a write, (size, None) for a new size.
    pending: list[tuple[int, bytes | None]] = field(default_factory=list)


NameChanges = tuple[tuple[str, Inode | None], ...]


class MemoryFile(File):
    """An open file, which stays readable after it is unlinked."""

    __slots__ = ("_files", "_generation", "inode")

    def __init__(self, files: MemoryFiles, inode: Inode) -> None:
        self._files = files
        self._generation = files.generation
        self.inode = inode

    def read(self, offset: int, size: int) -> bytes:
        self._call("read")
        return bytes(memoryview(self.inode.seen)[offset : offset + size])

    def write(self, offset: int, data: bytes) -> None:
        fault = self._call("write")
        if fault is Fault.SHORT_WRITE:
            data = data[: len(data) // 2]
        if data:
            _put(self.inode.seen, offset, data)
            self.inode.pending.append((offset, data))
        if fault is Fault.SHORT_WRITE:
            raise OSError(errno.ENOSPC, "no space left (injected, after a part)")
        if fault is Fault.POWER:
            raise PowerLoss

    def preallocate(self, size: int) -> None:
        self._call("preallocate")
        if size > len(self.inode.seen):
            self._resize(size)

    def truncate(self, size: int) -> None:
        self._call("truncate")
        self._resize(size)

    def sync(self) -> None:
        fault = self._call("sync")
        if fault is Fault.LOST_SYNC:
            self.inode.pending.clear()
            raise OSError(errno.EIO, "sync failed (injected)")
        if fault is Fault.POWER:
            raise PowerLoss
        for change in self.inode.pending:
            _apply(self.inode.disk, change)
        self.inode.pending.clear()

    def size(self) -> int:
        return len(self.inode.seen)

    def is_at(self, path: Path) -> bool:
        return self._files.seen.get(str(path)) is self.inode

    def close(self) -> None:
        """Do nothing, because an in-memory file holds no resources."""

    def _resize(self, size: int) -> None:
        _apply(self.inode.seen, (size, None))
        self.inode.pending.append((size, None))

    def _call(self, name: str) -> Fault | None:
        assert self._generation == self._files.generation, "a file opened before the crash is used"
        return self._files.called(name)


class MemoryLock(File):
    """A file lock that is released by `close` or by a crash."""

    __slots__ = ("_files", "_path")

    def __init__(self, files: MemoryFiles, path: str) -> None:
        self._files, self._path = files, path

    def close(self) -> None:
        self._files.locked.discard(self._path)


class MemoryFiles(Files):
    """The file system. A crash increments `generation`, which invalidates all open files."""

    def __init__(self) -> None:
        self.seen: dict[str, Inode] = {}
        self.disk: dict[str, Inode] = {}
        # Unsynced directory changes, as (directory, ((name, inode or None), ...)).
        self.names_pending: list[tuple[str, NameChanges]] = []
        self.directories: set[str] = set()
        self.locked: set[str] = set()
        self.generation = 0
        self.calls = 0
        self.log: Callable[[str], None] | None = None
        self._faults: dict[int, Fault] = {}

    # The interface of raftsql.storage.files.Files.

    def create(self, path: Path) -> MemoryFile:
        self.called("create")
        inode = Inode()
        self._name(path, inode)
        return MemoryFile(self, inode)

    def open(self, path: Path) -> MemoryFile:
        self.called("open")
        return MemoryFile(self, self._inode(path))

    def exists(self, path: Path) -> bool:
        return str(path) in self.seen or str(path) in self.directories

    def names(self, directory: Path) -> list[str]:
        self.called("names")
        prefix = f"{directory}/"
        if str(directory) not in self.directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", str(directory))
        matches = [name for name in (*self.seen, *self.directories) if name.startswith(prefix)]
        return sorted({name[len(prefix) :].partition("/")[0] for name in matches})

    def make_directory(self, path: Path) -> None:
        self.called("make_directory")
        self.directories.update(str(parent) for parent in (path, *path.parents))

    def rename(self, source: Path, target: Path) -> None:
        self.called("rename")
        inode = self._inode(source)
        # A rename is atomic, as in a journaling file system: both names change or neither does.
        assert source.parent == target.parent, "renames across directories are not supported"
        changes = ((str(source), None), (str(target), inode))
        _rename(self.seen, changes)
        self.names_pending.append((str(target.parent), changes))

    def unlink(self, path: Path) -> None:
        self.called("unlink")
        self._inode(path)
        self._name(path, None)

    def sync_directory(self, path: Path) -> None:
        fault = self.called("sync_directory")
        if fault is Fault.LOST_SYNC:
            raise OSError(errno.EIO, "directory sync failed (injected)")
        kept = []
        for change in self.names_pending:
            if change[0] == str(path):
                _rename(self.disk, change[1])
            else:
                kept.append(change)
        self.names_pending = kept

    def lock(self, path: Path) -> MemoryLock | None:
        self.called("lock")
        if str(path) in self.locked:
            return None
        self.locked.add(str(path))
        if str(path) not in self.seen:
            self._name(path, Inode())
        return MemoryLock(self, str(path))

    # Fault injection.

    def fail_at(self, call: int, fault: Fault) -> None:
        """Inject `fault` into a future call. If `call` is 1, the next call fails."""
        self._faults[self.calls + call] = fault

    def forget_faults(self) -> None:
        """Cancel all scheduled faults."""
        self._faults.clear()

    def crash(self, rng: Random) -> None:
        """Simulate a power loss: drop a random part of the unsynced data, and release the locks."""
        self.generation += 1
        self.locked.clear()
        for inode in {id(i): i for i in (*self.seen.values(), *self.disk.values())}.values():
            for change in inode.pending:
                _survive(inode.disk, change, rng)
            inode.pending.clear()
        self._survive_names(rng)
        self.seen = dict(self.disk)
        for inode in self.seen.values():
            inode.seen = bytearray(inode.disk)

    def flip(self, path: Path, offset: int, bit: int) -> None:
        """Corrupt a file by flipping one bit, both on disk and in the cache."""
        inode = self._inode(path)
        for content in (inode.disk, inode.seen):
            if offset < len(content):
                content[offset] ^= 1 << bit

    def content(self, path: Path) -> bytes:
        """Return the visible contents of a file.

        The access doesn't count as a call for `fail_at`.
        """
        return bytes(self._inode(path).seen)

    def called(self, name: str) -> Fault | None:
        """Count a file system call, and inject the fault that is scheduled for the call.

        Most faults are raised as exceptions. A fault that the caller has to simulate is returned
        instead.
        """
        self.calls += 1
        if self.log is not None:
            self.log(name)
        fault = self._faults.pop(self.calls, None) if self._faults else None
        if fault is None:
            return None
        if fault is Fault.SHORT_WRITE and name != "write":
            fault = Fault.ENOSPC
        if fault is Fault.LOST_SYNC and name not in ("sync", "sync_directory"):
            fault = Fault.EIO
        if fault is Fault.ENOSPC and name in ("read", "open", "names"):
            fault = Fault.EIO
        if fault is Fault.EIO:
            raise OSError(errno.EIO, f"I/O error (injected into {name})")
        if fault is Fault.ENOSPC:
            raise OSError(errno.ENOSPC, f"no space left (injected into {name})")
        if fault is Fault.POWER and name not in ("write", "sync"):
            raise PowerLoss
        return fault

    def _survive_names(self, rng: Random) -> None:
        """Lose some of the unsynced directory changes in a crash.

        Either a suffix or a random subset is lost, together with any changes that depend on a lost
        change.
        """
        keep = rng.randint(0, len(self.names_pending))
        any_order = rng.random() < 0.5
        lost: set[str] = set()
        for index, (_, changes) in enumerate(self.names_pending):
            names = {name for name, _ in changes}
            kept = rng.random() < 0.5 if any_order else index < keep
            if kept and not names & lost:
                _rename(self.disk, changes)
            else:
                lost |= names
        self.names_pending.clear()

    def _inode(self, path: Path) -> Inode:
        inode = self.seen.get(str(path))
        if inode is None:
            raise FileNotFoundError(errno.ENOENT, "no such file", str(path))
        return inode

    def _name(self, path: Path, inode: Inode | None) -> None:
        changes = ((str(path), inode),)
        _rename(self.seen, changes)
        self.names_pending.append((str(path.parent), changes))


def _put(content: bytearray, offset: int, data: bytes) -> None:
    if len(content) < offset:
        content.extend(bytes(offset - len(content)))
    content[offset : offset + len(data)] = data


def _apply(content: bytearray, change: tuple[int, bytes | None]) -> None:
    offset, data = change
    if data is not None:
        _put(content, offset, data)
    elif offset < len(content):
        del content[offset:]
    else:
        content.extend(bytes(offset - len(content)))


def _rename(names: dict[str, Inode], changes: NameChanges) -> None:
    for name, inode in changes:
        if inode is None:
            names.pop(name, None)
        else:
            names[name] = inode


def _survive(content: bytearray, change: tuple[int, bytes | None], rng: Random) -> None:
    """Apply all, part or none of an unsynced change to the durable contents."""
    offset, data = change
    outcome = rng.randrange(4)
    if outcome == 0:
        return
    if outcome == 1 or data is None:
        _apply(content, change)
    elif outcome == 2:
        _put(content, offset, data[: rng.randint(0, len(data))])
    else:
        for start, stop in _sectors(offset, len(data)):
            if rng.random() < 0.5:
                _put(content, offset + start, data[start:stop])


def _sectors(offset: int, size: int) -> list[tuple[int, int]]:
    """Split a write at sector boundaries, and return ranges relative to the start of the write."""
    cuts = list(range(SECTOR_BYTES - offset % SECTOR_BYTES, size, SECTOR_BYTES))
    return list(zip([0, *cuts], [*cuts, size], strict=True))
