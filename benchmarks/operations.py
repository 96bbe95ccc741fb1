"""Measurements of the operations on a large database."""

import os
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
from benchmarks.runner import Runner, recording_failure
from benchmarks.systems import raftsql
from benchmarks.systems.base import Client, free_port, output_of, wait_for
from benchmarks.workloads.records import Insert

TRANSFER_TIMEOUT_SECONDS = 900.0
IDLE_TIME_FACTOR = 15
"""The duration of the writes without any operation, as a multiple of the length of a turn."""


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
    url = raftsql.url_of(*cluster.ports)
    output_of(*raftsql.PROGRAM, "restore", path, "--yes", "--foreign", "--url", url)
    _wait_until_applied(cluster, _highest(cluster, "commit_index"))


def _highest(cluster: raftsql.Cluster, field: str) -> int:
    """Return the highest value of a status field on any node."""
    return max(wait_for(lambda: [cluster.status(port)[field] for port in cluster.ports], field))


def _wait_until_applied(cluster: raftsql.Cluster, index: int) -> None:
    def has_applied(port: int) -> bool:
        return cluster.status(port)["applied_index"] >= index

    for port in cluster.ports:
        what = f"the node on port {port} to apply entry {index}"
        # Frequent polling would slow down a transfer.
        wait_for(partial(has_applied, port), what, TRANSFER_TIMEOUT_SECONDS, interval=0.2)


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
    """Time the operations on a large database, while a client keeps writing."""
    system = runner.systems[RAFTSQL]
    cluster: raftsql.Cluster = runner.cluster(system)
    source, copy, backup = (runner.directory / f"{name}.db" for name in ("large", "copy", "backup"))
    create_database(source, plan.big_records(plan.LARGE_MB, shrink))
    megabytes = source.stat().st_size / 1e6
    with closing(system.connect(cluster.endpoint())) as client:
        Insert().set_up(client)

    def measure(name: str, operation: Callable[[], object]) -> Cell:
        os.sync()
        cell = Cell(f"large-{name}", LOOPBACK, RAFTSQL, runner.run, system.client.library, "MB/s")
        with recording_failure(cell):
            term = _highest(cluster, "term")
            with _timed_writes(system.connect(cluster.endpoint()), cell):
                started = time.monotonic()
                operation()
                cell.values.append(round(megabytes / (time.monotonic() - started), 1))
            cell.elections = _highest(cluster, "term") - term
        runner.record([cell])
        return cell

    def copy_and_sync() -> None:
        output_of("cp", "--reflink=never", source, copy)
        output_of("sync", copy)

    def back_up() -> None:
        output_of(*raftsql.PROGRAM, "backup", backup, "--url", raftsql.url_of(*cluster.ports))

    def join() -> None:
        committed = _highest(cluster, "commit_index")
        cluster.ports.append(free_port())
        cluster.start_node(len(cluster.ports) - 1)
        _wait_until_applied(cluster, committed)
        cluster.endpoint()  # Waits until the new node is a voter.

    measure("idle", partial(time.sleep, IDLE_TIME_FACTOR * runner.seconds))
    measure("cp", copy_and_sync)
    copy.unlink(missing_ok=True)
    if measure("import", partial(restore, cluster, source)).error:
        return  # The remaining operations would measure an empty database.
    source.unlink()
    for scenario in plan.size_scaling(plan.LARGE_MB, shrink):
        runner.measure(scenario, set_up=lambda _: os.sync())
    measure("backup", back_up)
    measure("restore", partial(restore, cluster, backup))
    backup.unlink(missing_ok=True)
    measure("join", join)


@contextmanager
def _timed_writes(client: Client, cell: Cell) -> Iterator[None]:
    """Insert one row after another in a thread, and store the latencies and failures in a cell."""
    latencies: list[float] = []
    done = threading.Event()

    def write() -> None:
        while not done.is_set():
            started = time.monotonic()
            try:
                insert()
            except Exception as error:
                print(f"A write failed: {error!r}", flush=True)
                cell.failed_writes += 1
            latencies.append(time.monotonic() - started)

    with closing(client):
        insert = Insert().operation(client, Random(), 0)
        insert()  # The first write also opens a session.
        thread = threading.Thread(target=write, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
        thread.join()
    cell.set_latencies(latencies)
