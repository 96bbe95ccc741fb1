"""SQLite's limit on its memory, which applies to all threads of the process.

Some C code crashes if an allocation fails, and has to run without the limit. A lock keeps other
threads from setting or restoring the limit in the meantime.
"""

import threading
from collections.abc import Callable
from typing import Final

import apsw

_lock: Final = threading.Lock()

is_set = False
"""Whether there is a limit. Only the writer changes it, so no other code may rely on this."""


def set_limit(max_bytes: int) -> None:
    """Limit SQLite's memory. A value of 0 removes the limit."""
    global is_set
    with _lock:
        apsw.hard_heap_limit(max_bytes)
        is_set = max_bytes > 0


def without_limit[T](call: Callable[[], T]) -> T:
    """Run `call` without the limit. The call must be short, and need a bounded amount of memory."""
    with _lock:
        limit = apsw.hard_heap_limit(0)
        try:
            return call()
        finally:
            apsw.hard_heap_limit(limit)
