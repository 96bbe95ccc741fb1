"""Guards the cost of the write path. Times are too noisy for that, but counts of calls are not."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.call_counts.stored import regressions

ROOT = Path(__file__).parents[2]


@pytest.mark.e2e
@pytest.mark.slow
def test_calls_per_operation_do_not_exceed_stored_counts() -> None:
    command = [sys.executable, "-m", "tests.call_counts"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if result.returncode:
        pytest.fail(result.stdout + result.stderr, pytrace=False)


@pytest.mark.parametrize(("count", "passes"), [(50, True), (104.9, True), (105.1, False)])
def test_count_may_grow_by_five_percent(count: float, passes: bool) -> None:
    problem = regressions({"order": {"leader calls": count}}, {"order": {"leader calls": 100}})
    assert (problem == "") is passes


def test_count_without_stored_value_fails() -> None:
    assert "--update" in regressions({"order": {"leader calls": 1}}, {})
