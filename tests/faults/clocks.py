"""Clock faults inside a node process: wall-clock jumps and monotonic clock drift."""

import threading
import time
from collections.abc import Callable

from tests.faults.knobs import Knobs


def install(knobs: Knobs) -> None:
    """Patch this process's clocks to follow the fault settings in `Knobs`."""
    from raftsql.replica import loop

    wall, wall_ns = time.time, time.time_ns
    time.time = lambda: wall() + knobs.wall_ms / 1000
    time.time_ns = lambda: wall_ns() + knobs.wall_ms * 1_000_000
    loop._clock_ns = DriftingClock(loop._clock_ns, knobs)  # type: ignore[misc, assignment]


class DriftingClock:
    """A monotonic clock in nanoseconds, which drifts at the rate that is set in `Knobs`."""

    def __init__(self, true_ns: Callable[[], int], knobs: Knobs) -> None:
        self._true_ns, self._knobs = true_ns, knobs
        self._ppm = 0
        self._true = self._reading = true_ns()
        self._lock = threading.Lock()

    def __call__(self) -> int:
        with self._lock:
            true = self._true_ns()
            self._reading += (true - self._true) * (1_000_000 + self._ppm) // 1_000_000
            self._true, self._ppm = true, self._knobs.monotonic_ppm
            return self._reading
