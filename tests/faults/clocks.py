"""Clock faults inside a node's processes: wall-clock jumps and monotonic clock drift."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from raftsql.util import clock
from tests.faults.knobs import Knobs


def install(knobs: Knobs) -> None:
    """Patch this process's clocks to follow the fault settings in `Knobs`."""
    wall, wall_ns = time.time, time.time_ns
    time.time = lambda: wall() + knobs.wall_ms / 1000
    time.time_ns = lambda: wall_ns() + knobs.wall_ms * 1_000_000
    clock.boot_ns = DriftingClock(clock.boot_ns, knobs)  # type: ignore[assignment]


class DriftingClock:
    """A monotonic clock in nanoseconds, which reads the same in a node and in its readers."""

    def __init__(self, true_ns: Callable[[], int], knobs: Knobs) -> None:
        self._true_ns, self._knobs = true_ns, knobs
        self._reading = 0
        self._lock = threading.Lock()

    def __call__(self) -> int:
        with self._lock:
            # A new rate arrives a moment after it has begun, which could turn the clock back.
            self._reading = max(self._reading, self._knobs.drift.reading_at(self._true_ns()))
            return self._reading
