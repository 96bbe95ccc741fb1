"""The retry rules: which requests the generators send, and how they handle each response."""

from secrets import randbits
from typing import Any

import msgspec
import pytest

from raftsql.replica.write_queue.claims import RESERVATION_MS
from raftsql_common import frames as f
from raftsql_common.frames import Begin
from raftsql_common.request_options import Claim
from raftsql_common.stored_types import Column, Done, ErrorCode, Failed
from raftsql_driver import errors
from raftsql_driver.execution.cursor_base import RemainingRows
from raftsql_driver.failover import retries, session
from raftsql_driver.transactions.retries import TransactionRetries
from raftsql_driver.transactions.transaction_client import REPLAY_DISABLED, TransactionClient
from tests.driver.scripted import (
    LATE,
    LOST,
    UNSENT,
    Script,
    done,
    error_response,
    opened,
    page,
    rejection,
    result,
    run,
)


def write(script: Script, *responses: Any, deadline_s: float = 10.0) -> retries.StatementResult:
    steps = retries.write(script.state, run(), script.clock.now + deadline_s)
    return script.play(steps, *responses)


def read(script: Script, *responses: Any, level: int = 0, deadline_s: float = 10.0) -> Any:
    request = run("SELECT 1", level)
    steps = retries.read(script.state, request, script.clock.now + deadline_s)
    return script.play(steps, *responses)


def test_first_write_opens_session_and_uses_first_sequence() -> None:
    script = Script()
    outcome = write(script, opened(7), done())
    assert [type(frame) for frame in script.frames] == [f.OpenWriteSession, f.Run]
    assert (script.frames[1].session, script.frames[1].sequence) == (7, 1)
    assert outcome.done == Done(1, 3)
    assert outcome.index == 9


def test_later_writes_reuse_session_and_acknowledge_results() -> None:
    script = Script().with_session()
    write(script, done())
    write(script, done())
    assert [(x.session, x.sequence, x.acknowledged) for x in script.frames] == [
        (7, 1, 0),
        (7, 2, 1),
    ]


def test_write_goes_to_leader_or_home_node() -> None:
    assert _first_node(Script(leader="c:3").with_session()) == "c:3"
    assert _first_node(Script().with_session()) == "a:1"


def _first_node(script: Script) -> str:
    write(script, done())
    return script.nodes[0]


def lost_in(term: int, *, was_executing: bool = False) -> retries.Lost:
    return retries.Lost("connection reset", True, term=term, was_executing=was_executing)


CRASHES = pytest.mark.parametrize(
    "losses", [[lost_in(3, was_executing=True)], [lost_in(3), lost_in(4)]], ids=["slow", "instant"]
)


def test_write_is_retried_while_only_one_leader_was_lost() -> None:
    script = Script().with_session()
    write(script, lost_in(3), lost_in(3), UNSENT, error_response(ErrorCode.NOT_LEADER), done())
    assert {frame.max_term for frame in script.frames} == {0}


@CRASHES
def test_write_that_may_crash_leaders_is_fenced(losses: list[retries.Lost]) -> None:
    script = Script().with_session()
    with pytest.raises(errors.OperationalError) as raised:
        write(script, *losses, lost_in(9), rejection(ErrorCode.NOT_APPLIED))
    assert type(raised.value) is errors.OperationalError
    assert raised.value.sqlite_errorname == "SQLITE_ABORT"
    limits = [frame.max_term for frame in script.frames]
    assert limits == [0] * len(losses) + [losses[-1].term] * 2
    assert {(frame.session, frame.sequence) for frame in script.frames} == {(7, 1)}


@CRASHES
def test_suspect_write_returns_result_if_committed(losses: list[retries.Lost]) -> None:
    assert write(Script().with_session(), *losses, done()).done == Done(1, 3)


def transaction_error(lost: retries.Lost) -> errors.TransactionLost:
    transaction = TransactionClient(Script().with_session().state, Begin.IMMEDIATE)
    with pytest.raises(errors.TransactionLost) as raised:
        transaction.unpack_result(transaction.make_request(run(), 10.0), lost)
    return raised.value


@CRASHES
def test_transaction_that_may_crash_leaders_is_not_retried(losses: list[retries.Lost]) -> None:
    attempts = TransactionRetries(10, lambda error: True)
    *earlier, last = map(transaction_error, losses)
    assert all(map(attempts.next_delay, earlier))
    with pytest.raises(errors.OperationalError, match="may have crashed") as raised:
        attempts.next_delay(last)
    assert not isinstance(raised.value, errors.SerializationFailure)


def test_suspect_transaction_keeps_the_exception_of_its_framework() -> None:
    wrapper = Exception()
    wrapper.__cause__ = transaction_error(lost_in(3, was_executing=True))
    assert TransactionRetries(10, lambda error: True).next_delay(wrapper) is None
    assert "may have crashed" in wrapper.__notes__[0]


@pytest.mark.parametrize("sql", ["BEGIN IMMEDIATE", "INSERT INTO t VALUES (1)"])
def test_first_statement_is_not_sent_to_third_leader_unless_harmless(sql: str) -> None:
    script = Script().with_session()
    is_begin = sql.startswith("BEGIN")
    transaction = TransactionClient(script.state, Begin.IMMEDIATE)
    steps = transaction.execute(run(sql), script.clock.now + 10.0, reads=is_begin)
    script.play(steps, lost_in(3), lost_in(4), done())
    assert script.frames[-1].max_term == (0 if is_begin else 4)


def test_lost_write_is_retried_with_same_sequence() -> None:
    script = Script().with_session()
    write(script, LOST, done())
    assert [frame.sequence for frame in script.frames] == [1, 1]
    assert script.frames[0].id != script.frames[1].id


def test_write_follows_leader_without_backoff() -> None:
    script = Script().with_session()
    write(script, error_response(ErrorCode.NOT_LEADER, "b:2"), done())
    assert script.nodes == ["a:1", "b:2"]
    assert script.paused == [0.0]


def test_tries_next_node_if_leader_is_unknown() -> None:
    script = Script().with_session()
    write(
        script, error_response(ErrorCode.NOT_LEADER), error_response(ErrorCode.NOT_LEADER), done()
    )
    assert script.nodes == ["a:1", "b:2", "c:3"]
    assert all(seconds > 0 for seconds in script.paused)


def test_backoff_grows_up_to_limit() -> None:
    script = Script().with_session()
    write(script, *[error_response(ErrorCode.OVERLOADED)] * 9, done(), deadline_s=60)
    assert script.paused == sorted(script.paused)
    assert script.paused[-1] == retries.MAX_PAUSE_S


@pytest.mark.parametrize("failure", [LOST, LATE])
def test_timeout_after_possible_write_raises_outcome_unknown(failure: Any) -> None:
    script = Script().with_session()
    with pytest.raises(errors.OutcomeUnknown, match="check the data"):
        write(script, failure, deadline_s=0.001)


@pytest.mark.parametrize(
    ("failure", "kind"),
    [
        (UNSENT, errors.Unavailable),
        (error_response(ErrorCode.NOT_LEADER), errors.Unavailable),
        (error_response(ErrorCode.OVERLOADED), errors.Unavailable),
        (error_response(ErrorCode.SHUTTING_DOWN), errors.Unavailable),
        (error_response(ErrorCode.TIMEOUT), errors.TimedOut),
        (error_response(ErrorCode.CANCELLED), errors.QueryCancelled),
    ],
)
def test_unapplied_write_does_not_raise_outcome_unknown(
    failure: Any, kind: type[errors.Error]
) -> None:
    script = Script().with_session()
    with pytest.raises(kind) as caught:
        write(script, failure, deadline_s=0.001)
    assert not isinstance(caught.value, errors.OutcomeUnknown)


@pytest.mark.parametrize(
    "last", [UNSENT, error_response(ErrorCode.NOT_LEADER), error_response(ErrorCode.TIMEOUT)]
)
def test_later_rejection_leaves_outcome_unknown(last: Any) -> None:
    script = Script().with_session()
    with pytest.raises(errors.OutcomeUnknown):
        write(script, LOST, last, deadline_s=0.008)


def test_later_authentication_failure_leaves_outcome_unknown() -> None:
    auth_error = errors.AuthenticationFailed("wrong user or password")
    with pytest.raises(errors.OutcomeUnknown, match="wrong user"):
        write(Script().with_session(), LOST, auth_error)
    with pytest.raises(errors.AuthenticationFailed):
        write(Script().with_session(), auth_error)


def test_rejected_statement_raises_without_retry() -> None:
    script = Script().with_session()
    with pytest.raises(errors.IntegrityError) as caught:
        write(script, rejection(ErrorCode.SQL, 2067, "UNIQUE constraint failed: t.a"))
    assert caught.value.sqlite_errorname == "SQLITE_CONSTRAINT_UNIQUE"


def test_unknown_session_is_reopened_on_first_attempt() -> None:
    script = Script().with_session(7)
    write(script, rejection(ErrorCode.SESSION_UNKNOWN), opened(8), done())
    assert [getattr(x, "session", None) for x in script.frames] == [7, None, 8]
    assert script.frames[-1].sequence == 1


def test_unknown_session_after_lost_attempt_leaves_outcome_unknown() -> None:
    script = Script().with_session(7)
    with pytest.raises(errors.OutcomeUnknown):
        write(script, LOST, rejection(ErrorCode.SESSION_UNKNOWN))
    assert script.state.session.number == 0


@pytest.mark.parametrize(
    ("reason", "index"),
    [
        (ErrorCode.SQL, 0),
        (ErrorCode.NONDETERMINISTIC, 0),
        (ErrorCode.PERMISSION_DENIED, 9),
        (ErrorCode.TOO_MANY_SESSIONS, 9),
    ],
)
def test_error_that_session_does_not_store_leaves_lost_write_unknown(
    reason: ErrorCode, index: int
) -> None:
    response = result(Failed(reason, 0, "no"), index)
    with pytest.raises(errors.OutcomeUnknown):
        write(Script().with_session(), LOST, response)
    with pytest.raises(errors.CLASS_BY_ERROR_CODE[reason]) as first_attempt:
        write(Script().with_session(), response)
    assert not isinstance(first_attempt.value, errors.OutcomeUnknown)


def test_stored_error_is_the_result_of_lost_write() -> None:
    with pytest.raises(errors.IntegrityError):
        write(Script().with_session(), LOST, rejection(ErrorCode.SQL, 19))


def test_discarded_result_reports_write_as_applied() -> None:
    with pytest.raises(errors.ResultLost):
        write(Script().with_session(), LOST, rejection(ErrorCode.RESULT_DISCARDED))


def test_abandoned_write_settles_sequence_without_reuse() -> None:
    script = Script().with_session()
    with pytest.raises(errors.OutcomeUnknown):
        write(script, LATE, deadline_s=0.0)
    write(script, done())
    assert (script.frames[-1].sequence, script.frames[-1].acknowledged) == (2, 1)


def test_interrupted_write_settles_sequence() -> None:
    script = Script().with_session()
    steps = retries.write(script.state, run(), script.clock.now + 10)
    next(steps)
    steps.close()
    assert script.state.session.acknowledged == 1


def test_query_sent_as_write_returns_rows() -> None:
    outcome = write(Script().with_session(), page([1], [2]))
    assert outcome.page is not None
    assert outcome.done is None


def test_read_does_not_open_session() -> None:
    script = Script()
    outcome = read(script, page([1]))
    assert script.frames[0].session == 0
    assert (outcome.index, outcome.serial) == (12, 5)


def test_read_is_retried_after_any_loss() -> None:
    script = Script()
    read(script, LOST, UNSENT, error_response(ErrorCode.SHUTTING_DOWN), page([1]))
    assert len(script.requests) == 4


def test_read_timeout_is_not_outcome_unknown() -> None:
    with pytest.raises(errors.Unavailable):
        read(Script(), LOST, deadline_s=0.001)
    with pytest.raises(errors.TimedOut):
        read(Script(), LATE, deadline_s=0.0)


@pytest.mark.parametrize(
    ("earlier", "reason"),
    [(LOST, LOST.reason), (error_response(ErrorCode.SHUTTING_DOWN), "SHUTTING_DOWN")],
)
def test_retry_that_runs_out_of_time_reports_the_earlier_failure(earlier: Any, reason: str) -> None:
    script = Script()

    def out_of_time(request: retries.Request) -> retries.Lost:
        script.clock.now = request.deadline
        return UNSENT

    with pytest.raises(errors.Unavailable, match=f"{UNSENT.reason}.*{reason}"):
        read(script, earlier, out_of_time)


def test_strong_reads_go_to_leader_and_weak_reads_to_home_node() -> None:
    for level, node in enumerate(["c:3", "c:3", "a:1", "a:1"]):
        script = Script(leader="c:3")
        read(script, page([1]), level=level)
        assert script.nodes == [node]


def test_too_stale_error_is_raised_to_caller() -> None:
    with pytest.raises(errors.TooStale):
        read(Script(), error_response(ErrorCode.TOO_STALE), level=3)


def test_request_timeout_is_shorter_than_deadline() -> None:
    script = Script()
    read(script, page([1]), deadline_s=10.0)
    assert 9_000 <= script.frames[0].timeout_ms < 10_000


def test_concurrent_first_writes_use_same_nonce() -> None:
    script = Script()
    one = retries.write(script.state, run(), script.clock.now + 10)
    two = retries.write(script.state, run(), script.clock.now + 10)
    script.state.session.random_bits = randbits
    assert next(one).frame.nonce == next(two).frame.nonce
    one.send(opened(7))
    two.send(opened(7))
    assert script.state.session.number == 7


def test_writes_beyond_session_limit_use_another_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(session, "MAX_UNACKNOWLEDGED", 2)
    script = Script()
    many = [retries.write(script.state, run(), script.clock.now + 10) for _ in range(3)]
    for steps in many:
        next(steps)
    first, second, third = [steps.send(opened(7)).frame for steps in many]
    assert [(x.session, x.sequence) for x in (first, second)] == [(7, 1), (7, 2)]
    assert type(third) is f.OpenWriteSession
    again = many[2].send(opened(8)).frame
    assert (again.session, again.sequence) == (8, 1)


def test_full_session_table_raises_error() -> None:
    with pytest.raises(errors.OperationalError, match="too many sessions"):
        write(Script(), rejection(ErrorCode.TOO_MANY_SESSIONS, message="too many sessions"))


def test_next_page_uses_stream_of_first_page() -> None:
    script = Script()
    steps = unread(script).next_page(5.0)
    assert script.play(steps, page([3])).rows
    assert (script.requests[0].serial, script.frames[0].cursor) == (5, 10)


@pytest.mark.parametrize(
    ("failure", "kind"),
    [
        (LOST, errors.OperationalError),
        (LATE, errors.TimedOut),
        (error_response(ErrorCode.CURSOR_CLOSED), errors.OperationalError),
        (done(), errors.OperationalError),
    ],
)
def test_lost_rows_are_not_requested_again(failure: Any, kind: type[errors.Error]) -> None:
    script = Script()
    steps = unread(script).next_page(5.0)
    with pytest.raises(kind):
        script.play(steps, failure)


@pytest.mark.parametrize(
    ("failure", "is_lost"),
    [
        (LOST, True),
        (error_response(ErrorCode.CURSOR_CLOSED), True),
        (error_response(ErrorCode.NOT_LEADER), True),
        (error_response(ErrorCode.SHUTTING_DOWN), True),
        (LATE, False),
    ],
)
@pytest.mark.parametrize("is_own_query", [True, False])
def test_losing_rows_loses_transaction_of_query(
    failure: Any, is_lost: bool, is_own_query: bool
) -> None:
    script = Script()
    current = TransactionClient(script.state, Begin.DEFERRED)
    rows = RemainingRows(script, "a:1", 5, 10, current if is_own_query else None)
    with pytest.raises(errors.OperationalError) as caught:
        script.play(rows.next_page(5.0, current), failure)
    expected = is_lost and is_own_query
    assert (caught.type is errors.TransactionLost, current.lost is not None) == (expected, expected)


@pytest.mark.parametrize("error_code", [ErrorCode.CURSOR_CLOSED, ErrorCode.NOT_LEADER])
def test_leader_loss_during_fetch_is_not_outcome_unknown(
    error_code: ErrorCode,
) -> None:
    script = Script()
    steps = unread(script).next_page(5.0)
    with pytest.raises(errors.OperationalError, match="remaining rows") as caught:
        script.play(steps, error_response(error_code))
    assert not isinstance(caught.value, errors.OutcomeUnknown)


def test_validate_works_on_any_node() -> None:
    script = Script()
    steps = retries.validate(script.state, "SELECT 1", False, script.clock.now + 5)
    validation = f.ValidationResult(0, "read", "deterministic")
    assert script.play(steps, LOST, validation) is validation


def test_read_passes_through_result_without_rows() -> None:
    outcome = read(Script(), result(Done(-1, 0, [Column("x", None)], [[1]])))
    assert outcome.done is not None
    assert outcome.done.rows == [[1]]


def test_session_expires_within_server_retention() -> None:
    script = Script()
    steps = retries.open_session(script.state, script.state.session, script.clock.now + 1e9)
    request = steps.send(None)
    assert isinstance(request, retries.Request)
    (recorded,) = f.decode_client_frames(f.encode([request.frame]))
    assert recorded == request.frame


def statement(
    script: Script,
    current: TransactionClient,
    *responses: Any,
    reads: bool = False,
    deadline_s: float = 10,
) -> Any:
    deadline = script.clock.now + deadline_s
    steps = current.execute(run(), deadline, reads=reads)
    return script.play(steps, *responses)


def commit(
    script: Script, current: TransactionClient, *responses: Any, deadline_s: float = 10
) -> int:
    steps = current.commit(script.clock.now + deadline_s)
    return script.play(steps, *responses)


def test_holder_of_write_lock_does_not_sleep_through_the_reservation() -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    current.transcript.claim = Claim(2, 5)
    commit(script, current, LOST, *[UNSENT] * 10, done())
    assert max(script.paused) * 1000 < RESERVATION_MS / 2


def test_leader_interrupts_a_read_that_a_replay_has_moved_under_the_lock() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    locked = f.Result(0, msgspec.Raw(f.encode(Done(0, 0))), claim=Claim(2, 5))
    statement(script, current, done(), reads=True)
    statement(script, current, locked)
    with pytest.raises(errors.TransactionLost, match="over 1 s"):
        statement(script, current, UNSENT, locked, error_response(ErrorCode.TIMEOUT))
    assert script.frames[-1].timeout_ms <= 1000
    assert [send.frame.revoke for send in script.sent] == [True, True]


def begin_transaction(script: Script) -> TransactionClient:
    script.with_session(script.state.session.number or 7)
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, done())
    script.requests.clear()
    return current


def test_begin_is_sent_only_with_first_statement() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.IMMEDIATE)
    statement(script, current, done())
    statement(script, current, done())
    assert [frame.begin for frame in script.frames] == [Begin.IMMEDIATE, Begin.NO]
    assert {frame.transaction for frame in script.frames} == {current.attempt.number}
    assert {frame.session for frame in script.frames} == {0}


def test_transaction_stays_on_one_stream() -> None:
    script = Script(leader="b:2").with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, done())
    script.state.routes.leader = "c:3"
    statement(script, current, done())
    assert [(request.node, request.serial) for request in script.requests] == [
        ("b:2", 0),
        ("b:2", 5),
    ]


def test_first_statement_is_retried_with_new_transaction_id() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, error_response(ErrorCode.NOT_LEADER, "b:2"), LOST, done())
    numbers = [frame.transaction for frame in script.frames]
    assert script.nodes == ["a:1", "b:2", "b:2"]
    assert len(set(numbers)) == 3
    assert current.attempt.number == numbers[-1]
    assert [type(send.frame) for send in script.sent] == [f.Rollback, f.Rollback]


def test_rejected_first_statement_does_not_begin_transaction() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    with pytest.raises(errors.OperationalError):
        statement(script, current, rejection(ErrorCode.SQL, 1, "no such table: t"))
    assert not current.open
    assert (
        script.sent[0].frame.transaction == script.frames[0].transaction != current.attempt.number
    )


def test_constraint_error_in_first_statement_leaves_transaction_open() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    with pytest.raises(errors.IntegrityError):
        statement(script, current, rejection(ErrorCode.SQL, 2067))
    assert current.open


def test_failed_later_statement_leaves_transaction_open() -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    with pytest.raises(errors.OperationalError):
        statement(script, current, rejection(ErrorCode.SQL, 1))
    statement(script, current, done())
    assert commit(script, current, done()) == 9


@pytest.mark.parametrize(
    "failure",
    [
        LOST,
        UNSENT,
        error_response(ErrorCode.TRANSACTION_ABORTED),
        error_response(ErrorCode.NOT_LEADER),
    ],
)
def test_lost_transaction_raises_until_rollback(failure: Any) -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    current.transcript.discard(REPLAY_DISABLED)
    with pytest.raises(errors.TransactionLost):
        statement(script, current, failure)
    with pytest.raises(errors.TransactionLost, match="roll back first"):
        statement(script, current)
    with pytest.raises(errors.TransactionLost, match="roll back first"):
        commit(script, current)
    assert len(script.requests) == 1


def test_stale_snapshot_raises_serialization_failure() -> None:
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(errors.SerializationFailure):
        statement(script, current, error_response(ErrorCode.SERIALIZATION))
    with pytest.raises(errors.SerializationFailure, match="roll back first"):
        statement(script, current)


def test_response_timeout_aborts_transaction() -> None:
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(errors.TimedOut):
        statement(script, current, LATE)
    assert current.lost is not None


def test_statement_that_timed_out_before_starting_can_be_retried() -> None:
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(errors.TimedOut):
        statement(script, current, error_response(ErrorCode.TIMEOUT))
    statement(script, current, done())


def test_interrupted_statement_aborts_transaction() -> None:
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(KeyboardInterrupt):
        statement(script, current, KeyboardInterrupt())
    assert isinstance(current.lost, errors.TransactionLost)


def test_undecodable_first_response_does_not_begin_transaction() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.IMMEDIATE)
    with pytest.raises(errors.OutcomeUnknown):
        statement(script, current, f.Result(0, msgspec.Raw(b"")))
    assert not current.open
    assert (
        script.sent[0].frame.transaction == script.frames[0].transaction != current.attempt.number
    )


def test_transaction_cannot_commit_after_undecodable_result() -> None:
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(errors.OutcomeUnknown):
        statement(script, current, f.Result(0, msgspec.Raw(b"")))
    with pytest.raises(errors.NotSupportedError):
        next(current.commit(200))


def test_interrupted_rollback_is_sent_again() -> None:
    """The interrupt may occur before the rollback is sent.

    Resending is safe, because rollback is idempotent.
    """
    script = Script()
    current = begin_transaction(script)
    with pytest.raises(KeyboardInterrupt):
        script.play(current.rollback(), KeyboardInterrupt())
    assert [send.frame.transaction for send in script.sent] == [current.attempt.number]


def test_interrupted_first_statement_does_not_begin_transaction() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.IMMEDIATE)
    with pytest.raises(KeyboardInterrupt):
        statement(script, current, KeyboardInterrupt())
    assert not current.open
    (sent,) = script.sent
    assert type(sent.frame) is f.Rollback
    assert sent.frame.transaction == script.frames[0].transaction != current.attempt.number


def test_lost_commit_rejected_by_other_nodes_has_unknown_outcome() -> None:
    script = Script()
    current = begin_transaction(script)
    auth_error = errors.InterfaceError("b:2 speaks protocol 9")
    with pytest.raises(errors.OutcomeUnknown, match="protocol 9"):
        commit(script, current, LOST, auth_error)
    current = begin_transaction(script)
    with pytest.raises(errors.InterfaceError, match="protocol 9"):
        commit(script, current, auth_error)


def test_empty_commit_sends_nothing() -> None:
    script = Script()
    assert commit(script, TransactionClient(script.state, Begin.DEFERRED)) == 0
    assert script.requests == []


def test_read_only_commit_does_not_wait() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, page([1]), reads=True)
    assert commit(script, current) == 0
    assert [type(send.frame) for send in script.sent] == [f.Rollback]


def test_commit_allocates_and_settles_sequence() -> None:
    script = Script().with_session(7)
    current = begin_transaction(script)
    assert commit(script, current, done()) == 9
    assert (script.frames[-1].session, script.frames[-1].sequence) == (7, 1)
    assert script.state.session.acknowledged == 1


def test_lost_commit_is_retried_with_same_sequence() -> None:
    script = Script(leader="b:2").with_session()
    current = begin_transaction(script)
    script.state.routes.leader = "c:3"
    assert commit(script, current, LOST, done()) == 9
    assert [(request.node, request.serial) for request in script.requests] == [
        ("b:2", 5),
        ("c:3", 0),
    ]
    assert {frame.sequence for frame in script.frames} == {1}


@pytest.mark.parametrize(
    "rejected_commit",
    [error_response(ErrorCode.TRANSACTION_ABORTED), rejection(ErrorCode.NOT_APPLIED)],
)
def test_unapplied_commit_raises_retryable_error(rejected_commit: Any) -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    current.transcript.discard(REPLAY_DISABLED)
    with pytest.raises(errors.SerializationFailure):
        commit(script, current, LOST, rejected_commit)
    assert current.lost is not None


@pytest.mark.parametrize(
    "failure",
    [UNSENT, error_response(ErrorCode.NOT_LEADER), error_response(ErrorCode.SHUTTING_DOWN)],
)
def test_undelivered_commit_is_not_applied(failure: Any) -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    current.transcript.discard(REPLAY_DISABLED)
    with pytest.raises(errors.TransactionLost):
        commit(script, current, failure)


def test_unconfirmed_commit_raises_outcome_unknown() -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    with pytest.raises(errors.OutcomeUnknown):
        commit(script, current, LOST, LATE, deadline_s=0.01)
    assert script.state.session.acknowledged == 1


def test_commit_is_retried_on_same_stream_after_overload() -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    assert commit(script, current, error_response(ErrorCode.OVERLOADED), done()) == 9
    assert [request.serial for request in script.requests] == [5, 5]


def test_session_opens_before_first_write_acquires_lock() -> None:
    script = Script()
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, page([1]), reads=True)
    statement(script, current, opened(7), done())
    statement(script, current, done())
    kinds = [type(frame) for frame in script.frames]
    assert kinds == [f.Run, f.OpenWriteSession, f.Run, f.Run]


def test_session_opens_before_begin_immediate() -> None:
    script = Script()
    current = TransactionClient(script.state, Begin.IMMEDIATE)
    statement(script, current, opened(7), page([1]), reads=True)
    assert [type(frame) for frame in script.frames] == [f.OpenWriteSession, f.Run]


def test_idle_session_is_replaced_before_transaction() -> None:
    script = Script().with_session(7)
    script.clock.now += 200
    statement(script, TransactionClient(script.state, Begin.DEFERRED), opened(8), done())
    assert script.state.session.number == 8


def test_commit_with_expired_session_is_sent_once_without_session() -> None:
    script = Script().with_session(7)
    current = begin_transaction(script)
    assert commit(script, current, rejection(ErrorCode.SESSION_UNKNOWN), done()) == 9
    assert [(frame.session, frame.sequence) for frame in script.frames] == [(7, 1), (0, 0)]


def test_lost_commit_without_session_raises_outcome_unknown() -> None:
    script = Script().with_session(7)
    current = begin_transaction(script)
    with pytest.raises(errors.OutcomeUnknown):
        commit(script, current, rejection(ErrorCode.SESSION_UNKNOWN), LOST)


def test_error_that_session_does_not_store_leaves_lost_commit_unknown() -> None:
    script = Script().with_session()
    with pytest.raises(errors.OutcomeUnknown):
        commit(script, begin_transaction(script), LOST, rejection(ErrorCode.TOO_MANY_SESSIONS))


def test_constraint_error_at_commit_leaves_transaction_open() -> None:
    script = Script().with_session()
    current = begin_transaction(script)
    with pytest.raises(errors.IntegrityError):
        commit(script, current, rejection(ErrorCode.SQL, 787, "FOREIGN KEY constraint failed"))
    assert current.lost is None
    statement(script, current, done())


@pytest.mark.parametrize("response", [done(), LOST, LATE])
def test_rollback_waits_and_accepts_any_response(response: Any) -> None:
    script = Script()
    current = begin_transaction(script)
    script.play(current.rollback(), response)
    assert script.frames[0].transaction == current.attempt.number


def test_read_only_rollback_does_not_wait() -> None:
    script = Script().with_session()
    current = TransactionClient(script.state, Begin.DEFERRED)
    statement(script, current, page([1]), reads=True)
    script.play(current.rollback())
    assert script.sent[0].frame.transaction == current.attempt.number


def test_ids_are_unique_within_process() -> None:
    one, other = (TransactionClient(Script().state, Begin.DEFERRED) for _ in range(2))
    assert one.attempt.number != other.attempt.number


def unread(script: Any) -> RemainingRows:
    return RemainingRows(script, "a:1", 5, 10)


def test_dropped_rows_are_released_on_node() -> None:
    script = Script()
    rows = unread(script)
    assert script.sent == []
    del rows
    (sent,) = script.sent
    assert (sent.node, sent.serial, sent.frame) == ("a:1", 5, f.Release(10))


def test_exhausted_or_released_rows_are_not_released_again() -> None:
    script = Script()
    rows = unread(script)
    script.play(rows.next_page(5.0), page([1]))
    del rows
    rows = unread(script)
    rows.release()
    rows.release()
    del rows
    assert [send.frame for send in script.sent] == [f.Release(10)]


def test_dropping_rows_cancels_prefetch() -> None:
    script = Script()
    rows = unread(script)
    rows.prefetch(5.0)
    del rows
    assert [type(send.frame) for send in script.sent] == [f.Fetch, f.Cancel]


def test_cursor_id_is_kept_after_error() -> None:
    script = Script()
    rows = unread(script)
    with pytest.raises(errors.OperationalError):
        script.play(rows.next_page(5.0), LOST)
    assert rows.number == 10
    script.play(rows.next_page(5.0), page([1], cursor=11))
    assert rows.number == 11


@pytest.mark.filterwarnings("error")
def test_dropping_rows_ignores_closed_event_loop() -> None:
    class ClosedLoopScript(Script):
        def defer(self, call: Any) -> None:
            raise RuntimeError("the event loop is closed")

    rows = unread(ClosedLoopScript())
    del rows
