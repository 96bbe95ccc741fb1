"""The clock that SQLite's own functions read in a query. A write has a pinned clock instead."""

from typing import Final

import apsw

UNIX_EPOCH_JULIAN_MS: Final = 210_866_760_000_000
"""The Unix epoch in SQLite's time scale: milliseconds since noon on November 24, 4714 BC."""

_VFS: Final = apsw.VFS("raftsql-system-clock", "")


def now_ms() -> int:
    """Return the current time in Unix milliseconds."""
    return _VFS.xCurrentTimeInt64() - UNIX_EPOCH_JULIAN_MS
