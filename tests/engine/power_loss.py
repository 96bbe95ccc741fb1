"""A VFS that simulates power loss, in which any part of the unsynced writes may be lost."""

import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, BinaryIO

import apsw

from raftsql.engine.files.snapshot import Disk

SECTOR = 512


class PowerVFS(apsw.VFS):
    """A VFS that keeps an image of the durable contents of each file."""

    def __init__(self) -> None:
        self.vfs_name = f"power-{id(self):x}"
        self.durable: dict[str, bytearray] = {}
        self.unsynced: dict[str, list[tuple[int, bytes]]] = {}
        self.written: dict[str, int] = {}
        self.during_sync: Callable[[], object] | None = None
        """A callback that runs in the middle of each sync."""
        super().__init__(self.vfs_name, "")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        return PowerFile(self, name, flags)

    def xDelete(self, name: str, sync_directory: bool) -> None:
        super().xDelete(name, sync_directory)
        self.durable.pop(Path(name).name, None)
        self.unsynced.pop(Path(name).name, None)

    def sync(self, name: str) -> None:
        """Make all writes to the file durable."""
        callback, self.during_sync = self.during_sync, None
        if callback is not None:
            callback()
            self.during_sync = callback
        image = self.durable.setdefault(name, bytearray())
        for offset, data in self.unsynced.pop(name, []):
            _write(image, offset, data)

    def cut(self, directory: Path, rng: random.Random) -> None:
        """Write the files to `directory` as a power loss would leave them."""
        directory.mkdir()
        for name in self.durable.keys() | self.unsynced.keys():
            if not name or name.endswith("-shm"):  # A temporary file has no name.
                continue
            image = bytearray(self.durable.get(name, b""))
            for offset, data in self.unsynced.get(name, []):
                for start in range(0, len(data), SECTOR):
                    if rng.random() < 0.5:
                        _write(image, offset + start, data[start : start + SECTOR])
            (directory / name).write_bytes(image)


class PowerFile(apsw.VFSFile):
    def __init__(
        self, vfs: PowerVFS, name: str | apsw.URIFilename | None, flags: list[int]
    ) -> None:
        filename = name.filename() if isinstance(name, apsw.URIFilename) else name or ""
        self._vfs = vfs
        self._name = Path(filename).name
        super().__init__("", name, flags)

    def xWrite(self, data: bytes, offset: int) -> None:
        super().xWrite(data, offset)
        self._vfs.unsynced.setdefault(self._name, []).append((offset, bytes(data)))
        self._vfs.written[self._name] = self._vfs.written.get(self._name, 0) + len(data)

    def xTruncate(self, size: int) -> None:
        super().xTruncate(size)
        self._vfs.sync(self._name)
        del self._vfs.durable[self._name][size:]

    def xSync(self, flags: int) -> None:
        self._vfs.sync(self._name)  # Durability is simulated, so no real sync is needed.


class PowerDisk(Disk):
    """A `Disk` that reports syncs made outside SQLite to a `PowerVFS`."""

    def __init__(self, vfs: PowerVFS) -> None:
        self._vfs = vfs

    def sync_open_file(self, file: BinaryIO) -> None:
        self._vfs.sync(Path(file.name).name)


def _write(image: bytearray, offset: int, data: Any) -> None:
    if len(image) < offset:
        image.extend(bytes(offset - len(image)))
    image[offset : offset + len(data)] = data
