"""The read connections and worker processes of one database file.

All connections and workers are closed together, because nothing may have the file open while a
snapshot or a restore replaces it. The writer thread closes them, so a lock protects the
connections.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Protocol, TypeVar

import apsw

from raftsql.engine.apply import StateMachine
from raftsql.engine.queries.inline_reader import InlineReader
from raftsql.engine.queries.reader import MAX_PAGE_ROWS, ConnectionCounters, Page, ReadBusy, Reader
from raftsql.replica.reads.fork_server import ForkServer
from raftsql.sql.access import Access
from raftsql.sql.commands import Failed, Parameters

T = TypeVar("T")


class ClientQuery(Protocol):
    """A client's query. If `page_rows` is 0, pages have the default size."""

    sql: str
    parameters: Parameters
    counters: ConnectionCounters
    page_rows: int


class Readers:
    """Read access to one database file. Connections and processes are started on first use."""

    def __init__(
        self,
        path: Path,
        clock: Callable[[], float],
        *,
        vfs: str = "",
        access: Callable[[], Access] = Access,
    ) -> None:
        """Set up read access to the database at `path`.

        `clock` returns monotonic time in seconds. `access` returns the current users and grants.
        """
        self._path = path
        self._clock = clock
        self._vfs = vfs
        self.access = access
        self.fork_server = ForkServer(path)
        self._lock = threading.Lock()
        self._inline: InlineReader | None = None
        self._internal: Reader | None = None
        self._is_closed = False

    def read_inline(
        self, queries: Iterable[ClientQuery], until: float
    ) -> list[Page | Failed | None]:
        """Run `queries` on the latest state, and return their results.

        The result of a query that is too expensive to run inline is None. Once the clock passes
        `until`, the remaining queries are skipped and omitted from the results.
        """
        results: list[Page | Failed | None] = []
        with self._lock:
            self._check_open()
            reader = self._inline = self._inline or InlineReader(
                self._path, self._clock, vfs=self._vfs
            )
            access = self.access()
            try:
                reader.begin()
                for query in queries:
                    counters, max_rows = query.counters, query.page_rows or MAX_PAGE_ROWS
                    permissions = access.permissions(counters.user)
                    results.append(
                        reader.try_read(
                            query.sql, query.parameters, counters, permissions, max_rows
                        )
                    )
                    # Some errors end the transaction, and the next query needs its read view.
                    if self._clock() > until or not reader.connection.in_transaction:
                        break
            finally:
                reader.end_transaction()
        return results

    def run_internal(self, job: Callable[[apsw.Connection], T]) -> T | Failed:
        """Run an internal job on the latest state, and return its result or its SQL error."""
        with self._lock:
            self._check_open()
            reader = self._internal = self._internal or Reader(self._path, vfs=self._vfs)
            try:
                reader.control("BEGIN")
                return reader.run_internal(job)
            finally:
                reader.end_transaction()

    def _check_open(self) -> None:
        if self._is_closed:
            raise ReadBusy("the database is being replaced or closed")

    def close(self) -> None:
        """Close the connections, kill the workers and wait for them to exit.

        This method is thread-safe.
        """
        with self._lock:
            self._is_closed = True
            for reader in filter(None, (self._inline, self._internal)):
                reader.close()
        self.fork_server.close()


class OpenDatabase(Protocol):
    """A node's open database file. A repair replaces `machine` and `readers`."""

    machine: StateMachine
    readers: Readers

    @property
    def database(self) -> Path: ...
