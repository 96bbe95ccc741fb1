"""The protocol for one transaction, which runs on the leader.

A transaction is bound to one stream to the leader, and is rolled back if the stream closes. The
driver retries only the first statement and COMMIT. The first statement is safe to retry because the
application hasn't seen any result yet. COMMIT is safe because it has a sequence number, like any
other write. If any other response is lost, the transaction is `lost` and can only be rolled back.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from raftsql_common.frames import (
    Begin,
    Commit,
    Consistency,
    Done,
    ErrorCode,
    ErrorResponse,
    Failed,
    Page,
    Result,
    Rollback,
    Run,
    decode_result,
)
from raftsql_driver.constants import SQLITE_CONSTRAINT
from raftsql_driver.errors import (
    TRANSIENT,
    Error,
    ProgrammingError,
    TimedOut,
    TransactionLost,
    from_error_response,
)
from raftsql_driver.failover.retries import (
    ClusterState,
    Retries,
    StatementResult,
    budget_ms,
    check_not_fenced,
    ensure_session,
    next_id,
    unpack_result,
    write_error,
)
from raftsql_driver.failover.session import Session
from raftsql_driver.sql.conversion import pack
from raftsql_driver.steps import Lost, Request, Send, Steps, Wait

BEGINS: Final = {
    "": Begin.DEFERRED,
    "DEFERRED": Begin.DEFERRED,
    "IMMEDIATE": Begin.IMMEDIATE,
    "EXCLUSIVE": Begin.IMMEDIATE,
    "CONCURRENT": Begin.CONCURRENT,
}
"""The kind of transaction for each mode of BEGIN."""

SERIALIZABLE: Final = {
    "SERIALIZABLE": Begin.DEFERRED,
    "SERIALIZABLE IMMEDIATE": Begin.IMMEDIATE,
    "CONCURRENT": Begin.CONCURRENT,
}
"""The kind of transaction that each serializable isolation level begins. At these levels, a read
also begins a transaction."""

ROLLBACK_S: Final = 5.0
"""Seconds that a rollback waits for the node's response. The rollback succeeds even if no
response arrives."""

_next_number: Final = count(1).__next__
"""Return a new transaction number. Numbers are unique in the process, so a COMMIT that is retried
on another stream can't refer to a different transaction."""

_BEGIN_IMMEDIATE: Final = pack("BEGIN IMMEDIATE", None)


@dataclass(slots=True, eq=False)
class RemoteTransaction:
    """A connection's transaction, which the leader opens on receiving the first statement."""

    state: ClusterState
    begin: Begin
    number: int = field(default_factory=_next_number)
    node: str = ""
    serial: int = 0
    """The serial number of the transaction's stream."""
    open: bool = False
    """Whether the leader has opened the transaction."""
    reads_only: bool = True
    """Whether the transaction has neither written nor acquired the write lock."""
    lost: Error | None = None
    """The error that made the transaction unusable, or None. After such an error, only a rollback
    is allowed."""
    savepoints: list[str] = field(default_factory=list)
    is_block: bool = False
    """Whether a `with connection.transaction()` block began the transaction."""
    is_savepoint: bool = False
    """Whether a SAVEPOINT began the transaction. If so, releasing the savepoint commits the
    transaction."""
    span: Any = None
    """The transaction's tracing span, and the span that was current in the application when the
    transaction began. See the `tracing` module."""

    @property
    def holds_lock(self) -> bool:
        """Whether the transaction definitely holds the write lock until commit or rollback."""
        return not self.reads_only and self.begin is not Begin.CONCURRENT

    def _check_usable(self) -> None:
        if self.lost is not None:
            error = type(self.lost)(f"the transaction has failed ({self.lost}); roll back first")
            raise error from self.lost

    def interrupted(self) -> None:
        """Mark the transaction as unusable after an interrupted statement, whose effect is
        unknown."""
        self.lost = TransactionLost("a statement was interrupted before its response arrived")

    def execute(
        self, run: Run, deadline: float, *, reads: bool, pipelined: Sequence[Wait] = ()
    ) -> Steps[StatementResult]:
        """Run a statement. The first statement also opens the transaction on the leader."""
        self._check_usable()
        if self.reads_only and (not reads or self.begin is Begin.IMMEDIATE):
            # COMMIT needs a session, which can't be opened once the write lock is held.
            try:
                yield from ensure_session(self.state, deadline)
            except ProgrammingError:  # A read-only user may still run BEGIN IMMEDIATE, and read.
                if not reads:
                    raise
            self.reads_only = False
        if not self.open:
            return (yield from self._open(run, deadline, pipelined, reads=reads))
        return (yield from self._wait_for(self.make_request(run, deadline, pipelined)))

    def execute_pipeline(
        self, runs: list[Run], deadline: float, *, reads: bool
    ) -> Steps[list[StatementResult]]:
        """Send several statements together. The node runs them in order.

        If a statement fails, this method raises the statement's error. The transaction is then
        lost, because later statements may have run.
        """
        first, *others = runs
        pipelined = [Wait(None, run, "", 0, deadline) for run in others]
        results: list[StatementResult] = []
        try:
            steps = self.execute(first, deadline, reads=reads, pipelined=pipelined)
            results.append((yield from steps))
            for wait in pipelined:
                wait.node, wait.serial = self.node, self.serial
                results.append((yield from self._wait_for(wait)))
        except Error as error:
            number = len(results)
            error.add_note(
                f"statement {number} of the pipeline failed (counting from 0 since the last sync)"
            )
            self.lost = self.lost or error
            raise
        return results

    def make_request(self, run: Run, deadline: float, pipelined: Sequence[Wait] = ()) -> Request:
        """Assign IDs to `run` and the `pipelined` statements, and return their request."""
        timeout_ms = budget_ms(deadline - self.state.clock())
        run.id, run.transaction, run.timeout_ms = next_id(), self.number, timeout_ms
        for wait in pipelined:
            frame = wait.frame
            frame.id, frame.transaction, frame.timeout_ms = next_id(), self.number, timeout_ms
        return Request(self.node, run, deadline, self.serial, pipelined)

    def _wait_for(self, step: Request | Wait) -> Steps[StatementResult]:
        try:
            outcome = yield step
        except BaseException:
            self.interrupted()
            raise
        return self.unpack_result(step, outcome)

    def unpack_result(self, step: Request | Wait, outcome: Any) -> StatementResult:
        """Return the result of a statement in the open transaction, or raise its error."""
        if type(outcome) is Page or type(outcome) is Result:
            return unpack_result(step, outcome)
        error = _error_of(outcome)
        survivable = (ErrorCode.TIMEOUT, ErrorCode.CANCELLED, ErrorCode.BAD_REQUEST)
        if type(outcome) is Lost or outcome.error_code not in survivable:
            self.lost = error
        raise error

    def _open(
        self, run: Run, deadline: float, pipelined: Sequence[Wait], *, reads: bool
    ) -> Steps[StatementResult]:
        """Run the transaction's first statement.

        The statement can be retried on any leader, because the application has seen no result yet.
        """
        state = self.state
        retries = Retries(state, deadline, idempotent=True)
        # Only SQL on the writer connection can crash a leader. Other reads run in worker processes.
        is_harmless = reads and (self.begin is not Begin.IMMEDIATE or run.body == _BEGIN_IMMEDIATE)
        run.begin = self.begin
        if run.consistency >= Consistency.SESSION:  # A transaction reads the latest state.
            run.consistency = Consistency.LINEARIZABLE
        try:
            while True:
                self.node, self.serial = state.routes.write_node(state.clock()), 0
                request = self.make_request(run, deadline, pipelined)
                try:
                    outcome = yield request
                    if type(outcome) is Page or (type(outcome) is Result and _has_begun(outcome)):
                        self.serial, self.open = request.serial, True
                        self._check_usable()  # Another thread may have closed the connection.
                except BaseException:  # Don't leave the transaction open on the node.
                    yield self._discard(request)
                    raise
                if self.open:
                    return unpack_result(request, outcome)
                yield self._discard(request)
                if type(outcome) is Result:
                    check_not_fenced(decode_result(outcome.payload))
                    return unpack_result(request, outcome)
                yield retries.next_pause(request, outcome)
                run.max_term = 0 if is_harmless else retries.lost_leaders.max_term
        finally:
            run.begin = Begin.NO

    def _discard(self, request: Request) -> Send:
        """Return the step that rolls back a failed attempt to open the transaction.

        The transaction gets a new number for its next attempt.
        """
        self.open, self.serial = False, request.serial
        abort = self.abort()
        self.number = _next_number()
        return abort

    def commit(self, deadline: float) -> Steps[int]:
        """Commit, and return the commit's log index, or 0 if nothing was written."""
        self._check_usable()
        if not self.open:
            return 0
        if self.reads_only:
            yield self.abort()
            return 0
        while True:
            session, retries = self.state.session, Retries(self.state, deadline)
            sequence = session.next_sequence() if session.number else 0
            try:
                result = yield from self._send_commit(retries, session, sequence)
            finally:
                if sequence:
                    session.settle(sequence)
            session.last_response_at = self.state.clock()
            payload = decode_result(result.payload)
            if type(payload) is Done:
                return int(result.index)
            if error := write_error(retries, session, payload, result.index):
                if type(error) is TransactionLost:
                    self.lost = error
                raise error
            # The session has expired. Resend the COMMIT without a session, so it can't be retried.

    def _send_commit(self, retries: Retries, session: Session, sequence: int) -> Steps[Result]:
        """Send COMMIT on the transaction's stream.

        If the outcome is unknown, retry the COMMIT on the current leader.
        """
        state, node, serial = self.state, self.node, self.serial
        number = session.number if sequence else 0
        while True:
            timeout_ms = budget_ms(retries.deadline - state.clock())
            frame = Commit(
                next_id(), self.number, number, sequence, session.acknowledged, timeout_ms
            )
            request = Request(node, frame, retries.deadline, serial)
            try:
                outcome = yield request
            except Error as error:  # The handshake failed, but an earlier attempt may have run.
                raise retries.final(error)  # noqa: B904 - `final` sets the cause
            if type(outcome) is Result:
                return outcome
            if (
                type(outcome) is ErrorResponse
                and outcome.error_code == ErrorCode.TRANSACTION_ABORTED
            ):
                self.lost = _rolled_back(outcome.message)
                raise self.lost
            if type(outcome) is ErrorResponse and outcome.error_code in (
                ErrorCode.TRANSACTION_TIMEOUT,
                ErrorCode.SERIALIZATION,
            ):
                self.lost = from_error_response(outcome)
                raise self.lost
            pause = retries.next_pause(request, outcome)
            if retries.in_doubt:
                if not sequence:
                    raise retries.final(_error_of(outcome))
            elif type(outcome) is Lost or outcome.error_code != ErrorCode.OVERLOADED:
                self.lost = _error_of(outcome)
                raise self.lost
            yield pause
            if retries.in_doubt:
                node, serial = state.routes.write_node(state.clock()), 0

    def rollback(self) -> Steps[None]:
        """Roll back, and wait until the node has released the write lock.

        A rollback can't fail. If the request is lost, the node rolls back when the stream closes.
        """
        if not self.open:
            return
        abort = self.abort()
        if self.reads_only:
            yield abort
            return
        try:
            yield Request(self.node, abort.frame, self.state.clock() + ROLLBACK_S, self.serial)
        except BaseException:  # The caller may have been interrupted before the request was sent.
            yield self.abort()
            raise

    def abort(self) -> Send:
        """Return the step that rolls the transaction back without waiting."""
        return Send(self.node, Rollback(next_id(), self.number), self.serial)


def _has_begun(result: Result) -> bool:
    """Return whether the transaction is open after its first statement returned this result.

    A statement that fails validation is rejected before the transaction begins. A constraint
    violation, or an error in a later row of `executemany`, happens inside the transaction and may
    leave changes behind.
    """
    payload = decode_result(result.payload)
    if type(payload) is not Failed:
        return type(payload) is Done
    return payload.row > 0 or payload.code & 0xFF == SQLITE_CONSTRAINT


def _error_of(outcome: Any) -> Error:
    """Return the exception for a request in an open transaction that got no result."""
    if type(outcome) is Lost:
        if outcome.timed_out:
            return TimedOut("timed out waiting for a response; the transaction was rolled back")
        error = _rolled_back(outcome.reason)
        error._lost = outcome
        return error
    if outcome.error_code in TRANSIENT:
        return _rolled_back(outcome.message or ErrorCode(outcome.error_code).name)
    return from_error_response(outcome)


def _rolled_back(reason: str) -> TransactionLost:
    return TransactionLost(f"the cluster rolled back the transaction ({reason}); run it again")
