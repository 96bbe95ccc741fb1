"""Executes writes on the leader before they are logged.

The leader executes each write in its open SQLite transaction, and then creates a command for the
log. The command contains the statements with their clock, seed and row digest. Other connections
don't see the write until SQLite commits, which happens only after Raft has committed the command. A
write that fails is rolled back, and its command contains only the error. A statement that times
out, fills the disk or crashes SQLite therefore never reaches a follower.

The open SQLite transaction acts as a cache of the effects of the commands in `Pipeline.executed`.
If the log commits exactly those commands, applying them is one COMMIT. In every other case the
transaction is rolled back (`unwind`), and the leader replays the committed entries like a follower.
This fallback handles a change of leadership, an entry between two executed commands, and errors
after which SQLite has rolled back the whole transaction.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, Protocol, TypeVar

import msgspec
from msgspec import Struct

from raftsql.engine.errors import MALFORMED, Diverged, OverBudget
from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.statements.headers import COMMAND, HEADER_BYTES, header_of
from raftsql.engine.statements.interrupt import ABANDONED, Check, no_limit
from raftsql.engine.statements.runner import COMMAND_ERRORS
from raftsql.engine.writes.chunks import RequestLog, needs_chunks
from raftsql.engine.writes.replay import replay
from raftsql.engine.writes.reservations import AutocommitWrite, RowidReservations
from raftsql.engine.writes.sessions import storable
from raftsql.engine.writes.writer import Writer
from raftsql.raft.messages import Entry
from raftsql.sql.commands import (
    PRAGMA_SETTINGS,
    USER_SHIFT,
    Batch,
    CommandKind,
    Counters,
    Done,
    Failed,
    LoggedRequest,
    Settings,
    Statement,
    Work,
    WriteBody,
    decode_statement,
    decode_write,
    encode,
    encode_command,
    texts_in,
)
from raftsql.sql.cost import MAX_CHEAP_BYTES, MAX_CHEAP_SECONDS, MAX_CHEAP_STATEMENTS

T = TypeVar("T")

MAX_REDONE_SECONDS: Final = 1.0
"""Maximum duration of the uncommitted work that a statement may roll back by exceeding its budget.
On top of more work, a statement that could exceed its budget runs in the writer thread."""

MAX_EXECUTED_BYTES: Final = 16 << 20
"""Maximum total size of the uncommitted commands and their results. Above it, new writes wait."""


class WriteRequest(Protocol):
    """The fields of a client's write or COMMIT that the engine uses."""

    work: Work
    body: bytes
    statement: Statement | Batch | None
    settings: Settings
    counters: Counters
    session: int
    sequence: int
    acknowledged: int


class Executed(Struct, eq=False):
    """A command that the leader has executed but not yet applied."""

    payload: bytes
    result: bytes
    weight: int | None
    """The total weight of the command's statements, or None if any statement is not cheap enough
    for the event loop (see `raftsql.sql.cost`)."""
    chunks: RequestLog | None = None
    """The statements of a large write, or None. The caller must propose the chunks before the
    command's payload."""


class PipelinedTransaction(Protocol):
    """An open interactive transaction, which runs after the executed commands and sees their
    changes."""

    logged: RequestLog
    is_evictable: bool

    @property
    def is_cheap(self) -> bool: ...

    def restore(self, check: Check) -> None:
        """Run the transaction's statements again after `Pipeline.unwind`."""

    def abort(self) -> None:
        """Fail the transaction's later statements, because the underlying data has changed."""

    def roll_back(self) -> None:
        """Undo the transaction's changes, and remove it from the pipeline."""


class Pipeline:
    """The leader's uncommitted work: executed commands, and at most one open transaction."""

    def __init__(self, writer: Writer) -> None:
        self.writer = writer
        self.executed: list[Executed] = []
        """The commands in the order in which they are proposed."""
        self.transaction: PipelinedTransaction | None = None
        self.is_open = False
        """Whether a SQLite transaction is open that contains `executed` and `transaction`."""
        self.reservations = RowidReservations(writer)
        self._executed_bytes = 0
        self.unwound_results: dict[int, bytes] = {}
        """The results of this leader's committed commands that have to be replayed, by log index.
        The log doesn't contain large results."""
        self._spent_seconds = 0.0
        """The time that was spent on the uncommitted work. A replay would take about as long."""

    @property
    def next_index(self) -> int:
        """The expected log index of the next command.

        If the command is logged at a different index, the leader has to replay the command.
        """
        return self.writer.applied.index + len(self.executed) + 1

    @property
    def has_room(self) -> bool:
        """Whether another write may execute before the earlier ones are applied."""
        return not self.executed or (self.is_open and not self.is_full)

    @property
    def is_full(self) -> bool:
        """Whether the executed commands must be applied before any further work."""
        return self.writer.must_commit or self._executed_bytes > MAX_EXECUTED_BYTES

    def spent(self, seconds: float) -> None:
        """Record the duration of a job that has just used the writer connection."""
        has_work = self.executed or self.transaction is not None
        self._spent_seconds = self._spent_seconds + seconds if has_work else 0.0

    # Executing.

    def within_budget(self, job: Callable[[], T], now_ms: Callable[[], int]) -> T | OverBudget:
        """Run a job, and abandon it as soon as one of its statements turns out not to be cheap.

        Interrupting a write rolls back the whole SQLite transaction. An abandoned job therefore
        unwinds the pipeline, and the caller must run the job again without a budget.
        """
        deadline_ms = now_ms() + MAX_CHEAP_SECONDS * 1000
        self.writer.interrupter.is_overdue = lambda: now_ms() > deadline_ms
        try:
            return job()
        except OverBudget:
            with self.writer.guard:
                self.writer.statements.abandon()
            self.unwind()
            return OverBudget()
        finally:
            self.writer.interrupter.is_overdue = None

    def execute(
        self, write: WriteRequest, *, clock_ms: int, seed: int, check: Check
    ) -> Executed | None:
        """Execute an autocommit write and return its command, which the caller must propose.

        Return None if `check` has reported that the client abandoned the write.
        """
        self.evict()
        assert self.transaction is None, "an interactive transaction holds the write lock"
        writer = self.writer
        clock_ms = max(clock_ms, writer.clock_ms)
        with writer.guard:
            self.open()
            if stored := self.session_result(write):
                return self.append(write, WriteBody([], result=stored), stored, clock_ms, 0)
            writer.start_write(write.settings)
            writer.pinned.set(clock_ms, seed)
            weight = self._request_weight(write)
            request = AutocommitWrite(write.work, write.body, write.statement)
            result, is_kept = self._run(request, write.counters, check, is_cheap=bool(weight))
            if result is ABANDONED:
                return None
            packed = encode(result)
            if not (is_kept and writer.statements.has_effect):
                if not self.executed:
                    self.open()  # There is nothing to replay, so later writes may join.
                return self.append(write, WriteBody([], storable(packed)), packed, clock_ms, weight)
            failed = isinstance(result, Failed)
            logged = writer.statements.logged(write.work, request.body, failed=failed)
            if needs_chunks(request.body):
                return self._append_large(write, logged, packed)
            body = WriteBody([logged], storable(packed), build=writer.build)
            return self.append(write, body, packed, clock_ms, weight)

    def _append_large(self, write: WriteRequest, logged: LoggedRequest, result: bytes) -> Executed:
        """Add the command of an autocommit write that is too large for one log entry."""
        assert not self.executed, "a large write is a batch of its own"
        chunks, clock_ms = RequestLog(self.writer.path.parent), logged.clock_ms
        if failed := chunks.append(logged):
            chunks.close()
            self.unwind()
            result = encode(failed)
            return self.append(write, WriteBody([], result), result, clock_ms, None)
        body = WriteBody([], storable(result), build=self.writer.build)
        return self.append(write, body, result, clock_ms, None, chunks)

    def _run(
        self, write: AutocommitWrite, counters: Counters, check: Check, *, is_cheap: bool
    ) -> tuple[Done | Failed, bool]:
        """Run a write. Return the write's result, and whether the write's changes were kept.

        A savepoint protects the earlier writes in case this write has to be undone. Cheap
        statements run without a savepoint, because a savepoint would double their cost. After the
        most common errors, SQLite rolls back a single statement automatically.
        """
        writer, statements = self.writer, self.writer.statements
        result: Done | Failed
        has_savepoint, is_undone = bool(self.executed) and not is_cheap, False
        if has_savepoint:
            statements.execute_internal("SAVEPOINT raftsql")
        writer.interrupter.start(check)
        try:
            if self.reservations.is_empty:
                result = statements.run(write.work, write.body, counters, write.statement)
            else:
                result = self.reservations.run(write, counters)
            keep = True
        except msgspec.MsgspecError:
            result, keep = MALFORMED, False
        except COMMAND_ERRORS as error:
            sql = "" if write.work is Work.SCRIPT else texts_in(write.work, write.body)[0][0]
            result = statements.failure(error, sql)
            keep = write.work is Work.EXECUTE and statements.may_keep_rows(error, sql)
            is_undone = is_cheap and not keep and statements.was_undone(error)
        interrupted = writer.interrupter.finish()
        keep = keep and writer.connection.in_transaction
        failed = interrupted
        if keep and failed is None:
            failed = statements.deferred_key_error() or statements.commit_error(check)
        if failed is not None:
            result, keep = failed, False
        if writer.must_roll_back or not (
            keep or is_undone or (has_savepoint and self._can_use_savepoint(result))
        ):
            self.unwind()
        elif has_savepoint:
            if not keep:
                statements.execute_internal("ROLLBACK TO raftsql")
            statements.execute_internal("RELEASE raftsql")
        return result, keep

    def _can_use_savepoint(self, result: Done | Failed) -> bool:
        """Return whether ROLLBACK TO is enough to undo the write that has just failed."""
        assert isinstance(result, Failed), "only a failed write is undone"
        statements = self.writer.statements
        statements.state.after_undo()
        # Only the end of a transaction resets the schema and the state of virtual tables.
        return not statements.state.needs_reload

    def session_result(self, write: WriteRequest) -> bytes | None:
        """Return the result of a write that must not execute, or None for a new write.

        A write must not execute if its session rejects the write, or if the write is a retry. A
        retry is detected even if the original command has been executed but not yet committed.
        """
        if not write.session:
            return None
        return self.writer.sessions.lookup(write.session, write.sequence, write.acknowledged)

    def append(
        self,
        write: WriteRequest,
        body: WriteBody,
        result: bytes,
        clock_ms: int,
        weight: int | None,
        chunks: RequestLog | None = None,
    ) -> Executed:
        """Create the command for a finished write, add it to `executed`, and return it.

        For a large write, the statements are in `chunks` instead of `body`. No other write may then
        execute until the command is applied.
        """
        writer, index = self.writer, self.next_index
        session, sequence, acknowledged = write.session, write.sequence, write.acknowledged
        if chunks is None:
            kind, packed = CommandKind.WRITE, encode(body)
        else:
            kind, packed = CommandKind.CHUNKED_WRITE, encode(chunks.final_body(body))
            index += chunks.chunk_count
        payload = encode_command(
            kind, packed, clock_ms=clock_ms, seed=0, settings=write.settings,
            session=session, sequence=sequence, acknowledged=acknowledged,
        )  # fmt: skip
        if self.is_open:
            writer.advance_clock(clock_ms)
            if writer.recorder is not None:
                writer.recorder.set_index(index)
            if session and (body.requests or self.session_result(write) is None):
                writer.sessions.record(index, session, sequence, acknowledged, body.result)
        earlier_bytes = self._executed_bytes if self.executed else 0
        self._executed_bytes = earlier_bytes + len(payload) + len(result)
        self.executed.append(Executed(payload, result, weight, chunks))
        return self.executed[-1]

    def open(self, check: Check = no_limit) -> None:
        """Begin a SQLite transaction if needed, and replay the work that `unwind` rolled back.

        `check` limits the replay of the open transaction, which is aborted if it is interrupted.
        """
        if self.is_open:
            return
        writer = self.writer
        writer.begin()
        for index, command in enumerate(self.executed, writer.applied.index + 1):
            body = decode_write(memoryview(command.payload)[HEADER_BYTES:])
            replay(writer, index, header_of(command.payload), body)
        if self.transaction is not None:
            try:
                self.transaction.restore(check)
            except Diverged:  # Nothing was logged, so only the transaction has to fail.
                writer.roll_back()
                self.discard(len(self.executed))
                self.open()
        self.is_open = True

    # Committing and rolling back.

    def commit(self, entries: Sequence[Entry]) -> list[bytes]:
        """If `entries` starts with the executed commands, commit and return their results.

        Otherwise, roll back SQLite's transaction and return an empty list. The caller must then
        replay the entries.
        """
        self.evict()
        if not self._holds(entries):
            self.unwind()
            self._forget(entries)
            return []
        self.writer.commit(entries[len(self.executed) - 1])
        executed, self.executed, self.is_open = self.executed, [], False
        return [command.result for command in executed]

    def _holds(self, entries: Sequence[Entry]) -> bool:
        """Return whether the open SQLite transaction contains the effects of the first few
        `entries`, and nothing else."""
        executed, transaction = self.executed, self.transaction
        if not self.is_open:
            return False
        if transaction is not None and transaction.logged and not transaction.is_evictable:
            return False
        return 0 < len(executed) <= len(entries) and all(
            entry.payload == command.payload
            for entry, command in zip(entries, executed, strict=False)
        )

    def _forget(self, entries: Sequence[Entry]) -> None:
        """Remove the commands in `entries` from the front of `executed`.

        If an entry contains any other command, discard all uncommitted work.
        """
        for entry in entries if self.executed or self.transaction else ():
            if entry.kind != COMMAND:
                continue
            if not self.executed or entry.payload != self.executed[0].payload:
                self.discard()
                return
            self.unwound_results[entry.index] = self.executed.pop(0).result

    def evict(self) -> None:
        """Roll back the open transaction if it is a concurrent transaction that may be evicted.

        See `concurrent.py`.
        """
        if self.transaction is not None and self.transaction.is_evictable:
            self.transaction.roll_back()

    def unwind(self) -> None:
        """Roll back the SQLite transaction, but keep the commands for `open` to replay.

        An evictable transaction is aborted instead. The owning `ConcurrentTransaction` has a record
        of the statements, and starts a new attempt when necessary.
        """
        if self.transaction is not None and self.transaction.is_evictable:
            self.transaction.abort()
            self.transaction = None
        if self.is_open:
            self.is_open = False
            with self.writer.guard:
                self.writer.roll_back()

    def withdraw(self, command: Executed) -> None:
        """Drop a command that was not proposed and all later work, unless that has been done."""
        if command in self.executed:
            self.discard(self.executed.index(command))

    def discard(self, first: int = 0) -> None:
        """Roll back the open transaction, and drop the commands in `executed[first:]`."""
        self.unwind()
        del self.executed[first:]
        if self.transaction is not None:
            self.transaction.abort()
            self.transaction = None

    # The event loop calls the following methods to decide whether a job needs the writer thread.
    # Their results may be out of date while that thread is busy. That is harmless, because every
    # job is then queued for the thread anyway.

    @property
    def is_cheap(self) -> bool:
        """Whether the uncommitted work may be committed, undone or replayed in the event loop."""
        if self.writer.rollback_loads_schema:
            return False
        if self._spent_seconds > MAX_CHEAP_SECONDS:
            return False
        weight = size = 0
        for command in self.executed:
            if command.weight is None:
                return False
            weight += command.weight
            size += len(command.payload)
        transaction = self.transaction
        if transaction is not None and not transaction.is_cheap:
            return False
        return weight <= MAX_CHEAP_STATEMENTS and size <= MAX_CHEAP_BYTES

    @property
    def can_redo(self) -> bool:
        """Whether the uncommitted work may be put at risk in `within_budget`."""
        return self._spent_seconds <= MAX_REDONE_SECONDS and not self.writer.rollback_loads_schema

    @property
    def redo_ms(self) -> int:
        """The expected duration of the replay after a job has exceeded its budget."""
        return int(1000 * min(self._spent_seconds, MAX_REDONE_SECONDS))

    def fits_budget(self, sql: str, settings: int) -> bool:
        """Return whether a cheap statement is certain to stay within its budget on its own."""
        compiled = self.writer.statements.compiler.cache.get(sql)
        if compiled is None or settings >> USER_SHIFT not in compiled.allowed_users:
            return False  # The statement would be compiled again.
        return compiled.is_cheap and not compiled.needs_budget and self.reservations.is_empty

    def is_cheap_request(self, write: WriteRequest) -> bool:
        """Return whether a request is one cheap statement."""
        return self._request_weight(write) is not None

    def _request_weight(self, write: WriteRequest) -> int | None:
        if write.work is not Work.EXECUTE or len(write.body) > MAX_CHEAP_BYTES:
            return None
        try:
            statement = write.statement or decode_statement(write.body)
        except msgspec.MsgspecError:
            return None
        return self.weight(statement.sql, write.settings)

    def is_cheap_statement(self, sql: str, settings: int) -> bool:
        """Return whether an earlier run with the same `settings` has shown `sql` to be cheap."""
        return self.weight(sql, settings) is not None

    def weight(self, sql: str, settings: int) -> int | None:
        """Return the weight of a cheap statement, or None if it is not known to be cheap."""
        compiled = self.compiled(sql, settings)
        return compiled.weight if compiled is not None and compiled.is_cheap else None

    def compiled(self, sql: str, settings: int) -> CompiledStatement | None:
        """Return the cached properties of a statement, if it has run with the same settings.

        The properties of an INSERT may come from its rewritten form (see `reservations.py`). Both
        forms have the same cost and use the same tables.
        """
        current = self.writer.settings
        if settings != current and (settings ^ current) & PRAGMA_SETTINGS:
            return None
        cache = self.writer.statements.compiler.cache
        compiled = cache.get(sql)
        if compiled is not None and compiled.is_examined:
            return compiled
        rewritten = self.reservations.rewritten_sql(sql)
        return compiled if rewritten is None else cache.get(rewritten, compiled)

    def commits_cheaply(self, entries: Sequence[Entry]) -> bool:
        """Return whether applying `entries` only requires a COMMIT of cheap statements."""
        recorder = self.writer.recorder
        if recorder is not None and not recorder.saves_cheaply(self.writer.clock_ms):
            return False
        return len(entries) == len(self.executed) and self._holds(entries) and self.is_cheap
