"""Which node to ask, and what to do with each answer, as generators without I/O.

A generator yields steps (`Ask` and others). The blocking and the asyncio connection carry them out
and send back the outcome: a frame of the server, or `Lost`. The first try of a plain statement is
made without a generator; if it has no result, one goes on from there. So each rule exists once:

1. A request that certainly did not happen is retried until the deadline: elsewhere if the node does
   not lead or stops, later if it is overloaded.
2. A write that may have happened is retried with the same sequence number, and the cluster applies
   it once. Without an answer before the deadline, `OutcomeUnknown` is raised.
3. A read is always retried.
4. In a transaction only the first statement and COMMIT are retried.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from inspect import GEN_CLOSED, getgeneratorstate
from itertools import count
from typing import Any, Final, TypeAlias, TypeVar

from msgspec import Struct

from raftsql_driver.errors import (
    TRANSIENT,
    Error,
    OutcomeUnknown,
    ProgrammingError,
    TimedOut,
    TransactionLost,
    Unavailable,
    from_failed,
    from_refused,
)
from raftsql_driver.session import KEEP_MS, Routes, Session
from raftsql_proto.frames import (
    KEEP_MS_MAX,
    Begin,
    Commit,
    Consistency,
    Done,
    Examine,
    Failed,
    Opened,
    OpenSession,
    Page,
    Refusal,
    Refused,
    Result,
    Rollback,
    Run,
    Verdict,
    Why,
    decode_answer,
)

T = TypeVar("T")

PAUSE_S: Final = 0.005

PAUSE_MAX_S: Final = 0.25

WAIT_S_MAX: Final = 1e9
"""A longer timeout, or an endless one, is cut to this: a frame holds no larger number."""

next_id: Final = count(1).__next__
"""Return the number of a new request, unique in the process and so in each stream."""


class Ask(Struct, eq=False):
    """Send a request to a node and wait for the answer, until the deadline at most."""

    node: str
    frame: Any
    deadline: float
    serial: int = 0
    """The only stream that will do; 0: any to this node, and the runner writes here which."""
    pipelined: Sequence[Wait] = ()
    """Requests that leave right behind this one. The runner writes their tickets."""


@dataclass(slots=True)
class Send:
    """Send a request; what is sent back is a ticket for its answer."""

    node: str
    frame: Any
    serial: int
    """The only stream that will do: on any other it has no meaning."""


@dataclass(slots=True)
class Wait:
    """Wait for the answer that a ticket stands for."""

    ticket: Any
    frame: Any
    node: str
    serial: int
    deadline: float


@dataclass(slots=True)
class Pause:
    """Wait for so long, or until there is news of a leader."""

    seconds: float


@dataclass(slots=True)
class Lost:
    """There will be no answer."""

    reason: str
    sent: bool
    """Whether the node may have received the request."""
    late: bool = False
    """The caller's deadline passed."""
    is_final: bool = False
    """No other try can help."""


Step: TypeAlias = Ask | Send | Wait | Pause

Outcome: TypeAlias = Result | Page | Refused | Verdict | Lost

Steps: TypeAlias = Generator[Step, Any, T]


def has_ended(steps: Steps[Any]) -> bool:
    """Whether an error came out of a flow itself. Else its runner was interrupted, and tells it."""
    return getgeneratorstate(steps) == GEN_CLOSED


@dataclass(slots=True, eq=False)
class ClusterState:
    """The knowledge that one process has of one cluster."""

    routes: Routes
    clock: Callable[[], float]
    session: Session = field(default_factory=Session)

    def renew(self, session: Session) -> None:
        """The cluster does not know this session any more: the next write opens another."""
        if self.session is session:
            self.session = Session()


class StatementResult(Struct, eq=False):
    """The result of a statement, and the node and stream that it came from."""

    done: Done | None
    page: Page | None
    index: int
    node: str
    serial: int


def budget_ms(deadline: float, now: float) -> int:
    """Return the time limit for a node, a little less than is left: its answer has to be in
    time."""
    left = min(deadline - now, WAIT_S_MAX)
    return max(1, int((left - min(0.2, left * 0.1)) * 1000))


@dataclass(slots=True, eq=False)
class Retries:
    """The tries of one request."""

    state: ClusterState
    deadline: float
    repeatable: bool = False
    """Doing it twice is as good as once: nothing to be unsure about."""
    in_doubt: bool = False
    """An earlier try may have happened, or may still happen."""
    tries: int = 0

    def next_pause(self, ask: Ask, outcome: Lost | Refused) -> Pause:
        """Return the pause before the next try, or raise the error to end with."""
        pause = min(PAUSE_MAX_S, PAUSE_S * 2 ** min(self.tries, 10))
        self.tries += 1
        now = self.state.clock()
        if type(outcome) is Lost:
            self.in_doubt |= outcome.sent and not self.repeatable
            if outcome.is_final:
                raise self.final(Unavailable(outcome.reason))
        elif type(outcome) is Refused:
            if outcome.why == Why.UNKNOWN:
                self.in_doubt |= not self.repeatable
            elif outcome.why not in TRANSIENT:
                raise self.final(from_refused(outcome))
            elif outcome.why == Why.NOT_LEADER:
                self.state.routes.not_leader(ask.node, outcome.leader, now)
                if outcome.leader and self.tries == 1:
                    pause = 0.0
            elif outcome.why == Why.SHUTTING_DOWN:
                self.state.routes.unreachable(ask.node, now)
        if now + pause >= self.deadline:
            raise self.final(_too_late(ask, outcome))
        return Pause(pause)

    def final(self, error: Error) -> Error:
        """Return this error, or OutcomeUnknown if an earlier try may have happened."""
        if not self.in_doubt:
            return error
        unknown = OutcomeUnknown(
            "the statement may have run, or may still run: its answer was lost, and no retry got it"
            f" in time ({error}). Look at the data before you repeat it"
        )
        unknown.__cause__ = error
        return unknown


def _too_late(ask: Ask, outcome: Lost | Refused) -> Error:
    if type(outcome) is Refused:
        reason = outcome.message or Why(outcome.why).name
        return Unavailable(f"{ask.node}: {reason}; time was up before another try")
    assert type(outcome) is Lost, "there is no third kind"
    if outcome.late:
        return TimedOut(f"{ask.node} gave no answer in time; raise timeout= if that is expected")
    return Unavailable(f"{outcome.reason}; no node could answer before the time was up")


def next_try(state: ClusterState, run: Run, deadline: float) -> Ask:
    """Return the request for a statement outside of a transaction. A write has a sequence."""
    now = state.clock()
    run.id, run.timeout_ms = next_id(), budget_ms(deadline, now)
    routes = state.routes
    strict = run.sequence or run.consistency < Consistency.SESSION
    return Ask(routes.writer(now) if strict else routes.home, run, deadline)


Tried: TypeAlias = tuple[Ask, Outcome]
"""A first try that was made without a generator, and what came of it. The rules go on from it."""


def _until_answered(retries: Retries, run: Run, tried: Tried | None) -> Steps[tuple[Ask, Any]]:
    """Send a statement until it has a result; a write under the same sequence."""
    while True:
        if tried is None:
            ask = next_try(retries.state, run, retries.deadline)
            try:
                outcome = yield ask
            except Error as error:  # A node that will not have us; an earlier one may have done it.
                raise retries.final(error)  # noqa: B904 - it has its cause
        else:
            (ask, outcome), tried = tried, None
        if type(outcome) is Result or type(outcome) is Page:
            return ask, outcome
        yield retries.next_pause(ask, outcome)


def read(
    state: ClusterState, run: Run, deadline: float, tried: Tried | None = None
) -> Steps[StatementResult]:
    """Run a statement that changes nothing, outside of a transaction."""
    retries = Retries(state, deadline, repeatable=True)
    return answered(*(yield from _until_answered(retries, run, tried)))


def write(
    state: ClusterState,
    run: Run,
    deadline: float,
    session: Session | None = None,
    tried: Tried | None = None,
) -> Steps[StatementResult]:
    """Run any other statement outside of a transaction: it happens once, however often it is sent.
    `session` is the one whose sequence the first try had."""
    while True:
        if session is None:
            session = yield from ensure_session(state, deadline)
            run.session, run.sequence, run.acknowledged = (
                session.number,
                session.next_sequence(),
                session.acknowledged,
            )
        retries = Retries(state, deadline)
        try:
            ask, outcome = yield from _until_answered(retries, run, tried)
        finally:
            session.settle(run.sequence)
        session.heard_at = state.clock()
        if type(outcome) is Page:
            return answered(ask, outcome)
        answer = decode_answer(outcome.answer)
        if type(answer) is Done:
            return StatementResult(answer, None, outcome.index, ask.node, ask.serial)
        if error := _refused(state, session, retries, answer, outcome.index):
            raise error
        session = tried = None


def _refused(
    state: ClusterState, session: Session, retries: Retries, answer: Any, index: int
) -> Error | None:
    """Return the error for a refused write; None if it did not happen, for want of its session."""
    assert type(answer) is Failed, "a write is not answered by a session's number"
    if answer.refusal == Refusal.SESSION_UNKNOWN:
        state.renew(session)
        if not retries.in_doubt:
            return None
    error = from_failed(answer, index)
    if answer.refusal in (Refusal.SESSION_UNKNOWN, Refusal.SEQUENCE_FORGOTTEN):
        return retries.final(error)  # It says nothing of an earlier try.
    return error


def answered(ask: Ask | Wait, outcome: Any) -> StatementResult:
    """Return the content of a result, or raise the error that it holds."""
    if type(outcome) is Page:
        return StatementResult(None, outcome, outcome.index, ask.node, ask.serial)
    answer = decode_answer(outcome.answer)
    if type(answer) is not Done:
        assert type(answer) is Failed, "a statement is not answered by a session's number"
        raise from_failed(answer, outcome.index)
    return StatementResult(answer, None, outcome.index, ask.node, ask.serial)


def ensure_session(state: ClusterState, deadline: float) -> Steps[Session]:
    """Return the process's session, opened or replaced if it is not ready for a write. More
    requests may have waited for it than it has room for."""
    while True:
        session = state.session
        if session.is_ready(state.clock()):
            return session
        if session.number:
            state.renew(session)
            session = state.session
        yield from open_session(state, session, deadline)


def open_session(state: ClusterState, session: Session, deadline: float) -> Steps[None]:
    """Register with the cluster. Requests may do it at once: the nonce makes it one session."""
    retries = Retries(state, deadline, repeatable=True)
    while not session.number:
        now = state.clock()
        left_ms = budget_ms(deadline, now)
        keep_ms = min(KEEP_MS_MAX, max(KEEP_MS, 2 * left_ms))
        frame = OpenSession(next_id(), session.nonce, keep_ms, left_ms)
        ask = Ask(state.routes.writer(now), frame, deadline)
        outcome = yield ask
        if type(outcome) is not Result:
            yield retries.next_pause(ask, outcome)
            continue
        answer = decode_answer(outcome.answer)
        if type(answer) is not Opened:
            assert type(answer) is Failed, "a session is answered by its number"
            raise from_failed(answer)
        session.number, session.heard_at = answer.session, state.clock()


def examine(state: ClusterState, sql: str, strict: bool, deadline: float) -> Steps[Verdict]:
    """Ask how the cluster classifies a statement, without running it."""
    retries = Retries(state, deadline, repeatable=True)
    while True:
        outcome = yield (ask := Ask(state.routes.home, Examine(next_id(), sql, strict), deadline))
        if type(outcome) is Verdict:
            return outcome
        yield retries.next_pause(ask, outcome)


ROLLBACK_S: Final = 5.0
"""How long a rollback waits for a node's word; it counts as done then too."""

_CONSTRAINT: Final = 19
"""SQLITE_CONSTRAINT."""

_next_number: Final = count(1).__next__
"""Numbers transactions; unique in the process, so that a COMMIT sent again on another stream
can't meet a stranger there."""


@dataclass(slots=True, eq=False)
class TransactionState:
    begin: Begin
    number: int = field(default_factory=_next_number)
    node: str = ""
    serial: int = 0
    """The stream that it lives and dies with."""
    open: bool = False
    """The node has it."""
    reads_only: bool = True
    """Nothing that could write was sent: its COMMIT has nothing to make durable."""
    lost: Error | None = None
    """Why it can only be rolled back."""
    savepoints: list[str] = field(default_factory=list)
    is_block: bool = False
    """It is a `with connection.transaction()` block, and ends only with that."""
    is_savepoint: bool = False
    """It was begun by a SAVEPOINT, whose RELEASE commits it."""
    untouched: bool = False
    """It has taken the writer, and nothing was said in it: it may begin anew unnoticed."""
    span: Any = None
    """Its span, and the program's own one when it began: see `tracing`."""

    def check_usable(self) -> None:
        """Raise an error if the transaction can only be rolled back."""
        if self.lost is not None:
            error = type(self.lost)(f"roll back first: {self.lost}")
            raise error from self.lost

    def interrupted(self) -> None:
        """Note that the caller did not wait for a statement, which may have changed rows."""
        self.lost = TransactionLost("a statement was interrupted before its answer came")

    def abort(self) -> Send:
        """Return the step that rolls the transaction back without waiting."""
        return Send(self.node, Rollback(next_id(), self.number), self.serial)


def statement(
    state: ClusterState,
    transaction: TransactionState,
    run: Run,
    deadline: float,
    *,
    reads: bool,
    pipelined: Sequence[Wait] = (),
) -> Steps[StatementResult]:
    """Run a statement in the transaction; the first one opens it."""
    transaction.check_usable()
    transaction.untouched = False
    takes_writer = not reads or transaction.begin is Begin.IMMEDIATE
    if takes_writer and transaction.reads_only:
        # Its COMMIT needs a session, which could not be opened while it holds the writer.
        try:
            yield from ensure_session(state, deadline)
        except ProgrammingError:  # The user may write to no table, so this BEGIN IMMEDIATE reads.
            if not reads:
                raise
        transaction.reads_only = False
    if not transaction.open:
        run.transaction = transaction.number
        return (yield from _first(state, transaction, run, deadline, pipelined))
    ask = next_statement(state, transaction, run, deadline)
    if pipelined:
        ask.pipelined = pipelined
        _follow(pipelined, run)
    return (yield from _middle(transaction, ask))


def next_statement(
    state: ClusterState, transaction: TransactionState, run: Run, deadline: float
) -> Ask:
    """Return the request for a statement of an open transaction."""
    transaction.untouched = False
    run.transaction, run.id = transaction.number, next_id()
    run.timeout_ms = budget_ms(deadline, state.clock())
    return Ask(transaction.node, run, deadline, transaction.serial)


def _middle(transaction: TransactionState, step: Ask | Wait) -> Steps[StatementResult]:
    """Have the answer to a statement of an open transaction."""
    settled = False
    try:
        outcome = yield step
        settled = True
    finally:
        if not settled:
            transaction.interrupted()
    return content(transaction, step, outcome)


def together(
    state: ClusterState,
    transaction: TransactionState,
    runs: list[Run],
    deadline: float,
    *,
    reads: bool,
) -> Steps[list[StatementResult]]:
    """Run several statements, of which none waits for the answer to the one before it. The node
    runs them in their order. An error is that of the first one that failed: those behind it may
    have run, so the transaction can only be rolled back."""
    first, *others = runs
    pipelined = [Wait(None, run, "", 0, deadline) for run in others]
    done: list[StatementResult] = []
    try:
        done.append(
            (
                yield from statement(
                    state, transaction, first, deadline, reads=reads, pipelined=pipelined
                )
            )
        )
        for wait in pipelined:
            wait.node, wait.serial = transaction.node, transaction.serial
            done.append((yield from _middle(transaction, wait)))
    except Error as error:
        error.add_note(f"statement {len(done)} of the pipeline since its last sync, counted from 0")
        transaction.lost = transaction.lost or error
        raise
    return done


def _follow(pipelined: Sequence[Wait], run: Run) -> None:
    for frame in (wait.frame for wait in pipelined):
        frame.id, frame.transaction, frame.timeout_ms = next_id(), run.transaction, run.timeout_ms


def _first(
    state: ClusterState,
    transaction: TransactionState,
    run: Run,
    deadline: float,
    pipelined: Sequence[Wait],
) -> Steps[StatementResult]:
    """Run the first statement. Nothing was read or written yet, so other nodes may be tried."""
    retries = Retries(state, deadline, repeatable=True)
    run.begin = transaction.begin
    if run.consistency > Consistency.LEASE:  # A transaction reads the newest state.
        run.consistency = Consistency.LINEARIZABLE
    try:
        while True:
            run.id = next_id()
            now = state.clock()
            run.timeout_ms = budget_ms(deadline, now)
            if pipelined:
                _follow(pipelined, run)
            ask = Ask(state.routes.writer(now), run, deadline, pipelined=pipelined)
            try:
                outcome = yield ask
                if type(outcome) is Page or (type(outcome) is Result and _begun(outcome)):
                    transaction.node, transaction.serial = ask.node, ask.serial
                    transaction.open = True
                    transaction.check_usable()  # Another thread may have closed the connection.
            except BaseException:  # The caller gives up: the node must not keep it open.
                transaction.open = False
                yield Send(ask.node, Rollback(next_id(), transaction.number), ask.serial)
                transaction.number = _next_number()
                raise
            if transaction.open:
                return content(transaction, ask, outcome)
            # Whether it was begun or not: nothing of it may stay, and its number is used up.
            yield Send(ask.node, Rollback(next_id(), transaction.number), ask.serial)
            run.transaction = transaction.number = _next_number()
            if type(outcome) is Result:
                return answered(ask, outcome)
            yield retries.next_pause(ask, outcome)
    finally:
        run.begin = Begin.NO


def _begun(result: Result) -> bool:
    """Return whether a first statement's answer leaves its transaction open.

    A text that may not run is refused before a transaction begins. A constraint is checked inside
    of it, and OR FAIL leaves rows behind; so does a later row of many that fails.
    """
    answer = decode_answer(result.answer)
    if type(answer) is not Failed:
        return type(answer) is Done
    return answer.row > 0 or answer.code & 0xFF == _CONSTRAINT


def content(transaction: TransactionState, ask: Ask | Wait, outcome: Any) -> StatementResult:
    """Return the result of a statement in an open transaction, or raise its error."""
    if type(outcome) is Page or type(outcome) is Result:
        return answered(ask, outcome)
    error = _loss(outcome)
    if type(outcome) is Lost or outcome.why not in (Why.TIMEOUT, Why.CANCELLED, Why.BAD_REQUEST):
        transaction.lost = error
    raise error


def _loss(outcome: Any) -> Error:
    """Return the error for a statement of an open transaction that has no result."""
    if type(outcome) is Lost:
        if outcome.late:
            return TimedOut("no answer in time inside a transaction, which is now rolled back")
        return _rolled_back(outcome.reason)
    if outcome.why in TRANSIENT or outcome.why == Why.UNKNOWN:
        return _rolled_back(outcome.message or Why(outcome.why).name)
    return from_refused(outcome)


def _rolled_back(reason: str) -> TransactionLost:
    return TransactionLost(f"the cluster rolled the transaction back: run it again ({reason})")


def commit(state: ClusterState, transaction: TransactionState, deadline: float) -> Steps[int]:
    """Commit, and return the index in the log; 0 if nothing was written."""
    transaction.check_usable()
    if not transaction.open:
        return 0
    if transaction.reads_only:
        yield from rollback(state, transaction)
        return 0
    while True:
        session, retries = state.session, Retries(state, deadline)
        sequence = session.next_sequence() if session.number else 0
        try:
            result = yield from _commit(state, transaction, retries, session, sequence)
        finally:
            if sequence:
                session.settle(sequence)
        session.heard_at = state.clock()
        answer = decode_answer(result.answer)
        if type(answer) is Done:
            return int(result.index)
        # Without a session it will be sent just once.
        if error := _refused(state, session, retries, answer, 0):
            if type(error) is TransactionLost:
                transaction.lost = error
            raise error


def _commit(
    state: ClusterState,
    transaction: TransactionState,
    retries: Retries,
    session: Session,
    sequence: int,
) -> Steps[Result]:
    """Send COMMIT to where the transaction lives; once that is gone, ask what became of it."""
    number = session.number if sequence else 0
    node, serial = transaction.node, transaction.serial
    while True:
        left_ms = budget_ms(retries.deadline, state.clock())
        frame = Commit(
            next_id(), transaction.number, number, sequence, session.acknowledged, left_ms
        )
        ask = Ask(node, frame, retries.deadline, serial)
        try:
            outcome = yield ask
        except Error as error:  # A node that will not have us; an earlier one may have done it.
            raise retries.final(error)  # noqa: B904 - it has its cause
        if type(outcome) is Result:
            return outcome
        is_gone = type(outcome) is Refused and outcome.why == Why.TRANSACTION_GONE
        if not is_gone:
            pause = retries.next_pause(ask, outcome)
            if retries.in_doubt and not sequence:
                raise retries.final(_loss(outcome))
            elsewhere = type(outcome) is Lost or outcome.why in (Why.NOT_LEADER, Why.SHUTTING_DOWN)
            is_gone = elsewhere and not retries.in_doubt
        if is_gone:
            reason = outcome.reason if type(outcome) is Lost else outcome.message
            transaction.lost = _rolled_back(reason)
            raise transaction.lost
        yield pause
        if retries.in_doubt:
            node, serial = state.routes.writer(state.clock()), 0


def rollback(state: ClusterState, transaction: TransactionState) -> Steps[None]:
    """Roll back. The writer is free for the next transaction when this returns.

    A node never refuses, and rolls back by itself what it can't be told of.
    """
    if not transaction.open:
        return
    if transaction.reads_only:
        yield transaction.abort()
        return
    frame = Rollback(next_id(), transaction.number)
    deadline = state.clock() + ROLLBACK_S
    try:
        yield Ask(transaction.node, frame, deadline, transaction.serial)
    except BaseException:  # The caller gives up waiting; it may have done so before that was sent.
        yield transaction.abort()
        raise
