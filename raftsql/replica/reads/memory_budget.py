"""Divides a node's memory for reads.

A worker that runs a query may use `max_read_memory_bytes`, which the worker enforces itself. All
other workers together have that amount once more, and spend it in this order:

1. The processes. Their number is limited so that they always fit, unless some are *large*.
2. Open results. If these don't fit, a large worker is killed.
3. Caches, which get what is left, up to half. The least recently used ones are dropped first.

SQLite sorts as much data in memory as its page cache may hold, and an open result keeps its sort.
A query therefore gets a large cache only while there is room for such a sort.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from raftsql.engine.queries.read_worker import SMALL_CACHE_BYTES, large_cache_bytes

MAX_WORKERS: Final = 64
"""Number of workers beyond which read views share workers, however large the budget is.

A worker takes about ten times the memory of a further connection.
"""

PROCESS_BYTES: Final = 4 << 20
"""The memory of a worker outside SQLite."""

SMALL_WORKER_BYTES: Final = 12 << 20
"""The memory of a worker's read views above which the worker counts as large."""


@dataclass(eq=False, kw_only=True)
class WorkerUsage:
    """A worker's memory between its queries."""

    user: int = 0
    memory_bytes: int = 0
    """The memory that its read views need."""
    cache_bytes: int = 0
    """The further memory that it can give back."""
    used_ms: int = 0
    """The time of its latest use."""

    @property
    def total_bytes(self) -> int:
        return self.memory_bytes + self.cache_bytes

    @property
    def is_large(self) -> bool:
        return self.memory_bytes > SMALL_WORKER_BYTES

    def free(self, size_bytes: int) -> None:
        """Record that the read views need less. The process keeps that memory for reuse."""
        self.memory_bytes -= size_bytes
        self.cache_bytes += size_bytes


class MemoryBudget:
    """The decisions that follow from `max_read_memory_bytes`."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.max_workers = min(MAX_WORKERS, max_bytes // (PROCESS_BYTES + SMALL_WORKER_BYTES))
        self._large_cache_bytes = large_cache_bytes(max_bytes)

    def cache_size(self, worker: WorkerUsage, workers: Iterable[WorkerUsage], busy: int) -> int:
        """Return the size of the page cache for `worker`, which is one of `busy` busy workers."""
        large = _large(workers)
        needed = sum(each.memory_bytes for each in large) + busy * self._large_cache_bytes
        has_room = needed <= self.max_bytes // 2 and worker.memory_bytes < self.max_bytes // 16
        return self._large_cache_bytes if has_room else SMALL_CACHE_BYTES

    def worker_to_kill[U: WorkerUsage](self, workers: Collection[U]) -> U | None:
        """If the open results don't fit, return the largest worker of the user who has the most."""
        if self._free_bytes(workers) >= 0:
            return None
        large = _large(workers)
        by_user: Counter[int] = Counter()
        for worker in large:
            by_user[worker.user] += worker.memory_bytes
        return max(large, key=lambda each: (by_user[each.user], each.memory_bytes), default=None)

    def caches_to_drop[U: WorkerUsage](self, workers: Collection[U]) -> list[U]:
        """Return the workers whose caches don't fit."""
        room = min(self._free_bytes(workers), self.max_bytes // 2)
        dropped = []
        for worker in sorted(workers, key=lambda each: -each.used_ms):
            if worker.cache_bytes > max(room, 0):
                dropped.append(worker)
            else:
                room -= worker.cache_bytes
        return dropped

    def _free_bytes(self, workers: Collection[WorkerUsage]) -> int:
        # Workers beyond `max_workers` exist for running queries, and use the memory of those.
        processes = min(len(workers), self.max_workers) * PROCESS_BYTES
        return self.max_bytes - processes - sum(worker.memory_bytes for worker in workers)


def _large[U: WorkerUsage](workers: Iterable[U]) -> list[U]:
    return [worker for worker in workers if worker.is_large]
