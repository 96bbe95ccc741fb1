"""The benchmark runner: handling of failed or unsupported workloads, and resource accounting."""

import os
import subprocess
import sys

import pytest

from benchmarks.histogram import Histogram
from benchmarks.machine import described
from benchmarks.peers.sqlite import SqliteFile
from benchmarks.results import Measured, Report
from benchmarks.run import measured
from benchmarks.wire import Failed
from benchmarks.work import Work
from benchmarks.worker import packed, unpacked
from benchmarks.workloads import Load
from tests.support.usage import cpu_seconds, family, own_cpu_seconds, resident_mb


class Broken:
    """A system that fails on one kind of workload and supports no other kind."""

    by = "broken"
    addresses = ("nowhere",)

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        if work.kind == "insert":
            raise Failed("no such table")
        return None

    def fill(self) -> None:
        raise AssertionError("unsupported")


@pytest.mark.e2e
def test_failed_workload_is_noted_and_unsupported_one_omitted() -> None:
    report = Report(lambda text: None)
    with SqliteFile() as servers:
        for work in (Work("insert"), Work("read")):
            assert measured(servers, Broken(), Load(work.kind, work), 1, 0.1, report) is None
    assert report.notes == ["broken: insert failed: no such table"]


@pytest.mark.e2e
def test_process_tree_includes_children() -> None:
    command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as child:
        assert child.pid in family([os.getpid()])
        assert resident_mb(child.pid) > 0.0
    assert child.pid not in family([os.getpid()])
    assert (cpu_seconds(child.pid), resident_mb(child.pid)) == (0.0, 0.0)


def test_cpu_time_grows_with_work() -> None:
    before = own_cpu_seconds()
    while own_cpu_seconds() == before:
        sum(range(1000))
    assert resident_mb() > 1.0


def test_worker_measurement_round_trips() -> None:
    before = Measured(2, 1.5, Histogram([0.1, 0.2]), 0.25)
    after = unpacked(packed(before))
    assert after is not None
    assert (after.count, after.elapsed, after.client_cpu) == (2, 1.5, 0.25)
    assert after.latencies.quantile(1.0) == 0.2
    assert unpacked(packed(None)) is None


def test_machine_description_includes_sync_latency() -> None:
    found = described()
    assert found["cores"] == os.cpu_count()
    assert int(str(found["sync_us"])) > 0
