"""Shortens the log and writes the database to disk, in small parts beside the writes.

The database itself is the snapshot: a checkpoint makes it durable up to an entry, and the log
before that entry is dropped, except for a tail that spares slow followers a snapshot. The WAL is
synced as it grows, because one large sync would delay those of the journal (decision 0220).
Clients' sessions expire here too.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import apsw
import msgspec

from raftsql.engine import system_tables
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.engine.errors import MachineStopped, stop_for
from raftsql.engine.restore import sibling_path
from raftsql.engine.snapshot import Disk
from raftsql.raft.leader import Leader
from raftsql.raft.messages import NodeId, Position
from raftsql.replica.requests import CommandReply, Write
from raftsql.sql.commands import CommandKind, encode

if TYPE_CHECKING:
    from raftsql.replica.loop import ReplicaLoop

log = logging.getLogger("raftsql.replica")

CHECK_SECONDS = 1.0
"""How often the length of the log is checked."""

SHIPPED_TIMES = 4
"""A log that is so many times as long as it should be is shortened even if a node that was sent a
snapshot will need another one, or the archive a new copy."""

EXPIRE_SECONDS = 60.0
"""How often the leader expires sessions: each time costs an entry in the log."""

LEFT_SECONDS = 15.0
"""How often a node looks for files that are of no use any more."""


class LogBounds(msgspec.Struct, frozen=True):
    """How long the log may be."""

    entries_max: int = 200_000
    """It is shortened when it holds more entries than this."""
    tail_entries: int = 20_000
    """Entries that stay for followers that were away for a short time."""
    bytes_max: int = 512 << 20
    """It is also shortened when it takes more than this, and a quarter of this may stay."""


class LogCompaction:
    """Runs beside one replica, once a second."""

    def __init__(self, replica_loop: ReplicaLoop, bounds: LogBounds) -> None:
        self._replica_loop = replica_loop
        self.bounds = bounds
        self._timer: asyncio.TimerHandle | None = None
        self._compacting = False
        self._expired_at = 0.0
        self._counted_at = 0
        """Up to when this leader has counted the time by which sessions expire; 0: it has not."""
        self._looked_at = 0.0
        self.shipped: dict[NodeId, int] = {}
        """By node that a snapshot is brought to: the entry after which it will ask for the log."""
        self.archived: int | None = None
        """The last entry in the archive, on a leader that has one."""
        self.compactions = 0

    def start(self) -> None:
        self._timer = self._replica_loop.loop.call_later(CHECK_SECONDS, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _check(self) -> None:
        replica_loop = self._replica_loop
        if replica_loop.failure is not None:
            return
        self.start()
        replica = replica_loop.replica
        # The leader too: when it leads no more, what it has is as old as the last answer.
        replica.reads.refresh_commit_index()
        if not replica.leads:
            self._counted_at = 0
        elif replica_loop.loop.time() - self._expired_at > EXPIRE_SECONDS:
            now = replica_loop.now_ms()
            passed = now - self._counted_at if self._counted_at else 0
            self._expired_at, self._counted_at = replica_loop.loop.time(), now
            replica.write(Write(CommandKind.EXPIRE_SESSIONS, encode(passed), CommandReply()))
        self._forget_files()
        if self._log_is_long():
            self.compact()
        replica_loop.wake()

    def _forget_files(self) -> None:
        """Free the disk of snapshots whose fetch has ended, and of files that were held for
        restores which then failed. A leader may be about to name one of those, and an entry that is
        not applied may have."""
        replica_loop = self._replica_loop
        raft_log, now = replica_loop.node.log, replica_loop.loop.time()
        if now - self._looked_at < LEFT_SECONDS:
            return
        self._looked_at = now
        installer = replica_loop.installer
        replica_loop.loop.run_in_executor(None, installer.snapshots.remove_unused)
        if not replica_loop.replica.leads and raft_log.applied == raft_log.last.index:
            replica_loop.loop.run_in_executor(None, installer.file_store.remove_unused)

    def _log_is_long(self) -> bool:
        raft_log = self._replica_loop.node.log
        if raft_log.applied - raft_log.base.index > self.bounds.entries_max:
            return True
        return self._replica_loop.stores.journal.size > self.bounds.bytes_max

    def compact(self) -> asyncio.Future[Position | None] | None:
        """Shorten the log now, unless that is under way."""
        replica_loop = self._replica_loop
        if self._compacting or replica_loop.node.installing is not None:
            return None
        self._compacting = True
        future = replica_loop.checkpoints.make_durable()
        future.add_done_callback(self._durable)
        return future

    def _durable(self, done: asyncio.Future[Position | None]) -> None:
        self._compacting = False
        replica_loop = self._replica_loop
        if done.cancelled() or done.exception() is not None or replica_loop.failure is not None:
            return
        compacted = done.result()
        if compacted is None:
            return
        raft_log = replica_loop.node.log
        durable = min(compacted.index, raft_log.applied, raft_log.stored)
        heavy = replica_loop.stores.journal.first_within(self.bounds.bytes_max // 4) - 1
        upto = min(durable, max(durable - self.bounds.tail_entries, heavy))
        if replica_loop.stores.journal.size <= SHIPPED_TIMES * self.bounds.bytes_max:
            upto = min(upto, self._needed(durable - self.bounds.tail_entries))
        if upto > raft_log.base.index:
            position = raft_log.position(upto)
            replica_loop.node.compact(upto)
            replica_loop.on_journal(
                lambda: replica_loop.stores.journal.compact(position), self._shortened
            )

    def _needed(self, tail: int) -> int:
        """What the archive goes on from, and nodes that were sent a snapshot: without it they would
        need another one, and so on for as long as others write."""
        role = self._replica_loop.node.role
        progress = role.progress if isinstance(role, Leader) else {}
        for peer, index in list(self.shipped.items()):
            if peer not in progress or progress[peer].match >= max(index, tail):
                del self.shipped[peer]
        needed = min(self.shipped.values(), default=self._replica_loop.node.log.last.index)
        return needed if self.archived is None else min(needed, self.archived)

    def _shortened(self, _: None) -> None:
        self.compactions += 1
        log.info("dropped the log up to entry %d", self._replica_loop.node.log.base.index)


T = TypeVar("T")

LOOK_SECONDS = 0.1
"""How often the size of the WAL is checked."""

SYNC_BYTES = 1 << 20
"""The WAL is synced when it has grown by so much."""

WAL_BYTES_MAX = 4 << 20
"""It is checkpointed, and starts over, when it holds so much."""

HELD_SECONDS = 1.0
"""The pause before the next try, when a read snapshot kept the WAL from starting over."""


class Checkpoints:
    """Runs beside one replica, in a thread of its own."""

    def __init__(self, replica_loop: ReplicaLoop) -> None:
        self._replica_loop = replica_loop
        self._timer: asyncio.TimerHandle | None = None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
        self._compactor: Compactor | None = None
        self._lock = threading.Lock()
        """Held by the thread that uses or closes the compactor."""
        self._closed = False
        """The database is being replaced."""
        self._busy = False
        self._synced = 0
        """How much of the WAL was synced."""
        self._held_until = 0.0
        """When the WAL may next start over, after a read snapshot prevented it."""

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._thread.shutdown(wait=True)
        self.close_database()

    def close_database(self) -> None:
        """Close the database file, and begin no checkpoint until `database_opened`."""
        with self._lock:
            self._closed = True
            if self._compactor is not None:
                self._compactor.close()
                self._compactor = None

    def database_opened(self) -> None:
        """There is a database again, perhaps another one."""
        with self._lock:
            self._closed = self._busy = False

    def make_durable(self) -> asyncio.Future[Position | None]:
        """Let what is applied now survive a power cut; None if the database is being replaced. A
        disk that fails stops the node."""
        future = self._in_thread(Compactor.compact)
        return asyncio.shield(future)  # A cancelled caller must not hide that a disk failed.

    def _in_thread(self, work: Callable[[Compactor], T]) -> asyncio.Future[T | None]:
        future = self._replica_loop.loop.run_in_executor(self._thread, self._with_compactor, work)
        future.add_done_callback(self._heed)
        return future

    def _with_compactor(self, work: Callable[[Compactor], T]) -> T | None:
        with self._lock:
            if self._closed:
                return None
            if self._compactor is None:
                self._compactor = Compactor(self._replica_loop.stores.database, Disk())
            return work(self._compactor)

    def _heed(self, done: asyncio.Future[Any]) -> None:
        if not done.cancelled() and (error := done.exception()) is not None:
            self._replica_loop.fail(error)

    # What happens by itself.

    def start(self) -> None:
        """Sync or checkpoint the WAL where it has grown, now and every LOOK_SECONDS."""
        replica_loop = self._replica_loop
        if replica_loop.failure is not None:
            return
        self._timer = replica_loop.loop.call_later(LOOK_SECONDS, self.start)
        if self._busy:
            return
        size = replica_loop.stores.machine.wal_bytes
        self._synced = min(self._synced, size)
        if size > WAL_BYTES_MAX and replica_loop.loop.time() >= self._held_until:
            self._busy = True
            self._in_thread(Compactor.compact).add_done_callback(self._checkpointed)
        elif size - self._synced > SYNC_BYTES:
            self._busy, self._synced = True, size
            self._in_thread(Compactor.sync).add_done_callback(self._rest)

    def _rest(self, _: object) -> None:
        self._busy = False

    def _checkpointed(self, done: asyncio.Future[Position | None]) -> None:
        if done.cancelled() or done.exception() is not None or done.result() is None:
            self._busy = False
            return
        # A checkpoint beside a busy writer never gets to the WAL's end; between two applies it
        # does, and only then can the WAL start over (decision 0038).
        self._replica_loop.on_database(self._start_over, self._rest, small=False)

    def _start_over(self) -> None:
        self._held_until = self._replica_loop.loop.time() + HELD_SECONDS
        if not self._lock.acquire(blocking=False):
            return  # Another checkpoint is under way, and writes need not wait for it.
        try:
            machine = self._replica_loop.stores.machine
            if machine.pipeline.is_quick:
                machine.unwind(machine.applied.index)  # Else transactions would leave no gap.
            if self._compactor is None or machine.in_transaction:
                return
            if self._compactor.start_over():
                machine.wal_bytes = self._synced = 0
                self._held_until = 0.0
        finally:
            self._lock.release()


# How much of the log the database no longer needs. With synchronous=NORMAL a power cut may undo the
# newest transactions, and the log restores them, so the log may be dropped only up to what is
# certainly on disk:
# 1. read the applied position P, in a read transaction that ends at once;
# 2. make a passive checkpoint: SQLite syncs the WAL, copies pages into the database file, and syncs
#    that file if it copied all of them;
# 3. if it did not, because of an open read snapshot, sync the WAL here.
# P was committed before that sync, and SQLite overwrites the WAL only after all of it is in the
# synced database file. Other kinds of checkpoint take the writer's lock and would make apply fail
# with "busy". A passive one never finishes while writes go on, so `start_over` copies the small
# rest between two transactions, and the next one writes from the beginning of the WAL.

WAL_FILE_BYTES_MAX: Final = 16 << 20
"""A WAL that had to be longer is cut when it starts over."""


class Compactor:
    """Checkpoints one database from a connection of its own."""

    def __init__(self, path: Path, disk: Disk, *, vfs: str = "") -> None:
        self._path = path
        self._wal = sibling_path(path, "-wal")
        self._disk = disk
        self._connection = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
        self._folder_synced = False

    @contextmanager
    def _stopping(self) -> Iterator[None]:
        """Let any error stop the node: what could not be written is forgotten, and the next sync
        would succeed."""
        try:
            yield
        except apsw.Error as error:
            raise stop_for(self._path, error) from error
        except OSError as error:
            raise MachineStopped(f"{self._path} can't be made durable: {error}") from error

    def compact(self) -> Position:
        """Make what is applied durable, and return its position: the database does not need the log
        up to there any more. It may take as long as writing what changed does."""
        with self._stopping():
            durable, _ = system_tables.position(self._connection)
            pages, copied = self._connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
            if copied < pages:
                self._disk.sync_file(self._wal)
            if not self._folder_synced:
                # SQLite syncs the folder for a new WAL, but not for a new database.
                self._disk.sync_folder(self._path.parent)
                self._folder_synced = True
            return durable

    def sync(self) -> None:
        """Sync the WAL ahead of `compact`, which then has less to wait for."""
        with self._stopping():
            self._disk.sync_file(self._wal)

    def start_over(self) -> bool:
        """Copy what is left in the WAL, which is then written over from its beginning; false if a
        held moment or an open transaction is in the way.

        Call it right after `compact`, where no transaction of the writer can begin meanwhile: in
        the thread that applies. It costs two syncs, and pages written since `compact`.
        """
        is_huge = self._wal.stat().st_size > WAL_FILE_BYTES_MAX
        mode = apsw.SQLITE_CHECKPOINT_TRUNCATE if is_huge else apsw.SQLITE_CHECKPOINT_RESTART
        with self._stopping():
            try:
                self._connection.wal_checkpoint(mode=mode)
            except apsw.BusyError:
                return False
            return True

    def close(self) -> None:
        self._connection.close()
