"""Measures how much the node itself demands of its disk, apart from the journal's saves."""

from typing import Final

from raftsql.raft.fitness import OwnWork
from raftsql_common import platform

BULK_BYTES: Final = 16 << 20
"""The amount of data above which one piece of work may fill the disk's queue."""

BUSY_BYTES: Final = 4 << 20
"""The amount of data between two samples that shows other work, such as receiving a file."""


class OwnWorkMeter:
    """Measures each write from the previous commit, so that small writes never add up.

    While a write runs, the measure is the kernel's count of written bytes, which includes SQLite's
    temporary files. If it adds much to the WAL, syncing and checkpointing that WAL is bulk work
    too. A thread that is stuck on a hung disk writes nothing, so it never starts bulk work.
    """

    def __init__(self) -> None:
        self._at_sample = self._before_write = platform.written_bytes()
        self._committed_bytes = 0
        self._wal_has_large_write = False

    def sample(
        self,
        *,
        is_writing: bool,
        is_checkpointing: bool,
        has_jobs: bool,
        wal_bytes: int,
        committed_bytes: int,
        unsynced_bytes: int,
    ) -> OwnWork:
        """Return the current work.

        Args:
            is_writing: Whether the writer thread is working.
            is_checkpointing: Whether the checkpoint thread is working. That matters only for a
                large checkpoint, because a slow disk keeps the thread busy all the time.
            has_jobs: Whether a backup, a snapshot or a checksum is reading the database.
            wal_bytes: The size of the WAL file. A restart truncates a large one.
            committed_bytes: The part of the WAL that is committed.
            unsynced_bytes: The part of the WAL that the kernel may write back at any moment.
        """
        written = platform.written_bytes()
        recent, self._at_sample = written - self._at_sample, written
        if not is_writing or committed_bytes != self._committed_bytes:
            self._before_write = written
        if wal_bytes - self._committed_bytes > BULK_BYTES:
            self._wal_has_large_write = True
        elif wal_bytes <= BULK_BYTES:
            self._wal_has_large_write = False
        self._committed_bytes = committed_bytes
        is_flushing = is_checkpointing or unsynced_bytes > BULK_BYTES
        if written - self._before_write > BULK_BYTES or (self._wal_has_large_write and is_flushing):
            return OwnWork.BULK
        return OwnWork.SOME if is_writing or has_jobs or recent > BUSY_BYTES else OwnWork.NONE
