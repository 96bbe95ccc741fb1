"""One client's interactive transaction, from its first statement to its end.

Until its first write, the transaction reads from a read view and holds no lock. It then waits for
the write lock, and continues only if the results of its reads are unchanged. From then on, its
requests execute on the leader's writer connection, one at a time and in order.

    READING -> WAITING -> OPENING -> IDLE -> COMMITTING -> (SENDING_CHUNKS) -> FINISHED
                                     ^  |
                                     |  v
                             EXECUTING <- (AWAITING_APPLY)

A concurrent transaction (`raftsql.engine.transactions.concurrent`) releases the lock whenever it
would be IDLE. Its state is then UNLOCKED, and returns to WAITING when the next request arrives.
If the lock is free and the request can run inline, it runs at once, and the state stays UNLOCKED.

Each request first tries the inline path, on the event loop. After a `NeedsWriterThread`, the
request runs on the slow path, in the writer thread. The states OPENING, EXECUTING and COMMITTING
last until that thread is done. A request that may not overlap the pending commits, or that the
thread has postponed, waits for them in AWAITING_APPLY (see `engine/writes/uncommitted.py`).
So does the response to a statement or a COMMIT that has failed on top of them. After a duplicate
key, for example, a client may roll back and expect its next read to find the row.

A WAITING transaction whose client doesn't answer a ping is UNRESPONSIVE: it leaves the lock's
queue, and joins it again when the client answers (see `scheduler.py`).

Every state except FINISHED can lead to ABORTED. In that state each request fails with the reason,
until the client rolls back.
"""

from collections import deque
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import TypeGuard

from msgspec import Struct
from msgspec.structs import replace

from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.queries.reader import RowPage
from raftsql.engine.statements.interrupt import ABANDONED, POSTPONED, DiskCheck
from raftsql.engine.transactions.concurrent import (
    ConcurrencyStats,
    ConcurrentTransaction,
    ViewReads,
)
from raftsql.engine.transactions.interface import EngineTransaction, execute_script
from raftsql.engine.transactions.large_results import LargeResult
from raftsql.engine.transactions.ordinary import OrdinaryTransaction, conflict
from raftsql.engine.writes.inline import InlinePath
from raftsql.engine.writes.uncommitted import ExecutedCommand
from raftsql.raft.interface import LogView, NodeView
from raftsql.raft.messages import Entry
from raftsql.replica.requests import (
    Read,
    Reply,
    RequestObserver,
    RequestStage,
    StatementCheck,
    TransactionReadView,
    Write,
    is_abandoned,
    out_of_time,
    reject_as_suspect,
)
from raftsql.replica.write_queue.claims import MAX_CLOCK_AGE_MS, is_superseded
from raftsql.replica.write_queue.commits import PendingCommits
from raftsql.replica.write_queue.io import WriterIO
from raftsql.replica.write_queue.lock import Purpose, WriteLock
from raftsql.replica.write_queue.proposer import Proposer, rejection_of
from raftsql.replica.write_queue.spool_cursor import SpoolCursor
from raftsql.sql.commands import ZERO_COUNTERS, Counters, ExecuteMany, encode
from raftsql.sql.cost import AnySlowPathReason, SlowPathReason
from raftsql.sql.timeouts import DEFAULT_TIMEOUTS
from raftsql_common.request_options import DEFAULT_OPTIONS, Claim, StatementOptions
from raftsql_common.stored_types import Done, ErrorCode, Failed, Settings, Statement

MAX_INSPECTED_ENTRIES = 1_000
"""Maximum number of newer entries to inspect for writes to the tables that a transaction has read.

If there are more entries, all of the transaction's reads are repeated instead.
"""

MAX_INSPECTED_BYTES = 1 << 20
"""Maximum total size of the entries to inspect, in bytes. See `MAX_INSPECTED_ENTRIES`."""

MAX_REDONE_REQUEST_MS = 100
"""Maximum duration of a request that a concurrent transaction may have to replay.

After a slower request, the transaction keeps the write lock, so that the work is not repeated.
"""

PING_TIMEOUT_MS = 500
"""Time for which a transaction keeps its place in the lock's queue without answering a ping."""

NOTHING_DONE = encode(Done(0, 0))

SESSION_UNUSABLE = Failed(
    ErrorCode.SESSION_UNKNOWN, 0, "expired or shared session; the transaction is still open"
)

TRANSFERRING = "leadership is being transferred"


class LockMode(Enum):
    """When a transaction holds the write lock."""

    DEFERRED = auto()
    """The transaction holds the lock from its first write until it ends."""
    IMMEDIATE = auto()
    """The transaction holds the lock from its first statement until it ends."""
    CONCURRENT = auto()
    """The transaction holds the lock only while one of its requests executes."""


class TransactionState(Enum):
    READING = "reading"
    """The transaction has not written anything, and reads from a read view."""
    UNLOCKED = "unlocked"
    """A concurrent transaction has written, and is waiting for the client's next request."""
    WAITING = "waiting"
    """The transaction is waiting for the write lock."""
    UNRESPONSIVE = "unresponsive"
    """The transaction needs the write lock, but its client has not answered a ping."""
    OPENING = "opening"
    """The transaction has the write lock, and its earlier reads are being validated."""
    IDLE = "idle"
    """The transaction has the write lock, and is waiting for the client's next request."""
    AWAITING_APPLY = "awaiting apply"
    """The next request, or its error, waits until the earlier commits are applied."""
    EXECUTING = "executing"
    """A request is executing on the writer connection."""
    COMMITTING = "committing"
    """Deferred constraints are being checked, and the command is being encoded."""
    SENDING_CHUNKS = "sending chunks"
    """The transaction is too large for one log entry, and its chunks are being proposed."""
    FINISHED = "finished"
    """The COMMIT was accepted. If the transaction had the write lock, Raft decides the outcome."""
    ABORTED = "aborted"
    """The transaction was rolled back."""


class TransactionRequest(Struct, eq=False):
    """The statements of one frame in a transaction."""

    statements: list[Statement] | list[ExecuteMany]
    """The statements to execute. An empty list acquires the write lock and keeps it."""
    reply: Reply
    deadline_ms: int = 0
    options: StatementOptions = DEFAULT_OPTIONS
    """The client's options, with the timeouts that are in effect. A timeout of 0 is no limit."""
    may_use_disk_reserve: bool = False
    """Whether the request may run while disk space is low, because it only frees space or reads."""
    settings: Settings | None = None
    """The settings for these statements, or None to use the transaction's initial settings."""
    earlier_clock_ms: int = 0
    """The time that the statements saw on the previous leader, according to the client, or 0."""
    cancelled: bool = False
    observer: RequestObserver | None = None
    slow_path_reason: AnySlowPathReason | None = None
    """The reason why the request takes the slow path, or None if it may take the inline path."""
    started_ms: int = 0
    """The time on the replica's clock at which the request began to execute, or 0."""
    is_postponed: bool = False
    """Whether the request was undone, because it took too long to overlap the pending commits."""
    error: Failed | None = None
    """An error that the pending commits may have caused. It is sent once they are applied."""
    pinged_ms: int | None = None
    """The time of a ping that the client has not answered, or None."""
    seconds: float = 0.0
    """The time that the result's first page has taken, for the statement statistics."""


class Hold(Struct):
    """Statistics about one transaction's hold on the write lock."""

    since_ms: int = 0
    counted_ms: int = 0
    """The time of the last call to `count`."""
    waited_ms: int = 0
    """The time for which other writers have waited."""
    idle_ms: int = 0
    """The time for which other writers have waited since the holder's client became idle."""

    def count(self, now_ms: int, *, idle_ms: int, others_wait: bool) -> None:
        """Add the time since the last call to the totals, if other writers are waiting."""
        passed_ms = now_ms - self.counted_ms if others_wait else 0
        self.counted_ms = now_ms
        self.waited_ms += passed_ms
        self.idle_ms = min(self.idle_ms + passed_ms, idle_ms)


class TransactionContext(Struct, frozen=True):
    """The parts of a replica that its transactions use."""

    node: NodeView
    io: WriterIO
    lock: WriteLock
    proposer: Proposer
    commits: PendingCommits
    concurrency: ConcurrencyStats
    read: Callable[[Read], None]
    """Runs a read when its consistency level allows."""
    query: Callable[[list[Read]], None]
    """Runs reads without waiting for a read index."""


class ScheduledTransaction:
    """Queues a transaction's requests, takes the write lock, and runs an `EngineTransaction`."""

    def __init__(
        self,
        context: TransactionContext,
        settings: Settings,
        *,
        on_end: Callable[[ScheduledTransaction], None],
        mode: LockMode,
        client: str = "",
        counters: Counters = ZERO_COUNTERS,
        previous_claim: Claim | None = None,
    ) -> None:
        self._context = context
        self._node = context.node
        self._io = context.io
        self._lock = context.lock
        self._proposer = context.proposer
        self._commits = context.commits
        self._on_end = on_end
        self.settings = settings
        self.mode = mode
        self.purpose = (
            Purpose.CONCURRENT_REQUEST if mode is LockMode.CONCURRENT else Purpose.TRANSACTION
        )
        self.hold = Hold()
        """The statistics of the current or most recent hold of the write lock."""
        self._previous_claim = previous_claim
        self.claim: Claim | None = None
        """The transaction's claim, once it keeps the write lock. See `claims.py`."""
        self.clock_ms = 0
        """The time that the latest statement on the writer connection has seen, or 0."""
        self.seen_index = 0
        """The index of the last commit that a statement on the writer connection has seen, or 0."""
        self.client = client
        self.counters = counters
        self.timeouts = DEFAULT_TIMEOUTS
        """The connection's timeouts, as of the latest statement."""
        self._check_disk: DiskCheck | None = None
        """The disk space check. All requests share one check while the lock is held."""
        self.statement = ""
        """The SQL of the last statement that ran on the writer connection."""
        self.state = TransactionState.READING
        self.has_responded = False
        """Whether the client has received a result, which rules out a transparent retry."""
        self._engine_transaction: EngineTransaction | None = None
        self._earlier_reads: tuple[ViewReads, int] | None = None
        """The earlier reads of a concurrent transaction, and the log index of their read view."""
        self._view: TransactionReadView | None = None
        """The read view, which is used until the first write."""
        self._view_reads = 0
        """The number of reads from the read view that are in flight."""
        self._requests: deque[TransactionRequest] = deque()
        """The requests without a response. In state EXECUTING, the first one is running."""
        self._commit: Write | None = None
        """The client's COMMIT, which runs after the queued requests."""
        self.successes = 0
        """The number of the client's requests that have succeeded."""
        self._required_successes = 0
        self._has_failed_commit = False
        self.began_ms = self._touched_ms = self._node.now
        self.ended_by = ErrorCode.TRANSACTION_ABORTED, "the transaction has already ended"

    @property
    def is_commit_accepted(self) -> bool:
        """Whether the client's COMMIT was accepted. Raft may not have decided its outcome yet."""
        return self.state is TransactionState.FINISHED

    @property
    def has_ended(self) -> bool:
        """Whether the transaction has ended, by an accepted COMMIT or by a rollback."""
        return self.state in (TransactionState.FINISHED, TransactionState.ABORTED)

    @property
    def is_committing(self) -> bool:
        """Whether the transaction's COMMIT is running, which exempts it from timeouts.

        A COMMIT that is queued behind other requests doesn't count. Neither does the repetition of
        a failed COMMIT, with which a client could keep the lock forever.
        """
        return self._commit is not None and not (self._requests or self._has_failed_commit)

    @property
    def reads_from_view(self) -> bool:
        """Whether the next read can use the read view.

        A read that follows a queued write can't, because it must see that write even if the client
        has not waited for the write's result.
        """
        is_deferred = self.mode is not LockMode.IMMEDIATE
        return is_deferred and self.state is TransactionState.READING and not self._requests

    # The client's requests.

    def execute(self, request: TransactionRequest, read: Read | None = None) -> None:
        """Queue `request` for execution on the writer connection.

        If `read` is given and the read view is still usable, run `read` on the read view
        instead.
        """
        if self.has_ended:
            request.reply.rejected(*self.ended_by)
        elif self._commit is not None:
            request.reply.rejected(ErrorCode.BAD_REQUEST, "the transaction is being committed")
        elif read is not None and self.reads_from_view:
            self._read_from_view(read)
        else:
            self._requests.append(request)
            if not (self.mode is LockMode.CONCURRENT and self._try_without_lock(request)):
                self._advance()

    def _try_without_lock(self, request: TransactionRequest) -> bool:
        """Run a trial inline if no other writer is in the way. Return whether it ran."""
        if len(self._requests) > 1 or self._lock.holder is not None or self._lock.is_closed:
            return False
        if (
            self._lock.claim_floor is not None
        ):  # A trial could take a replayed transaction's rowids.
            return False
        if not (self._proposer.term and self._commits.admits(self.settings)):
            return False
        if self.state is TransactionState.READING and not self._view_reads:
            self._begin_concurrent()
            self.state = TransactionState.UNLOCKED
        return self.state is TransactionState.UNLOCKED and self._start_inline(request)

    def commit(self, write: Write, required_successes: int = 0) -> None:
        """Commit after the queued requests. `write` provides the session and the reply.

        If fewer than `required_successes` requests have succeeded by then, roll back instead.
        """
        if self.state is TransactionState.ABORTED:
            write.reply.rejected(*self.ended_by)
        elif self.state is TransactionState.FINISHED or self._commit is not None:
            write.reply.rejected(
                ErrorCode.OUTCOME_UNKNOWN, "the transaction is already being committed"
            )
        else:
            write.settings = self.settings
            self._commit = write
            self._required_successes = required_successes
            write.options = StatementOptions(timeouts=self.timeouts)
            write.may_use_disk_reserve = True
            self._advance()

    def rollback(self) -> None:
        """Roll back at the client's request. Unfinished results of earlier reads stay readable."""
        self._finish_reading()
        self.end(ErrorCode.TRANSACTION_ABORTED, "the transaction was rolled back")

    def revoke(self, error_code: ErrorCode, reason: str) -> None:
        """Roll back, and keep the client from replaying the transaction on a later leader.

        An idle client may learn of the rollback only after a failover, so it goes into the log.
        """
        has_claim = self.claim is not None and not self.has_ended
        self.end(error_code, reason)
        if has_claim:
            self._proposer.propose_abort()

    def suspect_statement(self) -> None:
        """Reject the request that runs SQL on a deposed leader. Call `end` next."""
        if self.state in (TransactionState.OPENING, TransactionState.EXECUTING) and self._requests:
            reject_as_suspect(self._requests.popleft())

    def abort(self, reason: str) -> None:
        """Roll back because this node can't continue the transaction.

        The driver continues on another node, unless a request of its own may be the cause.
        """
        if (
            self.state
            in (TransactionState.WAITING, TransactionState.UNRESPONSIVE, TransactionState.OPENING)
            and not self.has_responded
        ):
            self.end(ErrorCode.NOT_LEADER, reason)
        elif (
            self._lock.holder is self
            and self.state is not TransactionState.AWAITING_APPLY
            and (self._requests or self._commit is not None)
        ):
            self.end(ErrorCode.TRANSACTION_ABORTED, f"the transaction was rolled back: {reason}")
        else:
            self.end(ErrorCode.SHUTTING_DOWN, reason)

    def end(self, error_code: ErrorCode, reason: str) -> None:
        """Roll back unless COMMIT was accepted, and reject all requests with this reason."""
        if self.has_ended:
            return
        if self.state is TransactionState.WAITING:
            self._lock.withdraw(self)
        self.state = TransactionState.ABORTED
        self.ended_by = (error_code, reason)
        if self._view is not None:
            self._view.close()
            self._view = None
        while self._requests:
            request = self._requests.popleft()
            request.cancelled = True  # This interrupts the request if it is running.
            request.reply.rejected(error_code, reason)
        if self._commit is not None:
            self._commit.reply.rejected(error_code, reason)
            self._commit = None
        if self._engine_transaction is not None or self._lock.holder is self:
            self._io.submit_to_writer(
                self._roll_back, short=self._io.machine.uncommitted.fits_event_loop
            )
        self._leave()

    def _leave(self) -> None:
        """Release the write lock if this transaction holds it, and report the transaction's end."""
        if self._lock.holder is self:
            self._lock.release(self)
        self._on_end(self)

    def _roll_back(self) -> None:
        if self._engine_transaction is not None:
            self._engine_transaction.roll_back()

    def _advance(self) -> None:
        """Take the next steps that the state allows."""
        if self.state is TransactionState.READING and not self._view_reads:
            if self._requests:
                self._request_lock()
            elif self._commit is not None and self._check_successes():
                self._finish_without_command(self._commit)
        elif self.state is TransactionState.UNLOCKED and (
            self._requests or self._commit is not None
        ):
            self._request_lock()
        while self.state is TransactionState.IDLE and self._requests:
            self._start(self._requests[0])
        if (
            self.state is TransactionState.IDLE
            and self._commit is not None
            and self._check_successes()
        ):
            self._start_commit(self._commit)
        if self.state is TransactionState.IDLE and self._releases_lock:
            self.state = TransactionState.UNLOCKED
            self._lock.release(self)

    @property
    def _releases_lock(self) -> bool:
        """Whether the transaction is concurrent and still releases the write lock between
        requests."""
        return self._engine_transaction is not None and not self._engine_transaction.keeps_lock

    def _run_inline[T](
        self,
        request: TransactionRequest | Write,
        job: Callable[[InlinePath], T],
        done: Callable[[T], None],
    ) -> None:
        """Run a job on the inline path, and pass its result to `done`. Raises NeedsWriterThread."""
        io = self._io

        def run() -> T:
            inline = InlinePath(
                io.machine.uncommitted, self.settings, io.now_ms, self._watch_disk()
            )
            if is_abandoned(request, inline.started_ms):
                raise NeedsWriterThread(SlowPathReason.CANCELED)
            request.started_ms = inline.started_ms
            return job(inline)

        result = io.run_inline(run)
        self._touched_ms = self._node.now
        try:
            done(result)
        except Exception as error:  # The caller may be a client's stream.
            io.fail(error)

    def _submit[T](
        self, state: TransactionState, job: Callable[[], T], done: Callable[[T], None]
    ) -> None:
        """Enter `state`, run a job in the writer thread, and pass its result to `done`."""

        def finish(result: T) -> None:
            if self.state is state:  # Otherwise the transaction was aborted in the meantime.
                self.state = TransactionState.IDLE
                self.touch()
                done(result)
            self._advance()

        self.state = state
        self._update_earlier_reads()
        self._io.submit_to_writer(job, finish, short=False)

    # Reading from the read view.

    def _read_from_view(self, read: Read) -> None:
        """Read from this transaction's read view, which the first read opens."""
        self._view_reads += 1
        read.reply = _ViewReply(self, read.reply)
        if self._view is not None:
            read.view = self._view
            self._context.query([read])
        else:
            read.keep_view = self._keep_view
            self._context.read(read)

    def _keep_view(self, view: TransactionReadView) -> TransactionReadView:
        if self.state is not TransactionState.READING or self._view is not None:
            view.close()
            return self._view or view
        self._view = view
        return view

    def view_read_finished(self) -> None:
        """Count a read from the read view as finished, so that a queued write can continue."""
        self._view_reads -= 1
        self.has_responded = True
        self.touch()
        self._advance()

    def _finish_reading(self) -> None:
        """Release the read view once its partly read results are finished."""
        if self._view is not None:
            self._view.finish()
            self._view = None

    # Taking the write lock.

    def _request_lock(self) -> None:
        if self._lock.is_closed and not self.has_responded:
            self.end(ErrorCode.NOT_LEADER, TRANSFERRING)
        elif self._lock.is_full:
            reason = "too many transactions are waiting for the write lock; try again later"
            self.end(ErrorCode.OVERLOADED, reason)
        elif self._previous_claim is not None:
            if self._check_claim(self._previous_claim):
                self.state = TransactionState.WAITING
                self._lock.reclaim(self, self._previous_claim)
        else:
            self.state = TransactionState.WAITING
            if self._view is not None:
                self._view.finish()  # The validation needs only its position and its read set.
            self._lock.request(self)

    def _check_claim(self, claim: Claim) -> bool:
        """Return whether the leader can honor a claim. If not, end the transaction."""
        node = self._node
        last = self._lock.claim_floor
        if claim.term > node.term or node.transferring_to:
            self.end(ErrorCode.NOT_LEADER, TRANSFERRING)
        elif claim.term == node.term:
            self.end(ErrorCode.TRANSACTION_ABORTED, "the leader has not changed")
        elif last is None or claim <= last or is_superseded(node.log, claim):
            self.end(ErrorCode.TRANSACTION_ABORTED, "another writer may have had the write lock")
        return not self.has_ended

    @property
    def can_execute(self) -> bool:
        is_pinged = bool(self._requests) and self._requests[0].pinged_ms is not None
        return not is_pinged and self._commits.admits(self.settings)

    def ping(self) -> None:
        """Keep a waiting transaction from getting the write lock until its client answers.

        A transaction whose COMMIT has arrived can finish without its client.
        """
        if self._commit is None and (request := self._requests[0]).pinged_ms is None:
            request.pinged_ms = self._node.now
            request.reply.ping()

    def lock_granted(self) -> None:
        """Begin or continue the transaction on the writer connection, and run its requests."""
        now_ms = self._node.now
        self.hold = Hold(since_ms=now_ms, counted_ms=now_ms)
        self.state = TransactionState.IDLE
        if self._previous_claim is not None and not self._check_claim(self._previous_claim):
            return
        self._lock.claim_floor = self._previous_claim  # A writer without a claim ends all claims.
        if self.mode is not LockMode.CONCURRENT:
            self._begin_ordinary()
        elif self._engine_transaction is None:
            self._begin_concurrent()
        self._advance()

    def _begin_concurrent(self) -> None:
        reads = None
        if self._view is not None and self._view.read_set:
            reads = ViewReads(self._view.read_set)
            self._earlier_reads = reads, self._view.position.index
        self._finish_reading()
        uncommitted = self._io.machine.uncommitted
        stats = self._context.concurrency
        self._engine_transaction = ConcurrentTransaction(
            uncommitted, self.settings, self.counters, reads, stats
        )

    def _update_earlier_reads(self) -> None:
        """Tell a concurrent transaction which entries have followed its read view."""
        if self._earlier_reads is not None:
            reads, index = self._earlier_reads
            is_current = index >= self._commits.last_change
            reads.newer_entries = [] if is_current else _since(self._node.log, index)

    def _begin_ordinary(self) -> None:
        """Begin the transaction, and repeat its reads if other clients have written since."""
        view = self._view
        request = self._requests[0]
        if view is None or view.position.index >= self._commits.last_change:
            try:
                self._run_inline(request, lambda _: self._begin(), self._opened)
            except NeedsWriterThread:
                self._submit(TransactionState.OPENING, self._begin, self._opened)
            return
        entries = _since(self._node.log, view.position.index)
        clock_ms = self._proposer.next_clock()

        def begin_inline(inline: InlinePath) -> OrdinaryTransaction | Failed:
            opened = self._begin()
            seed = self._io.seed()
            changed = opened.find_changed_read_inline(
                inline, view.read_set, entries, clock_ms, seed
            )
            return opened if changed is None else conflict(changed.sql)

        try:
            self._run_inline(request, begin_inline, self._opened)
        except NeedsWriterThread:
            overlaps = bool(self._commits)
            job = partial(self._begin_after_reads, view, entries, request, clock_ms, overlaps)
            self._submit(TransactionState.OPENING, job, self._opened)

    def _begin(self) -> OrdinaryTransaction:
        if not isinstance(
            self._engine_transaction, OrdinaryTransaction
        ):  # The inline path may have begun it.
            self._engine_transaction = self._io.machine.begin_transaction(
                self.settings, self.counters, has_claim=self._previous_claim is not None
            )
        return self._engine_transaction

    def _begin_after_reads(
        self,
        view: TransactionReadView,
        entries: Sequence[Entry] | None,
        request: TransactionRequest,
        clock_ms: int,
        overlaps: bool,
    ) -> OrdinaryTransaction | Failed:
        """Begin the transaction, and repeat its reads under the limits of its first write."""
        opened = self._begin()
        check = self._check_for(request)
        check.can_postpone = lambda: overlaps
        changed = opened.find_changed_read(
            view.read_set, entries, clock_ms=clock_ms, seed=self._io.seed(), check=check
        )
        if (interrupted := check()) is POSTPONED:
            return POSTPONED
        if interrupted:
            opened.roll_back()
            return interrupted if interrupted is ABANDONED else replace(interrupted, ended=True)
        return opened if changed is None else conflict(changed.sql)

    def _opened(self, outcome: OrdinaryTransaction | Failed) -> None:
        if isinstance(outcome, Failed):
            self._executed(outcome)
        if outcome is not POSTPONED:
            self._finish_reading()

    # Executing requests.

    def _start(self, request: TransactionRequest) -> None:
        assert self._engine_transaction is not None, "the transaction must hold the write lock"
        if (request.is_postponed or request.error) and self._commits:
            self._await_apply()
            return
        if request.error:
            self._executed(request.error)
            return
        if self._view is not None:  # The validation of the earlier reads was postponed.
            self._begin_ordinary()
            return
        if not request.statements and not self._releases_lock:
            # The request only asks for the write lock, which the transaction already keeps.
            self._executed(Done(0, 0))
            return
        if self._start_inline(request):
            return
        overlaps = bool(self._commits)
        if overlaps and not self._may_overlap(request):
            self._await_apply()
            return
        clock_ms = self._clock_for(request)
        job = partial(self._execute, self._engine_transaction, request, clock_ms, overlaps=overlaps)
        self._submit(TransactionState.EXECUTING, job, self._executed)

    def _may_overlap(self, request: TransactionRequest) -> bool:
        """Return whether the writer thread may run a request on top of the pending commits.

        A script or an `executemany` may be long, and a trial would roll the commits back.
        """
        match self._engine_transaction, request.statements, request.settings:
            case OrdinaryTransaction() as opened, [Statement() as statement], None:
                return self._commits.allows_overlap and opened.may_overlap(statement)
        return False

    def _start_inline(self, request: TransactionRequest) -> bool:
        """Try to run the first request on the inline path, and return whether that succeeded."""
        opened = self._engine_transaction
        assert opened is not None, "the transaction has begun"
        if request.slow_path_reason:
            return False
        statements = request.statements
        if statements:
            self.statement = statements[-1].sql
        if request.observer is not None:
            request.observer.reached(RequestStage.RUNS)
        if len(statements) != 1 or not isinstance(statement := statements[0], Statement):
            request.slow_path_reason = SlowPathReason.NOT_SINGLE
        elif request.settings is not None:
            request.slow_path_reason = SlowPathReason.OTHER_SETTINGS
        else:
            clock_ms = self._clock_for(request)
            seed = self._io.seed()
            job = partial(opened.execute_inline, statement=statement, clock_ms=clock_ms, seed=seed)
            try:
                self._run_inline(request, job, self._executed)
            except NeedsWriterThread as error:
                request.slow_path_reason = error.reason
        return not request.slow_path_reason

    def _clock_for(self, request: TransactionRequest) -> int:
        """Return a request's timestamp. The engine uses the previous write's if that is later."""
        now_ms = self._proposer.next_clock()
        if self._previous_claim is None:
            return now_ms
        if 0 <= now_ms - request.earlier_clock_ms <= MAX_CLOCK_AGE_MS:
            return request.earlier_clock_ms
        return max(now_ms, self._io.machine.clock_ms)

    def _await_apply(self) -> None:
        self.state = TransactionState.AWAITING_APPLY
        self._commits.flush()

    def commits_applied(self) -> None:
        """Continue after the pending commits have been applied."""
        if self.state is TransactionState.AWAITING_APPLY:
            self.state = TransactionState.IDLE
            self._advance()

    def _watch_disk(self) -> DiskCheck:
        # The earlier writes of a transaction that releases the lock no longer take up space.
        if (
            self._check_disk is None
            or self._engine_transaction is None
            or not self._engine_transaction.keeps_lock
        ):
            self._check_disk = self._io.watch_disk()
        return self._check_disk

    def _check_for(self, request: TransactionRequest | Write) -> StatementCheck:
        request.started_ms = self._io.now_ms()
        check = StatementCheck(request, self._io.now_ms, self._watch_disk())
        check.extend(self._io.machine.uncommitted.redo_ms)
        return check

    def _execute(
        self, opened: EngineTransaction, request: TransactionRequest, clock_ms: int, overlaps: bool
    ) -> Done | Failed:
        machine = self._io.machine
        check = self._check_for(request)
        # The request may begin with a replay, during which an interrupt aborts the transaction.
        check.can_postpone = lambda: overlaps and machine.uncommitted.is_open
        seed = self._io.seed
        statements = request.statements
        settings = self.settings if request.settings is None else request.settings
        if statements and (failed := opened.change_settings(settings, check)):
            return failed
        result: Done | Failed = Done(0, 0)
        if len(statements) == 1:
            result = opened.execute(statements[0], clock_ms=clock_ms, seed=seed(), check=check)
            if plan := machine.statements.compiler.cache.get(statements[0].sql):
                plan.was_slow = check.is_slow
        elif statements:
            result = execute_script(opened, statements, clock_ms, seed, check)
        is_slow = self._io.now_ms() - request.started_ms > MAX_REDONE_REQUEST_MS
        return opened.end_request(check, keep_lock=is_slow or not statements) or result

    def _executed(self, result: Done | Failed) -> None:
        if _is_conflict(result):
            self.end(ErrorCode.SERIALIZATION, result.message)
            return
        if result is POSTPONED:
            self._requests[0].is_postponed = True
            return
        if self._commits and _is_sql_error(result):
            self._requests[0].error = result
            return
        request = self._requests.popleft()
        self.has_responded = True
        self.seen_index = self._commits.last_change
        if self.claim is None and self._lock.holder is self and not self._releases_lock:
            self.claim = Claim(self._proposer.term, self._node.log.last.index)
        if self._engine_transaction is not None:
            self.clock_ms = self._engine_transaction.clock_ms
        if result is ABANDONED:
            self._abandon(request, "the statement finished")
        elif isinstance(result, LargeResult):
            self.successes += 1
            cursor = SpoolCursor(result, self._node.log.committed, self._io)
            cursor.send_page(request.reply)
        else:
            self.successes += isinstance(result, Done)
            # The statement saw every committed entry, so the client's bookmark must cover them.
            request.reply.result(encode(result), self._node.log.committed)

    def _abandon(self, request: TransactionRequest, before: str) -> None:
        error_code, reason = out_of_time(before, cancelled=request.cancelled)
        request.reply.rejected(error_code, reason)
        self.end(ErrorCode.TRANSACTION_ABORTED, f"the transaction was rolled back: {reason}")

    # Committing.

    def _check_successes(self) -> bool:
        """Return whether COMMIT may proceed. Roll back if a request that it requires has failed."""
        if self.successes < self._required_successes:
            reason = "the transaction was rolled back: a statement before COMMIT has failed"
            self.end(ErrorCode.TRANSACTION_ABORTED, reason)
        return not self.has_ended

    def _start_commit(self, write: Write) -> None:
        assert self._engine_transaction is not None, "the transaction must hold the write lock"
        if write.session and not self._io.machine.sessions.is_usable(write.session, write.sequence):
            self._prepared(write, SESSION_UNUSABLE)  # The client can commit without the session.
            return
        # Even a transaction without writes needs a command: it may have read a commit that is still
        # in flight, and only a majority can confirm that this node was the leader.
        opened = self._engine_transaction
        clock_ms = self._proposer.next_clock()
        done = partial(self._prepared, write)
        if not write.slow_path_reason:
            self._update_earlier_reads()
            job = partial(opened.commit_inline, request=write, clock_ms=clock_ms)
            try:
                self._run_inline(write, job, done)
                return
            except NeedsWriterThread as error:
                write.slow_path_reason = error.reason
        if self._commits and not opened.keeps_lock:  # Repeating the history may be slow.
            self._await_apply()
        else:
            self._submit(
                TransactionState.COMMITTING, partial(self._prepare, opened, write, clock_ms), done
            )

    def _prepare(
        self, opened: EngineTransaction, write: Write, clock_ms: int
    ) -> ExecutedCommand | Failed:
        return opened.commit(write, clock_ms=clock_ms, check=self._check_for(write))

    def _prepared(self, write: Write, command: ExecutedCommand | Failed) -> None:
        if _is_conflict(command):
            self.end(ErrorCode.SERIALIZATION, command.message)
        elif command is ABANDONED:
            self._abandon_commit(write, "the transaction was validated")
        elif self._commits and _is_sql_error(command) and not command.ended:
            self._await_apply()  # The COMMIT then runs again.
        elif isinstance(command, Failed):
            self._commit = None
            self._has_failed_commit = True
            write.reply.result(encode(command), 0)
        elif command.chunks is None:
            self._propose(write, command)
        else:
            self.state = TransactionState.SENDING_CHUNKS
            propose = partial(self._propose, write, command)
            self._proposer.start_chunks(
                command, lambda: self.state is TransactionState.SENDING_CHUNKS, propose
            )

    def _abandon_commit(self, write: Write, before: str) -> None:
        _, reason = out_of_time(before, cancelled=write.cancelled)
        self.end(ErrorCode.TRANSACTION_ABORTED, f"the transaction was rolled back: {reason}")

    def _propose(self, write: Write, command: ExecutedCommand) -> None:
        self._commit = None
        dropped = self._commits.propose(self.purpose, [write], [command])
        if dropped is None:
            self.state = TransactionState.FINISHED
            self._leave()
        else:
            error_code, reason = rejection_of(dropped)
            if error_code is not ErrorCode.NOT_LEADER:
                error_code = ErrorCode.TRANSACTION_ABORTED
                reason = f"the transaction was rolled back: {reason}"
            self.end(error_code, reason)
            write.reply.rejected(error_code, reason)

    def _finish_without_command(self, write: Write) -> None:
        self.state = TransactionState.FINISHED
        self._commit = None
        self._finish_reading()
        self._leave()
        write.reply.result(NOTHING_DONE, 0)

    # Timeouts.

    def touch(self) -> None:
        self._touched_ms = self._node.now

    def idle_ms(self, now_ms: int) -> int:
        """Return how long the client has been idle while holding the write lock."""
        return now_ms - self._touched_ms if self.state is TransactionState.IDLE else 0

    def is_idle_unlocked(self, now_ms: int, timeout_ms: int) -> bool:
        """Return whether the client has been idle, without the write lock, beyond `timeout_ms`.

        Time with a partly read result doesn't count as idle, because the client may be working
        through a page.
        """
        if self._view is not None and self._view.cursors:
            self._touched_ms = now_ms
        return not self._view_reads and now_ms - self._touched_ms > timeout_ms

    def expire(self, now_ms: int) -> None:
        """Enforce the deadlines of a transaction that waits for the lock or for pending commits."""
        request = next((queued for queued in self._requests if is_abandoned(queued, now_ms)), None)
        if request is not None:
            self._requests.remove(request)
            self._abandon(request, self._lock.describe_wait(now_ms, self))
        elif self._commit is not None and is_abandoned(self._commit, now_ms):
            self._abandon_commit(self._commit, self._lock.describe_wait(now_ms, self))
        elif self._requests:
            self._check_ping(self._requests[0].pinged_ms, now_ms)

    def _check_ping(self, pinged_ms: int | None, now_ms: int) -> None:
        if pinged_ms is None:
            if self.state is TransactionState.UNRESPONSIVE:
                self._request_lock()
        elif self.state is TransactionState.WAITING and now_ms - pinged_ms > PING_TIMEOUT_MS:
            self.state = TransactionState.UNRESPONSIVE
            self._lock.withdraw(self)


def _is_conflict(result: object) -> TypeGuard[Failed]:
    return isinstance(result, Failed) and result.error_code is ErrorCode.SERIALIZATION


def _is_sql_error(result: object) -> TypeGuard[Failed]:
    return (
        isinstance(result, Failed)
        and result.error_code is ErrorCode.SQL
        and result is not ABANDONED
    )


def _since(log: LogView, index: int) -> Sequence[Entry] | None:
    """Return the entries after `index`, or None if there are too many or some were compacted."""
    count = log.last.index - index
    if index < log.base.index or count > MAX_INSPECTED_ENTRIES:
        return None
    entries = log.slice(
        index + 1, log.last.index, max_bytes=MAX_INSPECTED_BYTES, max_entries=MAX_INSPECTED_ENTRIES
    )
    return entries if len(entries) == count else None


class _ViewReply(Struct):
    """A `Reply` for a read from a transaction's read view, which also notifies the transaction."""

    transaction: ScheduledTransaction
    reply: Reply

    def result(self, payload: bytes, index: int) -> None:
        self.reply.result(payload, index)
        self.transaction.view_read_finished()

    def page(self, page: RowPage, index: int, age_ms: int) -> None:
        self.reply.page(page, index, age_ms)
        self.transaction.successes += 1
        self.transaction.view_read_finished()

    def executing(self) -> None:
        pass

    def ping(self) -> None:
        pass

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        if self.transaction.state is TransactionState.ABORTED:  # That has closed the read view.
            error_code, message = self.transaction.ended_by
        self.reply.rejected(error_code, message)
        self.transaction.view_read_finished()
