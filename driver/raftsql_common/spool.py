"""A sequence of records that may be too large for memory.

A spool holds the rows of an `executemany` in the driver, and the statements of a large transaction
on a node. The records are kept in memory at first, and are moved to a temporary file when the spool
grows large. The file has no name, so the operating system removes it even if the process crashes.

Each record is prefixed with its length. The raw bytes can be copied to another spool in slices of
any size, which is how a transaction is replicated in chunks.
"""

import struct
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import Final

MAX_MEMORY_BYTES: Final = 4 << 20
"""Default for the size beyond which a spool moves from memory to a temporary file."""

_LENGTH: Final = struct.Struct("<I")


class Spool:
    """An append-only, thread-safe sequence of records.

    The methods raise OSError if the temporary file can't be written or read.
    """

    def __init__(
        self, directory: Path | None = None, *, max_memory_bytes: int | None = None
    ) -> None:
        """Create an empty spool whose temporary file goes in `directory` (`TMPDIR` by default)."""
        self.size = 0
        """The size of the spool in bytes, including the length prefix of each record."""
        self._file = SpooledTemporaryFile(dir=str(directory) if directory else None)  # noqa: SIM115
        self._max_memory_bytes = MAX_MEMORY_BYTES if max_memory_bytes is None else max_memory_bytes
        self._lock = threading.Lock()

    def append(self, *parts: bytes | memoryview) -> None:
        """Add one record, which is the concatenation of `parts`."""
        self.write(_LENGTH.pack(sum(map(len, parts))))
        for part in parts:
            self.write(part)

    def __iter__(self) -> Iterator[bytes]:
        """Yield the records in order, holding only one in memory at a time."""
        offset = 0
        while offset < self.size:
            (length,) = _LENGTH.unpack(self.read(offset, _LENGTH.size))
            offset += _LENGTH.size
            yield self.read(offset, length)
            offset += length

    def write(self, data: bytes | memoryview) -> None:
        """Add raw bytes."""
        with self._lock:
            if self.size + len(data) > self._max_memory_bytes:
                self._file.rollover()
            self._file.seek(self.size)
            self._file.write(data)
            self._file.flush()  # Report a full disk here, and not in a later call.
            self.size += len(data)

    def read(self, offset: int, length: int) -> bytes:
        """Return at most `length` raw bytes from `offset` on."""
        with self._lock:
            self._file.seek(offset)
            return self._file.read(length)

    def close(self) -> None:
        """Free the memory or the file. Freeing a large file can take a second."""
        with self._lock, suppress(OSError):  # If a write has failed, closing tries it again.
            self._file.close()

    def __del__(self) -> None:
        self.close()
