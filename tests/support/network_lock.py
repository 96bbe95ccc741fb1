"""A cross-process readers-writer lock on the machine's network interfaces.

Chromium aborts its requests when a network interface is added or removed, and some fault tests add
and remove interfaces. Browser tests therefore take the lock in shared mode, and those fault tests
take it exclusively.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("/tmp")
"""Every process must use the same lock files, whatever its TMPDIR."""

LOCK_FILE: Final = "raftsql-tests-interfaces"
QUEUE_FILE: Final = "raftsql-tests-interfaces-next"
"""The lock file that a process locks while it waits for the main lock.

Queuing on this file keeps new shared holders from starving a process that needs exclusive access.
"""


@contextmanager
def stable_network() -> Iterator[None]:
    """Prevent other tests from adding or removing interfaces. Many tests can hold this lock."""
    with _locked(fcntl.LOCK_SH):
        yield


@contextmanager
def changing_network() -> Iterator[None]:
    """Take the lock exclusively, in order to add or remove interfaces.

    Calling this function inside `stable_network` deadlocks.
    """
    with _locked(fcntl.LOCK_EX):
        yield


@contextmanager
def _locked(kind: int) -> Iterator[None]:
    lock = _open(DIRECTORY / LOCK_FILE)
    try:
        queue = _open(DIRECTORY / QUEUE_FILE)
        try:
            fcntl.flock(queue, fcntl.LOCK_EX)
            fcntl.flock(lock, kind)
        finally:
            os.close(queue)
        yield
    finally:
        os.close(lock)


def _open(path: Path) -> int:
    """Open or create a lock file.

    The file is opened read-only, which works even if another user owns it.
    """
    try:
        return os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
