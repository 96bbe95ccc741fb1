"""The COMMITs that are in the leader's log, but not applied yet.

While a COMMIT is being replicated, the next transaction may already execute on top of it
(`engine/writes/pipeline.py`). SQLite cannot commit the earlier transaction without the later one.
The leader therefore responds to the clients of committed transactions immediately, and applies all
of them later with one SQLite COMMIT. If a read is waiting for those transactions, the leader
applies them sooner.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from msgspec import Struct

from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.messages import Entry, EntryKind
from raftsql.raft.node import Node
from raftsql.raft.ready import ProposalDropped, Proposed
from raftsql.replica.requests import PendingWrites, Write
from raftsql.replica.write_queue.io import WriterIO
from raftsql.replica.write_queue.proposer import Proposer
from raftsql.sql.commands import Settings, changes_data

MAX_PIPELINE_DEPTH = 32
"""Maximum number of unapplied commits in the pipeline. Further transactions wait."""

DRAIN_AFTER_MS = 50
"""Maximum time in milliseconds that committed entries may stay unapplied before no further
transaction may start.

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


class _Commit(Struct, eq=False):
    proposal: Proposed
    settings: Settings
    result: bytes
    is_chunked: bool
    """Whether the command has chunks. If so, no other transaction may execute on top of it."""


class PendingCommits:
    """Proposes COMMITs, and decides when they are applied and what may execute on top of them."""

    def __init__(self, node: Node, io: WriterIO, proposer: Proposer, writes: PendingWrites) -> None:
        self._node = node
        self._io = io
        self._proposer = proposer
        self._writes = writes
        self.batch_size = COMMIT_BATCH_SIZE
        self._commits: deque[_Commit] = deque()
        """The proposed commits that are not applied yet, in log order."""
        self._last_applied_change = 0
        self._deferred_at: int | None = None
        """The time at which the leader began to defer applying committed entries, or None."""
        self._responded_index = 0
        """The highest log index for which a response was sent ahead of applying the entry."""

    def __len__(self) -> int:
        return len(self._commits)

    @property
    def last_change(self) -> int:
        """The index of the last entry whose changes the next transaction would see."""
        return self._commits[-1].proposal.first if self._commits else self._last_applied_change

    def admits(self, settings: Settings) -> bool:
        """Return whether a transaction with `settings` may start to execute now.

        It may if every unapplied log entry is a COMMIT that it can execute on top of.
        """
        if not self._commits:
            return self._proposer.is_drained
        if self._deferred_at is not None and self._node.now - self._deferred_at >= DRAIN_AFTER_MS:
            return False
        newest = self._commits[-1]
        return (
            len(self._commits) < MAX_PIPELINE_DEPTH
            and newest.settings == settings
            and newest.proposal.first == self._node.log.last.index
            and not (newest.is_chunked or self._proposer.has_chunks)
            and self._io.machine.pipeline.is_cheap  # A read may force a replay.
        )

    def propose(self, write: Write, command: Executed, *, waiting: int) -> ProposalDropped | None:
        """Propose a COMMIT, and return the error if Raft rejects it.

        `waiting` is the number of transactions that wait for the write lock.
        """
        log = self._node.log
        should_batch = log.last.index + 1 - log.stored < self.batch_size <= waiting
        self._node.batch_for(COMMIT_BATCH_MS if should_batch else 0)
        proposal = self._proposer.propose([write], [command.payload])
        if isinstance(proposal, ProposalDropped):
            return proposal
        if not self._commits:
            self._deferred_at = None
        is_chunked = command.chunks is not None
        self._commits.append(_Commit(proposal, write.settings, command.result, is_chunked))
        return None

    def flush(self) -> None:
        """Save and send the commits now, because no further commit is about to join them."""
        if self._commits:
            self._node.batch_for(0)

    def defers_apply(self, *, has_later_work: bool, is_awaited: bool) -> bool:
        """Return whether to defer applying committed entries. If so, respond to their clients now.

        Later transactions have executed on top of these entries. Applying the entries now would
        require rolling those transactions back and replaying them.

        Args:
            has_later_work: Whether an open transaction is executing on top of the last commit.
            is_awaited: Whether a request is waiting for the entries to be applied.
        """
        node = self._node
        committed = min(node.log.committed, node.log.stored)
        if committed <= node.log.applied:
            self._deferred_at = None
            return False
        if not has_later_work and self._commits[-1].proposal.first <= committed:
            return False  # The whole pipeline is committed, so one SQLite COMMIT applies it.
        if self._deferred_at is None:
            self._deferred_at = node.now
        if is_awaited or node.now - self._deferred_at >= MAX_DEFER_MS:
            return False
        if committed > self._responded_index:
            self._respond_committed(committed)
        return True

    def _respond_committed(self, committed: int) -> None:
        """Respond to the clients of committed transactions that are not applied yet."""
        log = self._node.log
        for commit in self._commits:
            index, term = commit.proposal.first, commit.proposal.term
            if index <= self._responded_index:
                continue
            if index > committed or log.term(index) != term:
                return
            self._writes.respond_committed(index, commit.result)
            self._responded_index = index

    def applied(self, entries: Sequence[Entry]) -> None:
        """Record that `entries` were applied, and remove the commits among them."""
        for entry in reversed(entries):
            if entry.kind is EntryKind.COMMAND and changes_data(entry.payload):
                self._last_applied_change = entry.index
                break
        self._deferred_at = None
        while self._commits and self._commits[0].proposal.first <= entries[-1].index:
            self._commits.popleft()

    def installed(self, index: int) -> None:
        """Record that a snapshot up to entry `index` has replaced the database."""
        self._last_applied_change = index

    def discard(self) -> None:
        """Roll the commits back locally. The next leader may still commit their entries."""
        if self._commits:
            self._commits.clear()
            self._io.on_database(lambda: self._io.machine.pipeline.discard(), short=False)
