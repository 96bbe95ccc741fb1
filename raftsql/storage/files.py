"""The file system interface of the storage package, and small checksummed metadata files.

Tests and the simulator replace `Files` with an in-memory file system that can lose unsynced writes
and fail at any call. The package assumes only these guarantees:

- Data written before `File.sync` returns survives a crash. Any part of unsynced data may be lost,
  regardless of the order of the writes.
- A directory entry survives a crash once `sync_directory` has returned.
- `rename` replaces its target atomically.

A metadata file has one line of JSON and one line with its CRC-32C. It is replaced atomically, so
the old contents stay valid until the new contents are durable.
"""

import errno
import fcntl
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from crc32c import crc32c

from raftsql.storage.errors import DataDirReplaced
from raftsql.util.shortages import with_descriptor
from raftsql_common import platform


class File:
    """An open file with positional I/O, for use by one writer and any number of concurrent readers.

    The file is closed automatically when the last reference is dropped.
    """

    __slots__ = ("_descriptor",)

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def read(self, offset: int, size: int) -> bytes:
        """Read `size` bytes at `offset`. The result is shorter only at the end of the file."""
        data = os.pread(self._descriptor, size, offset)
        if len(data) == size or not data:
            return data
        return data + self.read(offset + len(data), size - len(data))

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`.

        If `OSError` is raised, the data may be partly written.
        """
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):
            # Large or interrupted writes can be short. If the disk is full, the retry raises.
            written += os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)

    def preallocate(self, size: int) -> None:
        """Extend the file to `size` bytes with zeros, and reserve the disk space if possible."""
        platform.preallocate(self._descriptor, size)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def sync(self) -> None:
        """Make all writes durable. After an `OSError`, the state of those writes is unknown."""
        platform.sync_data(self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def is_at(self, path: Path) -> bool:
        """Return whether `path` still leads to this file."""
        try:
            return os.path.samestat(os.fstat(self._descriptor), path.stat())
        except FileNotFoundError, NotADirectoryError:
            return False

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()


class Files:
    """Operations on paths and directories."""

    def create(self, path: Path) -> File:
        """Create and open an empty file, truncating any existing file."""
        return File(
            with_descriptor(
                os.open, path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600
            )
        )

    def open(self, path: Path) -> File:
        return File(with_descriptor(os.open, path, os.O_RDWR | os.O_CLOEXEC))

    def exists(self, path: Path) -> bool:
        return path.exists()

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))

    def make_directory(self, path: Path) -> None:
        """Durably create a directory and its parents, unless the directory exists."""
        if path.exists():  # Checked first, because another thread may create the directory.
            if path.is_dir():
                return
            raise NotADirectoryError(errno.ENOTDIR, "not a directory", str(path))
        if problem := link_problem(path):
            raise FileNotFoundError(errno.ENOENT, problem)
        self.make_directory(path.parent)
        path.mkdir(mode=0o700, exist_ok=True)
        self.sync_directory(path.parent)

    def rename(self, source: Path, target: Path) -> None:
        os.rename(source, target)

    def unlink(self, path: Path) -> None:
        os.unlink(path)

    def sync_directory(self, path: Path) -> None:
        """Make the entries of a directory durable."""
        descriptor = with_descriptor(os.open, path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            platform.sync(descriptor)
        finally:
            os.close(descriptor)

    def lock(self, path: Path) -> File | None:
        """Lock a file exclusively, and write this process's ID into the file.

        Return the open file, or None if the file is already locked. The kernel releases the lock
        when the file is closed or the process exits.
        """
        descriptor = with_descriptor(os.open, path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        file = File(descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.close()
            return None
        file.truncate(0)
        file.write(0, f"{os.getpid()}\n".encode())  # Other processes show this in their error.
        return file


def check_in_place(file: File, path: Path) -> None:
    """Raise `DataDirReplaced` unless `path` still leads to an open file of the data directory.

    Files are created and deleted by path, so the node would otherwise damage another directory.
    """
    if not file.is_at(path):
        raise DataDirReplaced(path)


# Metadata files.

MAX_METADATA_BYTES = 16 << 20
"""Maximum size of a metadata file in bytes."""


class CorruptMetadata(ValueError):
    """A metadata file failed its checksum."""


def link_problem(path: Path) -> str:
    """Describe the dangling symbolic link in `path`, or return an empty string if it has none."""
    for link in (path, *path.parents):
        if os.path.islink(link) and not link.exists():
            return f"{link} is a symbolic link to {os.path.realpath(link)}, which does not exist"
    return ""


def write_metadata(files: Files, path: Path, values: Mapping[str, Any]) -> None:
    """Atomically and durably replace the metadata file at `path`."""
    body = json.dumps(values).encode()
    temporary = path.with_name(path.name + ".new")
    file = files.create(temporary)
    file.write(0, b"%s\n%08x\n" % (body, crc32c(body)))
    file.sync()
    files.rename(temporary, path)
    files.sync_directory(path.parent)


def read_metadata(files: Files, path: Path) -> dict[str, Any]:
    """Return the values in the metadata file at `path`, or raise `CorruptMetadata`."""
    body, _, crc = files.open(path).read(0, MAX_METADATA_BYTES).partition(b"\n")
    if crc != b"%08x\n" % crc32c(body):
        raise CorruptMetadata(f"{path} is corrupted: checksum mismatch")
    values = json.loads(body)
    assert isinstance(values, dict), "a metadata file must contain a JSON object"
    return values
