"""The benchmark suite runs against real nodes."""

from __future__ import annotations

import platform
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import plan, report
from benchmarks.difficult.events import EVENTS
from benchmarks.results import CONCURRENT, LOGIN, LOGIN_CONCURRENT, LOOPBACK, RAFTSQL, ROOT, Results

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.nightly]


@pytest.mark.timeout(600)
def test_smoke_run_saves_results_and_removes_data(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks", "--smoke", "--no-peers", "--no-delay"]
    command += ["--only", "insert-tasks", "tpc-c", "django", "orm", "patroni"]
    command += [f"--directory={tmp_path}", f"--output={output}"]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            assert process.wait() == 0
        finally:
            process.terminate()  # After a timeout, SIGKILL would leave the nodes running.
    results = Results.load(output)
    assert results.median("insert-tasks", LOOPBACK, RAFTSQL) is not None
    assert results.median("tpc-c", LOOPBACK, CONCURRENT) is not None
    assert results.median("django-checkout", LOOPBACK, LOGIN) is not None
    assert results.median("django-checkout", LOOPBACK, LOGIN_CONCURRENT) is not None
    assert results.median(plan.CRASH, LOOPBACK, RAFTSQL) is not None
    assert results.median(plan.SWITCHOVER, LOOPBACK, RAFTSQL) is not None
    for scenario in plan.orm_reads(), plan.orm_page(), *plan.orm_classes():
        assert results.median(scenario.name, LOOPBACK, scenario.systems[0]) is not None
    (conditions,) = results.runs.values()
    assert platform.python_version() in conditions["Interpreter"]
    assert list(tmp_path.iterdir()) == [output]


@pytest.mark.timeout(600)
def test_difficult_clients_are_measured(tmp_path: Path) -> None:
    output = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks", "--smoke", "--no-peers", "--only", "difficult"]
    command += [f"--directory={tmp_path}", f"--output={output}"]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            assert process.wait() == 0
        finally:
            process.terminate()
    table = report.difficult(Results.load(output))
    assert all(event.title in table for event in EVENTS if not event.drops_packets)
