"""Measurements of single events: a failover, and the operations on a large database."""

from __future__ import annotations

import os
import signal
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from pathlib import Path
from random import Random

from benchmarks import plan
from benchmarks.results import LOOPBACK, RAFTSQL, Cell
from benchmarks.runner import Runner, Tally, recording_failure
from benchmarks.systems import raftsql
from benchmarks.systems.base import Endpoint, System, Table, free_port, output_of, wait_for
from benchmarks.workloads.records import Insert

FAILURES = {"failover-kill": signal.SIGKILL, "failover-freeze": signal.SIGSTOP}
ATTEMPT_TIMEOUT_SECONDS = 0.1
"""The timeout for each write after a failure. raftsql's driver ignores it, and retries itself."""
WRITES_PER_SECOND = 100
JOIN_TIMEOUT_SECONDS = 600.0


def measure_failover(runner: Runner, name: str) -> None:
    """Measure the time from the leader's failure to the next acknowledged write.

    A killed process closes its connections, so its peers notice immediately. A frozen process
    resembles a machine that has lost power: its peers must wait for a timeout.
    """
    table = Table(name.replace("-", "_"), fields=1)

    def set_up(system: System) -> None:
        with closing(system.connect(runner.cluster(system).endpoint())) as client:
            client.create(table)

    def turn(system: System, tally: Tally) -> None:
        tally.cell.client, tally.cell.unit = system.client.library, "s"
        cluster = runner.cluster(system)
        endpoint = cluster.endpoint()
        leader, *followers = endpoint.ports
        node = cluster.ports.index(leader)
        process = cluster.processes[node]
        survivors = Endpoint((*followers, leader), endpoint.directory, ATTEMPT_TIMEOUT_SECONDS)
        with closing(system.connect(survivors)) as client:

            def write() -> bool:
                client.insert(table, ["x"])
                return True

            wait_for(write, "a write before the failure")
            started = time.monotonic()
            process.send_signal(FAILURES[name])
            try:
                os.waitid(os.P_PID, process.pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
                wait_for(write, "a write after the failure")
                tally.cell.values.append(round(time.monotonic() - started, 3))
            finally:
                process.send_signal(signal.SIGCONT)
                if process.poll() is not None:
                    cluster.start_node(node)
        cluster.endpoint()

    runner.alternate(name, plan.FAILOVER, set_up, turn)


def create_database(path: Path, records: int) -> None:
    """Create a SQLite file with a table of random records, and an empty table for inserts."""
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(f"""
            PRAGMA journal_mode = OFF;
            CREATE TABLE {Insert.table.name} (id INTEGER PRIMARY KEY, field0 TEXT);
            CREATE TABLE {plan.BIG_TABLE.name} (id INTEGER PRIMARY KEY, field0 BLOB);
            WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT {records})
            INSERT INTO {plan.BIG_TABLE.name} SELECT i, randomblob({plan.BIG_RECORD_BYTES}) FROM n;
        """)


def restore(cluster: raftsql.Cluster, path: Path) -> None:
    """Restore a file, and wait until every node has installed it."""
    output_of(*raftsql.PROGRAM, "restore", path, "--yes", "--url", raftsql.url_of(*cluster.ports))
    committed = max(cluster.status(port)["commit_index"] for port in cluster.ports)
    wait_for(
        lambda: all(cluster.status(port)["applied_index"] >= committed for port in cluster.ports),
        "all nodes to install the file",
        JOIN_TIMEOUT_SECONDS,
    )


def measure_size(runner: Runner, megabytes: int, shrink: int) -> None:
    """Measure reads and updates in a database of the given size."""
    path = runner.directory / f"{megabytes}.db"

    @cache
    def restore_once(cluster: raftsql.Cluster) -> None:
        try:
            create_database(path, plan.big_records(megabytes, shrink))
            restore(cluster, path)
        finally:
            path.unlink()
        os.sync()

    for scenario in plan.size_scaling(megabytes, shrink):
        runner.measure(scenario, lambda system: restore_once(runner.cluster(system)))


def measure_large(runner: Runner, shrink: int) -> None:
    """Time a copy, a restore, a backup and a new node, while a client writes at a fixed rate."""
    system = runner.systems[RAFTSQL]
    cluster: raftsql.Cluster = runner.cluster(system)
    source, copy = runner.directory / "large.db", runner.directory / "copy.db"
    create_database(source, plan.big_records(plan.LARGE_MB, shrink))
    megabytes = source.stat().st_size / 1e6
    with closing(system.connect(cluster.endpoint())) as client:
        Insert().set_up(client)

    def measure(name: str, operation: Callable[[], object]) -> None:
        os.sync()
        cell = Cell(f"large-{name}", LOOPBACK, RAFTSQL, runner.run, system.client.library, "MB/s")
        with recording_failure(cell):
            with _paced_writes(system, cluster.endpoint()) as latencies:
                started = time.monotonic()
                operation()
                cell.values.append(round(megabytes / (time.monotonic() - started), 1))
            cell.set_latencies(latencies)
        runner.record([cell])
        copy.unlink(missing_ok=True)

    def copy_and_sync() -> None:
        output_of("cp", "--reflink=never", source, copy)
        output_of("sync", copy)

    def back_up() -> None:
        output_of(*raftsql.PROGRAM, "backup", copy, "--url", raftsql.url_of(*cluster.ports))

    def join() -> None:
        cluster.ports.append(free_port())
        cluster.start_node(len(cluster.ports) - 1)

        def is_voter() -> bool:
            time.sleep(0.2)  # Frequent polling would slow down the transfer.
            members = cluster.status(cluster.ports[0])["members"]
            return sum(member["voter"] for member in members) == len(cluster.ports)

        wait_for(is_voter, "the new node to become a voter", JOIN_TIMEOUT_SECONDS)

    measure("idle", partial(time.sleep, 4 * runner.seconds))
    measure("cp", copy_and_sync)
    measure("restore", partial(restore, cluster, source))
    source.unlink()
    for scenario in plan.size_scaling(plan.LARGE_MB, shrink):
        runner.measure(scenario, set_up=lambda _: os.sync())
    measure("backup", back_up)
    measure("join", join)


@contextmanager
def _paced_writes(system: System, endpoint: Endpoint) -> Iterator[list[float]]:
    """Insert rows at a fixed rate in a thread, and yield the list of their latencies.

    Each latency is counted from the time at which the write was due. A pause therefore counts
    against every write that it delays, not only against the write that was in flight.
    """
    latencies: list[float] = []
    errors: list[Exception] = []
    end = float("inf")

    def write() -> None:
        due = time.monotonic()
        try:
            while due < end or not latencies:
                time.sleep(max(0.0, due - time.monotonic()))
                insert()
                latencies.append(time.monotonic() - due)
                due += 1 / WRITES_PER_SECOND
        except Exception as error:
            errors.append(error)

    with closing(system.connect(endpoint)) as client:
        insert = Insert().operation(client, Random(), 0)
        thread = threading.Thread(target=write, daemon=True)
        thread.start()
        try:
            yield latencies
        finally:
            end = time.monotonic()
        thread.join()
    if errors:
        raise errors[0]
