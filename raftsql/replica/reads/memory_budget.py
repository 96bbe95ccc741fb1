"""Divides a node's memory for reads.

A reader that has a permit may use `max_read_memory_bytes`, which the reader enforces itself. All
other readers together have that amount once more, and spend it in this order:

1. The processes. Their number is limited so that they always fit, unless some are *large*.
2. Open results. If these don't fit, a large reader is killed.
3. Caches, which get what is left, up to half. The least recently used ones are dropped first.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Final, Protocol, TypeVar

from raftsql.replica.reads.protocol import Usage

MAX_READERS: Final = 64
"""Number of readers beyond which an idle one gives way to a new one, whatever the budget."""

PROCESS_BYTES: Final = 6 << 20
"""The memory of a reader outside SQLite."""

SMALL_READER_BYTES: Final = 10 << 20
"""The memory of a reader's read views above which the reader counts as large."""


class _Reader(Protocol):
    user: int
    usage: Usage


R = TypeVar("R", bound=_Reader)


class MemoryBudget:
    """The decisions about the readers that have no permit."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.max_readers = min(MAX_READERS, max_bytes // (PROCESS_BYTES + SMALL_READER_BYTES))

    def reader_to_kill(self, readers: Collection[R]) -> R | None:
        """If the open results don't fit, return the largest reader of the user who has the most."""
        if self._free_bytes(readers) >= 0:
            return None
        large = [reader for reader in readers if reader.usage.memory_bytes > SMALL_READER_BYTES]
        by_user: Counter[int] = Counter()
        for reader in large:
            by_user[reader.user] += reader.usage.memory_bytes
        return max(
            large, key=lambda each: (by_user[each.user], each.usage.memory_bytes), default=None
        )

    def caches_to_drop(self, readers: Collection[R]) -> list[R]:
        """Return the readers whose caches don't fit."""
        room = min(self._free_bytes(readers), self.max_bytes // 2)
        dropped = []
        for reader in sorted(readers, key=lambda each: -each.usage.used_ms):
            if reader.usage.cache_bytes > max(room, 0):
                dropped.append(reader)
            else:
                room -= reader.usage.cache_bytes
        return dropped

    def _free_bytes(self, readers: Collection[_Reader]) -> int:
        # A user whose reader can't give way is not the fault of other users' results.
        processes = min(len(readers), self.max_readers) * PROCESS_BYTES
        return self.max_bytes - processes - sum(reader.usage.memory_bytes for reader in readers)
