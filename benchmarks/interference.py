"""Measure raftsql's write latency during background work, failover and restart.

Writes are issued at a fixed rate and timed from their scheduled start. A stall therefore counts
against every write that it delays, which avoids the error known as coordinated omission.
"""

from __future__ import annotations

import random
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from statistics import median
from typing import Any

import raftsql
from benchmarks.failover import Load, deaths
from benchmarks.histogram import Histogram
from benchmarks.large import ROW_BYTES, fill_big, wait_for_response
from benchmarks.loads import Paced
from benchmarks.raftsql_loads import Cluster, Raftsql, request_for
from benchmarks.results import OURS, Row
from benchmarks.work import SELECT, Work
from tests.support.usage import Meter

WRITES_PER_SECOND = 200
CONNECTIONS = 300
JOIN_TIMEOUT_S = 120.0
SETTLE_SECONDS = 1.0
OPEN_RATES = (100, 1_000, 4_000)
SIZE_TAG = "megabytes"
READ_BY_ID = "SELECT length(data) FROM big WHERE id = ?"


def paced_row(label: str, latencies: Histogram, seconds: float, errors: int, nodes: int) -> Row:
    """Return the result row for a run that issued writes at a fixed rate."""
    quantiles = [latencies.quantile(share) * 1e3 for share in (0.5, 0.95, 0.99, 0.999)]
    return Row(label, OURS, nodes, latencies.count / seconds, "/s", *quantiles, errors=errors)


def open_loop(cluster: Cluster, seconds: float) -> Iterator[Row]:
    """Measure writes at fixed rates on an otherwise idle cluster."""
    for rate in OPEN_RATES:
        with Paced(cluster.url, rate, connections=CONNECTIONS) as paced:
            row = _measure_during(
                paced, f"open-loop inserts, {rate}/s", cluster, lambda: time.sleep(seconds)
            )
        yield row


def background_work(cluster: Cluster, size_mb: int, seconds: float) -> Iterator[Row]:
    """Measure writes at a fixed rate during large background operations."""
    fill_big(cluster.url, size_mb)
    time.sleep(SETTLE_SECONDS)
    jobs: list[tuple[str, Callable[[], object]]] = [
        ("idle time", lambda: time.sleep(seconds)),
        ("a backup", lambda: _run_command(cluster, "backup", str(cluster.directory / "copy.db"))),
        ("a compaction", lambda: _run_command(cluster, "snapshot")),
        ("a long read", lambda: _read_long(cluster.url, seconds)),
        ("a join", lambda: _join(cluster)),
    ]
    with Paced(cluster.url, WRITES_PER_SECOND, connections=CONNECTIONS) as paced:
        for name, job in jobs:
            yield _measure_during(
                paced, f"open-loop inserts during {name}, {size_mb} MB", cluster, job
            )


def _measure_during(paced: Paced, label: str, cluster: Cluster, job: Callable[[], object]) -> Row:
    while not paced.latencies and not paced.errors:
        time.sleep(0.01)
    nodes, errors, started = len(cluster.addresses), len(paced.errors), time.perf_counter()
    job()
    ended = time.perf_counter()
    while not paced.is_finished_until(ended):
        time.sleep(0.01)
    latencies = paced.between(started, ended)
    return paced_row(label, latencies, ended - started, len(paced.errors) - errors, nodes)


def _run_command(cluster: Cluster, *arguments: str) -> None:
    command = [sys.executable, "-m", "raftsql", *arguments, "--url", cluster.url]
    subprocess.run(command, check=True, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def _read_long(url: str, seconds: float) -> None:
    """Keep one query open and fetch its rows for `seconds`."""
    numbers = "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c) SELECT x FROM c"
    with raftsql.connect(url, autocommit=True, timeout=JOIN_TIMEOUT_S) as connection:
        stop_at = time.perf_counter() + seconds
        for _ in connection.execute(numbers, consistency="stale"):
            if time.perf_counter() > stop_at:
                break


def _join(cluster: Cluster) -> None:
    """Add a node and wait until it becomes a voter."""
    leader, number = cluster.leader(), len(cluster.addresses) + 1
    cluster.start(number)
    deadline = time.monotonic() + JOIN_TIMEOUT_S
    while time.monotonic() < deadline:
        members = cluster.status(leader or cluster.leader()).get("members", [])
        if any(member["node_id"] == number and member["voter"] for member in members):
            return
        time.sleep(0.1)
    raise TimeoutError(f"node {number} did not become a voter; see {cluster.directory}")


def _random_read(rows: int) -> Callable[[Any], Awaitable[object]]:
    """Return a function that reads a random row by key, without fetching the row's large value."""
    rng = random.Random(rows)

    async def send_request(connection: Any) -> object:
        values = (rng.randint(1, rows),)
        return await (await connection.execute(READ_BY_ID, values)).fetchone()

    return send_request


def failover(cluster: Cluster, times: int) -> Iterator[Row]:
    """Measure the longest pause in writes after killing or gracefully stopping the leader."""
    with raftsql.connect(cluster.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE beat (id INTEGER PRIMARY KEY, at)")
    load, nodes = Load(cluster.url), len(cluster.addresses)
    try:
        for label, end in (("kill -9", cluster.kill), ("TERM", cluster.stop)):
            gaps = list(deaths(cluster, load, end, times))
            yield Row(f"write pause after {label}, median", OURS, nodes, median(gaps), " s")
            yield Row(f"write pause after {label}, worst", OURS, nodes, max(gaps), " s")
    finally:
        load.end()


def restart(cluster: Cluster, size_mb: int) -> Iterator[Row]:
    """Measure the time from starting a single node to its first linearizable read."""
    fill_big(cluster.url, size_mb)
    for label, end in (("kill -9", cluster.kill), ("TERM", cluster.stop)):
        end(1)
        started = time.perf_counter()
        cluster.start(1)
        wait_for_response(cluster.url, SELECT)
        yield Row(f"restart after {label}", OURS, 1, time.perf_counter() - started, " s")


def sizes(cluster: Cluster, sizes_mb: list[int], seconds: float) -> Iterator[Row]:
    """Measure inserts and random reads at increasing database sizes."""
    client, reached = Raftsql(cluster.addresses), 0
    for size in sorted(sizes_mb):
        fill_big(cluster.url, size - reached)
        reached = size
        rows = size * 1_000_000 // ROW_BYTES
        for kind, send_request in (
            ("insert by size", request_for(Work("insert"))),
            ("read by size", _random_read(rows)),
        ):
            meter, pids = Meter(cluster.pids()), cluster.pids()
            measured = client.send_request(send_request, clients=64, seconds=seconds)
            row = Row.of(
                f"{kind}, {size} MB, 64 clients", OURS, len(cluster.addresses), measured,
                rows=1, servers=meter.cpu_seconds(pids),
            )  # fmt: skip
            row.memory_mb = meter.largest_mb(pids)
            row.tags = {SIZE_TAG: float(size)}
            yield row
