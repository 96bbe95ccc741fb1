"""Returns the leadership to a preferred node, without rolling back a transaction.

A node is preferred if it has a higher `priority`, or if it is the one that should lead a database.
Such a transfer is optional, so its `Handover` gives up where another would roll back. An attempt
costs the clients nothing until it closes the write lock. If it fails after that, the pause before
the next attempt doubles.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftsql.raft.interface import TransferInputs
from raftsql.raft.messages import NodeId
from raftsql.replica.handover import LONG_WRITE_MS, Handover
from raftsql.replica.write_queue.lock import Purpose, WriteLock
from raftsql.replica.write_queue.scheduler import TransactionScheduler

log = logging.getLogger("raftsql.replica")

MIN_PAUSE_MS: Final = 10_000
"""The pause after the first failed attempt that has delayed writers."""

MAX_PAUSE_MS: Final = 600_000


class PreferredLeader:
    """Decides when a leader tries to hand over to a preferred node. It lasts for one term."""

    def __init__(
        self,
        node: TransferInputs,
        scheduler: TransactionScheduler,
        lock: WriteLock,
        handovers: list[Handover],
    ) -> None:
        """`handovers` is the replica's queue, to which each attempt is added."""
        self._node = node
        self._scheduler = scheduler
        self._lock = lock
        self._handovers = handovers
        self._priority_at = node.now + 2 * node.config.election_timeout_ms
        """The time until which priorities are ignored. The previous leader may have handed over in
        order to run a VACUUM or to stop, and must be able to report that first."""
        self._next_attempt_at = 0
        self._pause_ms = MIN_PAUSE_MS
        self._last_failure = ""

    def check_priorities(self) -> None:
        """Offer the leadership to the best voter if it has a higher priority than this node."""
        node = self._node
        members = node.membership.members
        if node.id not in members or node.now < self._priority_at:
            return
        fit = node.successors(applied=0)
        if fit and members[fit[0]].priority > members[node.id].priority:
            self.offer(fit[0])

    def offer(self, target: NodeId, give_up: Callable[[], bool] = lambda: False) -> None:
        """Begin an attempt if one is due, and `target` can serve. Call this regularly."""
        node = self._node

        def should_give_up() -> bool:
            is_fit = self._is_fit(target)
            return not is_fit or len(self._handovers) > 1 or self._is_in_long_write() or give_up()

        is_due = not (self._handovers or node.transferring_to) and node.now >= self._next_attempt_at
        if not is_due or should_give_up():
            return
        handover: Handover = Handover(
            node,
            self._scheduler,
            target,
            limit_ms=node.now + node.config.max_lag_ms,
            give_up=should_give_up,
            done=lambda failure: self._ended(handover, target, failure),
            is_optional=True,
        )
        self._handovers.append(handover)

    def _is_fit(self, target: NodeId) -> bool:
        """Return whether a voter can serve, has disk space, and is near enough to be elected."""
        node = self._node
        if target not in node.successors(applied=0):
            return False
        peer = node.status().peers[target]
        timeout_ms = node.config.election_timeout_ms
        is_near = peer.round_trip_ms is not None and peer.round_trip_ms <= timeout_ms
        return is_near and not peer.is_disk_low

    def _is_in_long_write(self) -> bool:
        """Return whether a transfer would waste an autocommit write, such as an index build."""
        holder = self._lock.holder
        is_batch = holder is not None and holder.purpose is Purpose.BATCH
        return is_batch and self._lock.held_ms(self._node.now) > LONG_WRITE_MS

    def _ended(self, handover: Handover, target: NodeId, failure: str) -> None:
        if failure not in ("", self._last_failure):
            log.info("node %d should lead, but the transfer is postponed: %s", target, failure)
        self._last_failure = failure
        if handover.has_closed_lock:
            self._next_attempt_at = self._node.now + self._pause_ms
            self._pause_ms = min(2 * self._pause_ms, MAX_PAUSE_MS)
