"""Leaks that are injected into nodes to verify that the soak test detects them."""

import os
import time
from collections.abc import Callable
from typing import Any, Final
from unittest.mock import patch

LEAK_BYTES: Final = 2_000
BATCHES_PER_LEAKED_FILE: Final = 100
ADDED_SECONDS_PER_BATCH: Final = 50e-9


def _before_apply(leak: Callable[[int], None]) -> None:
    """Call `leak` with a running count whenever a batch is applied."""
    from raftsql.replica.applier import Applier

    original = Applier.apply
    count = 0

    def apply(self: Any, entries: Any) -> Any:
        nonlocal count
        count += 1
        leak(count)
        return original(self, entries)

    Applier.apply = apply  # type: ignore[method-assign]


def memory() -> None:
    """Leak memory for every applied batch."""
    leaked: list[bytes] = []
    _before_apply(lambda _: leaked.append(os.urandom(LEAK_BYTES)))


def handles() -> None:
    """Leak a file descriptor at regular intervals."""

    def leak(count: int) -> None:
        if count % BATCHES_PER_LEAKED_FILE == 0:
            os.open(os.devnull, os.O_RDONLY)

    _before_apply(leak)


def disk() -> None:
    """Disable log compaction."""
    from raftsql.replica.files.compaction import LogCompaction

    patch.object(LogCompaction, "check", lambda self: None).start()


def latency() -> None:
    """Make each batch slower than the previous one, like a search through a growing list."""
    _before_apply(lambda count: time.sleep(count * ADDED_SECONDS_PER_BATCH))


def workers() -> None:
    """Leak memory and file descriptors in the read workers."""
    # The node starts its fork server by this name.
    patch("raftsql.replica.reads.fork_server.__name__", "tests.faults.soak.leaky_worker").start()


LEAKS: Final = {leak.__name__: leak for leak in (memory, handles, disk, latency, workers)}
