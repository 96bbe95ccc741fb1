"""The files through which other processes read the database: their permissions and their status.

Members of `--local-reads-group` can open files in the data directory by name, but can't list them.
They can read only the database, its WAL files and the status file, and can't write to any file.
"""

import logging
import os
import secrets
import stat
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from raftsql.storage.datadir import DataDir
from raftsql.storage.errors import DataDirError
from raftsql_common.replica_status import (
    DATABASE_FILE,
    STATUS_FILE,
    Instant,
    ReplicaStatus,
    encode_status,
)
from raftsql_common.sqlite_config import describe_sqlite

log = logging.getLogger("raftsql.replica")

_SHARED_FILES: Final = (DATABASE_FILE, f"{DATABASE_FILE}-wal", f"{DATABASE_FILE}-shm", STATUS_FILE)


class SharedDatabase:
    """Manages the status file and the file permissions. The methods are thread-safe."""

    def __init__(self, datadir: DataDir, group: int, address: str) -> None:
        """Open the status file. Call this before opening the database.

        Raises:
            DataDirError: The node can't set the permissions of its files.
        """
        directory, identity = datadir.directory, datadir.identity
        self._directory = directory
        self._group = group
        self._lock = threading.Lock()
        self._status = ReplicaStatus(
            f"{identity.cluster:016x}", identity.node, address, describe_sqlite()
        )
        self._file = os.open(directory / STATUS_FILE, os.O_WRONLY | os.O_CREAT, 0o600)
        self.database_closing()
        _restrict_entries(directory)
        self._share(directory, 0o710)

    def database_opened(self) -> None:
        """Share the database's files, which may be new, and start a new generation."""
        for name in _SHARED_FILES:
            self._share(self._directory / name, 0o640)
        with self._lock:
            self._write(replace(self._status, generation=secrets.randbits(63) | 1))

    def database_closing(self) -> None:
        """End the generation. Call this before changing any of the database's files."""
        with self._lock:
            self._write(replace(self._status, generation=0, current_at=None))

    def publish(self, current_at: Instant | None, timeout_ms: int) -> None:
        """Publish when the database was last up to date, or pause local reads if that is None."""
        with self._lock, suppress(OSError):  # If the write fails, the previous status expires.
            if self._status.generation:
                self._write(
                    replace(self._status, current_at=current_at, statement_timeout_ms=timeout_ms)
                )

    def close(self) -> None:
        with suppress(OSError):
            self.database_closing()
        os.close(self._file)

    def _write(self, status: ReplicaStatus) -> None:
        self._status = status
        os.pwrite(self._file, encode_status(status), 0)

    def _share(self, path: Path, mode: int) -> None:
        try:
            os.chown(path, -1, self._group)
            path.chmod(mode)
        except OSError as error:
            raise DataDirError(
                f"cannot give group {self._group} access to {path}: {error.strerror}. The node's"
                " user must own the data directory, and must be a member of --local-reads-group"
            ) from error


def _restrict_entries(directory: Path) -> None:
    """Restrict all unshared entries to their owner, including files that an operator has added."""
    for path in directory.iterdir():
        mode = path.lstat().st_mode
        if mode & 0o077 and not stat.S_ISLNK(mode) and path.name not in _SHARED_FILES:
            try:
                path.chmod(mode & 0o700)
            except OSError as error:
                raise DataDirError(
                    f"cannot hide {path} from --local-reads-group: {error.strerror}. Move it out of"
                    " the data directory, or remove its permissions for the group and for others"
                ) from error


def stop_sharing(directory: Path) -> None:
    """Restrict the data directory to its owner, and remove the status file of an earlier run."""
    (directory / STATUS_FILE).unlink(missing_ok=True)
    try:
        directory.chmod(0o700)
    except OSError as error:
        log.warning(
            "cannot restrict the permissions of %s, so other users may read it: %s",
            directory,
            error,
        )
