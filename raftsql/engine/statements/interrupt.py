"""Interrupts a running statement on the writer connection.

The leader executes each write before the write is logged. The leader may therefore interrupt a
write for a local reason, such as a timeout, a cancellation or a full disk. The interruption need
not be deterministic, because an interrupted write is rolled back and its statement never enters the
log. Statements from the log run without limits, and are stopped only when the node shuts down.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import apsw

from raftsql.engine import heap_limit
from raftsql.engine.errors import Interrupted
from raftsql.engine.statements.kept_memory import KeptMemory
from raftsql_common.stored_types import ErrorCode, Failed

Check = Callable[[], Failed | None]
"""A callback that enforces the limits of a running statement. The callback returns the error with
which the statement must fail, or None to let the statement continue."""

DiskCheck = Callable[[bool], Failed | None]
"""A callback that returns an error if a running statement must stop for lack of disk space. The
argument is True if the statement may use the reserved disk space."""

ABANDONED: Final = Failed(ErrorCode.SQL, apsw.SQLITE_INTERRUPT, "interrupted")
"""The error that a `Check` returns if the client has stopped waiting. Unlike other errors, this
error is not stored in the Raft log, so a retry executes the write again."""

POSTPONED: Final = Failed(ErrorCode.SQL, apsw.SQLITE_INTERRUPT, "postponed")
"""The error that a `Check` returns if a statement takes too long to overlap earlier commits, or to
share their batch. The client never sees it, and any other error from the `Check` replaces it."""

OUT_OF_MEMORY: Final = Failed(ErrorCode.SQL, apsw.SQLITE_NOMEM, "out of memory")

PROGRESS_STEPS: Final = 1_000
"""Number of SQLite's virtual machine instructions between two calls of the progress handler."""

MAX_MEMORY_BYTES: Final = 1 << 30
"""Maximum amount of memory that SQLite may allocate on the leader for one request.

Subqueries, aliases and generated columns can double the size of a statement at each level, and
SQLite expands them without calling the authorizer or the progress handler."""


def no_limit() -> None:
    """Never stop a statement. This is the `Check` for statements that are replayed from the log."""


class Interrupter:
    """SQLite's progress handler on the writer connection."""

    def __init__(self) -> None:
        self.check: Check | None = None
        """The callback that enforces the running statement's limits. Any thread may call the
        callback."""
        self.is_paused = False
        """Whether one of raftsql's internal statements is running, which must not be interrupted.
        `poll` still calls `check`, so that the watchdog notices if such a statement hangs."""
        self.error: Failed | None = None
        """The error with which the running statement was interrupted."""
        self.is_shutting_down = False
        """Set by any thread to interrupt the running statement and all later ones."""
        self.kept_memory = KeptMemory()
        self._interrupts = False
        self._memory_limit = 0
        self._lock = threading.Lock()
        """A lock that prevents `poll` from interrupting a later statement by mistake."""

    def __call__(self) -> bool:
        return not self.is_paused and self._has_failed()

    def _has_failed(self) -> bool:
        if self.check is None:
            return False
        if self.error is None or self.error is POSTPONED:
            error = ABANDONED if self.is_shutting_down else self.check()
            if error is not None:
                self.error = error
        return self.error is not None

    def poll(self, connection: apsw.Connection) -> None:
        """Call `check` from another thread, and interrupt SQLite if `check` returns an error.

        The progress handler is not sufficient. If rows are large or slow to compute, a statement
        can write gigabytes or run for minutes between two calls of the handler. In contrast, SQLite
        checks for an interrupt after every row.
        """
        with self._lock, suppress(apsw.ConnectionClosedError):
            if self._has_failed() and self._interrupts and not self.is_paused:
                connection.interrupt()

    def pause(self) -> bool:
        """Set `is_paused`, and return its previous value, which the caller must restore."""
        with self._lock:
            was_paused, self.is_paused = self.is_paused, True
        return was_paused

    def start(self, check: Check, *, interrupts: bool = True) -> None:
        """Apply `check` to the statements that run until `finish`.

        An interrupt from `poll` can outlast its statement, and fail internal statements too. The
        caller must therefore handle an error from any statement, and ask for `Writer.recovery`
        after `finish`. If `interrupts` is false, only the progress handler stops statements.
        """
        self._interrupts = interrupts
        self.error, self.check = None, check
        self.limit_memory()

    def limit_memory(self) -> None:
        """Let a client's request allocate `MAX_MEMORY_BYTES` from now on, or else lift the limit.

        SQLite has only one limit for the whole process, so other threads share the allowance.
        """
        self._memory_limit = 0
        apsw.status(apsw.SQLITE_STATUS_MALLOC_SIZE, True)
        if self.check not in (None, no_limit):
            apsw.memory_high_water(True)
            self._memory_limit = apsw.memory_used() + MAX_MEMORY_BYTES
        heap_limit.set_limit(self._memory_limit)

    def check_memory(self) -> None:
        """Fail the request if SQLite may have denied it an allocation.

        Some functions hide a lack of memory: they return NULL, or report an ordinary error. A
        replay has no limit, and would have a different outcome. SQLite doesn't count the denied
        allocations, but its peak memory and its largest request show whether there can be any.
        Call this method after every statement, because compiling resets the peak.
        """
        if self._memory_limit and self.error is None:
            _, largest = apsw.status(apsw.SQLITE_STATUS_MALLOC_SIZE)
            # The allocator rounds each request up.
            if apsw.memory_high_water() + largest + 16 >= self._memory_limit:
                self.error = OUT_OF_MEMORY

    def finish(self) -> Failed | None:
        """Call `check` one last time, and return the statement's interruption error, if any.

        After an error the caller must roll the statement back even if it succeeded, because
        virtual tables may ignore an interrupt and return incomplete results.

        Raises:
            Interrupted: The node is shutting down.
        """
        self()
        with self._lock:
            error, check, self.check, self.error = self.error, self.check, None, None
        self.limit_memory()
        if self.is_shutting_down:
            raise Interrupted
        excess = None if check is no_limit else self.kept_memory.measure()
        return error or excess
