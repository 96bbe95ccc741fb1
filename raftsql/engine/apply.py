"""The state machine: applies the entries of the log to SQLite, each command once.

`apply` puts as many commands as possible into one SQLite transaction, with the log position and the
answers of sessions. Commands in one transaction must not affect each other:

* A failed statement undoes itself. A command of several statements, or one that may leave a
  deferred foreign key open, gets a savepoint.
* A command that would end the shared transaction (OR ROLLBACK, RAISE(ROLLBACK), the step limit)
  raises `NeedsOwnTransaction`. The batch is rolled back, the commands before it are applied again,
  and then it is applied alone.
* VACUUM, transactions, sessions, other settings and changes of the schema end a batch.

An error that may concern this node alone stops the machine, and nothing of the batch is committed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import apsw
import msgspec

from raftsql.engine import connection, system_tables
from raftsql.engine.errors import (
    STEP_LIMIT_EXCEEDED,
    BudgetExceeded,
    DatabaseDamaged,
    Diverged,
    MachineStopped,
    NeedsOwnTransaction,
    stop_for,
)
from raftsql.engine.headers import (
    COMMAND,
    EXECUTE,
    HEADER_BYTES,
    MANY,
    MEMBERSHIP,
    WITH_COUNTERS,
    Header,
    decode_pair,
    header_of,
    kind_of,
    settings_of,
)
from raftsql.engine.sessions import CROWDED_BYTES, FRESH_BYTES_MAX, OUTSTANDING_MAX
from raftsql.engine.snapshot import check_all_pages, check_last_page
from raftsql.engine.statements import COMMAND_ERRORS, leading_word
from raftsql.engine.transaction import DONE, OpenTransaction, Pipeline, replay
from raftsql.engine.writer import Writer
from raftsql.raft.messages import Entry
from raftsql.sql.access import ChangeRefused, decode_change
from raftsql.sql.commands import (
    HEADER,
    USER_SHIFT,
    VERSION,
    ZERO_COUNTERS,
    CommandKind,
    Counters,
    Done,
    Failed,
    Parameters,
    Refusal,
    Settings,
    decode_many,
    decode_number,
    decode_open_session,
    decode_script,
    decode_transaction,
    encode,
    split_counters,
)

TOGETHER: Final = 2_000
"""Entries that share one transaction at most. A session keeps the answers of all of them until it
ends, and looks through them where they are many."""

WRITTEN_MAX: Final = 16 * 1024 * 1024
"""After so many bytes a transaction takes no more commands."""


class StateMachine(Writer):
    """One database, and the position up to which the log is applied to it."""

    def __init__(self, path: Path, vfs: str) -> None:
        super().__init__(path, vfs)
        self.pipeline = Pipeline(self, self.apply)

    @classmethod
    def open(cls, path: Path, *, vfs: str = "") -> StateMachine:
        """Open or create the database. `vfs` names the VFS beneath, for faulty disks in tests."""
        check_last_page(path)
        try:
            machine = cls(path, vfs)
        except apsw.Error as error:
            raise stop_for(path, error) from error
        except system_tables.FormatUnknown as error:
            raise MachineStopped(f"the database {path} can't be opened: {error}") from error
        try:
            check_all_pages(machine.connection, path)
        except DatabaseDamaged:
            machine.close()
            raise
        return machine

    def owner(self, session: int) -> int | None:
        """Return the number of a session's user (0: no user), or None for an unknown session."""
        client = self.sessions.clients.get(session)
        return None if client is None else client.owner

    @property
    def running(self) -> tuple[int, int, int]:
        """The entry whose command runs, the seed of its statement, and the units of steps that it
        has taken; -1 without a limit. Any thread may ask."""
        pinned, steps = self.pinned, self.steps
        return pinned.index, pinned.seed, steps.used if steps.limit < connection.ENDLESS else -1

    @property
    def in_transaction(self) -> bool:
        """Whether SQLite's transaction is open for interactive transactions."""
        return bool(self.pipeline.members) and not self.pipeline.torn

    @property
    def newest_change(self) -> int:
        """The index of the newest entry whose changes are kept; 0 while none are recorded."""
        return 0 if self.recorder is None else self.recorder.newest

    def close(self) -> None:
        """Close the database without a checkpoint; the open transaction is rolled back."""
        self.pipeline.clear()
        super().close()

    def apply(
        self,
        entries: Sequence[Entry],
        *,
        budget: int | None = None,
        verify: Callable[[Entry], None] = lambda entry: None,
    ) -> list[bytes | None]:
        """Apply entries in order and return the packed answer of each command.

        Other kinds of entries, and those at or below `applied`, have None. Fewer answers than
        entries mean that a RESTORE is next: the file that takes the database's place brings its
        position along. `verify` is called when the database stands at a VERIFY. Work beyond
        `budget` units, as a VERIFY is, raises BudgetExceeded with the answers so far; apply the
        rest with a larger budget.
        """
        assert not self.in_transaction, "entries can't be applied beside an open transaction"
        answers: list[bytes | None] = []
        steps = self.steps
        with self.guard:
            steps.budget = connection.NO_LIMIT if budget is None else budget
            try:
                self._apply(entries, answers, verify)
            except BudgetExceeded:
                self.rollback_batch()
                applied = self.applied.index + 1 - entries[0].index
                raise BudgetExceeded(answers[:applied]) from None
            finally:
                steps.budget = connection.NO_LIMIT
        return answers

    def interrupt(self) -> None:
        """Stop `apply` in another thread with BudgetExceeded, because the node shuts down.

        The rest is applied after the next start.
        """
        self.steps.interrupted = True

    def _apply(
        self,
        entries: Sequence[Entry],
        answers: list[bytes | None],
        verify: Callable[[Entry], None],
    ) -> None:
        for entry in entries:
            if entry.index > self.applied.index:
                break
            answers.append(None)
        while len(answers) < len(entries):
            entry = entries[len(answers)]
            is_shared = entry.kind != COMMAND or entry.payload[1] <= WITH_COUNTERS
            stop = min(len(entries), len(answers) + TOGETHER)
            if is_shared and self._batch(entries, stop, answers):
                continue
            kind = kind_of(entry.payload)
            if kind is CommandKind.RESTORE:
                break
            if kind is CommandKind.VERIFY:
                self.steps.hurry()
            self._follows(entry)
            answers.append(apply_alone(self, entry))
            if kind is CommandKind.VERIFY:
                verify(entry)

    def _follows(self, entry: Entry) -> None:
        last = self.applied.index
        assert entry.index == last + 1, f"entry {entry.index} can't follow {last}"

    def _batch(self, entries: Sequence[Entry], stop: int, answers: list[bytes | None]) -> bool:
        """Apply entries from the first unanswered one in one transaction, as far as they share.
        Return False if not even the first one does: it is a VACUUM."""
        start = len(answers)
        # Those of the first command hold for the whole batch.
        first = next((e.payload for e in entries[start:stop] if e.kind == COMMAND), None)
        settings = self.settings if first is None else settings_of(first)
        self.begin(settings)
        try:
            self._run(entries, stop, settings, answers)
        except NeedsOwnTransaction as news:
            culprit = len(answers)
            self.rollback_batch()
            del answers[start:]
            if culprit > start:
                self._batch(entries, culprit, answers)
            # Else one of them came near its step limit this time, and `_apply` goes on after it.
            if len(answers) == culprit:
                answers.append(apply_alone(self, entries[culprit], exact=news.recount))
            return True
        if len(answers) == start:
            self.rollback_batch()
            return False
        self.commit(entries[len(answers) - 1])
        return True

    def _run(
        self, entries: Sequence[Entry], stop: int, settings: int, answers: list[bytes | None]
    ) -> None:
        """The hot loop: one turn a command, nothing in it that a batch could do once."""
        pinned, steps = self.pinned, self.steps
        statements, unpack = self.statements, HEADER.unpack_from
        clients, known, note = (
            self.sessions.clients,
            self.sessions.lookup,
            self.sessions.record,
        )
        recorder = self.recorder
        steps.bytes_max = connection.SHARED_BYTES
        answered = answers.append
        clock_ms, index = self.clock_ms, self.applied.index
        budget = -1
        while (place := len(answers)) < stop:
            entry = entries[place]
            index += 1
            assert entry.index == index, f"entry {entry.index} can't follow {index - 1}"
            if entry.kind != COMMAND:
                if entry.kind == MEMBERSHIP:
                    self.take_membership(entry.payload)
                answered(None)
                continue
            payload = entry.payload
            version, kind, flags, limit, clock, seed, session, sequence, acknowledged = unpack(
                payload
            )
            if kind > WITH_COUNTERS or flags != settings or version != VERSION:
                break
            if clock > clock_ms:
                clock_ms = self.clock_ms = clock
            if session and (
                (client := clients.get(session)) is None
                or sequence <= client.acknowledged
                or sequence in client.answers
                or len(client.answers) >= OUTSTANDING_MAX
                or self.sessions.kept_bytes >= CROWDED_BYTES
            ):
                answer = known(session, sequence, acknowledged)
                if answer is not None:
                    answered(answer)
                    continue
            pinned.vfs.clock_ms = clock_ms
            pinned.index = index
            pinned.seed = seed
            pinned.current = None
            if limit != budget:
                budget = limit
                steps.limit = connection.approximate_limit(limit)
            steps.used = 0
            answer = perform(self, kind, payload)
            if answer is None:
                break
            if steps.exhausted:  # A virtual table has ignored it.
                raise NeedsOwnTransaction(STEP_LIMIT_EXCEEDED, recount=True)
            if session:
                note(index, session, sequence, acknowledged, answer)
            answered(answer)
            if statements.stale or self.sessions.fresh_bytes > FRESH_BYTES_MAX:
                break
            if steps.written > WRITTEN_MAX:
                break
            if recorder is not None and recorder.waiting_bytes > FRESH_BYTES_MAX:
                break

    def skip(self, entry: Entry) -> None:
        """Skip an entry without running it: a RESTORE that `restore.answered` has refused, or a
        client's write that ended the processes that ran it.

        Such a write has failed. The log says so in a later entry (`CommandKind.FAILED`).
        """
        assert not self.in_transaction, "entries can't be applied beside an open transaction"
        self._follows(entry)
        header = header_of(entry.payload)
        with self.guard:
            self.advance_clock(header.clock_ms)
            self.begin(header.settings)
            if header.kind != CommandKind.RESTORE:
                assert header.kind <= _ANSWERED, "only a restore or a client's write is passed over"
                self.authorizer.internal = True
                client, sequence, acknowledged = (
                    header.session,
                    header.sequence,
                    header.acknowledged,
                )
                if client and self.sessions.lookup(client, sequence, acknowledged) is None:
                    self.sessions.record(
                        entry.index, client, sequence, acknowledged, ENDED_PROCESSES
                    )
                self.note_failed(entry.index)
            self.commit(entry)

    def begin_transaction(
        self, settings: Settings, counters: Counters = ZERO_COUNTERS
    ) -> OpenTransaction:
        """Open an interactive transaction on top of the sealed ones.

        No entry can be applied until all of them have ended or `unwind` was called.
        """
        return OpenTransaction(self.pipeline, settings, counters)

    def unwind(self, upto: int) -> None:
        """Roll back SQLite's transaction, so that entries up to this index can be applied.

        They contain the sealed transactions; the others are replayed when they continue.
        """
        with self.guard:
            self.pipeline.unwind(upto)


MALFORMED = encode(Failed(Refusal.SQL, apsw.SQLITE_MISUSE, "the command's body is malformed"))


def perform(writer: Writer, kind: int, payload: bytes) -> bytes | None:
    """Run one command in the open transaction and return its packed answer; None for a VACUUM."""
    statements = writer.statements
    try:
        if kind == EXECUTE:
            return _execute(writer, *decode_pair(payload[HEADER_BYTES:]))
        body = memoryview(payload)[HEADER_BYTES:]
        if kind == WITH_COUNTERS:
            kind, body, statements.counters = split_counters(body)
        if kind == EXECUTE:
            return _execute(writer, *decode_pair(body))
        if kind == MANY:
            many = decode_many(body)
            return _in_savepoint(writer, many.sql, lambda: statements.many(many))
        script = decode_script(body)
        return _in_savepoint(writer, "", lambda: statements.script(script))
    except msgspec.MsgspecError:
        return MALFORMED
    finally:
        statements.counters = ZERO_COUNTERS


def _execute(writer: Writer, sql: str, parameters: Parameters) -> bytes | None:
    statements = writer.statements
    if sql not in statements.quick:
        if sql not in statements.plans and leading_word(sql) == "VACUUM":
            return None
        if statements.careful:
            return _in_savepoint(
                writer, sql, lambda: statements.command(sql, parameters), undoes_itself=True
            )
    answer: Done | Failed
    try:
        answer = statements.command(sql, parameters)
    except COMMAND_ERRORS as error:
        answer = failed(writer, error, sql)
    if statements.gathering:
        _flush(writer, sql)
    return encode(answer)


def _flush(writer: Writer, sql: str) -> None:
    """Write out what virtual tables hold in memory, before the next command adds to it."""
    try:
        writer.statements.flush()
    except COMMAND_ERRORS as error:
        raise NeedsOwnTransaction(writer.statements.failure(error, sql), recount=False) from error


def failed(writer: Writer, error: Exception, sql: str) -> Failed:
    """Return the answer to an error that undid only this command's rows.

    Any other error raises NeedsOwnTransaction.
    """
    statements = writer.statements
    failed = statements.failure(error, sql)
    recount = writer.steps.exhausted
    leaves = statements.must_undo(error) or statements.may_leave_rows(error, sql)
    if recount or leaves or not writer.connection.in_transaction:
        raise NeedsOwnTransaction(failed, recount=recount) from error
    statements.unlearn()
    return failed


def _in_savepoint(
    writer: Writer, sql: str, action: Callable[[], Done], *, undoes_itself: bool = False
) -> bytes:
    """Run a command that may leave rows or an open foreign key behind; then it is undone.

    A single statement that fails undoes itself, but for the rows that OR FAIL keeps.
    """
    own, statements = writer.statements.own, writer.statements
    own("SAVEPOINT raftsql")
    answer: Done | Failed
    try:
        answer = action()
    except COMMAND_ERRORS as error:
        answer = failed(writer, error, sql)
    has_failed = isinstance(answer, Failed) and not undoes_itself
    left_open = None if has_failed else statements.unresolved()
    if has_failed or left_open is not None:
        _flush(writer, "")  # After the rollback, a table that the command created is gone.
        own("ROLLBACK TO raftsql")
        statements.unlearn()
        statements.read_schema()
    own("RELEASE raftsql")
    _flush(writer, sql)
    return encode(left_open or answer)


_ANSWERED: Final = CommandKind.TRANSACTION
"""Sessions keep the answers of kinds up to this one, the clients' writes."""

_ASK: Final = CommandKind.QUERY_OUTCOME
"""Answered from the session too, or recorded there as NEVER_HAPPENED."""

ENDED_PROCESSES: Final = encode(
    Failed(
        Refusal.SQL,
        apsw.SQLITE_INTERNAL,
        "the write crashed each node that ran it, so nothing of it was done",
    )
)

NEVER_HAPPENED: Final = encode(
    Failed(Refusal.NEVER_HAPPENED, 0, "the transaction was rolled back: run it again")
)


def apply_alone(writer: Writer, entry: Entry, *, exact: bool = False) -> bytes:
    """Apply one command in its own transaction and return its packed answer.

    `exact` counts its steps on a fresh connection, because it came near its limit.
    """
    header = header_of(entry.payload)
    writer.advance_clock(header.clock_ms)
    writer.pinned.index = entry.index
    client = header.session if header.kind <= _ANSWERED or header.kind == _ASK else 0
    if client:
        known = writer.sessions.lookup(client, header.sequence, header.acknowledged)
        if known is not None:
            writer.begin(header.settings)
            writer.commit(entry)
            return known
    if exact:
        writer.reconnect()
    answer = _answer(writer, entry, header, exact=exact)
    if client:
        writer.sessions.record(entry.index, client, header.sequence, header.acknowledged, answer)
    writer.commit(entry)
    return answer


def _answer(writer: Writer, entry: Entry, header: Header, *, exact: bool) -> bytes:
    """Run a command and leave the transaction open that contains it."""
    if header.kind <= WITH_COUNTERS:
        return _run_alone(writer, entry, header, exact=exact)
    writer.begin(header.settings)
    body = memoryview(entry.payload)[HEADER_BYTES:]
    try:
        if header.kind == CommandKind.TRANSACTION:
            overruled = entry.index == writer.overruled
            return replay(writer, decode_transaction(body), header.settings, overruled=overruled)
        return _session(writer, entry, header, body)
    except msgspec.MsgspecError:
        return MALFORMED


def _run_alone(writer: Writer, entry: Entry, header: Header, *, exact: bool) -> bytes:
    """Run a command that may end its transaction, since no other command is in it."""
    writer.begin(header.settings)
    writer.pinned.set(writer.clock_ms, header.seed)
    if exact:
        writer.steps.start(connection.exact_limit(header.step_limit), is_exact=True)
        writer.statements.growth.begin(writer.steps.bytes_max)
    else:
        writer.steps.start(connection.approximate_limit(header.step_limit))
        writer.steps.bytes_max = connection.SHARED_BYTES
    try:
        answer = perform(writer, header.kind, entry.payload)
        if answer is None:
            writer.roll_back()
            return _vacuum(writer, entry, header)
        if writer.steps.exhausted or writer.statements.growth.is_exceeded():
            raise NeedsOwnTransaction(STEP_LIMIT_EXCEEDED, recount=True)
    except NeedsOwnTransaction as news:
        writer.roll_back()
        if news.recount and not exact:
            writer.reconnect()
            return _run_alone(writer, entry, header, exact=True)
        writer.begin(header.settings)
        answer = encode(news.answer)
    return answer


def _vacuum(writer: Writer, entry: Entry, header: Header) -> bytes:
    """Run VACUUM, which commits before the position is stored.

    After a crash in between it runs again, which has no further effect.
    """
    sql, parameters = decode_pair(memoryview(entry.payload)[HEADER_BYTES:])
    statements, authorizer = writer.statements, writer.authorizer
    answer = DONE
    writer.steps.hurry()
    writer.steps.start(connection.NO_LIMIT)
    statements.become(header.settings >> USER_SHIFT)
    with system_tables.listed(writer.connection):
        authorizer.internal, authorizer.vacuuming = False, True
        try:
            statements.vacuum(sql, parameters)
        except COMMAND_ERRORS as error:
            answer = encode(statements.failure(error, sql))
        finally:
            authorizer.internal, authorizer.vacuuming = True, False
    statements.read_schema()
    writer.begin(header.settings)
    return answer


def _session(writer: Writer, entry: Entry, header: Header, body: memoryview) -> bytes:
    """Apply a command about sessions or users, or a marker."""
    sessions = writer.sessions
    writer.authorizer.internal = True
    match CommandKind(header.kind):
        case CommandKind.OPEN_SESSION:
            return sessions.open(decode_open_session(body), entry.index)
        case CommandKind.EXPIRE_SESSIONS:
            sessions.expire(decode_number(body))
            writer.end_watch()
        case CommandKind.WATCH:
            writer.watch(entry.index, header.seed)
        case CommandKind.RECOVERED:
            writer.end_history(entry.index, header.seed)
        case CommandKind.SET_CLOCK:
            writer.clock_ms = decode_number(body)
        case CommandKind.CLOSE_SESSION:
            sessions.close(decode_number(body))
        case CommandKind.ACCESS:
            try:
                writer.change_access(
                    decode_change(body), header.settings >> USER_SHIFT, entry.index
                )
            except ChangeRefused as refused:
                return encode(Failed(Refusal.ACCESS, 0, str(refused)))
        case CommandKind.QUERY_OUTCOME:
            return NEVER_HAPPENED  # Had it happened, its session would have answered.
        case CommandKind.FAILED:
            index = decode_number(body)
            if (
                index not in system_tables.failed_entries(writer.connection)
                and entry.index != writer.overruled
            ):
                raise Diverged(f"entry {index} was done here, and failed on the other nodes")
        case CommandKind.VERIFY:
            pass  # Only its position counts.
        case kind:
            raise MachineStopped(f"{kind.name} is not applied here")
    return DONE
