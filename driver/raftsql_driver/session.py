"""Sequence numbers for exactly-once writes, and the choice of the node to ask.

A write is settled when its answer arrived or its caller gave up. The cluster may forget the answers
up to the highest number below which all writes are settled. Writes and linearizable reads go to the
leader if it is known, other reads to the first node that works.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

KEEP_MS: Final = 300_000
"""How long the cluster remembers a silent session, at least; a longer silence costs a new one."""

OPEN_MAX: Final = 4_000
"""Unacknowledged sequences. The cluster keeps the answers of 4096, and refuses what comes then:
the rest is for the COMMITs of transactions that are open."""


@dataclass(slots=True, eq=False)
class Session:
    """One registration with a cluster. Used by many threads."""

    nonce: bytes = field(default_factory=partial(secrets.token_bytes, 16))
    """Makes a repeated registration find the same session."""
    number: int = 0
    """0 until the cluster has given one."""
    heard_at: float = 0.0
    """The time of the last answer under it: a silent session is forgotten."""
    acknowledged: int = 0
    """Every sequence up to this one is settled."""
    _last: int = 0
    _settled: set[int] = field(default_factory=set)
    _lock: Any = field(default_factory=threading.RLock)
    """Reentrant: the handler of a signal may write while its thread settles a write."""

    def is_ready(self, now: float) -> bool:
        """Return whether the cluster certainly still knows it, and can keep one more answer."""
        return (
            self.number != 0
            and now - self.heard_at <= KEEP_MS / 2000
            and self._last - self.acknowledged < OPEN_MAX
        )

    def next_sequence(self) -> int:
        """Return the next sequence. No other call returns the same one."""
        with self._lock:
            self._last += 1
            return self._last

    def settle(self, sequence: int) -> None:
        """Note that this sequence will never be sent again."""
        with self._lock:
            assert self.acknowledged < sequence <= self._last, "settled twice, or never taken"
            if sequence != self.acknowledged + 1:
                self._settled.add(sequence)
                return
            self.acknowledged = sequence
            while self.acknowledged + 1 in self._settled:
                self.acknowledged += 1
                self._settled.remove(self.acknowledged)


AVOID_S: Final = 1.0
"""A node that could not be reached is not asked for so long while there are others."""


class Routes:
    """The nodes of one cluster, as one process sees them."""

    __slots__ = ("nodes", "leader", "home", "_avoided")

    def __init__(self, nodes: Iterable[str]) -> None:
        self.nodes = list(nodes)
        """The nodes of the URL, then the other members."""
        self.leader = ""
        self.home = self.nodes[0]
        """The node for weak reads, and for all requests while no leader is known."""
        self._avoided: dict[str, float] = {}
        """The time until which a node is avoided. Replaced and never changed, since threads share
        it."""

    def writer(self, now: float) -> str:
        """Return the node for a write or a transaction."""
        leader = self.leader  # Another thread may clear it meanwhile.
        return leader if leader and self._avoided.get(leader, 0.0) <= now else self.home

    def learned(self, leader: str, members: Iterable[str], now: float) -> None:
        """Note a node's report of the leader and the members.

        A node that knows no leader does not override another's report: it may be cut off. Nor
        does one that names a node which has just been unreachable.
        """
        if leader and (self._may_work(leader, now) or not self.leader):
            self.leader = leader
        for member in members:
            if member and member not in self.nodes:
                self.nodes.append(member)

    def stepped_down(self, node: str) -> None:
        """Note that this node knows no leader, so it does not lead itself."""
        if self.leader == node:
            self.leader = ""

    def reached(self, node: str) -> None:
        """Note that a stream to this node is open."""
        if node in self._avoided:
            self._avoided = {each: until for each, until in self._avoided.items() if each != node}

    def unreachable(self, node: str, now: float) -> None:
        """Note that this node can't be reached, or broke its stream: ask others first."""
        others = {each: until for each, until in self._avoided.items() if until > now}
        self._avoided = others | {node: now + AVOID_S}
        if self.leader == node:
            self.leader = ""
        if self.home == node:
            self._next_home(now)

    def not_leader(self, node: str, leader: str, now: float) -> None:
        """Note that this node does not lead. It may know the leader."""
        if self.leader == node:
            self.leader = ""
        if leader != node:
            self.learned(leader, [leader], now)
        if self.writer(now) == node:
            self._next_home(now)

    def _may_work(self, node: str, now: float) -> bool:
        return self._avoided.get(node, 0.0) <= now

    def _next_home(self, now: float) -> None:
        """Choose the next node in the list, if possible one that may work."""
        at = self.nodes.index(self.home) if self.home in self.nodes else -1
        others = self.nodes[at + 1 :] + self.nodes[: at + 1]
        self.home = next((n for n in others if self._may_work(n, now)), others[0])
