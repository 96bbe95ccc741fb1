"""The pool of read-only connections, and the read snapshots that clients hold.

Readers run concurrently with the writer (WAL). An open read snapshot keeps the WAL from starting
over, so connections and snapshots are bounded in number, and callers bound their time. Nothing here
waits: without a free connection, `ReadBusy` is raised at once. Any thread may call; a snapshot
belongs to one thread at a time.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

import apsw

from raftsql.engine.answers import Answers
from raftsql.engine.reader import (
    DEFAULT_LIMITS,
    NO_COUNTERS,
    ConnectionCounters,
    Limits,
    Page,
    ReadBusy,
    Reader,
    ServerCursor,
    SnapshotClosed,
    SnapshotInUse,
    cursor_of,
)
from raftsql.raft.messages import ORIGIN, Position
from raftsql.sql.access import Access
from raftsql.sql.commands import Failed, Parameters

CONNECTIONS_MAX: Final = 72
"""Each has an open file, up to 2 MB of cached pages and a statement cache."""

IDLE_MAX: Final = 24
"""Idle connections that are kept open."""

HELD_MAX: Final = 64
"""Fewer than the connections, so that paged results never lock out short reads."""

CANCELS_MAX: Final = 6_000
"""A query that was cancelled so often, in five minutes, and still runs, never ends."""

CURSORS_MAX: Final = 8
"""Results that one read snapshot may have half read at a time."""


class Query(NamedTuple):
    """One of several reads that run together."""

    sql: str
    parameters: Parameters = None
    counters: ConnectionCounters = NO_COUNTERS


class ReadSnapshot:
    """A connection that keeps its read snapshot open: for the rest of a result, or for the
    statements of a transaction that has not written yet.

    Such a transaction may go on as a writing one only if its `answers` would still be the same. A
    call takes the connection out of its slot while it works, so that another thread can't close it
    meanwhile.
    """

    def __init__(self, readers: Readers, reader: Reader, user: int, position: Position) -> None:
        """`user` is the number of the user whose results it holds."""
        self.user = user
        self.position = position
        """The applied position of a transaction's snapshot."""
        self._readers = readers
        self._slot = deque([reader])
        self._is_closed = False
        self._is_finished = False
        self._dropped: deque[ServerCursor] = deque()
        self.running: set[ServerCursor] = set()
        """Half-read results, which end with the snapshot."""
        self.answers = Answers(self.running)

    def read(
        self,
        sql: str,
        parameters: Parameters = None,
        *,
        counters: ConnectionCounters = NO_COUNTERS,
        limits: Limits = DEFAULT_LIMITS,
    ) -> Page | Failed:
        """Run one query in this snapshot."""
        if len(self.running) >= CURSORS_MAX:
            raise ReadBusy("too many results of this transaction are half read: read or close one")
        reader = self.enter()
        try:
            page = reader.first(sql, parameters, counters, limits)
            answer = self.answers.add(sql, parameters, page)
            if (cursor := cursor_of(page)) is not None:
                cursor.answer = answer
                self.hold(cursor)
            return page
        finally:
            self.leave(reader)

    @property
    def is_idle(self) -> bool:
        """Whether no call is using the connection."""
        return bool(self._slot)

    def enter(self) -> Reader:
        """Take the connection out of its slot."""
        try:
            return self._slot.pop()
        except IndexError:
            if self._is_closed:
                raise SnapshotClosed(
                    "the read snapshot is closed: perhaps the database was replaced, or others"
                    " needed its place for their results"
                ) from None
            raise SnapshotInUse("the read snapshot is in use by another call") from None

    def leave(self, reader: Reader) -> None:
        """Put the connection back, and do the closing that was requested meanwhile."""
        while self._dropped:
            self.end(self._dropped.popleft())
        if self._is_closed or (self._is_finished and not self.running):
            self._is_closed = True
            for cursor in self.running:
                cursor.end()
            self.running.clear()
            self._readers.release(self, reader)
            return
        self._slot.append(reader)
        if self._dropped or self._is_closed or (self._is_finished and not self.running):
            self._settle()  # A request since the check above has not found it in its slot.

    def end(self, cursor: ServerCursor) -> None:
        """End a result; the caller has the connection."""
        if cursor in self.running:
            self.running.discard(cursor)
            cursor.end()

    def hold(self, cursor: ServerCursor) -> None:
        """Keep the snapshot open for the rest of a result."""
        cursor.snapshot = self
        self.running.add(cursor)

    def finish(self) -> None:
        """Close the snapshot as soon as its half-read results have ended."""
        self._is_finished = True
        self._settle()

    def drop(self, cursor: ServerCursor) -> None:
        """End a result now, or when the connection is back in its slot."""
        self._dropped.append(cursor)
        self._settle()

    def _settle(self) -> None:
        try:
            reader = self._slot.pop()
        except IndexError:
            return
        self.leave(reader)

    def close(self) -> None:
        """Close the snapshot now, or as soon as the call that uses it ends."""
        self._is_closed = True
        self._settle()


T = TypeVar("T")


class Readers:
    """Reads of one database file, as many at a time as there are connections."""

    def __init__(
        self,
        path: Path,
        *,
        connections_max: int = CONNECTIONS_MAX,
        held_max: int = HELD_MAX,
        vfs: str = "",
        access: Callable[[], Access] = Access,
    ) -> None:
        assert held_max < connections_max, "holds must leave a connection for short reads"
        self._path = path
        self._vfs = vfs
        self._access = access
        """Returns users and grants as of now."""
        self._idle: deque[Reader] = deque()
        self._unopened: deque[None] = deque([None] * connections_max)
        self._free_holds: deque[None] = deque([None] * held_max)
        self._snapshots: dict[ReadSnapshot, None] = {}
        """In the order in which they were opened."""
        self._in_use: set[Reader] = set()
        self._taking: deque[None] = deque()
        """One for each connection that is being taken and may be open already."""
        self._closed = False

    def read(
        self,
        sql: str,
        parameters: Parameters = None,
        *,
        counters: ConnectionCounters = NO_COUNTERS,
        limits: Limits = DEFAULT_LIMITS,
    ) -> Page | Failed:
        """Run one query on the newest state; `more` holds the rest of a result above a page."""
        reader, page = self._take(), None
        try:
            page = self._first_page(reader, Query(sql, parameters, counters), limits)
            return page
        finally:
            if cursor_of(page) is None:
                self._give_back(reader)

    def read_many(
        self, queries: Sequence[Query], *, limits: Limits = DEFAULT_LIMITS
    ) -> list[Page | Failed]:
        """Run several queries in one read transaction, which is cheaper than one for each.

        A result above a page keeps its connection; the queries after it see the same state or a
        newer one. An error that is not an answer is raised for all of them.
        """
        pages: list[Page | Failed] = []
        try:
            while len(pages) < len(queries):
                reader = self._take()
                held = False
                try:
                    reader.control("BEGIN")
                    while len(pages) < len(queries) and not held:
                        pages.append(self._first_page(reader, queries[len(pages)], limits))
                        held = cursor_of(pages[-1]) is not None
                finally:
                    if not held:
                        self._give_back(reader)
        except BaseException:
            for cursor in filter(None, map(cursor_of, pages)):
                cursor.close()
            raise
        return pages

    def run_internal(self, job: Callable[[apsw.Connection], T]) -> T | Failed:
        """Run a job of raftsql's own on the newest state. A client's definition may fail in it."""
        reader = self._take()
        try:
            reader.control("BEGIN")
            return reader.run_internal(job)
        finally:
            self._give_back(reader)

    def open_snapshot(self, user: int = 0) -> ReadSnapshot:
        """Open a read snapshot of the newest state, for the statements of one transaction."""
        reader = self._take()
        snapshot: ReadSnapshot | None = None
        try:
            reader.control("BEGIN")
            snapshot = self._hold(reader, user, reader.position())
        finally:
            if snapshot is None:
                self._give_back(reader)
        return snapshot

    @property
    def holds(self) -> int:
        """Number of open read snapshots, each of which keeps the WAL from starting over."""
        return len(self._snapshots)

    @property
    def outstanding(self) -> int:
        """Number of connections in use. After `close`, 0 means that all are closed."""
        return len(self._taking) + len(
            self._in_use
        )  # In this order: it goes from one to the other.

    def close(self) -> None:
        """Close idle connections and snapshots now, and cancel running reads with ReadCancelled."""
        self._closed = True
        for snapshot in list(self._snapshots):
            snapshot.close()
        for reader in list(self._in_use):
            reader.cancel()
        self._close_idle()

    def cancel_late(self) -> int:
        """Cancel the late ones of the queries that have run since the last call of this. Return the
        number of those that have ignored it for long."""
        return sum(reader.cancel_if_late() >= CANCELS_MAX for reader in tuple(self._in_use))

    def release(self, snapshot: ReadSnapshot, reader: Reader) -> None:
        """Take back the connection of a snapshot that has ended."""
        self._snapshots.pop(snapshot, None)
        self._free_holds.append(None)
        self._give_back(reader)

    def _first_page(self, reader: Reader, query: Query, limits: Limits) -> Page | Failed:
        """Run a query; the rest of a result above a page holds the connection."""
        page = reader.first(*query, limits)
        if isinstance(page, Failed) or page.more is None:
            return page
        try:
            snapshot = self._hold(reader, query.counters.user)
        except ReadBusy:
            page.more.end()
            raise
        snapshot.hold(page.more)
        snapshot.finish()  # With this result.
        return page

    def _take(self) -> Reader:
        self._taking.append(None)  # Before the check, so that `close` can't miss it.
        try:
            if self._closed:
                raise ReadBusy("the database is being replaced or closed")
            try:
                reader = self._idle.pop()
            except IndexError:
                reader = self._open()
            self._in_use.add(reader)
            return reader
        finally:
            self._taking.pop()

    def _open(self) -> Reader:
        try:
            self._unopened.pop()
        except IndexError:
            raise ReadBusy("every reader is in use") from None
        try:
            return Reader(self._path, vfs=self._vfs, access=self._access)
        except BaseException:
            self._unopened.append(None)
            raise

    def _give_back(self, reader: Reader) -> None:
        try:
            if reader.connection.in_transaction:
                reader.control("COMMIT")
        except BaseException:
            # Its state is unknown: never use it again.
            reader.close()
            self._unopened.append(None)
            raise
        else:
            if len(self._idle) < IDLE_MAX:
                self._idle.append(reader)
            else:
                reader.close()
                self._unopened.append(None)
        finally:
            if self._closed:
                self._close_idle()
            self._in_use.discard(reader)

    def _close_idle(self) -> None:
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def _hold(self, reader: Reader, user: int, position: Position = ORIGIN) -> ReadSnapshot:
        try:
            self._free_holds.pop()
        except IndexError:
            self._take_from_others(user)
        snapshot = ReadSnapshot(self, reader, user, position)
        self._snapshots[snapshot] = None
        return snapshot

    def _take_from_others(self, user: int) -> None:
        """Close the oldest idle snapshot of the user that holds the most, for one that holds
        less."""
        snapshots = list(self._snapshots)
        held = Counter(snapshot.user for snapshot in snapshots)
        most, count = held.most_common(1)[0]
        idle = [snapshot for snapshot in snapshots if snapshot.user == most and snapshot.is_idle]
        if idle and count > held[user] + 1:
            idle[0].close()
        try:
            self._free_holds.pop()
        except IndexError:
            raise ReadBusy("too many results and transactions are held open") from None
