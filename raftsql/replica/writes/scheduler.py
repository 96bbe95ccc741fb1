"""The write lock: decides whether a batch of autocommit writes or a transaction executes next.

An interactive transaction holds the lock from its first write until its COMMIT is proposed, and no
other command enters the log in the meantime. Batches and transactions take turns.

A concurrent transaction holds the lock for only one request at a time. Such a request is much
shorter than a batch, because a batch keeps the lock during replication. All waiting requests of
concurrent transactions therefore share one turn.

While a COMMIT is being replicated, the next transaction may already execute on top of it
(`engine/writes/pipeline.py`). SQLite cannot commit the earlier transaction without the later one.
The leader therefore responds to the clients of committed transactions immediately, and applies all
of them later with one SQLite COMMIT. If a read is waiting for those transactions, the leader
applies them sooner.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING

from msgspec import Struct

from raftsql.engine.transactions.concurrent import ConcurrencyStats
from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.ready import ProposalDropped, Proposed
from raftsql.replica.requests import Write
from raftsql.replica.timeouts import timeout_message
from raftsql.replica.writes.transactions import ClientTransaction, Mode, State
from raftsql.sql.commands import (
    USER_SHIFT,
    ZERO_COUNTERS,
    CommandKind,
    Counters,
    ErrorCode,
    Settings,
)

if TYPE_CHECKING:
    from raftsql.replica.replica import Replica

UNCONTENDED_IDLE_MS = 60_000
"""Idle timeout for a transaction that blocks no other writer.

Such a transaction still delays checkpoints or background commands. If the connection's own idle
timeout is longer, the longer timeout applies.
"""

MAX_SNAPSHOT_AGE_MS = 3_600_000
"""Maximum lifetime of a transaction's read snapshot. The WAL grows while a snapshot is open."""

MAX_PIPELINE_DEPTH = 32
"""Maximum number of unapplied commits in the pipeline. Further transactions wait."""

DRAIN_AFTER_MS = 50
"""Maximum time in milliseconds that committed entries may stay unapplied before the scheduler stops
granting the write lock.

Transactions then wait until the entries have been applied.
"""

MAX_DEFER_MS = 200
"""Maximum delay in applying committed entries.

After this delay, the entries are applied even if later transactions then have to be replayed.
"""

COMMIT_BATCH_SIZE = 8
"""Number of COMMITs that are saved and sent as one batch.

Batching happens only while at least this many transactions wait for the write lock, because they
keep the writer connection busy during replication.
"""

COMMIT_BATCH_MS = 50
"""Maximum time that a COMMIT waits for its batch to fill."""

MAX_WAITING_TRANSACTIONS = 4_096
"""Maximum number of transactions that wait for the write lock. Further ones are rejected."""

MAX_CONCURRENT_TRANSACTIONS = 2_000
"""Maximum number of open concurrent transactions. Further ones are rejected."""

MAX_CONCURRENT_TRANSACTIONS_PER_USER = 1_000
"""Maximum number of open concurrent transactions of one user."""

MAX_INLINE_MS = 5
"""Maximum time for which consecutive requests of waiting transactions may block the event loop."""

BACKGROUND_COMMANDS = frozenset(
    {CommandKind.EXPIRE_SESSIONS, CommandKind.CLOSE_SESSION, CommandKind.WATCH, CommandKind.VERIFY}
)
"""Commands that change no client data.

They wait for an open transaction without counting as blocked writers, so they never cause it to be
rolled back.
"""


class Hold(Struct):
    """Statistics about one transaction's hold on the write lock."""

    number: int = 0
    """A serial number that increases each time this node grants the write lock to a transaction."""
    since_ms: int = 0
    counted_ms: int = 0
    waited_ms: int = 0
    idle_ms: int = 0
    """The time for which other writers have waited since the holder's client became idle."""

    def count(self, now_ms: int, *, idle_ms: int, others_wait: bool) -> None:
        """Add the time since the last call to the totals, if other writers are waiting."""
        passed_ms = now_ms - self.counted_ms if others_wait else 0
        self.counted_ms = now_ms
        self.waited_ms += passed_ms
        self.idle_ms = min(self.idle_ms + passed_ms, idle_ms)


class ProposedCommit(Struct, eq=False):
    """A transaction whose command is in the log but not yet applied."""

    transaction: ClientTransaction
    proposal: Proposed
    result: bytes
    is_chunked: bool
    """Whether the command has chunks. If so, no other transaction may execute on top of it."""


Holder = tuple[ClientTransaction, Hold]
"""The transaction that holds the write lock, with its statistics."""


class TransactionScheduler:
    """Grants the write lock to one transaction at a time, in order of arrival."""

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.io = replica.io
        self.commit_batch_size = COMMIT_BATCH_SIZE
        self.timed_out = 0
        self._hold = Hold()
        """The statistics of the current or most recent holder of the write lock."""
        self.waiting: deque[ClientTransaction] = deque()
        self._open: ClientTransaction | None = None
        self.committing: deque[ProposedCommit] = deque()
        """The proposed commits that are not applied yet, in log order."""
        self._deferred_at: int | None = None
        """The time at which the leader began to defer applying committed entries, or None."""
        self._responded_index = 0
        """The highest log index for which a response was sent ahead of applying the entry."""
        self._batch_is_next = False
        """Whether queued autocommit writes go before the next transaction."""
        self._turns_left = 0
        """The number of times that concurrent transactions may still get the write lock before a
        batch of autocommit writes takes its turn."""
        self._granting_since_ms: int | None = None
        """The time at which the current `_try_open` call began, or None outside of that method."""
        self.concurrency = ConcurrencyStats()
        self._concurrent_by_user: Counter[int] = Counter()
        """The number of open concurrent transactions, keyed by user ID."""
        self._closed = False
        """Whether a leadership transfer is pending, so that new transactions are rejected."""
        self.transactions: dict[ClientTransaction, None] = {}
        """The transactions that have begun and not ended, in order."""

    @property
    def blocked_writers(self) -> int:
        """The number of transactions and autocommit writes that wait for the write lock."""
        queued = self.replica.writes.queued
        autocommit_writes = sum(write.kind not in BACKGROUND_COMMANDS for write in queued)
        return len(self.waiting) + autocommit_writes

    @property
    def holder(self) -> Holder | None:
        return None if self._open is None else (self._open, self._hold)

    @property
    def must_yield(self) -> bool:
        """Whether the next job has to run in the writer thread, to let the event loop continue."""
        since_ms = self._granting_since_ms
        return since_ms is not None and self.io.now_ms() - since_ms > MAX_INLINE_MS

    @property
    def concurrent_count(self) -> int:
        """The number of open concurrent transactions."""
        return self._concurrent_by_user.total()

    @property
    def last_seen(self) -> int:
        """Index of the last entry whose changes the next transaction would see."""
        return self.committing[-1].proposal.first if self.committing else self.replica.last_seen

    @property
    def is_busy(self) -> bool:
        """Whether any open transaction has returned a result to its client."""
        return any(transaction.has_responded for transaction in self.transactions)

    def close(self) -> None:
        """Stop starting transactions, so that leadership can be transferred without aborting one.

        A transaction that has already returned a result to its client may finish.
        """
        self._closed = True
        for transaction in [waiting for waiting in self.waiting if not waiting.has_responded]:
            _abort(transaction, "leadership is being transferred")

    def reopen(self) -> None:
        """Allow new transactions again after a leadership transfer has ended."""
        self._closed = False
        self._try_open()

    def begin(
        self,
        settings: Settings,
        *,
        mode: Mode,
        client: str = "",
        counters: Counters = ZERO_COUNTERS,
    ) -> ClientTransaction:
        """Return a new transaction, which is already aborted if the node cannot accept it.

        `client` is the name under which the transaction appears in the node's status.
        """
        transaction = ClientTransaction(self, settings, mode=mode, client=client, counters=counters)
        self.transactions[transaction] = None
        if mode is Mode.CONCURRENT:
            self._admit_concurrent(transaction)
        if self.replica.stopped:
            transaction.end(ErrorCode.SHUTTING_DOWN, "the node is shutting down")
        elif self.replica.suspended:
            transaction.end(ErrorCode.SHUTTING_DOWN, self.replica.suspended)
        return transaction

    def _admit_concurrent(self, transaction: ClientTransaction) -> None:
        user = transaction.settings >> USER_SHIFT
        self._concurrent_by_user[user] += 1
        if (
            self._concurrent_by_user[user] > MAX_CONCURRENT_TRANSACTIONS_PER_USER
            or self.concurrent_count > MAX_CONCURRENT_TRANSACTIONS
        ):
            transaction.end(
                ErrorCode.OVERLOADED,
                "too many concurrent transactions are open (maximum"
                f" {MAX_CONCURRENT_TRANSACTIONS_PER_USER} per user and"
                f" {MAX_CONCURRENT_TRANSACTIONS} in total); try again later",
            )

    def _remove(self, transaction: ClientTransaction) -> None:
        if transaction in self.transactions:
            del self.transactions[transaction]
            if transaction.mode is Mode.CONCURRENT:
                self._concurrent_by_user[transaction.settings >> USER_SHIFT] -= 1

    def admits_batch(self) -> bool:
        """Return whether the queued autocommit writes may have the write lock."""
        if self._open is not None or (self.waiting and not self._batch_is_next):
            return False
        if self.committing:
            self.replica.node.batch_for(0)  # The batch waits for these commits, so send them now.
        return True

    def batch_finished(self) -> None:
        """Offer the write lock to the next transaction, after a batch of autocommit writes."""
        self._batch_is_next, self._turns_left = False, 0
        self._try_open()

    def wait(self, transaction: ClientTransaction) -> None:
        """Queue a transaction for the write lock, or abort it if it can't be queued."""
        if self._closed and not transaction.has_responded:
            _abort(transaction, "leadership is being transferred")
        elif len(self.waiting) >= MAX_WAITING_TRANSACTIONS:
            reason = "too many transactions are waiting for the write lock; try again later"
            transaction.end(ErrorCode.OVERLOADED, reason)
        else:
            self.waiting.append(transaction)
            self._try_open()

    def unlock(self, transaction: ClientTransaction) -> None:
        """Take the write lock back from a concurrent transaction, which stays open."""
        assert transaction is self._open, "only the holder can release the write lock"
        self._pass_on(transaction)
        self._try_open()

    def _pass_on(self, holder: ClientTransaction) -> None:
        self._open = None
        self._batch_is_next = holder.mode is not Mode.CONCURRENT or self._turns_left == 0

    def _try_open(self) -> None:
        """Grant the write lock to waiting transactions in order, until a transaction keeps it.

        The lock is granted only if every unapplied log entry is a transaction's pipelined COMMIT.
        """
        if self._granting_since_ms is not None or self._open is not None:
            return  # In a nested call, the outer call's loop grants the lock.
        self._granting_since_ms = self.io.now_ms()
        try:
            while self._can_grant():
                self._grant()
        except Exception as error:  # The caller may be a client's stream.
            self.io.fail(error)
        finally:
            self._granting_since_ms = None
        if self._open is None and self.committing:
            self.replica.node.batch_for(0)  # No further commit is about to join the batch.

    def _can_grant(self) -> bool:
        replica = self.replica
        if self._open is not None or not self.waiting or not replica.leads:
            return False
        if replica.batcher.executing or (self._batch_is_next and replica.writes.queued):
            return False
        return self._may_open(self.waiting[0])

    def _grant(self) -> None:
        self._turns_left = (self._turns_left or len(self.waiting)) - 1
        self._open = transaction = self.waiting.popleft()
        now_ms = self.replica.node.now
        self._hold = Hold(self._hold.number + 1, since_ms=now_ms, counted_ms=now_ms)
        transaction.lock_granted()

    def _may_open(self, transaction: ClientTransaction) -> bool:
        log = self.replica.node.log
        if self.replica.chunks.is_busy:
            return False
        if not self.committing:
            return log.applied == log.last.index
        newest = self.committing[-1]
        if (
            self._deferred_at is not None
            and self.replica.node.now - self._deferred_at >= DRAIN_AFTER_MS
        ):
            return False
        return (
            len(self.committing) < MAX_PIPELINE_DEPTH
            and newest.transaction.settings == transaction.settings
            and newest.proposal.first == log.last.index
            and not newest.is_chunked
            and self.io.machine.pipeline.is_cheap  # A read may force a replay.
        )

    # Ending transactions.

    def propose(self, transaction: ClientTransaction, write: Write, command: Executed) -> None:
        """Propose a transaction's command, and release the write lock."""
        assert transaction is self._open, "only the holder of the write lock can commit"
        log = self.replica.node.log
        should_batch = log.last.index + 1 - log.stored < self.commit_batch_size <= len(self.waiting)
        self.replica.node.batch_for(COMMIT_BATCH_MS if should_batch else 0)
        proposal = self.replica.propose([write], [command.payload])
        if isinstance(proposal, ProposalDropped):
            reason = f"the transaction was rolled back: {proposal}"
            transaction.end(ErrorCode.TRANSACTION_ABORTED, reason)
            write.reply.rejected(ErrorCode.TRANSACTION_ABORTED, reason)
            return
        transaction.proposed()
        self._pass_on(transaction)
        if not self.committing:
            self._deferred_at = None
        is_chunked = command.chunks is not None
        self.committing.append(ProposedCommit(transaction, proposal, command.result, is_chunked))
        self._try_open()

    def defers_apply(self) -> bool:
        """Return whether to defer applying committed entries. If so, respond to their clients now.

        Later transactions have executed on top of these entries. Applying the entries now would
        require rolling those transactions back and replaying them.
        """
        replica = self.replica
        log = replica.node.log
        committed = min(log.committed, log.stored)
        if committed <= log.applied:
            self._deferred_at = None
            return False
        has_paused = self._open is None or self._open.state is State.DRAINING
        if has_paused and self.committing[-1].proposal.first <= committed:
            return False  # The whole pipeline is committed, so one SQLite COMMIT applies it.
        if self._deferred_at is None:
            self._deferred_at = replica.node.now
        if replica.reads.waiting or replica.changes:
            return False
        if replica.node.now - self._deferred_at >= MAX_DEFER_MS:
            return False
        if committed > self._responded_index:
            self._respond_committed(committed)
        return True

    def _respond_committed(self, committed: int) -> None:
        """Respond to the clients of committed transactions that are not applied yet."""
        log = self.replica.node.log
        for commit in self.committing:
            index, term = commit.proposal.first, commit.proposal.term
            if index <= self._responded_index:
                continue
            if index > committed or log.term(index) != term:
                return
            self.replica.writes.respond_committed(index, commit.result)
            self._responded_index = index

    def ended(self, transaction: ClientTransaction) -> None:
        """Remove a transaction that has ended, and pass the write lock on if it held it."""
        self._remove(transaction)
        if transaction is self._open:
            self._pass_on(transaction)
            self._try_open()
        elif transaction in self.waiting:
            self.waiting.remove(transaction)

    def applied(self) -> None:
        """Remove the transactions that have been applied, and try to grant the write lock."""
        applied = self.replica.node.log.applied
        self._deferred_at = None
        while self.committing and self.committing[0].proposal.first <= applied:
            self._remove(self.committing.popleft().transaction)
        if self._open is not None and not self.committing:
            self._open.drained()
        self._try_open()

    def leadership_lost(self) -> None:
        """Roll back all transactions. The next leader may still commit a proposed one."""
        self._closed = False
        self.reset("the node lost leadership")

    def abort_open_transaction(self, reason: str, number: int = 0) -> Holder | None:
        """Roll back and return the transaction that holds the write lock.

        If `number` is not 0, do nothing unless it matches the holder's serial number.
        """
        holder = self.holder
        if holder is None or number not in (0, self._hold.number):
            return None
        holder[0].end(ErrorCode.TRANSACTION_ABORTED, f"the transaction was rolled back: {reason}")
        return holder

    def expire(self, now_ms: int) -> None:
        """Roll back the transactions that have timed out or whose clients have stopped waiting."""
        if self._open is not None:
            self._end_if_too_long(self._open, now_ms)
        for waiting in list(self.waiting):
            waiting.expire(now_ms)
        for reading in [
            transaction
            for transaction in self.transactions
            if transaction.state in (State.READING, State.UNLOCKED) and transaction.has_responded
        ]:
            limit_ms = max(reading.timeouts.idle_ms, UNCONTENDED_IDLE_MS)
            if reading.is_idle_unlocked(now_ms, limit_ms):
                _time_out(reading, "idle_transaction_timeout", limit_ms, "the client was idle")
            elif now_ms - reading.began_ms > MAX_SNAPSHOT_AGE_MS:
                reading.end(
                    ErrorCode.TRANSACTION_TIMEOUT,
                    f"the transaction has been open for more than"
                    f" {MAX_SNAPSHOT_AGE_MS // 60_000} minutes",
                )
        self._try_open()

    def _end_if_too_long(self, transaction: ClientTransaction, now_ms: int) -> None:
        hold, idle_ms = self._hold, transaction.idle_ms(now_ms)
        hold.count(now_ms, idle_ms=idle_ms, others_wait=self.blocked_writers > 0)
        if transaction.is_committing:
            return
        timeouts = transaction.timeouts
        if hold.waited_ms > timeouts.transaction_ms:
            self.timed_out += 1
            problem = "the transaction kept other writers waiting"
            _time_out(transaction, "transaction_timeout", timeouts.transaction_ms, problem)
        elif hold.idle_ms > timeouts.idle_ms:
            self.timed_out += 1
            problem = "the client was idle while other writers waited"
            _time_out(transaction, "idle_transaction_timeout", timeouts.idle_ms, problem)
        elif idle_ms > (limit_ms := max(timeouts.idle_ms, UNCONTENDED_IDLE_MS)):
            _time_out(transaction, "idle_transaction_timeout", limit_ms, "the client was idle")

    def reset(self, reason: str) -> None:
        """Roll back all transactions, because this node cannot continue them."""
        self.waiting.clear()
        for transaction in list(self.transactions):
            _abort(transaction, reason)
        if self.committing:
            self.committing.clear()
            self.io.on_database(lambda: self.io.machine.pipeline.discard(), short=False)
        self.transactions.clear()
        self._concurrent_by_user.clear()


def _abort(transaction: ClientTransaction, reason: str) -> None:
    """Abort a transaction. If its client has seen no result, the driver retries on another node."""
    if transaction.state in (State.WAITING, State.OPENING) and not transaction.has_responded:
        transaction.end(ErrorCode.NOT_LEADER, reason)
    else:
        transaction.end(ErrorCode.TRANSACTION_ABORTED, f"the transaction was rolled back: {reason}")


def _time_out(transaction: ClientTransaction, name: str, timeout_ms: int, problem: str) -> None:
    problem += ". The transaction was rolled back, and nothing was applied"
    transaction.end(ErrorCode.TRANSACTION_TIMEOUT, timeout_message(name, timeout_ms, problem))
