"""The benchmark suite runs against real nodes."""

import os
import platform
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks import plan, report
from benchmarks.availability import hosts, memory
from benchmarks.availability.events import FULL_LOAD_EVENTS
from benchmarks.difficult.events import EVENTS
from benchmarks.results import (
    CONCURRENT,
    LOCAL,
    LOGIN,
    LOGIN_CONCURRENT,
    LOOPBACK,
    OWN_DISKS,
    RAFTSQL,
    ROOT,
    Results,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.nightly]
needs_own_hosts = pytest.mark.skipif(
    not (hosts.is_possible() and memory.is_possible()),
    reason="needs root, FUSE, loop devices and a memory cgroup",
)


def run_smoke(directory: Path, *arguments: str) -> Results:
    """Run the suite, and check that it succeeds and leaves only its results."""
    output = directory / "results.json"
    command = [sys.executable, "-m", "benchmarks", "--smoke", *arguments]
    command += [f"--directory={directory}", f"--output={output}"]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            assert process.wait() == 0
        finally:
            process.terminate()  # After a timeout, SIGKILL would leave the nodes running.
    assert list(directory.iterdir()) == [output]
    return Results.load(output)


@pytest.mark.timeout(600)
def test_smoke_run_saves_results_and_removes_data(tmp_path: Path) -> None:
    steps = "insert-1", "tpc-c", "triggers", "django", "spread", "orm", "patroni"
    results = run_smoke(tmp_path, "--no-peers", "--no-delay", "--only", *steps)
    assert results.median("insert-1", LOOPBACK, RAFTSQL) is not None
    assert results.median("tpc-c", LOOPBACK, CONCURRENT) is not None
    assert results.median("triggers", LOOPBACK, RAFTSQL) is not None
    assert results.median("django-checkout", LOOPBACK, LOGIN) is not None
    assert results.median("django-checkout", LOOPBACK, LOGIN_CONCURRENT) is not None
    assert results.median(plan.CRASH, LOOPBACK, RAFTSQL) is not None
    assert results.median(plan.SWITCHOVER, LOOPBACK, RAFTSQL) is not None
    for scenario in plan.spread_reads(), plan.orm_reads(), plan.orm_page(), *plan.orm_classes():
        assert results.median(scenario.name, LOOPBACK, scenario.systems[0]) is not None
    assert results.median(plan.orm_local_page().name, LOOPBACK, LOCAL) is not None
    assert all(results.median(each.name, LOOPBACK, LOGIN) for each in plan.orm_advised())
    (conditions,) = results.runs.values()
    assert platform.python_version() in conditions["Interpreter"]


@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nft")
@pytest.mark.timeout(600)
def test_lost_host_is_measured(tmp_path: Path) -> None:
    results = run_smoke(tmp_path, "--no-peers", "--only", plan.HOST_LOSS)
    assert results.median(plan.HOST_LOSS, LOOPBACK, RAFTSQL) is not None


@pytest.mark.timeout(600)
def test_difficult_clients_are_measured(tmp_path: Path) -> None:
    table = report.difficult(run_smoke(tmp_path, "--no-peers", "--only", "difficult"))
    assert all(event.title in table for event in EVENTS if not event.drops_packets)


@needs_own_hosts
@pytest.mark.timeout(600)
def test_cold_workloads_are_measured(tmp_path: Path) -> None:
    """The run includes PostgreSQL if it is installed."""
    results = run_smoke(tmp_path, "--only", "cold")
    for scenario in report.COLD_TITLES:
        assert results.median(scenario, OWN_DISKS, RAFTSQL) is not None
    assert hosts.describe() in report.cold(results)


@needs_own_hosts
@pytest.mark.timeout(600)
def test_availability_is_measured_on_own_hosts(tmp_path: Path) -> None:
    results = run_smoke(tmp_path, "--only", "availability", "--events", "kill", "index", "join")
    assert len(results.cells) == 3
    assert hosts.describe() in report.availability(results)


@needs_own_hosts
@pytest.mark.timeout(600)
def test_nodes_catch_up_at_full_load(tmp_path: Path) -> None:
    results = run_smoke(tmp_path, "--only", "availability", "--events", "full")
    assert all(event.title in report.full_load(results) for event in FULL_LOAD_EVENTS)
    assert all(cell.figures["rate_during"] for cell in results.cells)
