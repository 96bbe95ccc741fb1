"""Compacts the Raft log while writes continue.

The database itself serves as the Raft snapshot. A checkpoint makes it durable up to some entry, and
the log up to that entry can then be discarded. A tail of recent entries is kept so that slow
followers don't need a snapshot. See docs/decisions/0003-database-as-snapshot.md.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from functools import partial

import msgspec

from raftsql.raft.interface import CompactionInputs
from raftsql.raft.messages import NodeId
from raftsql.replica.checkpoints.rules import Copied
from raftsql.replica.checkpoints.runner import CheckpointRunner
from raftsql.replica.executor import SerialExecutor
from raftsql.storage.journal import Journal
from raftsql.util.progress import STALL_SECONDS

log = logging.getLogger("raftsql.replica")

HARD_LIMIT_FACTOR = 4
"""The journal's hard size limit, as a multiple of `LogLimits.max_bytes`.

Compaction normally keeps unarchived entries, and all entries while a peer is stuck. Above the hard
limit, compaction discards those entries too.
"""


class SentSnapshot(msgspec.Struct):
    """The state of a peer that is catching up from a snapshot."""

    index: int = 0
    """The peer needs all entries after this index."""
    is_sending: bool = False
    progress_at: float = -math.inf
    """The monotonic time at which the peer last fetched a chunk or was seen to store entries."""


class LogLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that trigger log compaction."""

    max_entries: int = 200_000
    """Maximum number of applied entries in the log."""
    tail_entries: int = 20_000
    """Number of entries to keep after compaction, for followers that are slightly behind."""
    max_bytes: int = 512 << 20
    """Maximum size of the journal in bytes. Compaction keeps up to a quarter of this size."""


class LogCompaction:
    """Compacts the Raft log when the log exceeds its limits.

    Only entries that are already durable in the database are discarded.
    """

    def __init__(
        self,
        node: CompactionInputs,
        journal: Journal,
        executor: SerialExecutor,
        checkpoints: CheckpointRunner,
        fail: Callable[[BaseException], None],
        spare_bytes: Callable[[], int],
    ) -> None:
        """Create the log compactor. `executor` must be the executor that writes the journal.

        `spare_bytes` returns the free disk space beyond the reserve.
        """
        self._node = node
        self._journal = journal
        self._executor = executor
        self._checkpoints = checkpoints
        self._fail = fail
        self._spare_bytes = spare_bytes
        self._compacting = False
        self.stopped = False
        self.limits = LogLimits()
        self.sent_snapshots: dict[NodeId, SentSnapshot] = {}
        self.archived: int | None = None
        """The last archived index, or None if this node is not archiving."""
        self.compactions = 0
        self.successes = 0
        """The number of attempts that have discarded entries, or found all of them needed."""

    @property
    def is_due(self) -> bool:
        entries = self._node.log.applied - self._node.log.base.index
        return entries > self.limits.max_entries or self._journal.size > self.limits.max_bytes

    def check(self) -> None:
        """Compact the log if it exceeds a limit."""
        if self.is_due:
            self.compact()

    def compact(self) -> asyncio.Future[Copied | None] | None:
        """Start a compaction, unless a compaction or a snapshot installation is in progress.

        The future resolves after the entries are discarded. It has None if the checkpoint failed.
        """
        if self._compacting or self._node.installing is not None:
            return None
        self._compacting = True
        finished: asyncio.Future[Copied | None] = asyncio.get_running_loop().create_future()
        self._checkpoints.make_durable().add_done_callback(partial(self._durable, finished))
        return asyncio.shield(finished)  # The compaction outlasts a canceled caller.

    def _durable(
        self, finished: asyncio.Future[Copied | None], done: asyncio.Future[Copied | None]
    ) -> None:
        self._compacting = False
        # The checkpoint runner has reported its own error.
        copied = None if done.cancelled() or done.exception() else done.result()
        try:
            if copied is not None and not self.stopped:
                self._discard(copied)
        except Exception as error:
            self._fail(error)
        finished.set_result(copied)

    def _discard(self, copied: Copied) -> None:
        raft_log = self._node.log
        journal = self._journal
        limits = self.limits
        durable = min(copied.durable.index, raft_log.applied, raft_log.stored)
        size_cutoff = journal.first_within(limits.max_bytes // 4) - 1
        upto = min(durable, max(durable - limits.tail_entries, size_cutoff))
        upto = self._keep_for_snapshots(upto)
        # Older entries that are kept for a snapshot don't count toward the hard limit.
        needed, hard_limit = self._needed(), HARD_LIMIT_FACTOR * limits.max_bytes
        if journal.size_after(needed) <= hard_limit:
            upto = min(upto, needed)
        if upto > raft_log.base.index or copied.progress.is_complete:
            self.successes += 1
        if upto > raft_log.base.index:
            position = raft_log.position(upto)
            self._node.compact(upto)
            self._executor.submit(lambda: journal.compact(position), self._compacted, short=False)

    def _needed(self) -> int:
        """Return the highest index that neither the archive nor a stuck peer needs."""
        if self._node.has_stuck_peer:
            return self._node.log.base.index
        return self._node.log.last.index if self.archived is None else self.archived

    def _keep_for_snapshots(self, upto: int) -> int:
        """Lower `upto`, so that the peers that catch up from a snapshot don't need another one.

        Under constant writes, the copying could otherwise repeat forever. The log may take half of
        the spare disk space for this, which leaves room for the writes until the next compaction.
        """
        peers, now = self._node.status().peers, time.monotonic()
        has_room = self._journal.size <= max(self.limits.max_bytes, self._spare_bytes())
        for peer, sent in list(self.sent_snapshots.items()):
            match = peers[peer].match if peer in peers else 0
            if match > sent.index:
                sent.index, sent.progress_at = match, now
            is_over = match >= max(sent.index, upto) or now - sent.progress_at > STALL_SECONDS
            if peer not in peers or (is_over and not sent.is_sending):
                del self.sent_snapshots[peer]
            elif sent.index < upto and not has_room:
                log.warning(
                    "the disk has no room for the log entries that node %d needs after its"
                    " snapshot, so it will need another one. Add disk space, or write less until"
                    " the node has caught up",
                    peer,
                )
                del self.sent_snapshots[peer]
        return min([upto, *(sent.index for sent in self.sent_snapshots.values())])

    def _compacted(self, _: None) -> None:
        self.compactions += 1
        log.info("compacted the log up to entry %d", self._node.log.base.index)
