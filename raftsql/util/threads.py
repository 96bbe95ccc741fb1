"""Threads for blocking work that must not run in the event loop."""

import asyncio
import errno
import logging
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

log = logging.getLogger("raftsql.threads")


_MIN_STACK_BYTES: Final = 8 << 20

_stack_size_lock: Final = threading.Lock()
"""Python has one setting for the stack size of all new threads."""


def start_daemon(name: str, target: Callable[[], None], stack_bytes: int) -> threading.Thread:
    """Run `target` in a new daemon thread, and return the thread.

    If `stack_bytes` is 0, the stack has the default size. If the system denies the requested size,
    log a warning and try half of it. Raises RuntimeError if no thread can be started.
    """
    while True:
        thread = threading.Thread(target=target, name=name, daemon=True)
        with _stack_size_lock:
            previous = threading.stack_size()
            try:
                threading.stack_size(stack_bytes)
                thread.start()
                return thread
            except RuntimeError, ValueError:
                if stack_bytes <= _MIN_STACK_BYTES:
                    raise
            finally:
                threading.stack_size(previous)
        log.warning("cannot reserve %d MiB of stack for the %s thread", stack_bytes >> 20, name)
        stack_bytes //= 2


def call_with_stack[T](name: str, job: Callable[[], T], stack_bytes: int) -> T:
    """Run `job` in a new thread with the given stack size, and return or raise its outcome."""
    outcome: Future[T] = Future()
    thread = start_daemon(name, partial(_resolve, outcome, job), stack_bytes)
    try:
        return outcome.result()
    finally:
        thread.join()  # After KeyboardInterrupt, the caller must not close what the job still uses.


def call_interruptibly[T](job: Callable[[], T]) -> T:
    """Run a job that ignores signals. After KeyboardInterrupt, it runs until the process exits."""
    if threading.current_thread() is not threading.main_thread():
        return job()
    outcome: Future[T] = Future()
    start_daemon("interruptible", partial(_resolve, outcome, job), 0)
    return outcome.result()


class JobThread(ThreadPoolExecutor):
    """A thread that runs blocking jobs in order, or a fixed number of threads that share the jobs.

    The threads start at once, so that no job can fail later because the process is at its limit.
    """

    def __init__(self, name: str, count: int = 1) -> None:
        """Start the threads. Raises OSError."""
        super().__init__(count, thread_name_prefix=name)
        all_started = threading.Event()
        try:
            for _ in range(count):  # The executor starts a thread only if the others are busy.
                self.submit(all_started.wait)
        except RuntimeError as error:
            self.shutdown(wait=False)
            raise OSError(errno.EAGAIN, f"cannot start the {name} thread") from error
        finally:
            all_started.set()

    async def run[T](self, job: Callable[..., T], *arguments: Any) -> T:
        """Run a job and return its result. Cancelling the caller doesn't stop the job."""
        return await asyncio.get_running_loop().run_in_executor(self, job, *arguments)


class DaemonThreads:
    """Like `JobThread`, but the process can exit while a job is waiting for the network.

    The threads end after this object has been collected.
    """

    def __init__(self, name: str, count: int = 1) -> None:
        """Start the threads. Raises OSError."""
        self._queue: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        for _ in range(count):
            try:
                start_daemon(name, partial(_run_queue, self._queue), 0)
            except RuntimeError as error:
                raise OSError(errno.EAGAIN, f"cannot start the {name} thread") from error
            weakref.finalize(self, self._queue.put, None)

    async def run[T](self, job: Callable[..., T], *arguments: Any) -> T:
        """Run a job and return its result. Cancelling the caller doesn't stop the job."""
        outcome: Future[T] = Future()
        outcome.set_running_or_notify_cancel()
        self._queue.put(partial(_resolve, outcome, partial(job, *arguments)))
        return await asyncio.wrap_future(outcome)


def _run_queue(queue: SimpleQueue[Callable[[], None] | None]) -> None:
    while job := queue.get():
        job()
        del job  # It may refer to the queue's owner.


def _resolve[T](outcome: Future[T], job: Callable[[], T]) -> None:
    try:
        outcome.set_result(job())
    except BaseException as error:
        outcome.set_exception(error)
