"""Limits the memory that SQLite keeps after requests have finished.

SQLite caches the columns of views and the actions of foreign keys, and virtual tables keep their
own statements and buffers. A short statement can add a hundred megabytes, even if it fails. These
caches have no common limit or counter, so this module watches SQLite's total memory instead.

If that total has grown too much, a node reopens its writer connection after the transaction, which
frees everything. The leader also aborts a transaction that keeps too much, so that every log entry
can be replayed in bounded memory.

The total includes the process's other connections, which are small. Queries that could be large
run in other processes.
"""

from typing import Final

import apsw

from raftsql_common.stored_types import ErrorCode, Failed

BLOATED_BYTES: Final = 128 << 20
"""The growth above which a node reopens its writer connection."""

MAX_KEPT_BYTES: Final = 512 << 20
"""The growth above which the leader aborts the open transaction."""

_TOO_LARGE: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_NOMEM,
    f"out of memory: SQLite keeps more than {MAX_KEPT_BYTES >> 20} MiB for the views, foreign keys"
    " and virtual tables that the transaction has used; split the transaction, or simplify them",
)


class KeptMemory:
    """The growth of SQLite's memory since the writer connection was opened."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start counting for a new connection, after the old one was closed."""
        self._baseline = apsw.memory_used()
        self.is_bloated = False
        """Whether the connection must be reopened. Any thread may read this attribute."""

    def measure(self) -> Failed | None:
        """Update the growth between two requests, and return an error if it exceeds the limit."""
        used = apsw.memory_used()
        self._baseline = min(self._baseline, used)
        self.is_bloated = used - self._baseline > BLOATED_BYTES
        return _TOO_LARGE if used - self._baseline > MAX_KEPT_BYTES else None

    def has_room(self) -> bool:
        """Return whether the growth is below `BLOATED_BYTES` now, even within a request."""
        return apsw.memory_used() - self._baseline <= BLOATED_BYTES
