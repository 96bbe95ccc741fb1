"""Histograms and counters of a node's work.

Only what is over by the time of asking is counted here: durations and numbers of events. The
buckets of a histogram double from one microsecond on, so the bucket is the bit length of the
duration.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from typing import Final

from raftsql.raft.messages import NO_NODE
from raftsql.raft.ready import RoleChange, RoleName

BUCKETS: Final = 28
"""The last one holds everything from a minute on."""


class Histogram:
    """A histogram: bucket n holds what took less than 2**n microseconds, and not less than half."""

    __slots__ = ("counts", "total_us")

    def __init__(self) -> None:
        self.counts = [0] * BUCKETS
        self.total_us = 0

    def add(self, seconds: float, times: int = 1) -> None:
        microseconds = round(seconds * 1e6)
        self.counts[min(microseconds.bit_length(), BUCKETS - 1)] += times
        self.total_us += microseconds * times

    @property
    def count(self) -> int:
        return sum(self.counts)

    def cumulated(self) -> Iterator[tuple[float, int]]:
        """Yield each bound in seconds, and the number of durations below it. The last bucket has no
        bound."""
        so_far = 0
        for bits, count in enumerate(self.counts[:-1]):
            so_far += count
            yield (1 << bits) / 1e6, so_far


class NodeMetrics:
    """A node's durations and events, from its start on."""

    def __init__(self) -> None:
        self.sync = Histogram()
        self.save = Histogram()
        self.commit = Histogram()
        """On the leader: from a batch's way to the disk until a majority has it."""
        self.apply = Histogram()
        self.elections = 0
        self.leader_changes = 0
        """Times that this node learnt of another leader, or of the same one in a new term."""
        self.snapshots_installed = 0
        self.snapshots_taken = 0
        self.snapshots_shipped = 0
        self.snapshots_failed = 0
        self.uncommitted: deque[tuple[int, float]] = deque()
        """The last entry of each batch that no majority has yet, and when it was proposed."""
        self._leads = (NO_NODE, 0)

    def role_changed(self, change: RoleChange) -> None:
        if change.role is RoleName.CANDIDATE:
            self.elections += 1
        if change.role is not RoleName.LEADER:
            self.uncommitted.clear()
        if change.leader != NO_NODE and self._leads != (change.leader, change.term):
            self._leads = (change.leader, change.term)
            self.leader_changes += 1

    def proposed(self, last: int) -> None:
        """Record that the leader saves a batch up to this entry."""
        self.uncommitted.append((last, time.perf_counter()))

    def committed(self, index: int) -> None:
        """Record that a majority has stored all entries up to this one."""
        uncommitted, now = self.uncommitted, time.perf_counter()
        while uncommitted and uncommitted[0][0] <= index:
            self.commit.add(now - uncommitted.popleft()[1])
