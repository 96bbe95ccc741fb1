"""Keeps overlapping read views from growing the WAL without bound. This module does no I/O.

SQLite can restart the WAL only at a moment without read views. On a busy node, that moment may
never come, although each view is short. The WAL then consists of a part that the oldest view still
needs, and a *wasted* part that checkpoints have copied while the restart was blocked.

Once the wasted part is large, the node makes a gap: new read views wait, the open ones get a moment
to finish, and the rest are closed. Their transactions get a retryable error if they read again.

One long read view wastes nothing, because no checkpoint gets past it. It is never closed for its
own sake, and a transaction that is repeated after a gap starts with an empty WAL.
"""

from __future__ import annotations

import logging
from typing import Final, Protocol

from raftsql.replica.reads.worker_pool import WorkerPool

log = logging.getLogger("raftsql.replica")

MAX_WASTED_BYTES: Final = 512 << 20
"""Size of the WAL's wasted part above which the node makes a gap."""

WASTE_RATIO: Final = 4
"""The wasted part must also be this many times the needed part, so that a gap spares a long read
view until closing it gains much more than it loses."""

FINISH_MS: Final = 500
"""Time that open read views get to finish."""

MAX_GAP_MS: Final = 1_500
"""Maximum time for which new read views wait. A backup or a long write can prevent the restart."""


class Restarts(Protocol):
    """The attempts to restart the WAL."""

    blocked_restarts: int

    @property
    def copied_bytes(self) -> int:
        """The size of the WAL's part that was checkpointed before the last blocked restart."""

    def retry_now(self) -> None:
        """Skip the delay before the next attempt."""


class WalGap:
    """Decides when to make a gap between the read views."""

    def __init__(self, pool: WorkerPool, restarts: Restarts) -> None:
        self._pool = pool
        self._restarts = restarts
        self._wal_bytes = 0
        self._blocked_restarts = 0
        self._first_blocked_bytes: int | None = None
        """The WAL's size at its first blocked restart, or None if none was blocked."""
        self._tried_bytes = 0
        """The checkpointed size at this WAL's last gap. Only progress justifies another gap."""
        self._began_ms: int | None = None
        """The time at which the current gap began, or None."""

    def check(self, wal_bytes: int, now_ms: int) -> None:
        """Begin, continue or end a gap. Call this periodically with the WAL's size."""
        has_restarted, self._wal_bytes = wal_bytes < self._wal_bytes, wal_bytes
        was_blocked = self._restarts.blocked_restarts > self._blocked_restarts
        self._blocked_restarts = self._restarts.blocked_restarts
        if has_restarted:
            self._first_blocked_bytes, self._tried_bytes = None, 0
        if self._began_ms is None:
            if was_blocked and not has_restarted and self._needs_gap():
                self._began_ms, self._tried_bytes = now_ms, self._restarts.copied_bytes
                self._pool.pause()
        elif has_restarted or now_ms - self._began_ms >= MAX_GAP_MS:
            self._began_ms = None
            self._pool.resume()
        else:
            if now_ms - self._began_ms >= FINISH_MS:
                self._close_views()
            self._restarts.retry_now()

    def _needs_gap(self) -> bool:
        if self._first_blocked_bytes is None:
            self._first_blocked_bytes = self._wal_bytes
        copied = self._restarts.copied_bytes
        wasted, needed = copied - self._first_blocked_bytes, self._wal_bytes - copied
        return wasted > max(MAX_WASTED_BYTES, WASTE_RATIO * needed) and copied > self._tried_bytes

    def _close_views(self) -> None:
        reason = f"overlapping reads have let the WAL grow to {self._wal_bytes >> 20} MiB"
        if closed := self._pool.evict(reason):
            log.warning("closed %d read snapshots, because %s", closed, reason)
