"""Limits the fraction of the event loop's time that CPU-intensive work may use."""

from __future__ import annotations

import asyncio
from time import perf_counter
from typing import Final

BURST_SECONDS: Final = 0.02
"""Amount of CPU work, in seconds, that may run before throttling begins. Most responses take less
time to encode."""


class Throttle:
    """Limits CPU work to a fraction of the event loop's time, so that encoding rows never delays
    heartbeats."""

    def __init__(self, share: float) -> None:
        self._share = share
        self._paid_until = 0.0

    async def pause(self, began: float) -> None:
        """Sleep long enough to keep the work within its fraction of the event loop's time.

        `began` is the `perf_counter` value at which the work started.
        """
        now = perf_counter()
        self._paid_until = max(self._paid_until, now) + (now - began) / self._share
        await asyncio.sleep(max(0.0, self._paid_until - now - BURST_SECONDS))
