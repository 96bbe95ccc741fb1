"""Watches the statement that the leader is executing for a client. This module does no I/O.

SQLite checks for interrupts only between the steps of a statement, and one step can take hours. No
other write can run in the meantime, and Python can't kill a thread. If a statement continues for a
grace period after it was interrupted, the watchdog therefore fails it, and the node restarts.

The watchdog also notifies the client when its statement runs for a long time. If the node then
dies, the driver knows that the statement may be the cause, and doesn't retry it.
See docs/decisions/0010-runaway-writes.md.

All SQL that a client's request causes runs under a `StatementCheck`, including repeated reads and
raftsql's internal queries. Only the replay of a command has none, because it has finished before.
"""

from typing import Final

from msgspec.structs import replace

from raftsql.engine.statements.interrupt import ABANDONED, POSTPONED, Interrupter
from raftsql.replica.requests import CommandReply, StatementCheck, out_of_time
from raftsql.sql.commands import encode
from raftsql_common.stored_types import Failed

NOTICE_MS = 1_000
"""Execution time in milliseconds after which the client is told that its statement is running."""

GRACE_MS = 5_000
"""Maximum time that a statement may continue after it was interrupted."""

_NOT_INTERRUPTIBLE: Final = "SQLite could not interrupt the statement, so the leader is restarting"


class Watchdog:
    """Detects a statement that keeps running after it was interrupted.

    Time is measured by counting calls to `check`, so a pause of the whole process doesn't count
    against the statement.
    """

    def __init__(self, interval_ms: int) -> None:
        """Create a watchdog whose `check` method will be called every `interval_ms`
        milliseconds."""
        self._interval_ms = interval_ms
        self._statement: StatementCheck | None = None
        self._running_ms = 0
        self._overdue_ms = 0

    def check(self, interrupter: Interrupter) -> bool:
        """Return True if the running statement is stuck.

        If the result is True, the client has already been told that the statement was not applied.
        The caller must then ensure that this node never proposes the statement.
        """
        statement, error = interrupter.check, interrupter.error
        if not isinstance(statement, StatementCheck):
            self._statement = None
            return False
        if statement is not self._statement:
            self._statement, self._running_ms, self._overdue_ms = statement, 0, 0
            return False
        self._running_ms += self._interval_ms
        if 0 <= self._running_ms - NOTICE_MS < self._interval_ms:
            statement.request.reply.executing()
        if error is None or error is POSTPONED:  # The statement is within its client's limits.
            return False
        self._overdue_ms += self._interval_ms
        is_stuck = self._overdue_ms >= GRACE_MS
        # A client whose deadline has passed is about to give up, and would not learn the outcome.
        if is_stuck or (error is ABANDONED and not statement.request.cancelled):
            _fail(statement, error)
        return is_stuck


def _fail(statement: StatementCheck, error: Failed) -> None:
    """Send the client an error that the driver will not retry, and discard any later response.

    An interrupted statement is rolled back even if it eventually finishes.
    """
    request = statement.request
    reply, request.reply = request.reply, CommandReply()
    if error is ABANDONED:
        error_code, reason = out_of_time("the statement finished", cancelled=request.cancelled)
        reply.rejected(error_code, f"{reason}, so it was rolled back")
    else:
        message = f"{error.message}. {_NOT_INTERRUPTIBLE}"
        reply.result(encode(replace(error, message=message, ended=True)), 0)
