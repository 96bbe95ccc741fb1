"""Read views, their cursors, and the jobs that run SQL on them.

`Job.run` may take long, and runs beside the rest of the reader. It touches only its own job and its
view's connection, which nothing else uses until the job has finished.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from typing import Final, NamedTuple

import apsw

from raftsql.engine.queries.connections import Connections, ViewConnection
from raftsql.engine.queries.reader import (
    MAX_PAGE_BYTES,
    MAX_PAGE_ROWS,
    FatalReadError,
    LocalCursor,
    Page,
    PageLimits,
    ReadBusy,
    ReadCancelled,
    ServerCursor,
    internal_failure,
)
from raftsql.engine.queries.stored_rows import StorableCursor
from raftsql.engine.statements.like import LIKE_IS_STORED, is_stored_like_error
from raftsql.engine.transactions.read_set import ReadSet, ResultRecorder
from raftsql.raft.messages import Position
from raftsql.replica.reads.protocol import Status
from raftsql.replica.requests import Read
from raftsql.sql.access import Permissions
from raftsql.sql.admission import MAX_LENGTH
from raftsql.sql.commands import ErrorCode, Failed, Parameters

log = logging.getLogger("raftsql.reader")

_ROW_TOO_LARGE: Final = Failed(
    ErrorCode.SQL, apsw.SQLITE_TOOBIG, f"row too large: the maximum is {MAX_LENGTH >> 20} MiB"
)


class ViewState(Enum):
    OPEN = auto()
    """The read view belongs to a transaction, which may run further queries."""
    FINISHING = auto()
    """The read view closes when its jobs and cursors are done."""
    STORED = auto()
    """Like FINISHING, but the cursors' rows are in files, and SQLite's transaction has ended."""
    CLOSED = auto()


class View:
    """A consistent view of the database, used by one autocommit query or one transaction."""

    def __init__(self, *, is_transaction: bool, case_sensitive_like: bool) -> None:
        self.read_set = ReadSet() if is_transaction else None
        """The results that the transaction has read, which the leader validates before a write."""
        self.case_sensitive_like = case_sensitive_like
        self.state = ViewState.OPEN if is_transaction else ViewState.FINISHING
        self.stays_open = is_transaction
        """Whether the read view outlasts a request, and so counts toward the node's limit."""
        self.close_reason = ""
        self.connection: ViewConnection | None = None
        self.position: Position | None = None
        """The log position of the read view, once a job has opened it."""
        self.jobs: deque[Job] = deque()
        """The unfinished jobs, in order. Only the first one can be running or in a queue."""
        self.cursors: dict[Cursor, None] = {}
        self.discarded: list[StorableCursor] = []
        """The results to close when the running job no longer uses the connection."""
        self.stored_bytes = 0
        self.on_drained: Callable[[], None] | None = None
        """Called once, as soon as there are no jobs."""

    @property
    def has_unstored_results(self) -> bool:
        """Whether only partly read results keep SQLite's transaction open."""
        return self.state is ViewState.FINISHING and bool(self.cursors)


@dataclass(eq=False)
class Cursor(ServerCursor):
    """A partly read result."""

    view: View
    rows: StorableCursor
    parameters: Parameters
    permissions: Permissions | None
    """The latest permissions that are known to allow the query."""
    timeout_ms: int
    """The statement timeout, which applies to each page."""
    on_close: Callable[[Cursor], None]
    recorder: ResultRecorder | None = None

    def close(self) -> None:
        self.on_close(self)


class Unavailable(NamedTuple):
    """The query was interrupted or could not start. The client may try again."""

    message: str


class Stored(NamedTuple):
    size_bytes: int
    is_complete: bool
    """Whether all rows are stored, so that the read view no longer holds the WAL."""


class Obstacle(Enum):
    NEWER_VIEW = auto()
    """The read view includes entries that may have changed the user's permissions."""
    OUT_OF_MEMORY = auto()
    CORRUPTION = auto()


Outcome = Page | Failed | Stored | Unavailable | Obstacle


class Job:
    """A request for one page of a result. The attributes without a value are set at its start."""

    connections: Connections
    status: Status
    permissions: Permissions | None
    cache_bytes: int
    outcome: Outcome

    is_allowed = False
    """Whether the node has confirmed that its data is recent enough for the query."""
    nodes_status: Status | None = None
    """The status from the node's latest response, for use while the page can't be read."""
    is_answered = False
    """Whether the client has had its response. That interrupts a running job."""
    kill_at_ms = 0
    """The time by which an interrupted job must have finished."""
    has_company = False
    """Whether other queries or read views have shared the reader's memory with the job."""

    def __init__(self, read: Read, view: View, cursor: Cursor | None = None) -> None:
        """`cursor` is the result to fetch from, or None for a query's first page."""
        self.read = read
        self.view = view
        self.cursor = cursor

    def run(self) -> None:
        """Run the job, and set its `outcome`."""
        outcome: Outcome
        try:
            outcome = self._execute()
            if type(outcome) is Failed and outcome.code == apsw.SQLITE_NOMEM:
                outcome = Obstacle.OUT_OF_MEMORY
        except (ReadCancelled, ReadBusy) as error:
            if isinstance(error.__cause__, apsw.NoMemError):
                outcome = Obstacle.OUT_OF_MEMORY
            elif is_stored_like_error(error.__cause__):
                outcome = LIKE_IS_STORED
            else:
                outcome = Unavailable(str(error))
        except FatalReadError:
            outcome = Obstacle.CORRUPTION
        except OSError as error:
            outcome = Unavailable(f"cannot use a temporary file: {error}")
        except MemoryError:
            outcome = Obstacle.OUT_OF_MEMORY
        except Exception as error:
            log.exception("internal error in a query")
            outcome = internal_failure(error)
        self.outcome = outcome

    def _is_answered(self) -> bool:
        return self.is_answered

    def _execute(self) -> Outcome:
        view, read = self.view, self.read
        connection = view.connection
        if connection is None:
            connection = self.connections.open(case_sensitive_like=view.case_sensitive_like)
            view.connection = connection
        if view.position is None:
            view.position = connection.begin(self.status.applied)
        if view.position.index > self.status.permissions_index:
            return Obstacle.NEWER_VIEW
        limits = PageLimits(read.page_rows or MAX_PAGE_ROWS, MAX_PAGE_BYTES, self._is_answered)
        if self.cursor is None:
            run = partial(
                connection.first,
                read.sql,
                read.parameters,
                read.counters,
                permissions=self.permissions,
            )
            page = connection.run_with_cache(run, limits, self.cache_bytes)
        else:
            page = self._next_page(connection, self.cursor, limits)
        if isinstance(page, Failed):
            return page
        if len(page.rows) > MAX_LENGTH:
            if page.more is not None:
                page.more.close()
            return _ROW_TOO_LARGE
        if type(page.more) is LocalCursor:
            rest = StorableCursor(connection, page.more, self.connections.path.parent)
            return Page(page.columns, page.rows, page.length, rest)
        return page

    def _next_page(
        self, connection: ViewConnection, cursor: Cursor, limits: PageLimits
    ) -> Page | Failed:
        if self.permissions is not None and self.permissions != cursor.permissions:
            denial = connection.denial_of(cursor.sql, cursor.parameters, self.permissions, limits)
            if connection.view_position is None:  # The rows are stored, and need no transaction.
                connection.end_transaction()
            if denial is not None:
                return denial
            cursor.permissions = self.permissions
        connection.resize_cache(self.cache_bytes)
        return cursor.rows.next_page(limits)


class StoreJob(Job):
    """The reader's own request to store one page of a read view's results."""

    results: list[StorableCursor]

    def _execute(self) -> Outcome:
        unstored = [rows for rows in self.results if rows.needs_view]
        limits = PageLimits(expired=self._is_answered)
        size_bytes = unstored[0].store_page(limits) if unstored else 0
        is_complete = not any(rows.needs_view for rows in unstored)
        if is_complete and self.view.connection is not None:
            self.view.connection.end_transaction()
        return Stored(size_bytes, is_complete)
