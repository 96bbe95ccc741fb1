"""Interactive transactions: real on the leader, replayed on the followers.

The leader runs a client's statements in SQLite as they arrive. Together they become the body of one
command. When that command is committed, the leader commits the open SQLite transaction as the
application of its entry; the other nodes replay the statements and compare the results.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from shutil import disk_usage
from typing import Final

import apsw
import msgspec

from raftsql.engine.answers import (
    COMPARED_UNITS_MAX,
    Answer,
    Answers,
    changed_answer,
    size_of,
    tables_written,
)
from raftsql.engine.connection import ENDLESS, NO_LIMIT
from raftsql.engine.errors import BudgetExceeded, Diverged
from raftsql.engine.headers import COMMAND, MEMBERSHIP, Header, header_of
from raftsql.engine.statements import COMMAND_ERRORS
from raftsql.engine.writer import Writer
from raftsql.raft.messages import Entry
from raftsql.sql.commands import (
    ZERO_COUNTERS,
    Batch,
    Counters,
    Done,
    Failed,
    LoggedStatement,
    Refusal,
    Settings,
    Statement,
    TransactionBody,
    decode_many,
    encode,
)

LOGGED_MAX: Final = 100_000
"""Statements in one transaction, which are kept in memory and become one entry. A statement for
many rows of parameters counts once."""

LONG_UNITS: Final = 20
"""A statement that takes more makes its transaction too long to replay within milliseconds."""

ABORTED: Final = Failed(
    Refusal.SQL,
    apsw.SQLITE_ABORT_ROLLBACK,
    "an error has ended this transaction; nothing of it happened. ROLLBACK, then begin anew",
    ended=True,
)

TOO_LONG: Final = Failed(
    Refusal.SQL,
    apsw.SQLITE_TOOBIG,
    f"a transaction holds at most {LOGGED_MAX} statements: COMMIT what is done and go on in"
    " another, or send rows of one statement together (executemany), which counts once"
    " for many rows",
)

DONE: Final = encode(Done(-1, 0))
"""The answer of COMMIT, and of any command that counts no rows, as in Python's sqlite3."""

Apply = Callable[[Sequence[Entry]], list[bytes | None]]


class OpenTransaction:
    """A transaction from its BEGIN to its COMMIT or ROLLBACK."""

    def __init__(self, pipeline: Pipeline, settings: Settings, counters: Counters) -> None:
        self._pipeline = pipeline
        self._writer = writer = pipeline.writer
        self.logged: list[LoggedStatement] = []
        """Those that its command repeats."""
        self.size = 0
        """About the bytes of their texts and parameters."""
        self._clock_ms = writer.clock_ms
        self.settings = int(settings)
        self.counters = counters
        self._uses_counters = False
        """Whether a statement may have read `past`, so that the command has to contain it."""
        self.is_long = False
        """Whether a statement exceeded its caller's budget, or LONG_UNITS."""
        self.aborted = False
        """Whether an error has ended it, so that only `roll_back` is possible."""
        self.is_open = True
        self.is_proposed = False
        """Whether its command is in the log, so that no statement can be added."""
        self.index = 0
        """The log index of its command, once sealed."""
        self._header: Header | None = None
        self.is_recorded = False
        """Whether its answer is recorded in its session, in the open SQLite transaction."""
        self._moves_savepoints = False
        with self._writer.guard:
            pipeline.join(self)

    @property
    def is_quick(self) -> bool:
        """Whether it can continue without a long replay."""
        return not self._pipeline.torn or self._pipeline.is_quick

    def can_log(self, count: int) -> bool:
        return len(self.logged) + count <= LOGGED_MAX

    def execute(
        self,
        statement: Statement | Batch,
        *,
        clock_ms: int,
        seed: int,
        step_limit: int,
        budget: int | None = None,
        cancelled: Callable[[], bool] | None = None,
    ) -> Done | Failed:
        """Run one statement now. After an error the transaction stays open where SQLite keeps it
        open, with the rows of a batch before the failed one.

        BudgetExceeded is raised beyond `budget` units, or once it is `unwanted`. The statement was
        undone then, and may run again with a larger budget.
        """
        assert self.is_open, "the transaction has ended"
        assert not self.is_proposed, "its command is in the log"
        if self.aborted:
            return ABORTED
        if len(self.logged) >= LOGGED_MAX:
            return TOO_LONG
        self._clock_ms = max(self._clock_ms, clock_ms)
        steps = self._writer.steps
        with self._writer.guard:
            if self._pipeline.torn:
                self._mend(budget)
            steps.budget, steps.cancelled = NO_LIMIT if budget is None else budget, cancelled
            try:
                return self._execute(statement, seed, step_limit)
            except BudgetExceeded:
                self.is_long = True
                # SQLite rolls back the whole transaction if it interrupts a write: `_mend` then
                # replays it when there is time. A batch is always undone as a whole.
                if isinstance(statement, Batch) or not self._writer.connection.in_transaction:
                    self._pipeline.unwind()
                raise
            finally:
                steps.budget, steps.cancelled = NO_LIMIT, None

    def changed_answer(
        self,
        answers: Answers,
        entries: Sequence[Entry] | None,
        *,
        clock_ms: int,
        seed: int,
        budget: int | None = None,
        cancelled: Callable[[], bool] | None = None,
    ) -> Answer | None:
        """Return the first answer that these entries may have changed, or None if all still hold.
        None for `entries` stands for more than can be examined. BudgetExceeded as in `execute`."""
        writer, steps = self._writer, self._writer.steps
        with self._writer.guard:
            if self._pipeline.torn:
                self._mend(budget)
            steps.budget, steps.cancelled = NO_LIMIT if budget is None else budget, cancelled
            writer.pinned.set(max(self._clock_ms, clock_ms), seed)
            steps.start(COMPARED_UNITS_MAX)
            plans = writer.statements.cache
            written = None if entries is None else tables_written(entries, plans, self.settings)
            try:
                return changed_answer(writer.statements, answers, written)
            finally:
                steps.budget, steps.cancelled = NO_LIMIT, None

    def _mend(self, budget: int | None) -> None:
        """Replay the transaction, which was rolled back; BudgetExceeded if that may be long."""
        if budget is not None and not self._pipeline.is_quick:
            raise BudgetExceeded
        self._pipeline.mend()

    def _execute(self, statement: Statement | Batch, seed: int, step_limit: int) -> Done | Failed:
        writer, statements = self._writer, self._writer.statements
        writer.pinned.set(self._clock_ms, seed)
        writer.steps.start(step_limit, is_exact=True)
        before, total = writer.connection.total_changes(), statements.total
        answer: Done | Failed
        try:
            answer, is_logged = statements.in_transaction(statement)
            if writer.steps.budget < 0:
                writer.roll_back()
                raise BudgetExceeded  # A virtual table has ignored the interrupt.
            if answer.changes >= 0:
                latest = writer.connection.changes()
                counted = statements.counted_since(total, answer.changes, latest)
                answer = msgspec.structs.replace(answer, counted=counted) if counted else answer
        except COMMAND_ERRORS as error:
            answer, is_logged = self._failure(error, statement), not writer.steps.exhausted
        self.is_long = self.is_long or writer.steps.used > LONG_UNITS
        self._moves_savepoints |= writer.authorizer.moves_savepoints
        self._uses_counters |= statements.counters_read or bool(statements.schema.virtual)
        if is_logged and not self.aborted:
            changes = statements.changed_since(before)
            self._note(statement, seed, changes, failed=isinstance(answer, Failed))
        return answer

    def _failure(self, error: Exception, statement: Statement | Batch) -> Failed:
        writer = self._writer
        interrupted = isinstance(error, apsw.InterruptError) or writer.steps.exhausted
        if interrupted and writer.statements.may_leave_rows(error, statement.sql):
            writer.roll_back()  # As SQLite does, unless it was a function that took too long.
        failed = writer.statements.failure(error, statement.sql)
        if isinstance(statement, Batch):
            failed = msgspec.structs.replace(failed, row=writer.statements.failed_row)
        if writer.statements.must_undo(error) or not writer.connection.in_transaction:
            self._abort()
        elif writer.steps.exhausted and writer.statements.unflushed:
            self._abort()  # It may have written before it stopped, and no node can repeat that.
        writer.statements.after_undo()
        return msgspec.structs.replace(failed, ended=self.aborted)

    def _abort(self) -> None:
        self.aborted = True
        self._pipeline.unwind()

    def _note(self, statement: Statement | Batch, seed: int, changes: int, *, failed: bool) -> None:
        if isinstance(statement, Batch):
            sql, parameters, many = "", None, statement.body
            self.size += len(many)
        else:
            sql, parameters, many = statement.sql, statement.parameters, b""
            self.size += size_of(sql, parameters)
        self.logged.append(
            LoggedStatement(sql, parameters, self._clock_ms, seed, changes, failed, many)
        )

    def body(self) -> TransactionBody:
        return TransactionBody(self.logged, self.counters if self._uses_counters else None)

    def commit_error(self, *, budget: int | None = None) -> Failed | None:
        """Return the error that COMMIT would have now; call it right before proposing."""
        assert self.is_open, "the transaction has ended"
        assert not self.is_proposed, "its command is in the log"
        if self.aborted:
            return ABORTED
        with self._writer.guard:
            if self._pipeline.torn:
                self._mend(budget)
            return self._writer.statements.deferred_key_error() or self._unwritable()

    def _unwritable(self) -> Failed | None:
        """Return the error of a full-text table that can't write its pending rows: in the log, such
        a COMMIT would stop every node."""
        statements = self._writer.statements
        gathering = statements.unflushed
        try:
            statements.flush()
        except COMMAND_ERRORS as error:
            failed = statements.failure(error, "COMMIT")
            self._abort()
            return failed
        statements.unflushed = gathering  # `seal` allows no other transaction on top of it.
        return None

    def proposed(self, index: int, payload: bytes) -> bool:
        """Record the log index of its command. Return whether another transaction may begin on top.

        It may not after a change of the schema or of full-text tables, since other nodes commit in
        between and see another state; nor if the session may refuse the command, or if a replay
        would be long.
        """
        self.is_proposed, self.index = True, index
        self._header = header_of(payload)
        pipeline, writer = self._pipeline, self._writer
        if writer.recorder is not None:
            writer.recorder.name(index)
        if pipeline.torn or not pipeline.is_quick or self._moves_savepoints:
            return False
        if writer.statements.schema_changed or writer.statements.unflushed:
            return False
        self.is_recorded = self._note_new()
        return self.is_recorded

    def _note_new(self) -> bool:
        """Record the answer in the session; false if the session refuses the command."""
        header = self._header
        assert header is not None, "it was sealed"
        if header.session and (
            self._writer.sessions.lookup(header.session, header.sequence, header.acknowledged)
            is not None
        ):
            return False
        self.note()
        return True

    def note(self) -> None:
        """Advance the log's clock, and record the answer in the session."""
        header = self._header
        assert header is not None, "what is noted was sealed"
        self._writer.advance_clock(max(header.clock_ms, self._clock_ms))
        if header.session:
            self._writer.sessions.record(
                self.index,
                header.session,
                header.sequence,
                header.acknowledged,
                DONE,
            )

    def roll_back(self) -> None:
        if not self.is_open:
            return
        self.is_open = False
        if self not in self._pipeline.members:
            return  # `unwind` has left it to the log.
        with self._writer.guard:
            self._pipeline.leave(self)

    def commit(self, entries: Sequence[Entry]) -> list[bytes | None]:
        """Commit it, and those it has begun on top of, as the application of their entries.

        Its own entry is the last. No other transaction may have begun on top, and the other entries
        must not be commands.
        """
        pipeline, writer, entry = self._pipeline, self._writer, entries[-1]
        assert self.is_proposed, "only what was sealed can be committed"
        assert pipeline.members[-1] is self, "others have begun upon it"
        assert entry.index == self.index, "the entry is another command's"
        if pipeline.torn or not (self.is_recorded or self._note_new()):
            # The session refuses the command (a retry, or an unknown session), or an unwind has
            # undone the statements: do here what other nodes do with the entries.
            with self._writer.guard:
                pipeline.unwind(self.index)
            return pipeline.apply(entries)
        with self._writer.guard:
            answers = self._take(entries)
            writer.authorizer.savepoints = False
            writer.commit(entry)
        for member in pipeline.members:
            member.is_open = False
        pipeline.clear()
        return answers

    def _take(self, entries: Sequence[Entry]) -> list[bytes | None]:
        """The answers of these entries; what is no command is done now."""
        commands = [entry.index for entry in entries if entry.kind == COMMAND]
        assert commands == [member.index for member in self._pipeline.members], (
            "another command can't be applied beside an open transaction"
        )
        for entry in entries:
            if entry.kind == MEMBERSHIP:
                self._writer.take_membership(entry.payload)
        return [DONE if entry.kind == COMMAND else None for entry in entries]


# Transactions on top of each other. A sealed transaction waits for the quorum, which takes longer
# than most of what clients do, so the next one begins on top of it. All of them share SQLite's open
# transaction, and each keeps its statements in memory. SQLite commits them together (`commit`) once
# the log has committed all. If the first ones have to be applied earlier, the SQLite transaction is
# rolled back (`unwind`), their entries are applied as on any node, and the rest is replayed
# (`mend`). Results that clients have seen stay true, since the rows below are the same as before.

QUICK_STEPS: Final = 64
"""Statements of a chain that can be replayed within milliseconds, if none of them was long."""

QUICK_BYTES: Final = 1 << 20
"""The same limit for their texts and parameters."""


class Pipeline:
    """The open transactions of one writer, oldest first.

    All but the newest are sealed.
    """

    def __init__(self, writer: Writer, apply: Apply) -> None:
        self.writer = writer
        self.apply = apply
        self.members: list[OpenTransaction] = []
        self.torn = False
        """Whether SQLite's transaction was rolled back and has to be replayed."""

    @property
    def is_quick(self) -> bool:
        """Whether it can be replayed within milliseconds."""
        steps = size = 0
        for member in self.members:
            steps += len(member.logged)
            size += member.size
            if member.is_long:
                return False
        return steps <= QUICK_STEPS and size <= QUICK_BYTES

    def join(self, transaction: OpenTransaction) -> None:
        """Begin a transaction on top of the others."""
        if not self.members:
            self.writer.begin(transaction.settings)
            self._bound_growth()
        else:
            assert self.members[-1].is_proposed, "only what can't change any more is built upon"
            assert transaction.settings == self.members[-1].settings, "settings hold for all"
        if not self.torn:
            self._start(transaction)
        self.members.append(transaction)

    def _bound_growth(self) -> None:
        """Let the open transactions take half of the disk's free room, in WAL and database. Other
        nodes do what this one did, so they need no limit."""
        writer = self.writer
        writer.steps.offset_max = writer.wal_bytes + disk_usage(writer.path.parent).free // 4

    def _start(self, transaction: OpenTransaction) -> None:
        self.writer.pinned.index = transaction.index
        self.writer.statements.reset_counters(transaction.counters)
        self.writer.authorizer.savepoints = True

    def mend(self) -> None:
        """Replay SQLite's transaction, which was rolled back, as the other nodes will."""
        writer = self.writer
        writer.begin(self.members[0].settings)
        clock_ms = writer.clock_ms
        writer.steps.start(ENDLESS)
        for member in self.members:
            self._start(member)
            for number, step in enumerate(member.body().steps, start=1):
                replay_statement(writer, number, step)
            if member.is_proposed:
                writer.statements.deferred_key_error()  # Resets the count of open keys.
            if member.is_recorded:
                member.note()
                clock_ms = writer.clock_ms
        self._bound_growth()
        writer.clock_ms = clock_ms  # It moves when a transaction is sealed, and not before.
        self.torn = False

    def unwind(self, upto: int = 0) -> None:
        """Roll back SQLite's transaction; the log applies the members up to that entry."""
        self.writer.authorizer.savepoints = False
        self.writer.rollback_batch()
        self.members = [m for m in self.members if not m.is_proposed or m.index > upto]
        self.torn = bool(self.members)

    def leave(self, transaction: OpenTransaction) -> None:
        self.writer.authorizer.savepoints = False
        self.members.remove(transaction)
        if transaction.logged or transaction.is_proposed or not self.members:
            self.writer.rollback_batch()
            self.torn = bool(self.members)

    def clear(self) -> None:
        """Remove all transactions, after a commit or before the database is closed."""
        self.writer.authorizer.savepoints = False
        self.members.clear()
        self.torn = False


# The replay of a transaction from the log. Each statement runs under its own clock and seed, and
# its changes are compared with those on the leader. A difference means that the rows of the nodes
# differ: this node stops.


OVERRULED: Final = encode(
    Failed(
        Refusal.SQL,
        apsw.SQLITE_ABORT,
        "the transaction was undone: its leader had other rows than the majority of the nodes",
    )
)


def replay(
    writer: Writer, body: TransactionBody, settings: int, *, overruled: bool = False
) -> bytes:
    """Run the statements of a transaction in the open SQLite transaction.

    Those of an `overruled` one, whose leader had other rows than the majority of the nodes, do what
    they do on the majority's, and nothing if that can't be committed.
    """
    statements = writer.statements
    statements.reset_counters(body.counters or ZERO_COUNTERS)
    writer.authorizer.savepoints = True
    writer.steps.start(ENDLESS)  # The leader has shown that it ends.
    try:
        for number, step in enumerate(body.steps, start=1):
            try:
                replay_statement(writer, number, step)
            except Diverged:
                if not overruled:
                    raise
                if not writer.connection.in_transaction:
                    break
    finally:
        writer.authorizer.savepoints = False
    if writer.connection.in_transaction and statements.deferred_key_error() is None:
        return DONE
    if not overruled:
        raise Diverged("a transaction that was committed leaves a foreign key open here")
    writer.roll_back()
    writer.begin(settings)
    return OVERRULED


def replay_statement(writer: Writer, number: int, step: LoggedStatement) -> None:
    """Run one statement again; Diverged if its changes differ from the leader's."""
    connection, statements = writer.connection, writer.statements
    writer.advance_clock(step.clock_ms)
    writer.pinned.set(step.clock_ms, step.seed)
    before = connection.total_changes()
    statement = Batch(decode_many(step.many), step.many) if step.many else step
    failed = False
    try:
        statements.in_transaction(statement)
    except COMMAND_ERRORS as error:
        statements.failure(error, step.sql)
        statements.after_undo()
        failed = True
    changes = statements.changed_since(before)
    if (changes, failed) != (step.changes, step.failed) or not connection.in_transaction:
        raise Diverged(
            f"statement {number} of a transaction changed {changes} rows (failed: {failed}),"
            f" but {step.changes} (failed: {step.failed}) on the leader: {statement.sql[:200]}"
        )
