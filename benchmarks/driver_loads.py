"""Workloads for `benchmarks.driver`, for blocking, asyncio and sqlite3 connections."""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.loads import run_closed_loop
from tests.support.usage import own_cpu_seconds, resident_mb

INSERT = "INSERT INTO foo(name) VALUES(?)"
SELECT = "SELECT name FROM foo WHERE id = ?"
MANY = "INSERT INTO bar VALUES(?, ?, ?, ?)"
NUMBERS = (
    "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c LIMIT {rows}) "
    "SELECT x, 'name ' || x, x * 1.5, x % 7 FROM c"
)
SCHEMA = "CREATE TABLE foo(id INTEGER PRIMARY KEY, name TEXT); CREATE TABLE bar(a, b, c, d);"
SAMPLE_ROWS = 20_000


@dataclass(slots=True)
class Measured:
    """The measurements of one workload. Fields that were not measured are 0."""

    label: str
    by: str
    rate: float
    unit: str = "/s"
    p50: float = 0.0
    p95: float = 0.0
    p99: float = 0.0
    client_us: float = 0.0
    """Client CPU time per request or row, in microseconds."""
    memory_mb: float = 0.0
    """Peak growth of the client's memory, in megabytes."""
    ratio: float = field(default=0.0)
    """The rate of this workload divided by sqlite3's rate for the same workload."""

    def line(self) -> str:
        """Format the measurements as a table row."""
        cells = f"{self.label:34}{self.by:9}{self.rate:>11,.0f}{self.unit:6}"
        cells += f"{self.p50:8.2f}{self.p95:8.2f}{self.p99:8.2f}" if self.p50 else " " * 24
        cells += f"{self.client_us:9.2f}" if self.client_us else " " * 9
        cells += f"{self.memory_mb:7.1f}" if self.memory_mb else " " * 7
        return cells + (f"{self.ratio:10.3f}" if self.ratio else "")


def summarize(label: str, by: str, latencies: list[float], elapsed: float, cpu: float) -> Measured:
    """Compute the rate and the latency quantiles."""
    latencies.sort()
    count = len(latencies)
    p50, p95, p99 = (latencies[min(count - 1, int(count * q))] * 1e3 for q in (0.5, 0.95, 0.99))
    return Measured(label, by, count / elapsed, "/s", p50, p95, p99, cpu / count * 1e6)


def threads(
    label: str, by: str, connect: Callable[[], Any], send_request: Callable[[Any], object],
    *, clients: int, seconds: float,
) -> Measured:  # fmt: skip
    """Measure `clients` threads that each call `send_request` repeatedly on their own
    connection.
    """
    latencies: list[float] = []
    start = threading.Barrier(clients + 1)
    failures: list[BaseException] = []

    def one() -> None:
        try:
            connection = connect()
            send_request(connection)
            mine: list[float] = []
            start.wait()
            now = time.perf_counter()
            stop_at = now + seconds
            while now < stop_at:
                send_request(connection)
                then, now = now, time.perf_counter()
                mine.append(now - then)
            latencies.extend(mine)
            connection.close()
        except BaseException as error:
            failures.append(error)
            start.abort()
            raise

    workers = [threading.Thread(target=one) for _ in range(clients)]
    for worker in workers:
        worker.start()
    start.wait()
    started, cpu = time.perf_counter(), own_cpu_seconds()
    for worker in workers:
        worker.join()
    elapsed, cpu = time.perf_counter() - started, own_cpu_seconds() - cpu
    assert not failures, failures[0]
    return summarize(label, by, latencies, elapsed, cpu)


def run_single_client(
    label: str,
    by: str,
    connect: Callable[[], Any],
    send_request: Callable[[Any], object],
    seconds: float,
) -> Measured:
    """Run one client in the current thread."""
    connection = connect()
    send_request(connection)
    latencies: list[float] = []
    started, cpu = time.perf_counter(), own_cpu_seconds()
    now, stop_at = started, started + seconds
    while now < stop_at:
        send_request(connection)
        then, now = now, time.perf_counter()
        latencies.append(now - then)
    measured = summarize(label, by, latencies, now - started, own_cpu_seconds() - cpu)
    connection.close()
    return measured


async def tasks(
    label: str,
    connect: Callable[[], Awaitable[Any]],
    send_request: Callable[[Any], Awaitable[object]],
    *,
    clients: int,
    seconds: float,
) -> Measured:
    """Measure `clients` asyncio tasks that each call `send_request` repeatedly on their own
    connection.
    """
    latencies, elapsed, cpu = await run_closed_loop(
        connect, send_request, clients=clients, seconds=seconds
    )
    return summarize(label, "async", latencies, elapsed, cpu)


@contextmanager
def rows_measured(label: str, by: str, rows: int) -> Iterator[Measured]:
    """Time a `with` block that processes `rows` rows. The yielded result is filled in on exit."""
    measured = Measured(label, by, 0.0, " rows")
    started, cpu = time.perf_counter(), own_cpu_seconds()
    yield measured
    elapsed, cpu = time.perf_counter() - started, own_cpu_seconds() - cpu
    measured.rate, measured.client_us = rows / elapsed, cpu / rows * 1e6


class Memory:
    """Tracks the memory growth of this process during iteration."""

    def __init__(self) -> None:
        self._before = resident_mb()
        self._most = self._before
        self._seen = 0

    def look(self) -> None:
        """Count a row, and sample the memory usage periodically."""
        self._seen += 1
        if self._seen % SAMPLE_ROWS == 0:
            self._most = max(self._most, resident_mb())

    @property
    def grown_mb(self) -> float:
        """Return the peak growth in megabytes."""
        return max(0.1, self._most - self._before)


def insert(connection: Any) -> Any:
    """Insert one row through any kind of connection."""
    return connection.execute(INSERT, ("fiona",))


def select(level: str) -> Callable[[Any], object]:
    """Return a function that reads one row by key at the consistency level `level`."""

    def send_request(connection: Any) -> object:
        return connection.execute(SELECT, (7,), consistency=level).fetchone()

    return send_request


def select_async(level: str) -> Callable[[Any], Awaitable[object]]:
    """Return an async function that reads one row by key at the consistency level `level`."""

    async def send_request(connection: Any) -> object:
        return await (await connection.execute(SELECT, (7,), consistency=level)).fetchone()

    return send_request


def select_local(connection: Any) -> object:
    """Read one row by key through sqlite3."""
    return connection.execute(SELECT, (7,)).fetchone()


def many_rows(count: int) -> Iterable[tuple[int, str, float, int]]:
    """Generate rows for `executemany`."""
    return ((k, f"name {k}", k * 1.5, k % 7) for k in range(count))


def local(path: Path) -> sqlite3.Connection:
    """Open an sqlite3 database as a baseline, in WAL mode with an fsync on every commit."""
    connection = sqlite3.connect(path, isolation_level=None, timeout=60, check_same_thread=False)
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("PRAGMA synchronous = FULL")
    return connection
