"""Raft log compaction and SQLite checkpoints, performed incrementally while writes continue.

The database itself serves as the Raft snapshot. A checkpoint makes it durable up to some entry, and
the log up to that entry can then be discarded. A tail of recent entries is kept so that slow
followers don't need a snapshot. See docs/decisions/0003-database-as-snapshot.md.

The WAL can restart only after a checkpoint that no write has overtaken, so the writer thread must
finish each checkpoint. The checkpoint thread leaves it as little as possible: it works in rounds,
each of which copies what was committed during the previous one, and writes it back to the disk.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import apsw
import msgspec

from raftsql.engine.errors import StateMachineStopped, fatal_error_for
from raftsql.engine.files.restore import sibling_path
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import NodeId, Position
from raftsql.raft.node import Node
from raftsql.replica.executor import SerialExecutor
from raftsql.replica.files.disk_space import wal_file_bytes
from raftsql.replica.files.stores import Stores
from raftsql.replica.files.writeback import Writeback
from raftsql.storage.journal import Journal
from raftsql.util.threads import JobThread

log = logging.getLogger("raftsql.replica")

HARD_LIMIT_FACTOR = 4
"""The journal's hard size limit, as a multiple of `LogLimits.max_bytes`.

Compaction normally keeps unarchived entries, the entries that a peer needs after installing a
snapshot, and all entries while a peer is stuck. Above the hard limit, compaction discards those
entries too.
"""


class LogLimits(msgspec.Struct, frozen=True):
    """The limits that trigger log compaction."""

    max_entries: int = 200_000
    """Maximum number of applied entries in the log."""
    tail_entries: int = 20_000
    """Number of entries to keep after compaction, for followers that are slightly behind."""
    max_bytes: int = 512 << 20
    """Maximum size of the journal in bytes. Compaction keeps up to a quarter of this size."""


class LogCompaction:
    """Compacts the Raft log when the log exceeds its limits.

    Only entries that are already durable in the database are discarded.
    """

    def __init__(
        self, node: Node, journal: Journal, executor: SerialExecutor, checkpoints: Checkpoints
    ) -> None:
        """Create the log compactor. `executor` must be the executor that writes the journal."""
        self._node = node
        self._journal = journal
        self._executor = executor
        self._checkpoints = checkpoints
        self._compacting = False
        self.stopped = False
        self.limits = LogLimits()
        self.sent_snapshots: dict[NodeId, int] = {}
        """The last index of the snapshot sent to each peer.

        The peer still needs all later entries.
        """
        self.archived: int | None = None
        """The last archived index, or None if this node is not archiving."""
        self.compactions = 0

    def check(self) -> None:
        """Compact the log if it exceeds a limit."""
        entries = self._node.log.applied - self._node.log.base.index
        if entries > self.limits.max_entries or self._journal.size > self.limits.max_bytes:
            self.compact()

    def compact(self) -> asyncio.Future[Position | None] | None:
        """Start a compaction, unless a compaction or a snapshot installation is in progress."""
        if self._compacting or self._node.installing is not None:
            return None
        self._compacting = True
        future = self._checkpoints.make_durable()
        future.add_done_callback(self._durable)
        return future

    def _durable(self, done: asyncio.Future[Position | None]) -> None:
        self._compacting = False
        if done.cancelled() or done.exception() is not None or self.stopped:
            return
        compacted = done.result()
        if compacted is None:
            return
        raft_log, journal, limits = self._node.log, self._journal, self.limits
        durable = min(compacted.index, raft_log.applied, raft_log.stored)
        size_cutoff = journal.first_within(limits.max_bytes // 4) - 1
        upto = min(durable, max(durable - limits.tail_entries, size_cutoff))
        if journal.size <= HARD_LIMIT_FACTOR * limits.max_bytes:
            upto = min(upto, self._needed(durable - limits.tail_entries))
        if upto > raft_log.base.index:
            position = raft_log.position(upto)
            self._node.compact(upto)
            self._executor.submit(lambda: journal.compact(position), self._compacted, short=False)

    def _needed(self, tail: int) -> int:
        """Return the highest index that can be compacted without affecting the archive or a peer.

        The archiver needs all unarchived entries, and a peer that received a snapshot needs all
        entries after the snapshot. Compacting those entries would force another full copy of the
        database. Under constant writes, the copying could repeat forever.
        """
        if self._node.has_stuck_peer:
            return self._node.log.base.index
        peers = self._node.status().peers
        for peer, index in list(self.sent_snapshots.items()):
            if peer not in peers or peers[peer].match >= max(index, tail):
                del self.sent_snapshots[peer]
        needed = min(self.sent_snapshots.values(), default=self._node.log.last.index)
        return needed if self.archived is None else min(needed, self.archived)

    def _compacted(self, _: None) -> None:
        self.compactions += 1
        log.info("compacted the log up to entry %d", self._node.log.base.index)


T = TypeVar("T")

SYNC_BYTES = 1 << 20
"""WAL growth in bytes after which the WAL is synced. The writer thread may copy as much."""

MAX_WAL_BYTES = 4 << 20
"""WAL size in bytes above which the WAL is checkpointed and restarted."""

HELD_SECONDS = 1.0
"""Delay before the next attempt to restart the WAL, after a read view prevented it."""


def needs_another_round(*, left: int, copied: int, largest_commit: int, wal: int) -> bool:
    """Return whether the rest of a checkpoint should be kept from the writer thread.

    If the writes keep outpacing the disk, further rounds would only let the WAL grow. The writer
    thread then takes over, which holds the writes back. One large write is no such trend.

    Args:
        left: The bytes that remain to be copied.
        copied: The bytes that the latest round has copied.
        largest_commit: The size of the largest commit since the previous decision.
        wal: The size of the WAL.
    """
    return left > SYNC_BYTES and (left < 0.9 * copied or largest_commit > wal / 4)


class CheckpointProgress(NamedTuple):
    """How much of the WAL a checkpoint has copied. The oldest read view limits this amount."""

    copied_pages: int = 0
    is_complete: bool = True


class Checkpoints:
    """Syncs and checkpoints the WAL in a background thread."""

    def __init__(
        self, stores: Stores, database: SerialExecutor, fail: Callable[[BaseException], None]
    ) -> None:
        self._stores = stores
        self._database = database
        self._fail = fail
        self._loop = asyncio.get_running_loop()
        self._thread = JobThread("checkpoint")
        self._compactor: Compactor | None = Compactor(stores.database, Disk())
        """The checkpointing connection, or None while the database is being replaced.

        This connection keeps the shared file lock even when a repair has closed all other
        connections (see `database_file`).
        """
        self._writeback = Writeback(stores.database)
        self._lock = threading.Lock()
        """The lock that a thread holds while using or closing `_compactor`."""
        self._has_failed = False
        self._busy = False
        self._awaits_apply = False
        """Whether the leader's open transaction prevented the last WAL restart."""
        self._synced = 0
        """The size of the WAL in bytes at the last sync."""
        self._held_until = 0.0
        """The earliest time for the next attempt to restart the WAL."""
        self.blocked_restarts = 0
        """The number of WAL restarts that a read view has prevented."""
        self.blocked_at = CheckpointProgress()
        """The progress of the checkpoint before the last blocked restart."""
        self.next_commit_syncs = True
        """Whether the next commit may begin a new WAL, and wait for the disk to sync its header."""

    @property
    def is_idle(self) -> bool:
        return not self._busy

    @property
    def unsynced_bytes(self) -> int:
        """The part of the WAL file that may be dirty, including an open transaction's pages."""
        return wal_file_bytes(self._stores.database) - self._synced

    @property
    def copied_bytes(self) -> int:
        """The size of the WAL's part that was checkpointed before the last blocked restart."""
        return self.blocked_at.copied_pages * self._stores.machine.wal_page_bytes

    def retry_now(self) -> None:
        """Skip the delay before the next attempt to restart the WAL."""
        self._held_until = 0.0

    def stop(self) -> None:
        self._writeback.is_cancelled = True
        self._thread.shutdown(wait=True)
        self.close_database()

    def close_database(self) -> None:
        """Close the database file, and suspend checkpoints until `database_opened` is called."""
        self._writeback.is_cancelled = True
        with self._lock:
            if self._compactor is not None:
                self._compactor.close()
                self._compactor = None

    def release_file(self) -> None:
        """Close the last descriptor of the database file. All connections must be closed."""
        self._writeback.close()

    def database_opened(self) -> None:
        """Resume checkpoints with the new database file."""
        with self._lock:
            self._compactor = Compactor(self._stores.database, Disk())
            self._writeback.resume()
            self._busy = self._has_failed = False

    def make_durable(self) -> asyncio.Future[Position | None]:
        """Make the applied entries durable in the database. A disk error stops the node.

        The result is the last durable position. It is None if the database is being replaced, an
        earlier checkpoint has failed, or this one is postponed (see `Compactor.compact`).
        """
        future = self._in_thread(self._compact)
        return asyncio.shield(future)  # Cancelling the caller must not hide a disk error.

    def _in_thread(self, work: Callable[[Compactor], T]) -> asyncio.Future[T | None]:
        future = self._loop.run_in_executor(self._thread, self._with_compactor, work)
        future.add_done_callback(self._check_error)
        return future

    def _with_compactor(self, work: Callable[[Compactor], T]) -> T | None:
        with self._lock:
            return self._unless_failed(work)

    def _unless_failed(self, work: Callable[[Compactor], T]) -> T | None:
        """Run `work`, unless the database is closed or earlier work has failed. Hold `_lock`.

        The event loop learns of a failed fsync only later, and queued work must not retry it.
        """
        if self._compactor is None or self._has_failed:
            return None
        try:
            return work(self._compactor)
        except StateMachineStopped:
            self._has_failed = True
            raise

    def _compact(self, compactor: Compactor) -> Position | None:
        """Run one round of a checkpoint.

        SQLite syncs the database file only if no write has committed during the round. Without the
        writeback, all copied pages would be left for the fsync in `restart_wal`.
        """
        size = self._stores.machine.wal_bytes
        self._writeback.write_wal()
        if self._writeback.is_cancelled or (durable := compactor.compact()) is None:
            return None
        self._synced = size
        self.next_commit_syncs |= compactor.progress.is_complete
        self._writeback.write_database(compactor.copied_bytes)
        return durable

    def _sync(self, compactor: Compactor) -> None:
        size = self._stores.machine.wal_bytes
        self._writeback.write_wal()
        if not self._writeback.is_cancelled:
            compactor.sync()
            self._synced = size

    def _check_error(self, done: asyncio.Future[Any]) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            self._fail(error)

    def check(self) -> None:
        """Sync or checkpoint the WAL if it has grown."""
        if self._busy:
            return
        size = self._stores.machine.wal_bytes
        self._synced = min(self._synced, size)
        is_due = size > MAX_WAL_BYTES or self._has_rolled_back_pages()
        if is_due and self._loop.time() >= self._held_until:
            self._busy = True
            self._in_thread(self._compact).add_done_callback(self._checkpointed)
        elif size - self._synced > SYNC_BYTES:
            self._busy = True
            self._in_thread(self._sync).add_done_callback(self._idle)

    def _has_rolled_back_pages(self) -> bool:
        """Return whether the WAL file is oversized, as it is after a large write is rolled back."""
        if self._stores.machine.in_transaction or not self._database.is_idle:
            return False
        return wal_file_bytes(self._stores.database) > MAX_WAL_FILE_BYTES

    def _idle(self, _: object) -> None:
        self._busy = False

    def _checkpointed(self, done: asyncio.Future[Position | None]) -> None:
        if done.cancelled() or done.exception() is not None or done.result() is None:
            self._busy = False
            return
        # A checkpoint that runs concurrently with writes never reaches the end of the WAL. Finish
        # it between two applies, so that the WAL can restart.
        self._database.submit(self._restart_wal, self._idle, short=False)

    def apply_submitted(self) -> None:
        """Retry a WAL restart that an open transaction prevented.

        The restart is queued directly behind the apply job, because no transaction is open then.
        """
        self.next_commit_syncs = False
        if self._awaits_apply:
            self._awaits_apply = False
            self._database.submit(self._restart_wal, short=False)

    def empty_wal(self) -> None:
        """Checkpoint the whole WAL, if the read views allow it. Call this in the writer thread."""
        self._with_compactor(self._compact)
        self._restart_wal()

    def _restart_wal(self) -> None:
        self._held_until = self._loop.time() + HELD_SECONDS
        if not self._lock.acquire(blocking=False):
            return  # Don't make writes wait for the checkpoint that is in progress.
        try:
            machine = self._stores.machine
            if machine.is_stopped:
                return  # A repair has begun since the checkpoint.
            self._awaits_apply = machine.in_transaction
            if not machine.in_transaction:
                self._unless_failed(self._finish_checkpoint)
        finally:
            self._lock.release()

    def _finish_checkpoint(self, compactor: Compactor) -> None:
        machine, left = self._stores.machine, compactor.left_bytes()
        largest, machine.largest_commit_bytes = machine.largest_commit_bytes, 0
        # The read view may have ended since the round, and the writer must not copy all it held.
        is_held = not compactor.progress.is_complete and left > MAX_WAL_BYTES
        if not is_held and needs_another_round(
            left=left, copied=compactor.copied_bytes, largest_commit=largest, wal=machine.wal_bytes
        ):
            self._held_until = 0.0
        elif not is_held and compactor.restart_wal():
            machine.wal_bytes = self._synced = 0
            self._held_until, self.next_commit_syncs = 0.0, True
        else:
            self.blocked_at = compactor.progress
            self.blocked_restarts += 1


# With synchronous=NORMAL, a power failure may undo the latest SQLite transactions, which are then
# replayed from the Raft log. The log may therefore be compacted only up to a position that is known
# to be durable in the database. `Compactor.compact` finds such a position:
#
# 1. Read the applied position P in a short read transaction.
# 2. Run a passive checkpoint. SQLite syncs the WAL, copies its pages into the database file, and
#    syncs that file if it copied all of them and no write has committed meanwhile.
# 3. If a read view kept SQLite from copying all pages, sync the WAL explicitly.
#
# P was committed before that sync, and SQLite overwrites the WAL only after all of it is durable in
# the database file. Other checkpoint modes take SQLite's write lock, which would make a concurrent
# apply fail with SQLITE_BUSY. A passive checkpoint never finishes while writes continue, so
# `restart_wal` copies the few remaining pages between two transactions.

MAX_WAL_FILE_BYTES: Final = 16 << 20
"""WAL file size in bytes above which the file is truncated when the WAL restarts."""

CHECKPOINT_ATTEMPTS: Final = 3
"""Number of attempts before a checkpoint is postponed.

While a commit updates the header of the WAL index, even a passive checkpoint fails with
SQLITE_BUSY, without calling a busy handler. The next attempt's read waits for that update.
"""


class Compactor:
    """Checkpoints a database through a dedicated connection."""

    def __init__(self, path: Path, disk: Disk, *, vfs: str = "") -> None:
        self._path = path
        self._wal = sibling_path(path, "-wal")
        self._disk = disk
        self._connection = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
        self._directory_synced = False
        self.progress = CheckpointProgress()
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
        self.progress = CheckpointProgress(copied, copied == pages)
        if copied < pages:
            self._disk.sync_file(self._wal)
        if not self._directory_synced:
            # SQLite syncs the directory for a new WAL, but not for a new database file.
            self._disk.sync_directory(self._path.parent)
            self._directory_synced = True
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
            self._disk.sync_file(self._wal)

    def restart_wal(self) -> bool:
        """Checkpoint the rest of the WAL, so that the next write reuses the WAL from the beginning.

        Return False if a read view or an open transaction prevents the restart.

        Call this method right after `compact`. The call must run in the writer thread, where no
        write transaction can start concurrently. The cost is two fsyncs, plus copying the pages
        written since `compact`.
        """
        is_huge = self._wal.stat().st_size > MAX_WAL_FILE_BYTES
        mode = apsw.SQLITE_CHECKPOINT_TRUNCATE if is_huge else apsw.SQLITE_CHECKPOINT_RESTART
        with self._errors_are_fatal():
            try:
                self._connection.wal_checkpoint(mode=mode)
            except apsw.BusyError:
                return False
            return True

    def close(self) -> None:
        self._connection.close()
