"""The wall clock that this node gives to commands while it leads.

It is the machine's own clock as long as that agrees with the other nodes'. A clock that jumps, or
is wrong from the start, is replaced by the middle one of all that are known, carried on by the
steady clock. The clock of the log never goes back by itself: one wrong clock for a second would set
`CURRENT_TIMESTAMP` years ahead for good.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from raftsql.raft.messages import NodeId

log = logging.getLogger("raftsql.replica")

NS_PER_MS: Final = 1_000_000

TOLERANCE_MS: Final = 10_000
"""How far a machine's clock may be from the middle one, and is still used as it is."""


class ClusterClock:
    """The clocks of all nodes, as differences from this node's steady clock."""

    def __init__(self, wall_ns: Callable[[], int], steady_ns: Callable[[], int]) -> None:
        self._wall_ns = wall_ns
        self._steady_ns = steady_ns
        self._others: dict[NodeId, int] = {}
        self._own = (wall_ns() - steady_ns()) // NS_PER_MS
        self._middle = self._own
        self.is_wrong = False
        """Whether this machine's clock is far from the others'."""

    def heard(self, node: NodeId, wall_ms: int) -> None:
        """Record the time that another node's clock shows now."""
        if wall_ms:
            self._others[node] = wall_ms - self._steady_ns() // NS_PER_MS
            self._compare()

    def forget(self, node: NodeId) -> None:
        """Leave a node out that does not answer: its clock may have been set."""
        if self._others.pop(node, None) is not None:
            self._compare()

    def now_ms(self) -> int:
        """Return the time for the next commands."""
        wall, steady = self._wall_ns() // NS_PER_MS, self._steady_ns() // NS_PER_MS
        if abs(wall - steady - self._own) > 1_000:  # It was set, or has jumped.
            self._own = wall - steady
            self._compare()
        return steady + self._middle if self.is_wrong else wall

    @property
    def off_ms(self) -> int:
        """How far this machine's clock is ahead of the middle one."""
        return self._wall_ns() // NS_PER_MS - self._steady_ns() // NS_PER_MS - self._middle

    def _compare(self) -> None:
        # Of two that disagree the earlier one: the log's clock can only be moved on.
        known = sorted([self._own, *self._others.values()])
        self._middle = known[(len(known) - 1) // 2]
        was_wrong, self.is_wrong = self.is_wrong, abs(self._own - self._middle) > TOLERANCE_MS
        if self.is_wrong and not was_wrong:
            log.error(
                "this machine's clock is %.0f s ahead of the other nodes': theirs is used for"
                " CURRENT_TIMESTAMP until it is right", (self._own - self._middle) / 1000,
            )  # fmt: skip
        elif was_wrong and not self.is_wrong:
            log.warning("this machine's clock agrees with the other nodes' again")
