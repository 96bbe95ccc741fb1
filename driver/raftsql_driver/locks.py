"""Synchronization that is safe from finalizers and signals.

The collector can run a finalizer in any thread, under any lock, and a signal handler can raise
after any call. The classes that `threading` and `asyncio` implement in Python tolerate neither.
"""

import _thread
import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain, compress
from operator import methodcaller
from typing import Any


def call_without_waiting(call: Callable[[], None], locks: Sequence[threading.RLock]) -> None:
    """Make a call that needs `locks`: now if they are free, and otherwise in a brief thread."""
    taken: list[bool] = []
    # These calls are written in C and never block, so no signal handler runs in or between them.
    # Each `map` therefore deals with all locks or with none.
    releases = map(methodcaller("release"), compress(locks, taken))
    try:
        taken.extend(map(methodcaller("acquire", False), locks))
        if all(taken):
            call()
            return
    finally:
        list(releases)
    with suppress(RuntimeError):  # The interpreter is shutting down, or has too many threads.
        _thread.start_new_thread(call, ())  # `Thread.start` would wait for the thread.


class Latch:
    """Like `threading.Event`, but `set` never waits, and there is no `clear`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        with suppress(RuntimeError):  # It is already set.
            self._lock.release()

    def wait(self, seconds: float) -> None:
        if self._lock.acquire(timeout=max(0, seconds)):
            self.set()  # Wake the next thread.


class Slots:
    """A fair semaphore whose callers are events. A caller is set when it gets a slot.

    It records who holds the slots instead of counting them, so after an interrupt at any point,
    `leave` puts everything right. Threads must share a reentrant lock.
    """

    def __init__(self, limit: int | None) -> None:
        self.limit = limit
        self.holders: set[Any] = set()
        self.waiting: OrderedDict[Any, None] = OrderedDict()

    def join(self, caller: Any) -> None:
        self.waiting[caller] = None
        self.admit()

    def leave(self, caller: Any) -> None:
        self.waiting.pop(caller, None)
        self.holders.discard(caller)
        self.admit()

    def admit(self) -> None:
        # A finalizer may call `leave` after any call, which would break the result of `iter`.
        while (caller := next(chain(self.waiting), None)) is not None:
            if self.limit is not None and len(self.holders) >= self.limit:
                return
            caller.set()
            self.holders.add(caller)
            self.waiting.pop(caller, None)
