"""The wall clock that the leader uses to timestamp commands.

Timestamps in the log never decrease automatically. If a leader's system clock jumped years ahead
for even a second, `CURRENT_TIMESTAMP` would stay wrong. Each node therefore compares its system
clock with the median of all nodes' clocks. If the difference exceeds a tolerance, the node uses the
median instead, advanced by its monotonic clock.
"""

import logging
from collections.abc import Callable
from typing import Final

from raftsql.raft.messages import NodeId

log = logging.getLogger("raftsql.replica")

NS_PER_MS: Final = 1_000_000

TOLERANCE_MS: Final = 10_000
"""Maximum deviation of the system clock from the cluster's median, in milliseconds.

If the deviation is larger, the node uses the median time instead of its system clock.
"""


class ClusterClock:
    """Tracks each node's wall clock as an offset from this node's monotonic clock."""

    def __init__(self, wall_ns: Callable[[], int], monotonic_ns: Callable[[], int]) -> None:
        self._wall_ns = wall_ns
        self._monotonic_ns = monotonic_ns
        self._others: dict[NodeId, int] = {}
        self._own = (wall_ns() - monotonic_ns()) // NS_PER_MS
        self._median = self._own
        self.is_wrong = False
        """Whether the system clock differs from the median by more than `TOLERANCE_MS`."""

    def observe(self, node: NodeId, wall_ms: int) -> None:
        """Record the current time on another node's wall clock."""
        if wall_ms:
            self._others[node] = wall_ms - self._monotonic_ns() // NS_PER_MS
            self._compare()

    def forget(self, node: NodeId) -> None:
        """Discard an unreachable node's clock offset, which may be stale when the node returns."""
        if self._others.pop(node, None) is not None:
            self._compare()

    def now_ms(self) -> int:
        """Return the timestamp for new commands, in milliseconds since the Unix epoch."""
        wall, monotonic = self._wall_ns() // NS_PER_MS, self._monotonic_ns() // NS_PER_MS
        if abs(wall - monotonic - self._own) > 1_000:  # The system clock has jumped.
            self._own = wall - monotonic
            self._compare()
        return monotonic + self._median if self.is_wrong else wall

    @property
    def offset_ms(self) -> int:
        """The system clock minus the cluster's median time, in milliseconds."""
        return self._wall_ns() // NS_PER_MS - self._monotonic_ns() // NS_PER_MS - self._median

    def _compare(self) -> None:
        # Use the lower median, because timestamps in the log can only move forward.
        offsets = sorted([self._own, *self._others.values()])
        self._median = offsets[(len(offsets) - 1) // 2]
        was_wrong, self.is_wrong = self.is_wrong, abs(self._own - self._median) > TOLERANCE_MS
        if self.is_wrong and not was_wrong:
            log.error(
                "the system clock differs from the other nodes' clocks by %+.0f s: using their time"
                " for CURRENT_TIMESTAMP until it is corrected", (self._own - self._median) / 1000,
            )  # fmt: skip
        elif was_wrong and not self.is_wrong:
            log.warning("the system clock agrees with the other nodes' clocks again")
