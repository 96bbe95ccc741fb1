"""BEGIN CONCURRENT: an optimistic, serializable transaction that holds no lock between statements.

SQLite allows one write transaction at a time. A concurrent transaction therefore exists as a
*history*: its statements, with their clocks, seeds and result digests. To execute a statement,
the transaction borrows the write lock and starts an *attempt*, which is an `OpenTransaction`:

1. Replay the earlier writes that the statement could observe, based on the tables that they use.
   An attempt that skips part of the history is *partial*.
2. Execute the statement, and add it to the history.
3. Leave the attempt open. The next writer *evicts* the attempt, that is, rolls it back. If there
   is no other writer, the next statement can usually continue in the same attempt.

COMMIT needs a *complete* attempt, which has run the whole history, including queries, on the latest
state. If every result equals the one that the client saw, the transaction is equivalent to one that
ran entirely at that point, and the attempt commits like any other transaction. A different result
is a conflict. Skipping too much in step 1 can thus cause a conflict, but never a wrong commit.

Some transactions are unsuitable for replays, for example because they are long or change the
schema. Such a transaction *falls back*: it makes its attempt complete, keeps the write lock, and
continues as an ordinary transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftsql.engine.errors import OverBudget
from raftsql.engine.statements.compiler import Tables
from raftsql.engine.statements.interrupt import ABANDONED, Check
from raftsql.engine.transactions.interface import ReplayCost, cost_of
from raftsql.engine.transactions.large_results import LargeResult
from raftsql.engine.transactions.ordinary import ABORTED, OpenTransaction, conflict
from raftsql.engine.transactions.read_set import OBJECT_BYTES, ReadSet, size_of
from raftsql.engine.writes.pipeline import Executed, Pipeline, WriteRequest
from raftsql.engine.writes.reservations import Reservation, packed_form
from raftsql.raft.messages import Entry
from raftsql.sql.classify import may_touch_schema
from raftsql.sql.commands import (
    Batch,
    Counters,
    Done,
    ErrorCode,
    Failed,
    Settings,
    Statement,
    encode,
)

MAX_HISTORY_STATEMENTS: Final = 256
"""Maximum number of statements that a concurrent transaction records for replay.

A transaction with more statements keeps the write lock until it ends.
"""

MAX_HISTORY_BYTES: Final = 256 << 10
"""Maximum size in bytes of the SQL and parameters that a concurrent transaction records for replay,
including its reads from the read view."""


SCHEMA_CHANGED: Final = Failed(
    ErrorCode.SERIALIZATION,
    0,
    "the schema changed while the transaction was open, so it was rolled back. Retry it",
    ended=True,
)

DATABASE_RESTORED: Final = Failed(
    ErrorCode.SERIALIZATION,
    0,
    "the database was restored while the transaction was open, so it was rolled back. Retry it",
    ended=True,
)


@dataclass
class ViewReads:
    """The queries that a transaction ran on a read view before its first write."""

    read_set: ReadSet
    newer_entries: Sequence[Entry] | None = None
    """The log entries after the read view, or None if they are unknown. `ClientTransaction`
    updates this field each time it acquires the write lock."""

    @property
    def are_current(self) -> bool:
        """Whether the log is known to have no entries after the read view."""
        return self.newer_entries is not None and not self.newer_entries


@dataclass
class ConcurrencyStats:
    """Totals for the metrics of concurrent transactions."""

    commits: int = 0
    conflicts: int = 0
    replayed_statements: int = 0
    fallbacks: int = 0


class _Step(Struct, eq=False):
    """A statement that a concurrent transaction has executed and may have to replay."""

    sql: str
    """The client's SQL, for error messages."""
    statement: Statement | Batch
    """The statement with its reserved rowids."""
    clock_ms: int
    seed: int
    digest: bytes
    tables: Tables | None
    """The tables that the statement uses, or None if it may interact with any other statement."""
    reservation: Reservation | None
    explicit_table: str | None
    previous_rowid: int
    """The value of last_insert_rowid() before the statement."""


class ConcurrentTransaction:
    """A concurrent `Transaction`, from its first write until its COMMIT or ROLLBACK.

    The caller must hold the write lock during each call. Once `keeps_lock` is true, the caller must
    also keep the lock between calls.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        settings: Settings,
        counters: Counters,
        reads: ViewReads | None,
        stats: ConcurrencyStats,
    ) -> None:
        self._pipeline = pipeline
        self._writer = pipeline.writer
        self._settings = settings
        self._counters = counters
        self._stats = stats
        self._reads = reads
        self._history: list[_Step] = []
        self._size = sum(
            size_of(read.sql, read.parameters) for read in (reads.read_set if reads else ())
        )
        self._reservations: list[Reservation] = []
        self._schema_version: int | None = None
        self._clock_ms = 0
        self._last_rowid = counters.last_insert_rowid
        self._attempt: OpenTransaction | None = None
        self._partial: set[_Step] | None = None
        """The recorded statements that have run in the open attempt, if the attempt replayed only
        part of the transaction. None if the attempt replayed the whole transaction."""
        self.keeps_lock = False
        """Whether the transaction has fallen back to keeping the write lock."""
        self.aborted = False
        """Whether the transaction was rolled back."""

    def execute(
        self, statement: Statement | Batch, *, clock_ms: int, seed: int, check: Check
    ) -> Done | Failed:
        """Execute one statement like `OpenTransaction.execute`, or return a conflict."""
        if self.aborted:
            return ABORTED
        result = None
        # Compiling some DDL can cause a rollback, which an evictable attempt doesn't survive.
        if not (self.keeps_lock or may_touch_schema(statement.sql) or self._is_too_long(statement)):
            result = self._execute_optimistically(statement, clock_ms, seed, check)
        if result is None:
            result = self.keep_lock(check) or self._open_attempt.execute(
                statement, clock_ms=clock_ms, seed=seed, check=check
            )
        if self._attempt is None or self._attempt.aborted:
            self.roll_back()
        return result

    def _is_too_long(self, statement: Statement | Batch) -> bool:
        return (
            len(self._history) >= MAX_HISTORY_STATEMENTS
            or self._size + _size_of(statement) > MAX_HISTORY_BYTES
        )

    def _execute_optimistically(
        self, statement: Statement | Batch, clock_ms: int, seed: int, check: Check
    ) -> Done | Failed | None:
        """Execute a statement and record it for replay.

        If the transaction must first fall back to keeping the write lock, return None without
        executing the statement.
        """
        if failed := self._ensure_attempt(self._dependencies(statement), check):
            return failed
        writer = self._writer
        with writer.guard:
            writer.interrupter.start(check, interrupts=False)  # Compiling can be slow.
            rewritten = self._pipeline.reservations.reserve(statement)
            writer.interrupter.finish()  # After an error, `check` also stops the statement.
        if rewritten is None:
            return None
        sql, (statement, reservation, explicit_table) = statement.sql, rewritten
        if reservation is not None:
            if self._is_too_long(statement):  # The rowids can make it much larger.
                self._pipeline.reservations.cancel(reservation)
                writer.statements.budget.require_no_limit()  # `replay_cost` didn't foresee this.
                return None
            self._reservations.append(reservation)

        self._clock_ms = max(self._clock_ms, writer.clock_ms, clock_ms)
        previous_rowid = self._last_rowid
        try:
            result = self._run(statement, self._clock_ms, seed, previous_rowid, check)
        except OverBudget:
            if reservation is not None:
                self._pipeline.reservations.cancel(self._reservations.pop())
            raise
        if self._open_attempt.aborted:
            return result
        self._last_rowid = self._open_attempt.counters.last_insert_rowid
        step = _Step(
            sql, statement, self._clock_ms, seed, _digest(result), self._tables(statement.sql),
            reservation, explicit_table, previous_rowid,
        )  # fmt: skip
        self._history.append(step)
        self._contest_rowids(step)
        self._size += _size_of(statement)
        if self._partial is not None:
            self._partial.add(step)
        if writer.rollback_loads_schema:
            writer.interrupter.is_overdue = None  # The statement can no longer be abandoned.
            return self.keep_lock(check) or result
        return result

    def validate(self, check: Check) -> Failed | None:
        """Check that the transaction's earlier statements still have the same results, replaying
        them if necessary.

        If a result has changed, roll the transaction back and return the conflict.
        """
        if self.keeps_lock:
            return None
        if failed := self._ensure_attempt(None, check):
            return failed
        # A repeated read can replace LIKE, and an eviction must be cheap.
        return self.keep_lock(check) if self._writer.rollback_loads_schema else None

    def change_settings(self, settings: Settings, check: Check) -> Failed | None:
        """Apply `settings` to subsequent statements.

        Changing the settings makes the transaction keep the write lock until it ends.
        """
        if self.aborted:
            return ABORTED
        if settings == self._settings and not self.keeps_lock:
            return None
        failed = self.keep_lock(check) or self._open_attempt.change_settings(settings, check)
        if failed is not None:
            self.roll_back()
        return failed

    def keep_lock(self, check: Check) -> Failed | None:
        """Validate the transaction, and keep the write lock until the transaction ends.

        Return an error if validation fails.
        """
        if self.keeps_lock:
            return None
        if failed := self._ensure_attempt(None, check):
            return failed
        self._open_attempt.keep_lock(check)
        self.keeps_lock = True
        self._history, self._reads = [], None
        self._stats.fallbacks += 1
        return None

    def commit(self, request: WriteRequest, *, clock_ms: int, check: Check) -> Executed | Failed:
        """Validate the transaction and return its log command, as `OpenTransaction.commit` does.

        Return an error if validation or the COMMIT fails.
        """
        if self.aborted:
            return ABORTED
        # `validate` could fall back, which is pointless for a transaction that is about to end.
        if not self.keeps_lock and (failed := self._ensure_attempt(None, check)):
            return failed
        command = self._open_attempt.commit(request, clock_ms=clock_ms, check=check)
        if isinstance(command, Executed):
            self._stats.commits += 1
            self._release_rowids()
        elif command.ended:
            self.roll_back()
        else:
            # A deferred foreign key is violated, and the transaction stays open. The history does
            # not record this error, so a later replay could not validate it.
            self.keep_lock(check)
        return command

    def roll_back(self) -> None:
        """Roll the transaction back. The caller need not hold the write lock."""
        self.aborted = True
        self._history, self._reads = [], None
        self._release_rowids()
        if self._attempt is not None:
            self._attempt.roll_back()

    def _contest_rowids(self, step: _Step) -> None:
        if step.explicit_table is not None:
            self._pipeline.reservations.contest([step.explicit_table], own=self._reservations)

    def _release_rowids(self) -> None:
        while self._reservations:
            self._pipeline.reservations.release(self._reservations.pop())

    # Choosing the statements to replay.

    def _tables(self, sql: str) -> Tables | None:
        compiled = self._pipeline.compiled(sql, self._settings)
        return None if compiled is None else compiled.tables

    def _dependencies(self, statement: Statement | Batch) -> list[_Step] | None:
        """Return the earlier writes that a statement could observe, directly or through other
        writes. Return None if the statement needs a complete attempt."""
        tables = self._tables(statement.sql)
        if tables is None or (
            tables.inserts and not self._pipeline.reservations.can_reserve(statement)
        ):
            return None
        needed, used = [], set(tables.used)
        for step in reversed(self._history):
            if step.tables is None:
                return None
            if not used.isdisjoint(step.tables.written):
                needed.append(step)
                used |= step.tables.used
        return needed[::-1]

    def _attempt_contains(self, steps: list[_Step] | None) -> bool:
        """Return whether an attempt is open and has run all of `steps`.

        If `steps` is None, return whether a complete attempt is open.
        """
        if self._attempt is None or self._attempt.aborted:
            return False
        return self._partial is None or (steps is not None and self._partial.issuperset(steps))

    def replay_cost(self, statement: Statement | None) -> ReplayCost:
        """Return the cost of the replays that `statement` needs. Pass None for COMMIT."""
        if self.keeps_lock:
            return ReplayCost.CHEAP
        steps = None
        if statement is not None and not self._is_too_long(statement):
            steps = self._dependencies(statement)
        if self._attempt_contains(steps):
            return ReplayCost.CHEAP
        replayed = [step.statement for step in (self._history if steps is None else steps)]
        if any(isinstance(each, Batch) for each in replayed):
            return ReplayCost.UNLIMITED
        texts = [each.sql for each in replayed]
        if steps is None and (stale := self._stale_reads):
            texts += [read.sql for read in stale.read_set]
        return cost_of(self._pipeline, texts, self._settings)

    @property
    def _stale_reads(self) -> ViewReads | None:
        """The reads from the read view, if a complete attempt has to repeat them."""
        return None if self._reads is None or self._reads.are_current else self._reads

    # Replaying.

    @property
    def _open_attempt(self) -> OpenTransaction:
        assert self._attempt is not None, "an attempt was started"
        return self._attempt

    def _ensure_attempt(self, steps: list[_Step] | None, check: Check) -> Failed | None:
        """Start a new attempt, unless the open attempt already contains `steps`.

        If `steps` is None, the attempt must be complete. If a result has changed or `check` has
        failed, roll the transaction back and return the error.
        """
        if self._attempt_contains(steps):
            return None
        failed = self._start_attempt(steps, check)
        if failed is None:
            return None
        self.roll_back()
        if interrupted := check():
            return interrupted if interrupted is ABANDONED else replace(interrupted, ended=True)
        self._stats.conflicts += 1
        return failed

    def _start_attempt(self, steps: list[_Step] | None, check: Check) -> Failed | None:
        writer = self._writer
        if writer.is_stopped:
            return DATABASE_RESTORED
        attempt = OpenTransaction(self._pipeline, self._settings, self._counters, is_evictable=True)
        self._attempt = attempt
        with writer.guard:
            ((version,),) = writer.statements.execute_internal("PRAGMA schema_version")
        if self._history and version != self._schema_version:
            return SCHEMA_CHANGED
        self._schema_version = version

        stale = self._stale_reads
        if steps is None and stale and (failed := self._repeat_reads(stale, check)):
            return failed
        is_complete = steps is None or (stale is None and len(steps) == len(self._history))
        self._partial = None if is_complete else set(steps or ())

        for step in self._history if steps is None else steps:
            self._stats.replayed_statements += 1
            if not self._replay(step, check):
                return conflict(step.sql)
        return None

    def _repeat_reads(self, reads: ViewReads, check: Check) -> Failed | None:
        """Repeat the earlier reads, and return the conflict if a result may have changed."""
        attempt = self._open_attempt
        changed = attempt.find_changed_read(
            reads.read_set, reads.newer_entries, clock_ms=self._clock_ms, seed=0, check=check
        )
        if changed is None and attempt.aborted:  # A query has run out of memory.
            changed = next(iter(reads.read_set))
        return None if changed is None else conflict(changed.sql)

    def _replay(self, step: _Step, check: Check) -> bool:
        """Execute a step again, and return whether it has the same result."""
        # INSERT OR REPLACE would report the same result after replacing another client's row.
        with self._writer.guard:
            if step.reservation and not self._pipeline.reservations.is_free(step.reservation):
                return False
        result = self._run(step.statement, step.clock_ms, step.seed, step.previous_rowid, check)
        self._contest_rowids(step)
        return not self._open_attempt.aborted and _digest(result) == step.digest

    def _run(
        self, statement: Statement | Batch, clock_ms: int, seed: int, last_rowid: int, check: Check
    ) -> Done | Failed:
        attempt = self._open_attempt
        if self._partial is not None:
            # Every result includes last_insert_rowid(), and a partial attempt may have skipped the
            # INSERT that set the value.
            attempt.counters = replace(attempt.counters, last_insert_rowid=last_rowid)
        return attempt.execute(statement, clock_ms=clock_ms, seed=seed, check=check)


def _digest(result: Done | Failed) -> bytes:
    """Return a digest of the parts of a result that the application can see.

    The number of rows that triggers and foreign keys changed is left out.
    """
    if isinstance(result, LargeResult):
        visible = encode((result.columns, result.digest))
    elif isinstance(result, Done):
        visible = encode((result.changes, result.last_insert_rowid, result.columns, result.rows))
    else:
        visible = encode(result)
    return blake2b(visible, digest_size=16).digest()


def _size_of(statement: Statement | Batch) -> int:
    """Estimate the memory that a statement occupies, including its decoded parameters."""
    rows = statement.many.rows if isinstance(statement, Batch) else [statement.parameters]
    objects = sum(1 + len(row or ()) for row in rows)
    return len(packed_form(statement)) + objects * OBJECT_BYTES
