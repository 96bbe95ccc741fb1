"""Measures how much the node itself demands of its disk, apart from the journal's saves."""

from __future__ import annotations

from typing import Final

from raftsql.raft.fitness import OwnWork
from raftsql_common import platform

BULK_BYTES: Final = 16 << 20
"""The amount of data above which one piece of work may fill the disk's queue."""

BUSY_BYTES: Final = 4 << 20
"""The amount of data between two samples that shows other work, such as receiving a file."""


class OwnWorkMeter:
    """Uses the kernel's count of written bytes, which includes SQLite's temporary files.

    A thread that is stuck on a hung disk writes nothing, so it never counts as bulk work.
    """

    def __init__(self) -> None:
        self._at_sample = self._at_idle = platform.written_bytes()

    def sample(
        self, *, is_writing: bool, is_checkpointing: bool, has_jobs: bool, unsynced_bytes: int
    ) -> OwnWork:
        """Return the current work.

        Args:
            is_writing: Whether the writer thread is working.
            is_checkpointing: Whether the checkpoint thread is working. That matters only for a
                large checkpoint, because a slow disk keeps the thread busy all the time.
            has_jobs: Whether a backup, a snapshot or a checksum is reading the database.
            unsynced_bytes: The part of the WAL that the kernel may write back at any moment.
        """
        written = platform.written_bytes()
        recent, self._at_sample = written - self._at_sample, written
        if not (is_writing or is_checkpointing):
            self._at_idle = written
        if max(written - self._at_idle, unsynced_bytes) > BULK_BYTES:
            return OwnWork.BULK
        return OwnWork.SOME if is_writing or has_jobs or recent > BUSY_BYTES else OwnWork.NONE
