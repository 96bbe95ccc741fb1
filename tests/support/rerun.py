"""Reruns the tests that failed in the previous run, one at a time.

`make test` overloads the machine on purpose, so a test with a real timeout occasionally fails for
that reason alone. The original failure stays in the output, because the race that caused it should
still be fixed.

A test that checks durability or consistency is never repeated, because even one failure may be a
real violation.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

LAST_FAILED: Final = Path(".pytest_cache/v/cache/lastfailed")

MAX_FAILURES: Final = 3
"""Maximum number of failed tests to rerun.

A larger number of failures is unlikely to be caused by load.
"""

NEVER_REPEATED: Final = (
    "tests/driver/test_exactly_once.py",
    "tests/engine/",
    "tests/faults/",
    "tests/raft/",
    "tests/simulator/",
    "tests/storage/",
)


def may_repeat(failed: Sequence[str]) -> bool:
    return 0 < len(failed) <= MAX_FAILURES and not any(
        test.startswith(NEVER_REPEATED) for test in failed
    )


def main() -> int:
    failed = list(json.loads(LAST_FAILED.read_text())) if LAST_FAILED.exists() else []
    if not may_repeat(failed):
        return 1
    print("WARNING: repeating these failed tests:", *failed, sep="\n  ", flush=True)
    return subprocess.call([sys.executable, "-m", "pytest", "-q", *failed])


if __name__ == "__main__":
    sys.exit(main())
