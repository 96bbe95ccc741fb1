"""Leaks that are injected into nodes to verify that the soak test detects them.

`python -m tests.faults.soak.leaks NAME serve ...` runs the server with the named leak.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, Final
from unittest.mock import patch

LEAK_BYTES: Final = 2_000
BATCHES_PER_LEAKED_FILE: Final = 100


def _around_applied(leak: Callable[[int], None]) -> None:
    """Call `leak` with a running count whenever a batch is applied."""
    from raftsql.replica.applier import Applier

    original, count = Applier._applied, 0

    def applied(self: Any, entries: Any, results: Any) -> None:
        nonlocal count
        count += 1
        leak(count)
        original(self, entries, results)

    Applier._applied = applied  # type: ignore[method-assign]


def memory() -> None:
    """Leak memory for every applied batch."""
    leaked: list[bytes] = []
    _around_applied(lambda _: leaked.append(os.urandom(LEAK_BYTES)))


def handles() -> None:
    """Leak a file descriptor at regular intervals."""

    def leak(count: int) -> None:
        if count % BATCHES_PER_LEAKED_FILE == 0:
            os.open(os.devnull, os.O_RDONLY)

    _around_applied(leak)


def disk() -> None:
    """Disable log compaction."""
    from raftsql.replica.files.compaction import LogCompaction

    patch.object(LogCompaction, "check", lambda self: None).start()


LEAKS: Final = {"memory": memory, "handles": handles, "disk": disk}


def main(arguments: list[str]) -> int:
    """Inject the leak, and run the server."""
    LEAKS[arguments[0]]()
    from raftsql.cli.main import main as raftsql_main

    return raftsql_main(arguments[1:])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
