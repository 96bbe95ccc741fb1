"""Cursors, which hold the results that a client has only partly read.

A large result is sent page by page. Between two pages, a cursor holds the remaining rows, either on
this node or on the leader. An open cursor pins a read view and makes SQLite's WAL grow, so
cursors expire.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from raftsql.engine.queries.reader import ServerCursor
from raftsql.session.forwarding import Upstream

MAX_CURSOR_IDLE_MS = 60_000
"""Maximum time between two fetches from a cursor, unless its client has asked for more."""

MAX_CURSOR_AGE_MS = 3_600_000
"""Maximum lifetime of a cursor."""


class RemoteCursor(NamedTuple):
    """A reference to a cursor on the leader, which holds the remaining rows of a forwarded read."""

    upstream: Upstream
    cursor: int
    """The leader's number for the cursor."""

    def close(self) -> None:
        self.upstream.release(self.cursor)


Cursor = ServerCursor | RemoteCursor


class OpenCursors:
    """A client's cursors by number. Each page of a result gets a new number."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._cursors: dict[int, tuple[Cursor, int, int]] = {}
        """The cursor, the time of its last fetch and its idle timeout, by cursor number."""
        self._last_number = 0
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._cursors)

    def add(self, cursor: Cursor, idle_ms: int = 0) -> int:
        """Store a cursor and return its number. If the client has disconnected, close the cursor
        and return 0. `idle_ms` can extend the idle timeout."""
        if self._is_closed:
            cursor.close()
            return 0
        now_ms = self._now_ms()
        if isinstance(cursor, ServerCursor) and cursor.began_ms is None:
            cursor.began_ms = now_ms
        self._last_number += 1
        self._cursors[self._last_number] = cursor, now_ms, max(idle_ms, MAX_CURSOR_IDLE_MS)
        return self._last_number

    def idle_ms(self, number: int) -> int:
        """Return a cursor's idle timeout, or 0 if there is no such cursor."""
        return self._cursors[number][2] if number in self._cursors else 0

    def pop(self, number: int) -> Cursor | None:
        """Remove a cursor without closing it."""
        cursor, _, _ = self._cursors.pop(number, (None, 0, 0))
        return cursor

    def release(self, number: int) -> None:
        if (cursor := self.pop(number)) is not None:
            cursor.close()

    def expire(self, now_ms: int) -> None:
        """Close the cursors that are idle or too old."""
        for number, (cursor, used_ms, idle_ms) in list(self._cursors.items()):
            if isinstance(cursor, ServerCursor) and not cursor.may_expire:
                cursor.began_ms, self._cursors[number] = now_ms, (cursor, now_ms, idle_ms)
                continue
            began_ms = cursor.began_ms if isinstance(cursor, ServerCursor) else None
            is_old = began_ms is not None and now_ms - began_ms > MAX_CURSOR_AGE_MS
            if is_old or now_ms - used_ms > idle_ms:
                self.release(number)

    def close(self) -> None:
        """Close all cursors, including those of reads that are still running."""
        self._is_closed = True
        for number in list(self._cursors):
            self.release(number)
