"""Functions and modules that may stand in writes store the same in two processes.

The lists of `raftsql.sql.allowlist` are what this has shown: a function that a new SQLite brings is
refused until it is in them, and then it is tried here.
"""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from raftsql.sql.allowlist import REPLICATED_MODULES
from tests.engine.probe import MODULES, calls


def test_each_module_that_writes_may_use_is_tried() -> None:
    assert set(MODULES) == REPLICATED_MODULES


@pytest.mark.timeout(300)
def test_two_processes_store_the_same() -> None:
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.engine.probe", *more],
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"TZ": "UTC", "PYTHONHASHSEED": str(seed)},
        )
        for seed, more in enumerate([[], ["--history"]])
    ]
    plain, experienced = [process.communicate()[0].splitlines() for process in processes]
    assert [process.returncode for process in processes] == [0, 0]
    assert len(plain) > len(list(calls()))
    assert [pair for pair in zip(plain, experienced, strict=True) if pair[0] != pair[1]] == []
