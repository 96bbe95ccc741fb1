"""Interrupts an operation at every point at which CPython can run a signal handler.

    for point in sweep():
        ...  # Prepare.
        point.run(operation)
        assert ..., point

The handler makes its own signal pending again, so the interpreter calls it at each of its checks.
There is no timer and no tracing, and the collector is off while the operation runs.
"""

import _thread
import asyncio
import gc
import signal
import sys
import traceback
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from itertools import count
from typing import Any, Final

import pytest

IGNORE_LEFTOVERS: Final = pytest.mark.filterwarnings(
    "ignore:coroutine .* was never awaited:RuntimeWarning", "ignore:unclosed:ResourceWarning"
)
"""A signal can always separate the creation of a coroutine or a socket from its use."""

_WARM_UP_RUNS: Final = 10
"""The interpreter specializes code that has run a few times, which changes the points."""

_MAX_MISSES: Final = 3
"""The number of points varies a little with the way in which responses arrive. A sweep ends once
this many consecutive runs have had too few."""


class Interrupt(Exception):
    """A signal handler's exception, like Celery's SoftTimeLimitExceeded."""


class Failure(Exception):
    """An error that the operation raises on purpose."""


class _Pending:
    """`_pending[number]` makes a signal pending. Unlike a call, a subscript doesn't deliver it."""

    __getitem__ = staticmethod(_thread.interrupt_main)


_pending: Final = _Pending()


class Point:
    """One run of an operation, which is interrupted at the point with the given number."""

    def __init__(self, number: int, effect: Callable[[], Any]) -> None:
        self._left = number
        self._effect = effect
        self._is_active = self._is_paused = False
        self._expected: BaseException | None = None
        self.place = ""
        """Where the operation was interrupted, or an empty string if it had too few points."""
        self.error: BaseException | None = None
        """The operation's exception. As in an `except` block, its traceback is still alive."""

    def __repr__(self) -> str:
        return f"<interrupted at {self.place or 'no point'}>"

    def run(self, operation: Callable[..., Any], *arguments: Any) -> None:
        """Call `operation`, and check that the handler's exception comes out of it unchanged."""
        try:
            self._call(operation, *arguments)
        except BaseException as error:
            self.error = error
        self._check()

    @types.coroutine
    def run_async(self, operation: Coroutine[Any, Any, Any]) -> Generator[Any, Any]:
        """Like `run`, for a coroutine. The event loop and its callbacks are not interrupted."""
        resume, value = operation.send, None
        try:
            while True:
                future = self._call(resume, value)
                try:
                    resume, value = operation.send, (yield future)
                except asyncio.CancelledError as error:
                    resume, value = operation.throw, error
        except StopIteration:
            pass
        except BaseException as error:
            self.error = error
        self._check()

    def pause(self) -> None:
        """Skip the points until `resume`, to save time on a part that another test covers."""
        self._is_paused = True

    def resume(self) -> None:
        self._is_paused = False
        _pending[signal.SIGUSR1]

    def forget(self) -> None:
        """Drop the exception and its frames, as the end of an `except` block does."""
        self.error = None

    def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        handler, hook = signal.signal(signal.SIGUSR1, self._handle), sys.unraisablehook
        sys.unraisablehook = lambda ignored: self._note_ignored(ignored, hook)
        gc.disable()
        try:
            self._is_active = True
            _pending[signal.SIGUSR1]
            return function(*arguments)
        finally:
            self._is_active = False
            gc.enable()
            sys.unraisablehook = hook
            signal.signal(signal.SIGUSR1, handler)

    def _handle(self, number: int, frame: Any) -> None:
        if self.place or self._is_paused or not self._is_active or frame.f_globals is globals():
            return
        if self._left > 0:
            self._left -= 1
            _pending[number]
            return
        stack = traceback.StackSummary.extract(
            traceback.walk_stack(frame), limit=4, lookup_lines=False
        )
        self.place = " in ".join(f"{each.name}:{each.lineno}" for each in stack)
        self._expected = self._effect()
        if self._expected is not None:
            raise self._expected

    def _note_ignored(self, ignored: Any, hook: Callable[[Any], Any]) -> None:
        """Accept that Python ignores an exception in `__del__`, and in a weak set's callback."""
        name = ignored.exc_traceback and ignored.exc_traceback.tb_frame.f_code.co_name
        if name in ("__del__", "_remove") and ignored.exc_value is self._expected:
            self._expected = None
        else:
            hook(ignored)

    def _check(self) -> None:
        expected, self._expected = self._expected, None
        if self.error is not expected and self.error is not None:
            if expected is None and isinstance(self.error, Failure):
                return
            raise AssertionError(f"the wrong exception after {self}") from self.error
        assert self.error is expected, f"the exception was swallowed: {self}"


class Cancellation(Point):
    """One run of a coroutine, whose task is canceled before or after one of its waits."""

    _is_waiting = False

    def _call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        if self._is_waiting and self._is_due():  # The result and the cancellation arrive together.
            function, arguments = function.__self__.throw, (asyncio.CancelledError(),)
        future = function(*arguments)
        self._is_waiting = True
        if self._is_due():
            asyncio.current_task().cancel()
        return future

    def _is_due(self) -> bool:
        self._left -= 1
        if self._left == -1:
            self.place = "a wait"
        return self._left == -1

    def resume(self) -> None:
        pass

    def _check(self) -> None:
        asyncio.current_task().uncancel()
        expected = asyncio.CancelledError if self.place else (Failure, type(None))
        assert isinstance(self.error, expected), self.error


def sweep(effect: Callable[[], Any] = Interrupt, kind: type[Point] = Point) -> Iterator[Point]:
    """Yield a `Point` for each point of an operation, after a few runs without an interrupt.

    The handler calls `effect`, and raises its result unless that is None.
    """
    for _ in range(_WARM_UP_RUNS):
        yield kind(sys.maxsize, effect)
    misses = 0
    for number in count():
        yield (point := kind(number, effect))
        misses = 0 if point.place else misses + 1
        if misses == _MAX_MISSES:
            break
    assert number >= _MAX_MISSES, "the operation was never interrupted"
    gc.collect()  # Leave no garbage whose warnings would fail another test.
