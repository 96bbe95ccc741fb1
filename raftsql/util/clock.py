"""The wall clock, the time zone, and waiting for a condition."""

import asyncio
import os
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

POLL_SECONDS: Final = 0.005


def wall_ms() -> int:
    """Return the system time in milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000


def format_time(clock_ms: int) -> str:
    """Format milliseconds since the Unix epoch as a date and time in UTC."""
    at = datetime.fromtimestamp(clock_ms // 1000, UTC)
    return f"{at:%Y-%m-%d %H:%M:%S}.{clock_ms % 1000:03d} UTC"


def keep_utc() -> None:
    """Set the process time zone to UTC, so that SQL's `localtime` is the same on every node."""
    os.environ["TZ"] = "UTC"
    time.tzset()


async def until(done: Callable[[], bool], seconds: float) -> bool:
    """Poll until `done` returns True or `seconds` have passed. Return False on timeout."""
    deadline = asyncio.get_running_loop().time() + seconds
    while not done():
        if asyncio.get_running_loop().time() > deadline:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True
