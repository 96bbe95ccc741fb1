"""A VFS for integrity checks, which reads a closed database file in large blocks.

SQLite's checks visit each tree from its last page to its first, and the kernel reads ahead only
forward. This VFS only fills the kernel's cache. SQLite still gets every page from the checksum VFS.
"""

import io
import os
from contextlib import suppress
from typing import Final

import apsw

from raftsql.util.shortages import with_descriptor
from raftsql_common.sqlite_config import CHECKSUM_VFS, load_checksum_vfs

BLOCK_BYTES: Final = 1 << 20

SINGLE_READS: Final = 8
"""The number of reads in a row from one block after which all of it is read. On a cloud disk, they
take as long as the block, so reading ahead in vain at most doubles the time."""


class _ReadAheadVFS(apsw.VFS):
    def __init__(self) -> None:
        self.name = "raftsql-read-ahead"
        super().__init__(self.name, CHECKSUM_VFS)

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        if isinstance(name, apsw.URIFilename) and flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return _ReadAheadFile(name, flags)
        return apsw.VFSFile(CHECKSUM_VFS, name, flags)


class _ReadAheadFile(apsw.VFSFile):
    def __init__(self, name: apsw.URIFilename, flags: list[int]) -> None:
        super().__init__(CHECKSUM_VFS, name, flags)
        self._file = with_descriptor(io.FileIO, name.filename())
        self._block = self._reads = 0

    def xRead(self, amount: int, offset: int) -> bytes:
        block = offset // BLOCK_BYTES
        self._reads = self._reads + 1 if block == self._block else 1
        self._block = block
        if self._reads < SINGLE_READS:
            self._cache(amount, offset)  # APSW would hold the GIL while it waits for the disk.
        elif self._reads == SINGLE_READS:
            self._cache(BLOCK_BYTES, block * BLOCK_BYTES)
        return super().xRead(amount, offset)

    def _cache(self, amount: int, offset: int) -> None:
        with suppress(OSError):  # The real read reports an error, if it concerns a used page.
            os.pread(self._file.fileno(), amount, offset)

    def xClose(self) -> None:
        self._file.close()
        super().xClose()


load_checksum_vfs()
READ_AHEAD: Final = _ReadAheadVFS()
