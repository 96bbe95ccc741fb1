"""A rate limit for log records that clients can trigger.

The limit prevents a client from filling the disk.
"""

from time import monotonic
from typing import Final

WINDOW_SECONDS: Final = 10.0


class LogLimit:
    """Allows at most `max_records` log records in each period of `WINDOW_SECONDS`."""

    def __init__(self, max_records: int) -> None:
        self._max_records = max_records
        self._records = 0
        self._window_end = 0.0

    def allows(self) -> bool:
        """Count a record, and return whether it may be written."""
        now = monotonic()
        if now >= self._window_end:
            self._records, self._window_end = 0, now + WINDOW_SECONDS
        self._records += 1
        return self._records <= self._max_records
