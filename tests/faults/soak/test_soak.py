"""Tests of the soak test's trend detection and reports."""

import json
import pkgutil
import random
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.faults.soak.__main__ import NODE_LIMITS, format_table, main, sample_under_load, trends
from tests.faults.soak.cluster import DATABASES, running_cluster
from tests.faults.soak.control import compare
from tests.faults.soak.jobs import REQUIRED_JOBS
from tests.faults.soak.leaks import LEAKS
from tests.faults.soak.load import KINDS, READS, WEIGHTS, Load
from tests.faults.soak.node import CONSTANTS
from tests.faults.soak.plot import plot
from tests.faults.soak.trend import Limit, fit_trend

LIMIT = Limit(0.06, 4)
JOBS = {*REQUIRED_JOBS, "sweep"}


def series(value: Any, seconds: int = 1800) -> list[tuple[float, float]]:
    return [(float(at), value(at)) for at in range(0, seconds, 5)]


def test_noise_and_sawtooth_are_flat() -> None:
    rng = random.Random(1)
    assert fit_trend(series(lambda at: 100 + rng.gauss(0, 10)), LIMIT).is_flat
    assert fit_trend(series(lambda at: 80 + at % 50), Limit(0.1, 8)).is_flat


def test_detects_slow_leak_under_noise() -> None:
    rng = random.Random(1)
    trend = fit_trend(series(lambda at: 100 + at * 0.01 + rng.gauss(0, 3)), LIMIT)
    assert not trend.is_flat
    assert trend.hourly == pytest.approx(36, rel=0.1)
    assert trend.growth == pytest.approx(13.5, rel=0.1)


@pytest.mark.parametrize("start", range(500, 1800, 100))
def test_one_more_thread_is_within_limit_of_one(start: int) -> None:
    threads = series(lambda at: 16 + (at >= start) + (at % 35 == 0))  # Some are temporary.
    assert fit_trend(threads, Limit(0.03, 1, min)).is_flat


def test_detects_two_more_threads() -> None:
    threads = series(lambda at: 16 + (at >= 900) + (at >= 1350))
    assert not fit_trend(threads, Limit(0.03, 1, min)).is_flat


def test_minimum_separates_leaked_handles_from_temporary_ones() -> None:
    limit = Limit(0.03, 2, min)
    assert fit_trend(series(lambda at: 30 + 9 * (0 < at % 100 < at / 18)), limit).is_flat
    assert not fit_trend(series(lambda at: 30 + at // 300), limit).is_flat


def test_ignores_growth_during_warm_up() -> None:
    assert fit_trend(series(lambda at: min(at, 400) / 4), LIMIT).is_flat


def test_outliers_and_falling_series_are_flat() -> None:
    assert fit_trend(series(lambda at: 1000.0 if at > 1700 else 10.0), Limit(0.3, 1)).is_flat
    assert fit_trend(series(lambda at: 100 - at / 100), LIMIT).is_flat


@pytest.mark.parametrize(("slowdown", "is_flat"), [(1.0, True), (1.2, True), (1.4, False)])
@pytest.mark.parametrize("drift", [-0.1, 0.0, 0.3])
def test_control_separates_slower_nodes_from_slower_host(
    slowdown: float, is_flat: bool, drift: float
) -> None:
    pairs = [({"ms": 8 + n * drift}, {"ms": (8 + (n + 0.5) * drift) * slowdown}) for n in range(27)]
    assert compare(pairs, "ms", Limit(0.3, 1)).is_flat == is_flat


def measurements(leak: float, slowdown: float = 1.0, disturbed_seconds: int = 0) -> dict[str, Any]:
    control = {"writes_p50_ms": 5.0, "reads_p50_ms": 2.0, "writes_p99_ms": 9, "reads_p99_ms": 9}
    pair = control, control | {"writes_p50_ms": 5.0 * slowdown}
    node = {"memory_mb": 70.0, "handles": 30.0}
    samples = [
        {
            "at": float(at),
            "is_disturbed": at < disturbed_seconds,
            "client": {"writes_p99_ms": 2.0},
            "resources": {"node 1": node, "node 2": node | {"memory_mb": 70.0 + at * leak}},
            "jobs": {name: [dict.fromkeys(JOBS, at) for _ in range(2)] for name in DATABASES},
        }
        for at in range(0, 600, 5)
    ]
    return {
        "minutes": 10,
        "rate": 300,
        "operations": {"update": 7},
        "pairs": [pair],
        "machine": "here",
        "commit": "abc",
        "samples": samples,
    }


def with_stopped_job(job: str, *, nodes: int, after: int | None) -> dict[str, Any]:
    """Return measurements in which a job stops after some runs, or isn't listed."""
    data = measurements(0.0)
    for item in data["samples"]:
        for counters in item["jobs"][DATABASES[-1]][:nodes]:
            count = counters.pop(job)
            if after is not None:
                counters[job] = min(count, after)
    return data


def test_report_names_leaking_node() -> None:
    assert all(item.is_flat for item in trends(measurements(0.0)).values())
    leaky = measurements(0.1)
    assert [key for key, item in trends(leaky).items() if not item.is_flat] == [
        ("memory_mb", "node 2")
    ]
    table = format_table(leaky)
    assert "7 operations" in table
    assert "| memory, MB | node 2 |" in table
    assert table.count("GROWS") == 1


@pytest.mark.parametrize("is_disturbed", [False, True])
def test_steal_time_explains_latency_but_not_leaks(is_disturbed: bool) -> None:
    data = measurements(0.1)
    for item in data["samples"][70:]:
        item.update(client={"writes_p99_ms": 200.0}, is_disturbed=is_disturbed)
    assert trends(data)["writes_p99_ms", "client"].is_flat == is_disturbed
    assert trends(data)["memory_mb", "node 2"] == trends(measurements(0.1))["memory_mb", "node 2"]


@pytest.mark.parametrize(
    ("data", "status"),
    [
        pytest.param(measurements(0.0), 0, id="flat"),
        pytest.param(measurements(0.1), 1, id="leak"),
        pytest.param(measurements(0.0, slowdown=1.4), 1, id="slowdown"),
        pytest.param(measurements(0.0, disturbed_seconds=500), 1, id="busy host"),
        pytest.param(with_stopped_job("sweep", nodes=2, after=0), 1, id="job never ran"),
        pytest.param(with_stopped_job("sweep", nodes=1, after=200), 1, id="job stopped"),
        pytest.param(with_stopped_job("verification", nodes=2, after=None), 1, id="job missing"),
        pytest.param(with_stopped_job("verification", nodes=1, after=0), 0, id="follower"),
    ],
)
def test_exit_status(
    data: dict[str, Any], status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "soak.json"
    file.write_text(json.dumps(data))
    monkeypatch.setattr("sys.argv", ["soak", "--summary", "--json", str(file)])
    assert main() == status


def test_busy_machine_compares_p99_with_control() -> None:
    data = measurements(0.0)
    for item in data["samples"][70:]:
        item["client"]["writes_p99_ms"] = 200.0
    assert "GROWS" not in format_table(data, is_busy=True)
    data["pairs"][0][1]["writes_p99_ms"] = 200.0
    assert "GROWS" in format_table(data, is_busy=True)


@pytest.mark.e2e
@pytest.mark.slow
async def test_samples_resources_and_jobs_of_both_databases() -> None:
    with running_cluster("") as cluster:
        async with Load(cluster.urls, 50) as load:
            reader = await raftsql.AsyncConnection.connect(cluster.urls[0])
            async with reader, reader.transaction("DEFERRED"):  # Keeps a read worker alive.
                await reader.execute("SELECT count(*) FROM account")
                *_, last = await sample_under_load(cluster, load, seconds=2, interval=1)
    assert {name for each in last["resources"].values() for name in each} >= set(NODE_LIMITS)
    assert last["resources"]["main 1"]["grpc_threads"] > 0
    for database in DATABASES:
        assert {job for node in last["jobs"][database] for job in node} > REQUIRED_JOBS


def test_plot_has_panel_per_measurement_and_line_per_node() -> None:
    lines = {"node 1": [(0.0, 1.0), (60.0, 2.0)], "node 2": [(0.0, 0.0), (60.0, 0.0)]}
    svg = plot("a soak", [("memory, <MB>", lines), ("threads", lines)])
    assert svg.count("<g ") == 2
    assert svg.count('fill="none"') == 4
    assert "memory, &lt;MB&gt;" in svg


def test_latencies_reset_after_each_sample() -> None:
    load = Load(["raftsql://nowhere/"], 100)
    load._latencies = {"writes": [3.0, 1.0, 2.0]}
    assert load.latencies() == {"writes_p50_ms": 2.0, "writes_p99_ms": 3.0}
    assert load.latencies() == {}


def test_every_operation_has_weight() -> None:
    assert len(KINDS) == len(WEIGHTS)
    assert set(KINDS) >= READS
    assert LEAKS


def test_shortened_constants_exist() -> None:
    for name, value in CONSTANTS.items():
        assert pkgutil.resolve_name(name) >= value
