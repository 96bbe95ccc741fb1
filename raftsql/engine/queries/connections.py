"""The SQLite connections of a reader process, and the memory that they keep.

Each read view has a connection to itself. One thread at a time uses a `ViewConnection`, and only
the thread that serves the reader's sockets uses the `Connections`.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import apsw

from raftsql.engine.queries.reader import (
    Page,
    PageLimits,
    ReadCancelled,
    ReadConnection,
    cursor_of,
)
from raftsql.raft.messages import Position
from raftsql.sql.commands import Failed
from raftsql_common import platform

LARGE_CACHE_BYTES: Final = 32 << 20
"""Maximum size of a page cache. Each commit empties it, so it mainly helps a query that visits
pages more than once, such as a join."""

SMALL_CACHE_BYTES: Final = 2 << 20
"""The size of a page cache when memory is scarce."""

CACHES_PER_QUERY: Final = 4
"""The memory that a query may take with a large cache, in multiples of the cache's size. Each of
its sorts may take as much as the cache."""

CACHES_PER_RESULT: Final = 1.25
"""The same limit for an open result, without cached pages, which leaves room for one sort."""

MAX_STATEMENT_BYTES: Final = 8 << 20
"""Maximum memory of the prepared statements that a connection keeps for its next read view."""

MAX_SPARE: Final = 16
"""Maximum number of unused connections. Opening one takes as long as many queries."""

_allocator: Final = platform.Allocator()


def large_cache_bytes(max_memory_bytes: int) -> int:
    """Return the size of a large page cache in a reader with the given memory limit."""
    return min(LARGE_CACHE_BYTES, max_memory_bytes // 32)


def limit_heap(max_memory_bytes: int) -> None:
    """Give SQLite half of a reader's memory, and what a large cache adds.

    The rest is for encoding results. Unlike a limit on the process, this works on every system.
    """
    cache_bytes = large_cache_bytes(max_memory_bytes)
    extra_bytes = CACHES_PER_QUERY * (cache_bytes - SMALL_CACHE_BYTES)
    apsw.hard_heap_limit(max_memory_bytes // 2 + extra_bytes)
    _allocator.retain(2 * cache_bytes)  # SQLite frees its cached pages after each commit.


class ViewConnection(ReadConnection):
    """A connection that knows the position of its read view, and can resize its page cache."""

    def __init__(self, path: Path, *, vfs: str, case_sensitive_like: bool) -> None:
        super().__init__(path, vfs=vfs, case_sensitive_like=case_sensitive_like, in_reader=True)
        self.case_sensitive_like = case_sensitive_like
        self.view_position: Position | None = None
        """The position of the open read view, or None."""
        self._cache_size_bytes = 0
        self._measured_misses = 0

    def begin(self, min_index: int) -> Position:
        """Open a read view and return its position. Keep an open one that has `min_index`."""
        position = self.view_position
        if position is None or position.index < min_index or not self.connection.in_transaction:
            self.end_transaction()
            self.open_view()
            position = self.view_position = self.position()
        return position

    def end_transaction(self) -> None:
        self.view_position = None
        super().end_transaction()

    def resize_cache(self, size_bytes: int) -> None:
        if size_bytes != self._cache_size_bytes:
            self.control(f"PRAGMA cache_size = -{size_bytes >> 10}", can_cache=False)
            self._cache_size_bytes = size_bytes

    def run_with_cache(
        self, run: Callable[[PageLimits], Page | Failed], limits: PageLimits, cache_bytes: int
    ) -> Page | Failed:
        """Run a query. If it needs much memory, start again with a small cache and small sorts."""
        if cache_bytes > SMALL_CACHE_BYTES:
            page = self._try_large_cache(run, limits, cache_bytes)
            if page is not None:
                return page
        self.resize_cache(SMALL_CACHE_BYTES)
        return run(limits)

    def _try_large_cache(
        self, run: Callable[[PageLimits], Page | Failed], limits: PageLimits, cache_bytes: int
    ) -> Page | Failed | None:
        """Run a query. Return None if it, or its open result, takes too much memory."""
        is_stopped = limits.expired
        assert is_stopped is not None, "a client's query can be interrupted"
        used = apsw.memory_used()
        max_used = used + CACHES_PER_QUERY * cache_bytes
        max_held = used - self.cached_bytes() + CACHES_PER_RESULT * cache_bytes

        def expired() -> bool:
            return is_stopped() or apsw.memory_used() > max_used

        self.resize_cache(cache_bytes)
        try:
            page = run(PageLimits(limits.max_rows, limits.max_bytes, expired))
        except ReadCancelled:
            if is_stopped() or not self.connection.in_transaction:
                raise
            return None
        cursor = cursor_of(page)
        if cursor is not None and apsw.memory_used() - self.cached_bytes() > max_held:
            cursor.close()
            return None
        return page

    def cached_bytes(self) -> int:
        """Return the size of the cached pages. Open cursors may pin more than the cache holds."""
        used, _ = self.connection.status(apsw.SQLITE_DBSTATUS_CACHE_USED)
        return min(used, self._cache_size_bytes)

    def has_excess_statements(self) -> bool:
        """Check `MAX_STATEMENT_BYTES`. That visits all statements, so wait for several new ones."""
        misses = self.connection.cache_stats()["misses"]
        if misses < self._measured_misses + 16:
            return False
        self._measured_misses = misses
        return self.connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0] > MAX_STATEMENT_BYTES


class Connections:
    """The connections that are not running a query, and their cached pages."""

    def __init__(self, path: Path, max_memory_bytes: int, vfs: str = "") -> None:
        self.path = path
        self._vfs = vfs
        self.max_bytes = max_memory_bytes
        self._large_cache_bytes = large_cache_bytes(max_memory_bytes)
        self._spare: list[ViewConnection] = []
        """The connections without a read view. The last one may still have its transaction."""
        self._warm: set[ViewConnection] = set()
        """The idle connections that may have cached pages."""

    def open(self, *, case_sensitive_like: bool) -> ViewConnection:
        """Open a connection, which loads the schema. Any thread may call this method."""
        return ViewConnection(self.path, vfs=self._vfs, case_sensitive_like=case_sensitive_like)

    def take_spare(self, *, case_sensitive_like: bool) -> ViewConnection | None:
        """Return an unused connection. See `raftsql.engine.statements.like` for the setting."""
        for connection in reversed(self._spare):
            if connection.case_sensitive_like is case_sensitive_like:
                self._spare.remove(connection)
                return connection
        return None

    def add_spare(self, connection: ViewConnection) -> None:
        """Keep a connection for the next read view, which may reuse its transaction."""
        spare = self._spare
        has_room = not spare or (
            len(spare) < MAX_SPARE and apsw.memory_used() < self.max_bytes // 8
        )
        if has_room and not connection.has_excess_statements():
            self.end_spare_transaction()
            spare.append(connection)
        else:
            self.close(connection)

    def end_spare_transaction(self) -> None:
        """Release the WAL, because no further query is about to run."""
        if self._spare and self._spare[-1].view_position is not None:
            self._spare[-1].end_transaction()

    def close(self, connection: ViewConnection) -> None:
        self._warm.discard(connection)
        connection.close()

    def start_query(self, connection: ViewConnection | None, running: int) -> int:
        """Return the size of the page cache for a query that starts beside `running` others."""
        if connection is not None:
            self._warm.discard(connection)
        large = self._large_cache_bytes
        if apsw.memory_used() > large:
            self.release_pages()
        needed = apsw.memory_used() + running * CACHES_PER_QUERY * large
        return large if needed < self.max_bytes // 16 + large else SMALL_CACHE_BYTES

    def end_query(self, connection: ViewConnection) -> None:
        self._warm.add(connection)

    def release_pages(self) -> None:
        while self._warm:
            self._warm.pop().connection.release_memory()

    def drop_caches(self) -> None:
        """Give back all memory that the open read views don't need."""
        while self._spare:
            self.close(self._spare.pop())
        self.release_pages()
        _allocator.trim()
        apsw.memory_high_water(True)

    def memory(self) -> tuple[int, int]:
        """Return the memory that SQLite needs, and the further memory that it could give back."""
        needed = apsw.memory_used() - sum(each.cached_bytes() for each in self._warm)
        return needed, apsw.memory_high_water() - needed
