"""Runs long work on the event loop in small steps, so that heartbeats are sent on time."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from time import perf_counter
from typing import Final

SLICE_SECONDS: Final = 0.005
"""The length of a time slice. After running steps for this long, the event loop runs its other
callbacks."""

OVERRUN_SECONDS: Final = 0.02
"""Duration above which a time slice counts as an overrun. After an overrun, the steps pause for a
whole slice. The pause is needed because sending or receiving a Raft message takes several
iterations of the event loop."""

Step = Callable[[], bool]
"""A callback that does a small amount of work and returns whether more remains."""


class TimeSlices:
    """A cooperative scheduler. It neither limits nor rejects work, and knows nothing about users.

    Normally a step runs immediately. When the steps have used up a time slice, the remaining steps
    wait for the next iteration of the event loop and then take turns.
    """

    def __init__(self) -> None:
        self.deadline = 0.0
        """The `perf_counter` value at which the current slice ends. A step that can stop at any
        point should return at this time."""
        self._ready: deque[Step] = deque()
        self._used_seconds = 0.0
        self._is_active = False
        """Whether steps are running or are scheduled for a later iteration of the event loop."""

    def run(self, step: Step) -> None:
        """Call `step` until it returns False, or raises an exception."""
        self._ready.append(step)
        if not self._is_active:
            self._is_active = True
            self._run_slice()

    async def for_each[T](self, items: Iterable[T], action: Callable[[T], None]) -> None:
        """Call `action` for each item, one per step. Cancelling skips the remaining items."""
        remaining, done = iter(items), asyncio.get_running_loop().create_future()

        def step() -> bool:
            if done.cancelled():
                return False
            try:
                action(next(remaining))
            except StopIteration:
                done.set_result(None)
            except Exception as error:
                done.set_exception(error)
            return not done.done()

        self.run(step)
        await done

    def _run_slice(self) -> None:
        ready, began, used = self._ready, perf_counter() - self._used_seconds, 0.0
        self.deadline = began + SLICE_SECONDS
        try:
            while ready:
                step = ready.popleft()
                if step():
                    ready.append(step)
                if (used := perf_counter() - began) >= SLICE_SECONDS:
                    break
        finally:
            self._is_active = bool(ready) or used >= SLICE_SECONDS
            self._used_seconds = 0.0 if self._is_active else used
            if self._is_active:
                delay = SLICE_SECONDS if used > OVERRUN_SECONDS else 0
                asyncio.get_running_loop().call_later(delay, self._run_slice)
