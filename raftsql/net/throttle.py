"""Rate limiting for CPU work on the event loop."""

from __future__ import annotations

import asyncio
from time import perf_counter
from typing import Final

BURST_SECONDS: Final = 0.02
"""Amount of work that may run without a delay. Most responses need less."""


class Throttle:
    """Limits work to a share of the event loop, so that encoding rows never delays heartbeats."""

    def __init__(self, share: float) -> None:
        self._share = share
        self._paid_until = 0.0

    async def pause(self, began: float) -> None:
        """Sleep long enough to keep the work since `began`, a `perf_counter` value, within the
        share."""
        now = perf_counter()
        self._paid_until = max(self._paid_until, now) + (now - began) / self._share
        await asyncio.sleep(max(0.0, self._paid_until - now - BURST_SECONDS))
