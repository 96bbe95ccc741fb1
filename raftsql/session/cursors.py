"""Cursors, which hold the results that a client has only partly read.

A large result is sent page by page. Between two pages, a cursor holds the remaining rows, either on
this node or on the leader. A cursor lasts as long as its connection. If its read view makes the WAL
grow, `replica/checkpoints/rules.py` decides when to store its rows.
"""

from collections.abc import Iterator
from typing import NamedTuple

from raftsql.engine.queries.reader import ServerCursor
from raftsql.replica.database import Read, TransactionRequest
from raftsql.session.forwarding import Upstream


class RemoteCursor(NamedTuple):
    """A reference to a cursor on the leader, which holds the remaining rows of a forwarded read."""

    upstream: Upstream
    cursor: int
    """The leader's number for the cursor."""

    def close(self) -> None:
        self.upstream.release(self.cursor)


Cursor = ServerCursor | RemoteCursor
Query = Read | TransactionRequest


class OpenCursors:
    """A client's cursors by number. Each page of a result gets a new number."""

    def __init__(self) -> None:
        self._cursors: dict[int, tuple[Cursor, int | None, Query | None]] = {}
        """Each cursor, with the ID of the Fetch and the query that returned the last page."""
        self._by_fetch: dict[int, int] = {}
        """The numbers of the cursors, by the ID of the Fetch whose response named them."""
        self._last_number = 0
        self._is_closed = False

    def __len__(self) -> int:
        return len(self._cursors)

    def local(self) -> Iterator[tuple[int, ServerCursor]]:
        """Yield the cursors whose rows are on this node, with their numbers."""
        for number, (cursor, _, _) in self._cursors.items():
            if isinstance(cursor, ServerCursor):
                yield number, cursor

    def add(self, cursor: Cursor, fetch: int | None = None, query: Query | None = None) -> int:
        """Store a cursor and return its number. If the client has disconnected, close the cursor
        and return 0."""
        if self._is_closed:
            cursor.close()
            return 0
        self._last_number += 1
        self._cursors[self._last_number] = cursor, fetch, query
        if fetch is not None:
            self._by_fetch[fetch] = self._last_number
        return self._last_number

    def seconds_of(self, number: int) -> float:
        """Return the time that a cursor's earlier pages have taken."""
        _, _, query = self._cursors.get(number, (None, None, None))
        return query.seconds if query else 0.0

    def pop(self, number: int) -> Cursor | None:
        """Remove a cursor without closing it."""
        cursor, fetch, _ = self._cursors.pop(number, (None, None, None))
        if fetch is not None:
            self._by_fetch.pop(fetch, None)
        return cursor

    def release(self, number: int) -> None:
        if (cursor := self.pop(number)) is not None:
            cursor.close()

    def release_fetched(self, fetch: int) -> None:
        """Close the cursor of a canceled Fetch. An idle driver would never read its number."""
        if fetch in self._by_fetch:
            self.release(self._by_fetch[fetch])

    def close(self) -> None:
        """Close all cursors, including those of reads that are still running."""
        self._is_closed = True
        for number in list(self._cursors):
            self.release(number)
