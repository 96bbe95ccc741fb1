"""A virtual clock that replaces the clocks of the `time` module for the rest of the process."""

from __future__ import annotations

import sys
import time

START_NS = 10**12
EPOCH_NS = 1_800_000_000 * 10**9
MARGIN_NS = 10
"""Added to each step, so that rounding doesn't decide whether a timer at its end is due."""


class Clock:
    """A clock that stands still until it is advanced, so that running code takes no time."""

    def __init__(self) -> None:
        self.now_ns = START_NS

    def reset(self) -> None:
        self.now_ns = START_NS

    def advance(self, milliseconds: float) -> None:
        self.now_ns += int(milliseconds * 1e6) + MARGIN_NS

    def install(self) -> None:
        """Replace the real clocks. Modules bind them by name, so import raftsql only afterward."""
        assert "raftsql" not in sys.modules, "raftsql was imported before the clock was replaced"
        time.monotonic = time.perf_counter = lambda: self.now_ns / 1e9
        time.monotonic_ns = time.perf_counter_ns = lambda: self.now_ns
        time.clock_gettime_ns = lambda _: self.now_ns
        time.time_ns = lambda: EPOCH_NS + self.now_ns
        time.time = lambda: (EPOCH_NS + self.now_ns) / 1e9
        time.thread_time = time.process_time = lambda: 0.0
