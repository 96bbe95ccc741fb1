"""Simulated time: an event queue, and the clocks that nodes read.

Simulated time is measured in whole microseconds, and advances only when events run. Nodes can't
read the simulated time directly. Each node has a `Clock` with its own offset and rate.
"""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

MS = 1000
"""Microseconds in a millisecond."""


class Timeline:
    """A queue of events ordered by time. Simultaneous events run in the order of scheduling."""

    __slots__ = ("now", "steps", "_heap", "_count")

    def __init__(self) -> None:
        self.now = 0
        self.steps = 0
        self._heap: list[tuple[int, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def after(self, delay_us: int, call: Callable[..., None], *arguments: Any) -> None:
        """Schedule a call after a delay."""
        self._count += 1
        heapq.heappush(self._heap, (self.now + delay_us, self._count, call, arguments))

    def run(self, until_us: int, *, max_steps: int) -> None:
        """Run all events that are due by `until_us`."""
        heap, pop = self._heap, heapq.heappop
        while heap and heap[0][0] <= until_us:
            self.now, _, call, arguments = pop(heap)
            self.steps += 1
            if self.steps > max_steps:
                raise AssertionError(f"liveness: the simulation exceeded {max_steps} steps")
            call(*arguments)
        self.now = until_us


@dataclass(slots=True)
class Clock:
    """The monotonic clock of one machine, in milliseconds."""

    timeline: Timeline
    offset_ms: int
    rate: float

    def now(self) -> int:
        """Return the current reading."""
        return self.offset_ms + int(self.timeline.now * self.rate / MS)

    def resume_from(self, since_ms: int) -> None:
        """Set the clock back to `since_ms`, as if it had been stopped since then."""
        self.offset_ms -= self.now() - since_ms

    def wait_us(self, until_ms: int) -> int:
        """Return the simulated time until this clock reads `until_ms`, in microseconds."""
        due = (until_ms - self.offset_ms) * MS / self.rate
        return max(0, int(due) + 1 - self.timeline.now)
