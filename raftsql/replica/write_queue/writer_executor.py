"""Runs the jobs of the writer connection, and measures them to protect the event loop.

A cheap statement (`engine/statements/cost.py`) changes at most one existing row, but the bytecode
doesn't tell how large that row is. Updating a row of 60 MB takes a quarter of a second. The
durations of jobs therefore have two effects:

- After a short job has turned out to be slow, all jobs run in the writer thread for a while.
- If the uncommitted work was slow in total, it is committed, undone or replayed in that thread.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final, TypeVar

from raftsql.engine.statements.cost import MAX_CHEAP_SECONDS
from raftsql.replica.executor import SerialExecutor

T = TypeVar("T")

COOL_DOWN_SECONDS: Final = 10.0
"""Time for which all jobs run in the writer thread after a short job was slow."""


class WriterExecutor(SerialExecutor):
    def __init__(
        self,
        failed: Callable[[BaseException], None],
        after_result: Callable[[], None],
        record_duration: Callable[[float], None],
    ) -> None:
        """Create an idle executor. `record_duration` is called at the end of each job."""
        super().__init__("database", failed, after_result)
        self._record_duration = record_duration
        self._slow_until = 0.0

    def submit(
        self, job: Callable[[], T], done: Callable[[T], None] = lambda _: None, *, short: bool
    ) -> T | None:
        is_inline = short and monotonic() >= self._slow_until
        return super().submit(partial(self._measure, job, short=short), done, short=is_inline)

    def _measure(self, job: Callable[[], T], *, short: bool) -> T:
        began = monotonic()
        result = job()
        seconds = monotonic() - began
        if short and seconds > MAX_CHEAP_SECONDS:
            self._slow_until = monotonic() + COOL_DOWN_SECONDS
        self._record_duration(seconds)
        return result
