"""Compare backup, restore and verify with `cp` and SQLite's backup API.

    python -m benchmarks.backup [--size-mb 200] [--nodes 3] [--markdown]

The benchmark creates a database with sqlite3, restores it into a cluster, backs it up and verifies
it. The benchmark then repeats these operations while a client inserts rows, and reports the
client's latency. Every timing includes syncing the output file. Each line of output also shows the
CPU time and peak memory of the command and the nodes.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import raftsql
from tests.support import usage
from tests.support.nodes import Nodes

ROW_BYTES = 1000


def create_database(path: Path, size_mb: int) -> Path:
    """Create an indexed database with rows of random bytes and numbers."""
    rows = size_mb * 1_000_000 // (ROW_BYTES + 40)
    rng = random.Random(1)
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = OFF")
        connection.execute("PRAGMA synchronous = OFF")
        connection.execute("CREATE TABLE big(id INTEGER PRIMARY KEY, n INTEGER, filling BLOB)")
        connection.execute("CREATE TABLE written(id INTEGER PRIMARY KEY, at TEXT)")
        connection.executemany(
            "INSERT INTO big(n, filling) VALUES (?, ?)",
            ((rng.getrandbits(40), rng.randbytes(ROW_BYTES)) for _ in range(rows)),
        )
        connection.execute("CREATE INDEX by_n ON big(n)")
        connection.commit()
    # Sync now, so that the next measurement does not pay for these writes.
    sync_file(path)
    return path


class Writer:
    """A client that inserts single rows and records their latencies."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self._latencies: list[float] = []
        self.errors = 0

    def _write(self) -> None:
        connection = raftsql.connect(self._url, autocommit=True, timeout=120.0)
        while not self._stopped.is_set():
            started = time.perf_counter()
            try:
                connection.execute("INSERT INTO written(at) VALUES ('now')")
            except raftsql.Error:
                self.errors += 1
            self._latencies.append(time.perf_counter() - started)
        connection.close()

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def latency_summary(self) -> str:
        """Return a summary of the latencies since the previous call."""
        latencies, self._latencies = sorted(self._latencies), []
        if not latencies:
            return "nothing was written"
        p50, p99, worst = (latencies[int((len(latencies) - 1) * q)] * 1e3 for q in (0.5, 0.99, 1.0))
        return f"{len(latencies):>6} writes, p50 {p50:.1f} p99 {p99:.1f} worst {worst:.0f} ms"


class Line(NamedTuple):
    """The measurements of one operation."""

    label: str
    seconds: float
    rate: float
    """Throughput in megabytes of database per second."""
    client_cpu: float
    """CPU time of the command in seconds."""
    nodes_cpu: float
    """Total CPU time of the nodes in seconds.

    Other load on the machine distorts CPU time less than wall time.
    """
    client_mb: float
    """Peak memory of the command in megabytes, or 0 if no command ran."""
    nodes_mb: float
    """Peak memory of the largest node in megabytes."""
    latency_summary: str = ""


class Bench:
    """Measures the time and memory of a series of operations."""

    def __init__(self, nodes: Nodes, size: int) -> None:
        self.nodes = nodes
        self.size = size
        self.lines: list[Line] = []

    def timed(self, label: str, job: Callable[[], object], writer: Writer | None = None) -> None:
        """Run an operation, then print and record its measurements."""
        pids = [process.pid for process in self.nodes.processes.values()]
        usage.reset_peaks(pids)
        if writer is not None:
            writer.latency_summary()
        meter, own = usage.Meter(pids), os.times()
        started = time.perf_counter()
        client_mb = job()
        seconds = time.perf_counter() - started
        used = os.times()
        line = Line(
            label, seconds, self.size / seconds / 1e6, sum(used[:4]) - sum(own[:4]),
            meter.cpu_seconds(pids), client_mb if isinstance(client_mb, float) else 0.0,
            max(usage.peak_mb(pid) for pid in pids),
            writer.latency_summary() if writer is not None else "",
        )  # fmt: skip
        self.lines.append(line)
        cpu = f"{line.client_cpu:>6.1f} {line.nodes_cpu:>6.1f} s"
        memory = f"{line.client_mb:>6.0f} {line.nodes_mb:>6.0f} MB"
        rate = f"{seconds:>8.2f} s{line.rate:>8.0f} MB/s"
        print(f"{label:26}{rate}  {cpu}  {memory}  {line.latency_summary}", flush=True)

    def table(self) -> str:
        """Return the results as a Markdown table, including each throughput relative to the first
        row.
        """
        head = [
            "| | seconds | MB/s | of `cp` | cpu s, command | cpu s, nodes | peak, command "
            "| peak, a node |",
            "|---|--:|--:|--:|--:|--:|--:|--:|",
        ]
        first = self.lines[0].rate
        rows = [
            f"| {line.label} | {line.seconds:.1f} | {line.rate:.0f} | {line.rate / first:.2f} "
            f"| {line.client_cpu:.1f} | {_cluster_only(line, f'{line.nodes_cpu:.1f}')} "
            f"| {_cluster_only(line, f'{line.client_mb:.0f} MB')} "
            f"| {_cluster_only(line, f'{line.nodes_mb:.0f} MB')} |"
            for line in self.lines
        ]
        return "\n".join([*head, *rows])


def _cluster_only(line: Line, text: str) -> str:
    """Return `text` for a table cell that applies only to operations on the cluster."""
    return text if line.client_mb else ""


def sync_file(path: Path) -> None:
    """Flush a file to disk."""
    with path.open("rb+") as file:
        os.fsync(file.fileno())


def run_command(url: str, *arguments: str) -> float:
    """Run a raftsql command and return its peak memory in megabytes."""
    command = [sys.executable, "-m", "raftsql", *arguments, "--url", url]
    process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    _, status, used = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return used.ru_maxrss / 1024


def copy_file(source: Path, target: Path) -> None:
    """Copy a file like `cp`."""
    subprocess.run(["cp", str(source), str(target)], check=True)
    sync_file(target)


def sqlite_backup(source: Path, target: Path) -> None:
    """Copy a database like the sqlite3 shell's `.backup` command."""
    with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(target)) as new:
        old.backup(new)
    sync_file(target)


@contextlib.contextmanager
def temporary_directory() -> Iterator[Path]:
    """Yield a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="raftsql-backup-") as name:
        yield Path(name)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size-mb", type=int, default=200)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--markdown", action="store_true", help="Also print a Markdown table")
    options = parser.parse_args()
    with temporary_directory() as directory, Nodes(options.nodes) as nodes:
        source = create_database(directory / "source.db", options.size_mb)
        bench = Bench(nodes, source.stat().st_size)
        print(f"{bench.size / 1e6:.0f} MB, {options.nodes} nodes on this machine")
        _measure(bench, source, directory)
    if options.markdown:
        print(bench.table())


def _measure(bench: Bench, source: Path, directory: Path) -> None:
    timed, url, backup = bench.timed, bench.nodes.url, str(directory / "a.db")
    timed("`cp`", lambda: copy_file(source, directory / "cp.db"))
    timed("sqlite3 `.backup`", lambda: sqlite_backup(source, directory / "sqlite.db"))
    timed("restore of an SQLite file", lambda: run_command(url, "restore", str(source), "--yes"))
    timed("backup", lambda: run_command(url, "backup", backup))
    timed(
        "backup --unchecked", lambda: run_command(url, "backup", backup, "--unchecked", "--force")
    )
    timed("restore of a backup", lambda: run_command(url, "restore", backup, "--yes"))
    timed("verify", lambda: run_command(url, "verify"))
    timed("verify --file", lambda: run_command(url, "verify", "--file", backup))
    timed("backup --gzip", lambda: run_command(url, "backup", str(directory / "c.db.gz"), "--gzip"))
    timed(
        "backup --zstd", lambda: run_command(url, "backup", str(directory / "c.db.zst"), "--zstd")
    )
    timed("backup --sql", lambda: run_command(url, "backup", str(directory / "d.sql"), "--sql"))
    with Writer(url) as writer:
        time.sleep(2)
        print(f"{'writes alone':32}{writer.latency_summary()}")
        timed("backup under writes", lambda: run_command(url, "backup", backup, "--force"), writer)
        timed("verify under writes", lambda: run_command(url, "verify"), writer)
        timed(
            "restore under writes",
            lambda: run_command(url, "restore", str(source), "--yes"),
            writer,
        )
    print(f"{writer.errors} writes failed")


if __name__ == "__main__":
    main()
