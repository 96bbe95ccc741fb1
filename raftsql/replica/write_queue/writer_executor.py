"""Runs the jobs of the writer connection, and measures them to protect the event loop.

The budget of a cheap statement (`sql/cost.py`) is checked only between steps, and one step that
deletes or skips a huge value can take a long time. The durations of jobs therefore have three
effects:

- After short jobs have used `TURN_SECONDS`, further ones run in the writer thread until the event
  loop has handled its other work.
- After a short job has turned out to be slow, all jobs run in the writer thread for a while.
- If the uncommitted work was slow in total, it is committed, undone or replayed in that thread.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from raftsql.engine.statements.interrupt import MAX_MEMORY_BYTES
from raftsql.replica.executor import SerialExecutor
from raftsql.sql.cost import MAX_CHEAP_SECONDS

T = TypeVar("T")

TURN_SECONDS: Final = 0.05
"""Maximum total duration of the jobs that start in one iteration of the event loop."""

COOL_DOWN_SECONDS: Final = 10.0
"""Time for which all jobs run in the writer thread after a short job was slow."""

STACK_BYTES: Final = MAX_MEMORY_BYTES
"""The size of the writer thread's stack. Only the part that has been used occupies memory.

SQLite's planner can turn a short statement into an expression with millions of levels, and walks
the expression recursively before it rejects it. Each level takes more heap than stack, so the
statement reaches its memory limit before it can overflow a stack of the same size."""


class WriterExecutor(SerialExecutor):
    def __init__(
        self,
        failed: Callable[[BaseException], None],
        after_result: Callable[[], None],
        record_duration: Callable[[float], None],
    ) -> None:
        """Create an idle executor. `record_duration` is called at the end of each job."""
        super().__init__("database", failed, after_result, stack_bytes=STACK_BYTES)
        self._record_duration = record_duration
        self._slow_until = 0.0
        self._seconds_left = TURN_SECONDS

    def submit(
        self, job: Callable[[], T], done: Callable[[T], None] = lambda _: None, *, short: bool
    ) -> T | None:
        began = monotonic()
        is_inline = short and began >= self._slow_until and self._seconds_left > 0
        result = super().submit(partial(self._measure, job, short=short), done, short=is_inline)
        if is_inline:
            self._seconds_left -= monotonic() - began
            if self._seconds_left <= 0:
                self._loop.call_soon(self._start_turn)
        return result

    def _start_turn(self) -> None:
        self._seconds_left = TURN_SECONDS

    def _measure(self, job: Callable[[], T], *, short: bool) -> T:
        began = monotonic()
        result = job()
        seconds = monotonic() - began
        if short and seconds > MAX_CHEAP_SECONDS:
            self._slow_until = monotonic() + COOL_DOWN_SECONDS
        self._record_duration(seconds)
        return result
