"""Every function and module that writes may use gives the same results in two processes.

This test justifies the lists in `raftsql.sql.allowlist`. A function from a new SQLite release is
rejected until it is added to the allowlist. This test then covers the function automatically.
"""

import os
import subprocess
import sys

import pytest

from raftsql.sql.allowlist import REPLICATED_MODULES
from tests.engine.probe import MODULES, calls


def test_probe_covers_every_replicated_module() -> None:
    assert set(MODULES) == REPLICATED_MODULES


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.timeout(300)
def test_two_processes_store_same_results() -> None:
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.engine.probe", *flags],
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"TZ": "UTC", "PYTHONHASHSEED": str(seed)},
        )
        for seed, flags in enumerate([[], ["--history"]])
    ]
    plain, with_history = [process.communicate()[0].splitlines() for process in processes]
    assert [process.returncode for process in processes] == [0, 0]
    assert len(plain) > len(list(calls()))
    assert [pair for pair in zip(plain, with_history, strict=True) if pair[0] != pair[1]] == []
