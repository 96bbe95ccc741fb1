"""Lets applications on the same host read the database file, as in `connect(replica=DIR)`.

The node gives one Unix group read access to the database, and keeps a status file up to date
(`raftsql_common.replica_status`). The node never waits for a reader.

A reader's read view prevents SQLite from restarting the WAL. The node limits the WAL in two steps:

1. If the WAL exceeds `PAUSE_WAL_BYTES`, the node pauses local reads. Readers abandon their queries
   and send them to the cluster, until the WAL has restarted.
2. A reader that is suspended or stuck in a Python function can't react. The node then reopens its
   database with a new WAL index (the `-shm` file), to which that reader's locks don't apply. The
   reader later sees a new generation in the status file, and discards its result.

See docs/decisions/0031-local-reads.md.
"""

import time
from typing import Final

from raftsql.replica.checkpoints.rules import CopyProgress
from raftsql.replica.files.shared_database import SharedDatabase
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.reads.worker_pool import ReadView
from raftsql.util.jobs import OnError
from raftsql_common.replica_status import Instant

CHECK_SECONDS: Final = 0.1
"""Interval between updates of the status file."""

PAUSE_WAL_BYTES: Final = 16 << 20
"""WAL size in bytes above which local reads are paused."""

MAX_BLOCKED_RESTARTS: Final = 10
"""Maximum number of WAL restarts that another process may block while local reads are paused. The
node attempts one restart per second, and more often on a tight disk."""


class LocalReads:
    """Decides when other processes may read the database."""

    def __init__(self, shared: SharedDatabase, replica_loop: ReplicaLoop) -> None:
        self._shared = shared
        self._replica_loop = replica_loop
        self._blocked_at: CopyProgress | None = None
        """Where the checkpoint was blocked at the last check."""
        self._excused_repeats = 0
        """How many of the blocked restarts at that place don't count against other processes."""
        self._own_views: set[ReadView] = set()
        """The node's own read views that are old enough to be blocking the checkpoint."""

    def start(self) -> None:
        """Keep the status file up to date, until the replica stops."""
        self._check()
        loop = self._replica_loop
        loop.jobs.repeat("local_read_status", self._check, CHECK_SECONDS, OnError(loop.fail))

    def _check(self) -> None:
        replica_loop = self._replica_loop
        replica = replica_loop.replica
        # While a backup, a checksum or one of the node's clients holds the oldest read view, a
        # pause would not let the WAL restart. At the hard bound, the node closes those views too.
        is_large = (
            replica_loop.machine.wal_bytes > PAUSE_WAL_BYTES and replica_loop.installer.jobs.is_idle
        )
        self._check_for_blocking_reader(is_large)
        is_over_bound = replica_loop.machine.wal_bytes > replica_loop.checkpoints.bound_bytes
        is_paused = is_over_bound or (is_large and not self._is_held_by_client())
        is_usable = not (is_paused or replica.suspended or replica.node.removed)
        timeout_ms = replica_loop.timeout_policy.defaults.statement_ms
        self._shared.publish(self._current_at() if is_usable else None, timeout_ms)
        replica.node.expect_readers()  # The node can't tell whether other processes are reading.
        replica.reads.refresh_commit_index()
        replica_loop.wake_if_due()

    def _current_at(self) -> Instant | None:
        """Return when the database was last up to date, or None if that is unknown."""
        # Read the clocks before the age, so that a delay in between makes the data look older.
        monotonic, wall = time.monotonic(), time.time()
        age_ms = self._replica_loop.replica.reads.age_ms()
        if age_ms is None:
            return None
        age = (age_ms + 1) / 1000  # The age was rounded down.
        return Instant(monotonic - age, wall - age)

    def _is_held_by_client(self) -> bool:
        """Return whether the checkpoint is stalled at one of the node's own read views."""
        views = self._replica_loop.read_executor.pool.views
        blockage = self._replica_loop.checkpoints.blockage
        return (
            blockage is not None and blockage.repeats > 0 and not self._own_views.isdisjoint(views)
        )

    def _check_for_blocking_reader(self, is_large: bool) -> None:
        """Evict the readers if the checkpoint is stalled, and the node itself is not the cause.

        The checkpoint is stalled if it keeps stopping at the same page of a large WAL. Only a read
        view that was open when the checkpoint first stopped there can be the cause. The node
        therefore records its own views at that time, and counts blocked restarts only after all
        of those views have closed. A busy node always has newer views, which don't matter.
        """
        replica_loop = self._replica_loop
        blockage = replica_loop.checkpoints.blockage
        if blockage is None or not is_large:
            self._blocked_at = None
            return
        views = replica_loop.read_executor.pool.views
        is_stalled = blockage.progress == self._blocked_at
        self._blocked_at = blockage.progress
        if not is_stalled or blockage.progress.is_complete:
            self._own_views = views
        if not (is_stalled and self._own_views.isdisjoint(views)):
            self._excused_repeats = blockage.repeats
        is_stuck = blockage.repeats - self._excused_repeats >= MAX_BLOCKED_RESTARTS
        if is_stuck and not replica_loop.replica.suspended:
            self._blocked_at = None
            replica_loop.installer.has_blocking_reader = True
            replica_loop.writer_thread.submit(
                replica_loop.installer.evict_blocking_reader, short=False
            )
