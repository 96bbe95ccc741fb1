"""The interactive transactions of one client's stream.

The client identifies each transaction by a number. Transactions run on the leader, so on this node
a transaction is in one of three states:

- Local: this node was the leader when the transaction began, and holds its `ScheduledTransaction`.
- Forwarded: this node sends the transaction's frames to the leader, which holds it.
- Unknown: the transaction never began here, or has ended. A COMMIT with a session may be the retry
  of one that succeeded, so its outcome is looked up through the log.

A ROLLBACK frees the write lock at once. Its response waits for the commits that the transaction has
seen, or else the client's next read could miss them.

A transaction is charged to its user's quota until the stream forgets it: at a ROLLBACK, at the
response to a COMMIT that has ended it, or when the stream closes.
"""

from collections.abc import Callable
from functools import partial

from raftsql.engine.apply import NOT_APPLIED
from raftsql.engine.transactions.concurrent import MAX_HISTORY_BYTES
from raftsql.engine.writes.sessions import UNKNOWN
from raftsql.limits.quota import QUOTA_EXCEEDED, REQUEST_BYTES, Quota
from raftsql.replica.database import (
    Database,
    LockMode,
    RequestError,
    ScheduledTransaction,
    TransactionRequest,
    Write,
)
from raftsql.session.admission import AdmittedRequest, settings_of, sql_error
from raftsql.session.autocommit import NOTHING, counters_of, read_of, setting_result
from raftsql.session.forwarding import LEADER_LOST, Forwardable
from raftsql.session.identity import StreamIdentity
from raftsql.session.metrics import STEP, RequestKind
from raftsql.session.open_requests import OpenRequests, Responder
from raftsql.sql.classify import StatementKind
from raftsql.sql.commands import CommandKind
from raftsql.sql.request_checks import RejectedValue
from raftsql_common import frames
from raftsql_common.frames import Begin
from raftsql_common.stored_types import STATEMENT_SETTINGS, Done, ErrorCode, Settings
from raftsql_common.tokens import Control

_MODES: dict[int, LockMode] = {
    Begin.DEFERRED: LockMode.DEFERRED,
    Begin.IMMEDIATE: LockMode.IMMEDIATE,
    Begin.CONCURRENT: LockMode.CONCURRENT,
}

_LOCKING = Begin.IMMEDIATE, Begin.LOCK
"""The `Run.begin` modes that acquire the write lock at BEGIN."""

_ENDS = Control.COMMIT, Control.ROLLBACK

# These are plain integers, because operations on flags are slow.
_CASE_SENSITIVE_LIKE = int(Settings.CASE_SENSITIVE_LIKE)
_STATEMENT_SETTINGS = int(STATEMENT_SETTINGS)

_NO_SUCH_TRANSACTION = "the transaction does not exist or has already ended"
_DISCONNECTED = "the transaction was rolled back: its client has lost contact with the leader"


class _CommitResponder(Responder, kw_only=True):
    """Sends the response to a COMMIT, and then lets the stream forget the transaction."""

    responded: Callable[[], None]

    def result(self, result: bytes, index: int) -> None:
        Responder.result(self, result, index)
        self.responded()

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        Responder.rejected(self, error_code, message)
        self.responded()


class TransactionRouter:
    """Routes each frame of a stream to its transaction, by transaction number."""

    def __init__(
        self,
        database: Database,
        identity: StreamIdentity,
        requests: OpenRequests,
        forward: Callable[[Forwardable], bool],
        cancel_forwarded: Callable[[frames.Rollback], None],
        describe_client: Callable[[], str],
    ) -> None:
        """Create the transaction router for one stream.

        `forward` is a callback that sends a request to the leader, and returns False if the request
        can't be forwarded.
        """
        self._database = database
        self._identity = identity
        self._requests = requests
        self._forward = forward
        self._cancel_forwarded = cancel_forwarded
        self._describe_client = describe_client
        self._local: dict[int, ScheduledTransaction] = {}
        self.forwarded: set[int] = set()
        self._charges: dict[int, tuple[Quota, int]] = {}
        """The quota and the size of the charge for each local or forwarded transaction."""
        self._ended_seen_index = 0
        """The highest `seen_index` of the transactions that were forgotten at their COMMIT. If that
        has failed, a ROLLBACK follows."""

    def __contains__(self, number: int) -> bool:
        return number in self._local or number in self.forwarded

    @property
    def open(self) -> list[ScheduledTransaction]:
        """The local transactions that have not ended."""
        return [transaction for transaction in self._local.values() if not transaction.has_ended]

    @property
    def is_idle(self) -> bool:
        """Whether the client could reconnect to another node without losing a transaction."""
        return not self.forwarded and all(
            transaction.has_ended for transaction in self._local.values()
        )

    def run(self, run: frames.Run, admitted: AdmittedRequest) -> None:
        """Handle a statement, which may begin or end its transaction."""
        number = run.transaction
        control = admitted.info.control
        if number in self.forwarded:
            if control in _ENDS:
                self._end(run, control)
            elif not self._forward(run):
                self._cancel_forwarded(frames.Rollback(0, number, revoke=True))
                self._requests.reject(run.id, ErrorCode.NOT_LEADER, LEADER_LOST)
            return
        transaction = self._local.get(number) or self._begin(run)
        if transaction is None:
            return
        if control in _ENDS:
            self._end(run, control)
        elif admitted.kind is StatementKind.SETTING:
            self._succeed(transaction, run, setting_result(run, admitted, self._identity))
        elif control is not Control.BEGIN or run.begin in _LOCKING:
            self._execute(transaction, run, admitted)
        elif run.begin == Begin.NO:
            error = sql_error("cannot start a transaction within a transaction")
            self._requests.respond(run.id, error)
        else:
            self._succeed(transaction, run, NOTHING)

    def _succeed(self, transaction: ScheduledTransaction, run: frames.Run, result: Done) -> None:
        """Respond to a statement that needs no execution."""
        if transaction.has_ended:
            self._requests.reject(run.id, *transaction.ended_by)
            return
        transaction.successes += 1
        self._requests.respond(run.id, result)

    def _begin(self, run: frames.Run) -> ScheduledTransaction | None:
        """Begin a local transaction. Return None if the frame was forwarded or rejected."""
        if run.begin in (Begin.NO, Begin.LOCK):
            self._requests.reject(run.id, ErrorCode.TRANSACTION_ABORTED, _NO_SUCH_TRANSACTION)
            return None
        if run.begin not in _MODES:
            raise RejectedValue(f"unknown transaction mode: {run.begin}")
        # A concurrent transaction keeps its statements in memory, in order to replay them.
        size = REQUEST_BYTES + (MAX_HISTORY_BYTES if run.begin == Begin.CONCURRENT else 0)
        if not self._requests.quota.fits(size):
            raise RequestError(ErrorCode.OVERLOADED, QUOTA_EXCEEDED)
        if not self._database.group.leads:
            if self._forward(run):
                self.forwarded.add(run.transaction)
                self._charge(run.transaction, REQUEST_BYTES)
            else:
                self._requests.reject(
                    run.id,
                    ErrorCode.NOT_LEADER,
                    "cannot begin a transaction: this node is not the leader",
                )
            return None
        if 0 < run.max_term < self._database.group.term:
            Responder(self._requests, run.id).result(NOT_APPLIED, 0)
            return None
        mode = _MODES[run.begin]
        settings = settings_of(run)
        if not self._identity.is_anonymous:
            if self._identity.write_denial(run):
                mode = LockMode.DEFERRED  # A read-only user never gets the write lock.
            settings = self._identity.with_user(settings, run)
        transaction = self._local[run.transaction] = self._database.begin(
            settings,
            mode=mode,
            client=self._describe_client(),
            counters=counters_of(run),
            previous_claim=run.claim if mode is LockMode.IMMEDIATE else None,
        )
        self._charge(run.transaction, size)
        return transaction

    def _charge(self, number: int, size: int) -> None:
        self._charges[number] = self._requests.quota, size
        self._requests.quota.charge(size)

    def forget(self, number: int) -> None:
        """Stop tracking a transaction, and release its charge."""
        self._local.pop(number, None)
        self.forwarded.discard(number)
        if number in self._charges:
            quota, size = self._charges.pop(number)
            quota.release(size)

    def _forget_if_ended(self, number: int) -> None:
        transaction = self._local.get(number)
        if transaction is not None and transaction.has_ended:
            self._ended_seen_index = max(self._ended_seen_index, transaction.seen_index)
            self.forget(number)

    def _execute(
        self, transaction: ScheduledTransaction, run: frames.Run, admitted: AdmittedRequest
    ) -> None:
        identity = self._identity
        requests = self._requests
        control = admitted.info.control
        reads = admitted.kind is StatementKind.READ
        is_control = control is not Control.NONE
        may_use_reserve = reads or is_control or admitted.frees_space
        if not may_use_reserve and (disk_full := self._database.disk_rejection()):
            requests.respond(run.id, disk_full)
            return
        denial = "" if reads or identity.is_anonymous else identity.write_denial(run)
        is_empty = not admitted.statements or admitted.kind is StatementKind.EMPTY
        if is_empty or (denial and is_control):  # A read-only user has nothing to roll back.
            self._succeed(transaction, run, NOTHING)
            return
        if denial:
            raise RejectedValue(denial)
        options = identity.options(run)
        transaction.timeouts = options.timeouts
        statements = [] if control is Control.BEGIN else admitted.statements
        step = TransactionRequest(
            statements=statements,
            reply=Responder(requests, run.id, transaction),
            deadline_ms=requests.deadline_ms(run.timeout_ms),
            options=options,
            may_use_disk_reserve=may_use_reserve,
            settings=_changed_settings(transaction.settings, run),
            earlier_clock_ms=run.clock_ms,
        )
        read = None
        if reads and transaction.reads_from_view:
            read = read_of(run, admitted, identity, requests)
        requests.track(run.id, read or step, STEP)
        transaction.execute(step, read)

    def _end(self, run: frames.Run, control: Control) -> None:
        """Handle a COMMIT or ROLLBACK that arrived as SQL text."""
        if control is Control.ROLLBACK:
            self.rollback(frames.Rollback(run.id, run.transaction))
            return
        commit = frames.Commit(
            id=run.id,
            transaction=run.transaction,
            session=run.session,
            sequence=run.sequence,
            acknowledged=run.acknowledged,
            timeout_ms=run.timeout_ms,
        )
        self.commit(commit)

    def commit(self, commit: frames.Commit) -> None:
        number = commit.transaction
        requests = self._requests
        reply = _CommitResponder(
            requests, commit.id, responded=partial(self._forget_if_ended, number)
        )
        if number in self.forwarded:
            if not self._forward(commit):
                self._roll_back(number, revoke=True)
                reply.rejected(ErrorCode.NOT_LEADER, LEADER_LOST)
            return
        if not self._identity.may_use_session(commit):
            reply.result(UNKNOWN, 0)
            return
        write = Write(
            kind=CommandKind.WRITE,
            body=b"",
            reply=reply,
            session=commit.session,
            sequence=commit.sequence,
            acknowledged=commit.acknowledged,
            deadline_ms=requests.deadline_ms(commit.timeout_ms),
        )
        transaction = self._local.get(number)
        if transaction is not None and not (transaction.is_commit_accepted and commit.session):
            requests.track(commit.id, write, RequestKind.COMMIT)
            transaction.commit(write, commit.statements)
            self._forget_if_ended(number)
        elif not commit.session:
            reply.rejected(ErrorCode.TRANSACTION_ABORTED, _NO_SUCH_TRANSACTION)
        elif self._database.group.leads or not self._forward(commit):
            write.kind = CommandKind.QUERY_OUTCOME
            requests.track(commit.id, write, RequestKind.COMMIT)
            self._database.write(write)

    def rollback(self, rollback: frames.Rollback) -> None:
        number, requests = rollback.transaction, self._requests
        if number in self.forwarded:
            requests.check_unused(rollback.id)
            requests.size = REQUEST_BYTES  # This replaces the transaction's charge, so it fits.
            if self._forward(rollback):
                self.forget(number)
                return
        index = self._local[number].seen_index if number in self._local else self._ended_seen_index
        self._roll_back(number, revoke=rollback.revoke)

        def respond() -> None:
            requests.respond(rollback.id, NOTHING, min(index, self._database.log.committed_index))

        if not self._database.wait_for_commit(index, respond):
            respond()

    def _roll_back(self, number: int, *, revoke: bool) -> None:
        """Roll back and forget a transaction, if it exists. See `Rollback.revoke`."""
        if number in self.forwarded:
            self.forget(number)
            self._cancel_forwarded(frames.Rollback(0, number, revoke))
        elif (transaction := self._local.get(number)) is not None:
            self.forget(number)
            if revoke:
                transaction.revoke(ErrorCode.TRANSACTION_ABORTED, _DISCONNECTED)
            else:
                transaction.rollback()

    def touch(self, number: int) -> None:
        """Restart a transaction's idle timeout, because its client is still reading a result."""
        if number in self._local:
            self._local[number].touch()

    def close(self) -> None:
        """Roll back all transactions, because the client has disconnected."""
        for number in [*self._local, *self.forwarded]:
            self._roll_back(number, revoke=True)


def _changed_settings(first: Settings, run: frames.Run) -> Settings | None:
    """Return the settings for the statement in `run`, or None if they are unchanged.

    `first` holds the settings with which the transaction began.
    """
    changed = int(first) ^ run.options.settings
    if changed & _CASE_SENSITIVE_LIKE:
        raise RejectedValue("case_sensitive_like cannot change inside a transaction")
    changed &= _STATEMENT_SETTINGS
    return first ^ changed if changed else None
