"""Runs clients in separate processes with one connection each, like a web server's workers.

    python -m benchmarks.worker '{"by": …, "addresses": […], "work": {…}, "seconds": 1}'

A worker waits for a line on stdin, runs the workload and prints its measurements as JSON.
`run_workers` starts several workers.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from benchmarks.histogram import Histogram
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.postgres import PostgresClient
from benchmarks.peers.rqlite import Pyrqlite, Rqlite
from benchmarks.peers.sqlite import SqliteClient
from benchmarks.raftsql_loads import Blocking
from benchmarks.results import Measured
from benchmarks.work import Client, Work

CLIENTS: dict[str, type[Any]] = {
    worker.by: worker for worker in (Blocking, Etcd, SqliteClient, PostgresClient, Pyrqlite, Rqlite)
}
EXIT_TIMEOUT_S = 60.0


def run_workers(client: Client, work: Work, *, processes: int, seconds: float) -> Measured | None:
    """Run a workload in concurrent processes. Return None if the system does not support it."""
    config = json.dumps(
        {"by": client.by, "addresses": list(client.addresses), "work": work.packed(),
         "seconds": seconds}
    )  # fmt: skip
    command = [sys.executable, "-m", "benchmarks.worker", config]
    workers = [
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for _ in range(processes)
    ]
    try:
        for worker in workers:
            assert worker.stdout is not None
            worker.stdout.readline()
        for worker in workers:
            assert worker.stdin is not None
            worker.stdin.write("go\n")
            worker.stdin.flush()
        outputs = [worker.communicate(timeout=seconds + EXIT_TIMEOUT_S)[0] for worker in workers]
    finally:
        for worker in workers:
            if worker.poll() is None:
                worker.kill()
    if any(worker.returncode for worker in workers):
        raise RuntimeError(f"a client of {client.by} failed; see its output above")
    found = [unpacked(json.loads(text)) for text in outputs]
    if any(measured is None for measured in found):
        return None
    total = Measured(0, 0.0, Histogram(), 0.0)
    for measured in found:
        if measured is not None:
            total.add(measured)
    return total


def packed(measured: Measured | None) -> dict[str, Any] | None:
    """Convert measurements to a JSON-serializable dictionary."""
    if measured is None:
        return None
    return {
        "count": measured.count, "elapsed": measured.elapsed, "cpu": measured.client_cpu,
        "latencies": measured.latencies.packed(),
    }  # fmt: skip


def unpacked(found: dict[str, Any] | None) -> Measured | None:
    """Convert a dictionary back to measurements."""
    if found is None:
        return None
    latencies = Histogram.unpacked(found["latencies"])
    return Measured(found["count"], found["elapsed"], latencies, found["cpu"])


def main() -> None:
    """Run the workload given on the command line, and print its measurements as JSON."""
    config = json.loads(sys.argv[1])
    client = CLIENTS[config["by"]](config["addresses"])
    print("ready", flush=True)
    sys.stdin.readline()
    measured = client.run(Work(**config["work"]), clients=1, seconds=config["seconds"])
    print(json.dumps(packed(measured)))


if __name__ == "__main__":
    main()
