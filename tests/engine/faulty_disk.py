"""A VFS that injects faults into SQLite's file operations.

`FaultyDisk` forwards every call to real files. The VFS also tracks which writes have been synced,
in order to compute the file contents after a power loss. A test can make one chosen read or write
fail, or cut the power at a chosen write.
"""

from pathlib import Path
from random import Random
from typing import Any, ClassVar

import apsw

from raftsql.engine.functions.system_clock import UNIX_EPOCH_JULIAN_MS


class PowerLost(apsw.IOError):
    """The simulated machine has lost power."""


class FaultyDisk(apsw.VFS):
    """A VFS that wraps the default one and injects faults."""

    instances: ClassVar[int] = 0

    def __init__(
        self,
        *,
        die_at: int = -1,
        fail_at: int = -1,
        fail_with: type[apsw.Error] = apsw.IOError,
        short: bool = False,
        fail_read_at: int = -1,
        fail_reads_of: str = "",
    ) -> None:
        FaultyDisk.instances += 1
        self.name = f"faulty-disk-{FaultyDisk.instances}"
        self.calls = 0
        self.off = False
        self.failed = False
        self._die_at, self._fail_at = die_at, fail_at
        self._fail_with, self._short = fail_with, short
        self.reads = 0
        self._fail_read_at, self._fail_reads_of = fail_read_at, fail_reads_of
        self.synced: dict[str, bytes] = {}
        self.unsynced: dict[str, list[tuple[int, bytes | None]]] = {}
        super().__init__(self.name, "")

    def before(self, file: _File | None = None, data: bytes = b"", offset: int = 0) -> None:
        """Count a call that modifies the disk, and inject the fault if it is due."""
        if self.off:
            raise PowerLost
        self.calls += 1
        if self.calls == self._die_at:
            self.off = True
            raise PowerLost
        if self.calls == self._fail_at:
            self.failed = True
            if self._short and file is not None and data:
                file.write_through(data[: len(data) // 2], offset)
            raise self._fail_with

    def before_read(self, path: str) -> None:
        """Count a read of a matching file, and inject the fault if it is due."""
        if not path.endswith(self._fail_reads_of or path):
            return
        self.reads += 1
        if self.reads == self._fail_read_at:
            self.failed = True
            raise self._fail_with

    def after_power_loss(self, rng: Random | None = None) -> dict[str, bytes]:
        """Return the contents of each file after a power loss.

        All unsynced writes are lost, unless `rng` is given to select a random subset that survives.
        """
        files = {}
        for path, pending in self.unsynced.items():
            contents = bytearray(self.synced.get(path, b""))
            for offset, data in pending:
                if rng is not None and rng.random() < 0.5:
                    _apply(contents, offset, data)
            files[path] = bytes(contents)
        return files

    def after_process_death(self) -> dict[str, bytes]:
        """Return the contents of each file after a process crash.

        A process crash loses no writes.
        """
        return {p: Path(p).read_bytes() for p in self.unsynced if Path(p).exists()}

    def xOpen(self, name: Any, flags: list[int]) -> apsw.VFSFile:
        return _File(self, name, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:
        self.before()
        super().xDelete(filename, syncdir)
        self.synced.pop(filename, None)
        self.unsynced.pop(filename, None)

    def xCurrentTimeInt64(self) -> int:
        return UNIX_EPOCH_JULIAN_MS


def _apply(contents: bytearray, offset: int, data: bytes | None) -> None:
    if data is None:
        del contents[offset:]
        return
    if len(contents) < offset:
        contents.extend(bytes(offset - len(contents)))
    contents[offset : offset + len(data)] = data


class _File(apsw.VFSFile):
    def __init__(self, disk: FaultyDisk, name: Any, flags: list[int]) -> None:
        self._disk = disk
        filename = name.filename() if isinstance(name, apsw.URIFilename) else name
        self.path = filename or ""
        super().__init__("", name, flags)
        if self.path:
            disk.unsynced.setdefault(self.path, [])

    def write_through(self, data: bytes, offset: int) -> None:
        super().xWrite(data, offset)
        self._record(offset, data)

    def _record(self, offset: int, data: bytes | None) -> None:
        if self.path:
            self._disk.unsynced[self.path].append((offset, data))

    def xRead(self, amount: int, offset: int) -> bytes:
        self._disk.before_read(self.path)
        return super().xRead(amount, offset)

    def xWrite(self, data: bytes, offset: int) -> None:
        self._disk.before(self, data, offset)
        self.write_through(data, offset)

    def xTruncate(self, newsize: int) -> None:
        self._disk.before()
        super().xTruncate(newsize)
        self._record(newsize, None)

    def xSync(self, flags: int) -> None:
        self._disk.before()  # Durability is simulated, so no real sync is needed.
        if self.path:
            self._disk.synced[self.path] = Path(self.path).read_bytes()
            self._disk.unsynced[self.path] = []


def restored(files: dict[str, bytes], directory: Path) -> Path:
    """Write the surviving files to a new directory, and return the database's path."""
    directory.mkdir()
    for path, contents in files.items():
        (directory / Path(path).name).write_bytes(contents)
    return directory / "a.db"
