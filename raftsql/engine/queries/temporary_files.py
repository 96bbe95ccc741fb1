"""Puts SQLite's temporary files on the database's disk, and keeps queries from filling that disk.

SQLite writes large sorts and subqueries to temporary files. Any user's query can fill the disk with
such files, and a node whose disk is full has to stop. A progress handler can't enforce a limit,
because a few steps can write gigabytes. Instead, a VFS checks the free disk space during writes.
"""

import shutil
from contextlib import closing
from pathlib import Path
from typing import Any, Final

import apsw

from raftsql.engine.errors import with_code

CHECK_BYTES: Final = 1 << 20
"""Number of bytes that are written between two measurements of the free space."""


def use_directory(directory: Path) -> None:
    """Make all SQLite connections of this process create their temporary files in `directory`.

    The files have no names, so a crash leaves nothing behind.
    """
    with closing(apsw.Connection(":memory:")) as connection:
        connection.pragma("temp_store_directory", str(directory.absolute()))


class ReserveVFS(apsw.VFS):
    """A VFS for read-only connections that keeps temporary files out of the reserved disk space.

    A write fails if it would leave less than twice the reserve free. Writers stop at the reserve
    itself, so temporary files can't make them fail.
    """

    def __init__(self, directory: Path, reserve_bytes: int) -> None:
        self.name = f"raftsql-reserve-{id(self):x}"
        self._directory = directory
        self._min_free_bytes = 2 * reserve_bytes
        self._unchecked_bytes = 0
        super().__init__(self.name, "")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        file = _ReserveFile("", name, flags)
        file.vfs = self
        return file

    def count_write(self, size_bytes: int) -> None:
        """Raise FullError if there may be no room for a write."""
        self._unchecked_bytes += size_bytes
        if self._unchecked_bytes < CHECK_BYTES:
            return
        self._unchecked_bytes = 0
        if shutil.disk_usage(self._directory).free < self._min_free_bytes + CHECK_BYTES:
            message = (
                "database or disk is full: the query's temporary files would leave less than"
                f" {self._min_free_bytes >> 20} MiB free. Sort or group fewer rows, free disk"
                " space, or lower min_free_bytes"
            )
            raise with_code(apsw.FullError(message), apsw.SQLITE_FULL)


class _ReserveFile(apsw.VFSFile):
    vfs: ReserveVFS

    def xWrite(self, data: Any, offset: int) -> None:
        self.vfs.count_write(memoryview(data).nbytes)
        super().xWrite(data, offset)
