"""Spreads session and stale reads over the URL's nodes, for `load_balance_hosts=random`.

An application's read never tests whether a node works. It goes only to a node in the *rotation*,
which has an open stream and has not failed a read. Any other node is checked in the background,
and joins the rotation once it passes. A failed node therefore delays only the reads that the
process sent before it noticed the failure.

A connection stays with one node for a while. If each read chose its own node, a read on the
leader would advance the bookmark, and the next read would wait for its follower to catch up.

The choice of a node never affects what a read must see, because each read carries the bookmark.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

AFFINITY_READS: Final = 50
AFFINITY_S: Final = 1.0
"""An affinity ends after this many reads or seconds, and at a read barrier."""

MAX_WAIT_MS: Final = 400
"""Maximum time for which a read waits for its node to catch up."""

CHECK_WAIT_MS: Final = MAX_WAIT_MS // 2
"""The same limit for a check. It is lower, so that a node near the limit doesn't keep returning."""

CHECK_INTERVAL_S: Final = 2.0
"""Seconds from a node's failure to its next check."""


@dataclass(slots=True)
class NodeAffinity:
    """The node from which a connection currently reads."""

    node: str = ""
    reads_left: int = 0
    ends_at: float = 0.0

    def end(self) -> None:
        self.reads_left = 0


class Rotation:
    """The nodes that take turns at a process's reads.

    Threads share this object without a lock. A race costs at most an extra check or move.
    """

    def __init__(
        self,
        nodes: Sequence[str],
        rng: Random,
        *,
        streams: Callable[[], Mapping[str, Any]],
        start_check: Callable[[str], None],
    ) -> None:
        """Prepare a rotation among `nodes`.

        `streams` returns the open streams by address. `start_check` must not block, and must lead
        to a call of `admit` or `exclude`.
        """
        self._nodes = nodes
        self._rng = rng
        self._streams = streams
        self._start_check = start_check
        self._excluded: dict[str, float] = {}
        """The time of each excluded node's next check, which is infinite during a check."""
        self._round = iter(list[str]())
        """The nodes that this round has not visited yet. Rounds keep the shares equal. Their
        random order keeps a periodic workload from always sending its heavy part to one node."""

    def choose(self, affinity: NodeAffinity, now: float) -> tuple[str, int] | None:
        """Return the node and the stream for a connection's read, or None if no node can serve."""
        node = affinity.node
        if affinity.reads_left <= 0 or now >= affinity.ends_at or not self._serves(node):
            self._start_due_checks(now)
            node = affinity.node = self._next_node()
            affinity.reads_left = AFFINITY_READS
            affinity.ends_at = now + AFFINITY_S
        affinity.reads_left -= 1
        stream = self._streams().get(node)
        return None if stream is None else (node, stream.serial)

    def admit(self, node: str) -> None:
        """Record that a node has passed its check."""
        self._excluded.pop(node, None)

    def exclude(self, node: str, now: float) -> None:
        """Record that a node has failed a read or its check."""
        self._excluded[node] = now + CHECK_INTERVAL_S

    def _serves(self, node: str) -> bool:
        return node not in self._excluded and node in self._streams()

    def _start_due_checks(self, now: float) -> None:
        if not self._streams():
            return  # Let the read log in first, so that the checks can use its token.
        for node in self._nodes:
            if not self._serves(node) and self._excluded.get(node, now) <= now:
                self._excluded[node] = math.inf
                self._start_check(node)

    def _next_node(self) -> str:
        if node := next(filter(self._serves, self._round), ""):
            return node
        self._round = iter(self._rng.sample(self._nodes, len(self._nodes)))
        return next(filter(self._serves, self._round), "")
