"""Runs SQLite's checkpoints, and finds the log position that they have made durable.

With synchronous=NORMAL, a power failure may undo the latest SQLite transactions, which are then
replayed from the Raft log. The log may therefore be compacted only up to a position that is known
to be durable in the database. `Compactor.compact` finds such a position:

1. Read the applied position P in a short read transaction.
2. Run a passive checkpoint. SQLite syncs the WAL, copies its pages into the database file, and
   syncs that file if it copied all of them and no write has committed meanwhile.
3. If a read view kept SQLite from copying all pages, sync the WAL explicitly.

P was committed before that sync, and SQLite overwrites the WAL only after all of it is durable in
the database file. Other checkpoint modes take SQLite's write lock, which would make a concurrent
apply fail with SQLITE_BUSY. A passive checkpoint never finishes while writes continue, so
`restart_wal` copies the few remaining pages between two transactions.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import apsw

from raftsql.engine.errors import StateMachineStopped, fatal_error_for
from raftsql.engine.files.restore import sibling_path
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.writes.writer import WAL_HEADER_BYTES
from raftsql.raft.messages import Position
from raftsql.replica.checkpoints import rules

CHECKPOINT_ATTEMPTS: Final = 3
"""Number of attempts before a checkpoint is postponed.

While a commit updates the header of the WAL index, even a passive checkpoint fails with
SQLITE_BUSY, without calling a busy handler. The next attempt's read waits for that update.
"""


class Compactor:
    """Checkpoints a database through a dedicated connection.

    All files are opened at the start, so a later lack of descriptors can't look like a failed sync.
    """

    def __init__(self, path: Path, disk: Disk, *, vfs: str = "") -> None:
        self._path = path
        self._disk = disk
        self._connection = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
        with self._errors_are_fatal():
            self.wal = sibling_path(path, "-wal").open("r+b", buffering=0)
            """The WAL file. SQLite has no locks on it that closing it would release."""
            # SQLite syncs the directory for a new WAL, but not for a new database file.
            disk.sync_directory(path.parent)
        self.progress = rules.CopyProgress()
        """The progress of the last call to `compact`."""
        self.copied_bytes = 0
        """The part of the WAL that the last call to `compact` has copied."""
        self._page_bytes = 0

    @contextmanager
    def _errors_are_fatal(self) -> Iterator[None]:
        """Convert any error in the `with` block to a fatal error.

        A failed fsync must not be retried. The kernel drops the dirty pages after the failure, so a
        retry would report success although the data is lost.
        """
        try:
            yield
        except apsw.Error as error:
            raise fatal_error_for(self._path, error) from error
        except OSError as error:
            raise StateMachineStopped(f"cannot sync {self._path}: {error}") from error

    def compact(self) -> Position | None:
        """Make the applied entries durable, and return the position of the last applied entry.

        The duration depends on the number of changed pages. Return None if the database stays
        locked, or if SQLite is out of memory, which a client's write can cause while it runs (see
        `Interrupter.limit_memory`).
        """
        with self._errors_are_fatal(), suppress(apsw.NoMemError):
            for _ in range(CHECKPOINT_ATTEMPTS):
                with suppress(apsw.BusyError):
                    return self._checkpoint()
        return None

    def _checkpoint(self) -> Position:
        durable, _ = system_tables.position(self._connection)
        self._page_bytes = self._connection.pragma("page_size")
        _, before = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        pages, copied = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
        self.copied_bytes = max(copied - before, 0) * self._page_bytes
        self.progress = rules.CopyProgress(
            copied * (self._page_bytes + WAL_HEADER_BYTES), copied == pages
        )
        if copied < pages:
            self._disk.sync_open_file(self.wal)
        return durable

    def left_bytes(self) -> int:
        """Return the size of the committed pages in the WAL that are not yet copied.

        The call must run in the writer thread, because a concurrent commit could make it fail.
        """
        with self._errors_are_fatal():
            pages, copied = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
        return (pages - copied) * self._page_bytes

    def sync(self) -> None:
        """Sync the WAL, so that a later `compact` has less to write."""
        with self._errors_are_fatal():
            self._disk.sync_open_file(self.wal)

    def restart_wal(self) -> bool:
        """Checkpoint the rest of the WAL, so that the next write reuses the WAL from the beginning.

        Return False if a read view or an open transaction prevents the restart.

        Call this method right after `compact`. The call must run in the writer thread, where no
        write transaction can start concurrently. The cost is two fsyncs, plus copying the pages
        written since `compact`.
        """
        is_huge = os.fstat(self.wal.fileno()).st_size > rules.MAX_WAL_FILE_BYTES
        mode = apsw.SQLITE_CHECKPOINT_TRUNCATE if is_huge else apsw.SQLITE_CHECKPOINT_RESTART
        with self._errors_are_fatal():
            try:
                self._connection.wal_checkpoint(mode=mode)
            except apsw.BusyError:
                return False
            return True

    def close(self) -> None:
        self._connection.close()
        self.wal.close()
