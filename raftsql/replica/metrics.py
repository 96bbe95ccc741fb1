"""Histograms and counters for a node's Raft and storage activity.

This module records durations and event counts. Gauges are read from the node when they are
requested.
"""

import time
from collections import deque

from raftsql.raft.messages import NO_NODE
from raftsql.raft.ready import RoleChange, RoleName
from raftsql.util.histogram import Histogram


class NodeMetrics:
    """The durations and event counts of a node since it started."""

    def __init__(self) -> None:
        self.sync = Histogram()
        self.save = Histogram()
        self.commit = Histogram()
        """The commit latency on the leader, measured from the start of the journal write."""
        self.apply = Histogram()
        self.elections = 0
        self.leader_changes = 0
        """Number of times this node has observed a new leader, or a leader in a new term."""
        self.snapshots_installed = 0
        self.snapshots_taken = 0
        self.snapshots_sent = 0
        self.snapshots_failed = 0
        self.uncommitted: deque[tuple[int, float]] = deque()
        """The last index and the proposal time of each uncommitted batch."""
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
        """Record that the leader has started to save a batch that ends at index `last`."""
        self.uncommitted.append((last, time.perf_counter()))

    def committed(self, index: int) -> None:
        """Record the commit latency of every batch that ends at or before `index`."""
        uncommitted, now = self.uncommitted, time.perf_counter()
        while uncommitted and uncommitted[0][0] <= index:
            self.commit.add(now - uncommitted.popleft()[1])
