"""Writes the Raft core's entries and hard state to the journal.

Every save runs in the journal thread, so that a sick disk never stops the event loop. Waking the
event loop again costs more than a small save takes, so the event loop waits a moment for a small
save. A leader with followers doesn't wait, because it must replicate the entries meanwhile.
See docs/internals/runtime.md.
"""

import time
from collections.abc import Callable
from functools import partial

from raftsql.raft.interface import NodeView
from raftsql.raft.ready import Save
from raftsql.replica.executor import SerialExecutor
from raftsql.replica.files.startup import Stores
from raftsql.replica.metrics import NodeMetrics
from raftsql.storage.datadir import DataDir
from raftsql.storage.journal import Journal

SMALL_ENTRIES = 256
"""Maximum number of entries in a save that the event loop waits for."""

SMALL_BYTES = 64 << 10
"""Maximum payload size in bytes of a save that the event loop waits for."""

MAX_WAIT_SECONDS = 0.01
"""Maximum time for which the event loop waits for a save."""


class JournalWriter:
    def __init__(
        self,
        stores: Stores,
        node: NodeView,
        executor: SerialExecutor,
        metrics: NodeMetrics,
        saved: Callable[[Save, int], None],
    ) -> None:
        """`saved` receives a save that has finished later, and its duration in milliseconds."""
        self._journal = stores.journal
        self._datadir = stores.datadir
        self._node = node
        self._executor = executor
        self._metrics = metrics
        self._saved = saved

    def save(self, save: Save, *, leads: bool) -> bool:
        """Write `save` to the journal, and return True if the write finished immediately.

        Otherwise return False, and call `saved` once the write is durable.
        """
        if leads and save.entries:
            self._metrics.proposed(save.entries[-1].index)
        job, done = partial(self._write, save), partial(self._saved, save)
        if (leads and len(self._node.membership.members) > 1) or not _is_small(save):
            self._executor.submit(job, done, short=False)
            return False
        return self._executor.submit_and_wait(job, done, MAX_WAIT_SECONDS) is not None

    def _write(self, save: Save) -> int:
        """Make a save durable, and return how many milliseconds that took."""
        began = time.perf_counter()
        has_data = write_save(save, self._journal, self._datadir)
        seconds = time.perf_counter() - began
        if has_data:
            self._metrics.save.add(seconds)
            self._metrics.sync.add(self._journal.sync_seconds)
        return int(seconds * 1000)


def write_save(save: Save, journal: Journal, datadir: DataDir) -> bool:
    """Make a save durable. Return False if it was empty, and has only probed the disk."""
    if save.reset is not None:
        journal.reset(save.reset, save.state)
        datadir.remove_install_marker(save.reset)
    if save.state is not None or save.entries:
        journal.save(save.state, save.entries)
    elif save.reset is None:
        datadir.probe_disk()
        return False
    return True


def _is_small(save: Save) -> bool:
    if len(save.entries) > SMALL_ENTRIES:
        return False
    return sum([len(entry.payload) for entry in save.entries]) <= SMALL_BYTES
