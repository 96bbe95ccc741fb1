"""Runs jobs in order: short jobs in the event loop, and long jobs in a thread.

Passing a job to a thread costs about 60 µs, which is more than a short job takes. A long job in the
event loop would delay heartbeats. The caller therefore declares whether each job is short. A
completion callback never runs before `submit` has returned.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from queue import Empty, SimpleQueue
from threading import Lock
from typing import Any, NoReturn

from raftsql.util.threads import start_daemon

type Job = tuple[Callable[[], Any], Callable[[Any], None], Lock | None]
"""A job, its callback, and a lock if the event loop waits for the result.

If the thread acquires that lock, it hands the result over directly. If the event loop acquires the
lock first, it has stopped waiting.
"""

JobQueue = SimpleQueue[Job | None]


class SerialExecutor:
    """Runs jobs in order. If a job raises, the executor calls `failed` and runs no further jobs."""

    def __init__(
        self,
        name: str,
        failed: Callable[[BaseException], None],
        after_result: Callable[[], None] = lambda: None,
        *,
        stack_bytes: int = 0,
    ) -> None:
        """Create an idle executor.

        `after_result` is called in the event loop after each job's completion callback.
        `stack_bytes` is the size of the thread's stack, or 0 for the system's default.
        """
        self._loop = asyncio.get_running_loop()
        self._name = name
        self._failed = failed
        self._after_result = after_result
        self._stack_bytes = stack_bytes
        self._start()

    def _start(self) -> None:
        self._jobs = JobQueue()
        self._awaited_results: SimpleQueue[Any] = SimpleQueue()
        self._queued = 0
        self._cancelled = False
        self._thread = start_daemon(self._name, self._work, self._stack_bytes)

    @property
    def is_idle(self) -> bool:
        """Whether no job is running or queued."""
        return not self._queued

    def submit[T](
        self, job: Callable[[], T], done: Callable[[T], None] = lambda _: None, *, short: bool
    ) -> T | None:
        """Run `job`, either immediately or in the executor's thread.

        If `short` is set and no other job is pending, run the job immediately and return its
        result. Otherwise return None, and pass the result to `done` later. An exception in `done`
        counts as a failure of the job.

        If an earlier job failed or `cancel` was called, the job is dropped and `done` is never
        called.
        """
        if self._cancelled:
            return None
        if short and not self._queued:
            try:
                return job()
            except BaseException as error:
                self._report(error)
                return None
        self._queued += 1
        self._jobs.put((job, done, None))
        return None

    def submit_and_wait[T](
        self, job: Callable[[], T], done: Callable[[T], None], seconds: float
    ) -> T | None:
        """Run `job` in the thread, and block for up to `seconds` to return its result.

        If the job takes longer, return None, and pass the result to `done` later.
        """
        if self._queued or self._cancelled:
            return self.submit(job, done, short=False)
        claim = Lock()
        self._jobs.put((job, done, claim))
        result: T
        try:
            result = self._awaited_results.get(timeout=seconds)
        except Empty:
            if claim.acquire(blocking=False):
                self._queued += 1
                return None
            result = self._awaited_results.get()
        return result

    def _report(self, error: BaseException) -> None:
        """Report the failure of an immediate job in the same way as all others, via the thread."""
        self._queued += 1
        self._jobs.put((partial(_raise, error), lambda _: None, None))

    async def run[T](self, job: Callable[[], T]) -> T:
        """Run a job in the thread and return its result.

        After a failure or `cancel`, this coroutine never returns.
        """
        future: asyncio.Future[T] = self._loop.create_future()

        def done(result: T) -> None:
            if not future.cancelled():
                future.set_result(result)

        self.submit(job, done, short=False)
        return await future

    def _work(self) -> None:
        while (item := self._jobs.get()) is not None and not self._cancelled:
            job, done, claim = item
            try:
                result = job()
            except BaseException as error:
                self._loop.call_soon_threadsafe(self._fail, error)
                return
            if claim is not None and claim.acquire(blocking=False):
                self._awaited_results.put(result)
            else:
                self._loop.call_soon_threadsafe(self._finish, done, result)

    def _finish(self, done: Callable[[Any], None], result: Any) -> None:
        self._queued -= 1
        if self._cancelled:
            return
        try:
            done(result)
        except Exception as error:
            self._fail(error)
        self._after_result()

    def _fail(self, error: BaseException) -> None:
        if not self._cancelled:
            self.cancel()
            self._failed(error)

    def cancel(self) -> None:
        """Drop all pending jobs and their results, and drop new jobs until `restart` is called."""
        self._cancelled = True

    async def restart(self) -> None:
        """Accept jobs again after `cancel`, once the job that was still running has finished."""
        assert self._cancelled, "only a cancelled executor can be restarted"
        await self.close()
        self._start()

    async def close(self) -> None:
        self._jobs.put(None)
        await self._loop.run_in_executor(None, self._thread.join)


def _raise(error: BaseException) -> NoReturn:
    raise error
