"""Background work is restarted, or it stops the node. It never just ends.

A *job* is work that lasts as long as its component. After an exception, it runs again with a
backoff, and has a `failure` until it succeeds. Work that changes the state of Raft or the replica
may leave that state half changed, so its owner passes `fatal`, which stops the node instead.

A task that serves one request or connection is either awaited, or started with `spawn`.
`tools/check_tasks.py` rejects all other tasks.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from enum import Enum, auto
from itertools import chain, repeat
from typing import Any, Final, NamedTuple

from raftsql.util.shortages import is_shortage

log = logging.getLogger("raftsql.jobs")


MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 10.0
"""Maximum delay that follows a failure. The delay doubles with each consecutive failure."""

COSTLY_BACKOFF_FACTOR: Final = 9.0
"""The delay after a costly job has failed, as a multiple of the attempt's duration."""

MAX_COSTLY_BACKOFF_SECONDS: Final = 3_600.0

STABLE_SECONDS = 1.0
"""The time for which continuous work must run to count as a success."""

REMINDER_SECONDS: Final = 3_600.0
"""Minimum interval between log lines about the same problem."""


class StepOutcome(Enum):
    """What a step may return instead of None, which means that it has done its work."""

    NOT_DUE = auto()
    """There was nothing to do, so the step doesn't count as a success."""


Step = Callable[[], Awaitable[StepOutcome | None] | StepOutcome | None]


class OnError(NamedTuple):
    """How a job treats its exceptions."""

    fatal: Callable[[BaseException], None] | None = None
    """If set, the job ends at an exception, and calls this function to stop the node."""
    expected: tuple[type[Exception], ...] = ()
    """The exceptions that are not bugs, and are therefore logged without a traceback."""
    advice: str = ""
    """What an operator should do about an expected exception, or if the job is stuck."""
    is_costly: bool = False
    """Whether an attempt reads the whole database, so that retries must be rare."""


RESTART: Final = OnError()


class Job:
    """A running job. `Jobs` creates it."""

    def __init__(
        self, name: str, step: Step, pauses: Iterator[float] | None, on_error: OnError
    ) -> None:
        self.name = name
        self.successes = 0
        self.failures = 0
        self.failure = ""
        """Why the latest attempt has failed and what to do about it, or an empty string."""
        self.current_run: int | None = None
        """The number of the periodic run that is in progress, if any."""
        self._step = step
        self.on_error = on_error
        self._loop = asyncio.get_running_loop()
        self._backoff = 0.0
        self._logged_at: dict[type[BaseException], float] = {}
        self._is_failure_logged = False
        self._is_woken = asyncio.Event()
        self.task = spawn(self._complete() if pauses is None else self._repeat(pauses))

    def cancel(self) -> None:
        self.task.cancel()

    def wake(self) -> None:
        """End a periodic job's pause. If the job is running, skip the next pause."""
        self._is_woken.set()

    async def _repeat(self, pauses: Iterator[float]) -> None:
        for number, seconds in enumerate(pauses):
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._is_woken.wait()
            self._is_woken.clear()
            self.current_run = number
            await self._attempt(self._step)

    async def _complete(self) -> None:
        while not await self._attempt(self._run_continuously):
            pass

    async def _run_continuously(self) -> None:
        timer = self._loop.call_later(STABLE_SECONDS, self._succeeded, None)
        try:
            await _call(self._step)
        finally:
            timer.cancel()

    async def _attempt(self, step: Step) -> bool:
        """Run `step`, and return whether it succeeded. After a failure, wait for the backoff."""
        began = self._loop.time()
        try:
            outcome = await _call(step)
        except (Exception, asyncio.CancelledError) as error:
            # A step also raises CancelledError if it awaits something that was canceled.
            if self.task.cancelling():
                raise
            self._failed(error)
        else:
            self._succeeded(outcome)
            return True
        finally:
            self.current_run = None
        self._backoff = min(max(2 * self._backoff, MIN_BACKOFF_SECONDS), MAX_BACKOFF_SECONDS)
        cost = self._loop.time() - began if self.on_error.is_costly else 0.0
        pause = min(COSTLY_BACKOFF_FACTOR * cost, MAX_COSTLY_BACKOFF_SECONDS)
        await asyncio.sleep(max(self._backoff, pause))
        return False

    def _succeeded(self, outcome: StepOutcome | None) -> None:
        if outcome is not StepOutcome.NOT_DUE:
            self.successes += 1
        if self._is_failure_logged:
            log.info("job %s is no longer failing", self.name)
        self._is_failure_logged = False
        self._backoff = 0.0
        self.failure = ""

    def _failed(self, error: BaseException) -> None:
        self.failures += 1
        explanation = self._explain(error)
        # Every user can see the status, and the text of an arbitrary exception may quote data.
        self.failure = explanation or (
            f"internal error ({type(error).__name__}). Report the traceback in the node's log, and"
            " restart the node if the error persists"
        )
        now = self._loop.time()
        if self.on_error.fatal is not None:
            self.cancel()
            self.on_error.fatal(error)
        elif now - self._logged_at.get(type(error), -math.inf) >= REMINDER_SECONDS:
            self._logged_at[type(error)] = now
            self._is_failure_logged = True
            level, trace = (logging.WARNING, None) if explanation else (logging.ERROR, error)
            log.log(level, "job %s is failing: %s", self.name, self.failure, exc_info=trace)

    def _explain(self, error: BaseException) -> str:
        """Describe an error and its remedy, or return an empty string if the error is a bug."""
        if is_shortage(error):
            return f"{error}. Raise the node's limits on open files and on tasks"
        if isinstance(error, self.on_error.expected):
            return f"{error}. {self.on_error.advice}"
        return ""


async def _call(step: Step) -> StepOutcome | None:
    outcome = step()
    return outcome if outcome is None or isinstance(outcome, StepOutcome) else await outcome


class Jobs:
    """The background work of one owner. Iterating yields the jobs that have not ended."""

    def __init__(self) -> None:
        self._tasks: dict[asyncio.Task[None], Job | None] = {}

    def __iter__(self) -> Iterator[Job]:
        return filter(None, list(self._tasks.values()))

    def repeat(
        self,
        name: str,
        step: Step,
        seconds: float,
        on_error: OnError = RESTART,
        *,
        at_once: bool = False,
    ) -> Job:
        """Keep running `step`, with a pause of `seconds` before each run.

        With `at_once`, the first pause is omitted.
        """
        pauses = chain([0.0] if at_once else [], repeat(seconds))
        return self._add(Job(name, step, pauses, on_error))

    def run(self, name: str, work: Step, on_error: OnError = RESTART) -> Job:
        """Run continuous work until it returns, which may be never."""
        return self._add(Job(name, work, None, on_error))

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Like the function `spawn`, but `cancel` also cancels the task."""
        task = spawn(work)
        self._track(task, None)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    def _add(self, job: Job) -> Job:
        self._track(job.task, job)
        return job

    def _track(self, task: asyncio.Task[None], job: Job | None) -> None:
        self._tasks[task] = job
        task.add_done_callback(self._tasks.pop)


_spawned: Final[set[asyncio.Task[Any]]] = set()
"""The event loop keeps only weak references to tasks."""


def spawn[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task that needs no retry and need not be awaited. Its exception is logged."""
    task = asyncio.create_task(work)
    _spawned.add(task)
    task.add_done_callback(_finished)
    return task


def _finished(task: asyncio.Task[Any]) -> None:
    _spawned.discard(task)
    if not task.cancelled() and (error := task.exception()) is not None:
        log.error("a background task failed with an internal error", exc_info=error)
