"""Follows work whose duration grows with the data.

Such work has no deadline, because every deadline is too short for some database. It describes its
progress in a phrase such as "receiving the file (4,096 bytes)", and fails if that stops changing.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import Any, Final

REPORT_SECONDS: Final = 0.5

RECENT_REPORTS: Final = 100

STALL_SECONDS: Final = 600.0
"""Maximum time without progress. Keepalives detect a dead or frozen node much sooner."""


class Stalled(OSError):
    """Work has stopped making progress. The message names its last stage."""


async def reports(work: asyncio.Future[Any], progress: Callable[[], str]) -> AsyncGenerator[str]:
    """Yield `progress()` regularly until `work` is done. Closing the generator cancels `work`."""
    try:
        while not (await asyncio.wait([work], timeout=REPORT_SECONDS))[0]:
            yield progress()
    finally:
        work.cancel()


async def unless_stalled[T](
    who: str, work: Awaitable[T], progress: Callable[[], str], limit: float
) -> T:
    """Return the result of `work`, or raise Stalled if `progress()` says nothing new for `limit`
    seconds. A report that was recently made is not new, because retries repeat their stages."""
    task, recent, seconds = asyncio.ensure_future(work), deque[str](maxlen=RECENT_REPORTS), 0.0
    try:
        async for report in reports(task, progress):
            # Counting the reports leaves out the time in which this process was suspended.
            seconds += REPORT_SECONDS
            if report not in recent:
                recent.append(report)
                seconds = 0.0
            if seconds >= limit:
                raise Stalled(f"{who} made no progress for {limit:.0f} s while {report}")
        return await task
    finally:
        task.cancel()
