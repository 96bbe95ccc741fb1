"""Writes the Raft core's entries and hard state to the journal.

Handing a save to a thread costs more than a small save takes, so small saves run in the event loop.
A save runs in the thread if it is large, if the disk was recently slow, or if this node is a leader
with followers. The leader's event loop must be free to replicate the entries while its disk writes.
See docs/decisions/0012-event-loop.md.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from raftsql.raft.node import Node
from raftsql.raft.ready import Save
from raftsql.replica.executor import SerialExecutor
from raftsql.replica.files.stores import Stores
from raftsql.replica.metrics import NodeMetrics

SMALL_ENTRIES = 256
"""Maximum number of entries in a save that runs in the event loop."""

SMALL_BYTES = 64 << 10
"""Maximum payload size in bytes of a save that runs in the event loop."""

SLOW_SAVE_SECONDS = 0.05
"""Duration of a journal write, in seconds, above which the disk is marked as slow."""

SLOW_DISK_SECONDS = 60.0
"""Time in seconds for which saves run in the thread after the disk was marked as slow."""


class JournalWriter:
    def __init__(
        self, stores: Stores, node: Node, executor: SerialExecutor, metrics: NodeMetrics
    ) -> None:
        self._journal = stores.journal
        self._datadir = stores.datadir
        self._node = node
        self._executor = executor
        self._metrics = metrics
        self._slow_until = 0.0

    def save(self, save: Save, saved: Callable[[Save], None], *, leads: bool) -> bool:
        """Write `save` to the journal, and return True if the write finished immediately.

        Otherwise return False, and call `saved` once the write is durable.
        """
        if leads and save.entries:
            self._metrics.proposed(save.entries[-1].index)
        replicates = leads and len(self._node.membership.members) > 1
        short = not replicates and time.monotonic() > self._slow_until and _is_small(save)
        return self._executor.submit(partial(self._write, save), saved, short=short) is not None

    def _write(self, save: Save) -> Save:
        began = time.perf_counter()
        if save.reset is not None:
            self._journal.reset(save.reset, save.state)
            self._datadir.remove_install_marker(save.reset)
        if save.state is not None or save.entries:
            self._journal.save(save.state, save.entries)
        seconds = time.perf_counter() - began
        self._metrics.save.add(seconds)
        self._metrics.sync.add(self._journal.sync_seconds)
        if seconds > SLOW_SAVE_SECONDS:
            self._slow_until = time.monotonic() + SLOW_DISK_SECONDS
        return save


def _is_small(save: Save) -> bool:
    if len(save.entries) > SMALL_ENTRIES:
        return False
    return sum([len(entry.payload) for entry in save.entries]) <= SMALL_BYTES
