"""What a node's clients are doing now: their running statements, open transactions and results.

Requests record nothing for this purpose. `ActivityMonitor` reads the streams' open requests when an
operator asks, and samples the write lock a few times per second.
"""

import logging
from collections.abc import Collection, Iterator
from enum import StrEnum
from time import perf_counter
from typing import Final

from msgspec import Struct

from raftsql.replica.database import (
    Database,
    Read,
    ScheduledTransaction,
    TransactionRequest,
    Write,
    WriteLockHolder,
    activity_id,
)
from raftsql.session.client_stream import ClientStream
from raftsql.session.metrics import BEGIN, MAX_SQL_CHARACTERS, RequestMetrics, shortened, sql_of
from raftsql_common.stored_types import ErrorCode

log = logging.getLogger("raftsql.slow")

BLOCKED_SECONDS: Final = 1.0
"""The time after which a write that waits for the write lock counts as blocked."""

MIN_IDLE_SECONDS: Final = 0.1
"""The shortest pause of a lock holder that the statistics count. Shorter pauses are the ordinary
round trips of a transaction."""


class ActivityKind(StrEnum):
    """See `ActivityKind` in admin.proto."""

    STATEMENT = "statement"
    TRANSACTION = "transaction"
    RESULT = "result"


class ActivityState(StrEnum):
    """What an activity is doing. See `ActivityState` in admin.proto."""

    RUNNING = "running"
    WAITING = "waiting"
    COMMITTING = "committing"
    OPEN = "open"
    LOCKING = "locking"


class OpenResult(Struct):
    """A result that waits for its client's next fetch."""

    cursor: int
    sql: str


class Activity(Struct):
    """A running statement, an open transaction, or a partly fetched result."""

    id: int
    kind: ActivityKind
    state: ActivityState
    seconds: float
    stream: ClientStream
    work: Read | Write | TransactionRequest | ScheduledTransaction | OpenResult

    @property
    def sql(self) -> str:
        """The statement, or a transaction's latest one. The text includes literals."""
        work = self.work
        if isinstance(work, OpenResult):
            return work.sql
        return _latest_statement(work) if isinstance(work, ScheduledTransaction) else sql_of(work)


class BlockedWrites(Struct):
    """The writers that wait for the write lock, and the longest of their waits."""

    writers: int
    seconds: float


class ActivityMonitor:
    """Lists and cancels the work of a node's clients, and reports who blocks whom."""

    def __init__(
        self, database: Database, streams: Collection[ClientStream], metrics: RequestMetrics
    ) -> None:
        self._database = database
        self._streams = streams
        self._metrics = metrics
        self.blocked_seconds = 0.0
        """The total time for which writes have been blocked."""
        self._holder: WriteLockHolder | None = None
        """The holder of the write lock at the previous sample."""
        self._sampled_at = perf_counter()

    def activities(self) -> Iterator[Activity]:
        """Yield the work of all clients. A forwarded request appears only on the leader."""
        now, now_ms = perf_counter(), self._database.now_ms()
        holder = self._database.write_lock_holder()
        for stream in self._streams:
            for transaction in stream.transactions.open:
                number = activity_id(transaction, transaction.began_ms)
                state = (
                    ActivityState.LOCKING
                    if holder and holder.transaction == number
                    else ActivityState.OPEN
                )
                seconds = (now_ms - transaction.began_ms) / 1000
                yield Activity(
                    number, ActivityKind.TRANSACTION, state, seconds, stream, transaction
                )
            for request, arrived in stream.requests.running():
                number = activity_id(request, arrived)
                state = _state_of(request)
                yield Activity(
                    number, ActivityKind.STATEMENT, state, now - arrived, stream, request
                )
            for key, cursor in stream.cursors.local():
                number = activity_id(cursor, cursor.opened_at)
                seconds = now - cursor.opened_at
                result = OpenResult(key, cursor.sql)
                yield Activity(
                    number, ActivityKind.RESULT, ActivityState.OPEN, seconds, stream, result
                )

    def cancel(self, activity: Activity) -> None:
        """Roll back a transaction, close a result, or interrupt a statement as its client would."""
        if isinstance(activity.work, ScheduledTransaction):
            reason = "the transaction was rolled back by an administrator"
            activity.work.revoke(ErrorCode.TRANSACTION_ABORTED, reason)
        elif isinstance(activity.work, OpenResult):
            activity.stream.cursors.release(activity.work.cursor)
        else:
            activity.work.cancelled = True
        self._database.flush()

    def blocked_writes(self) -> BlockedWrites | None:
        """Return the waiting writers if one of them has waited for BLOCKED_SECONDS.

        Writers that flow control delays are not blocked, because no other client is the cause.
        """
        if self._database.delays_writes:
            return None
        now, longest = perf_counter(), 0.0
        for stream in self._streams:
            for request, arrived in stream.requests.running():
                if now - arrived < BLOCKED_SECONDS:
                    break
                if _state_of(request) is ActivityState.WAITING:
                    longest = max(longest, now - arrived)
                    break
        # A request can also wait for an earlier request of its own transaction.
        writers = self._database.blocked_writers() if longest else 0
        return BlockedWrites(writers, round(longest, 1)) if writers else None

    def sample(self) -> None:
        """Account for the time since the previous call. Call this several times per second."""
        now = perf_counter()
        elapsed, self._sampled_at = now - self._sampled_at, now
        if self._database.group.leads and self.blocked_writes():
            self.blocked_seconds += elapsed
        previous, holder = self._holder, self._database.write_lock_holder()
        self._holder = holder
        if previous is not None and (holder is None or holder.transaction != previous.transaction):
            self._log_if_long(previous)
        if holder is None:
            return
        if holder.blocked_writers and not self._database.delays_writes:
            self._metrics.blocker = holder.client, now
        if holder.idle_seconds >= MIN_IDLE_SECONDS:
            row = self._metrics.statements[holder.statement or BEGIN]
            row.lock_idle_seconds += min(elapsed, holder.idle_seconds)

    def _log_if_long(self, holder: WriteLockHolder) -> None:
        if holder.held_seconds <= self._metrics.slow_seconds:
            return
        about = {
            "transaction": holder.transaction,
            "blocked_writers": holder.blocked_writers,
            "blocked_seconds": holder.blocked_seconds,
        }
        user = f" (user {holder.user})" if holder.user else ""
        log.warning(
            "%s%s held the write lock for %.1f s; its last statement was: %s",
            holder.client, user, holder.held_seconds,
            shortened(holder.statement or BEGIN, MAX_SQL_CHARACTERS), extra={"about": about},
        )  # fmt: skip


def _latest_statement(transaction: ScheduledTransaction) -> str:
    return transaction.statement or "BEGIN"


def _state_of(request: Read | Write | TransactionRequest) -> ActivityState:
    if isinstance(request, Write) and request.term:
        return ActivityState.COMMITTING
    return (
        ActivityState.RUNNING
        if isinstance(request, Read) or request.started_ms
        else ActivityState.WAITING
    )
