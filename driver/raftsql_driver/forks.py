"""Keeps a forked child away from its parent's sockets, sessions, pool slots and local readers.

A module that has such state registers a reset with `on_fork`. `os.fork()` runs the resets at once,
but a server that forks in C, such as uWSGI, skips Python's hooks. `detect` therefore compares the
PID, and runs the resets if it has changed. An object keeps such state in `Guarded` attributes,
which call `detect` at every read. Code that uses a module's registry or lock must call it first.

Copies of a process from a memory snapshot have the same PID. The cluster tells their writes apart
by their tags (see `stored_types.TAG_SHIFT`).
"""

import os
import threading
from collections.abc import Callable
from typing import Final

from raftsql_common import platform

_owner = os.getpid()
"""The process to which the driver's state belongs."""

_resetting_in = 0
"""The process that is running the resets, or 0."""

_resets: Final[list[Callable[[], None]]] = []

_locks: Final[dict[int, threading.RLock]] = {}
"""A lock for each PID, because a thread of the parent may have held its lock during the fork."""


def on_fork(reset: Callable[[], None]) -> None:
    """Register a function that runs in a forked child before the child uses any `Guarded` state.

    The function must not read a `Guarded` attribute. It runs twice if a finalizer interrupts it.
    """
    _resets.append(reset)


def detect() -> None:
    """Run the resets if the process was forked since they last ran."""
    pid = os.getpid()
    if pid != _owner:
        with _locks.setdefault(pid, threading.RLock()):
            if pid != _owner:
                _reset()


def _reset() -> None:
    global _owner, _resetting_in
    pid = os.getpid()
    outer, _resetting_in = _resetting_in, pid
    try:
        for reset in _resets:
            reset()
        if outer != pid:  # Other threads must wait for the call that a finalizer has interrupted.
            _owner = pid
    finally:
        _resetting_in = outer


platform.register_at_fork(after_in_child=_reset)


class Guarded[T]:
    """An instance attribute that calls `detect` before it is read."""

    def __set_name__(self, kind: type, name: str) -> None:
        self._name = f"_guarded_{name}"

    def __get__(self, instance: object, kind: type | None = None) -> T:
        detect()
        value: T = getattr(instance, self._name)
        return value

    def __set__(self, instance: object, value: T) -> None:
        setattr(instance, self._name, value)
