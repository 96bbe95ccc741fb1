"""What several databases cost while they are idle, and how much one can disturb another."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

from benchmarks import plan
from benchmarks.operations import timed_writes
from benchmarks.results import LOOPBACK, RAFTSQL, Cell
from benchmarks.runner import Runner, recording_failure
from benchmarks.systems.raftsql import Client, Cluster, url_of
from benchmarks.workloads.records import Insert
from raftsql import OperationalError, connect
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient

IDLE_TIME_FACTOR = 200
DISTURBANCE_TIME_FACTOR = 10
"""The durations of the idle period and of each disturbance, as multiples of a turn."""

ENDLESS_MIGRATION = """
CREATE TABLE copy AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)
SELECT i, randomblob(1000) FROM n WHERE i % 10000 = 0
"""


def measure_databases(runner: Runner, shrink: int) -> None:
    runner.stop_clusters()
    cluster: Cluster = runner.cluster(runner.systems[RAFTSQL])
    url = url_of(*cluster.ports)
    creation = _cell(runner, "create", "s")

    def create(name: str) -> None:
        started = time.monotonic()
        AdminClient(parse(url)).call("CreateDatabase", seconds=120, name=name)
        creation.values.append(round(time.monotonic() - started, 2))
        with closing(Client(cluster.endpoint(), name)) as client:
            Insert().set_up(client)

    create("busy")
    create("other")
    _measure_disturbances(runner, cluster)
    for number in range(3, plan.DATABASES // shrink):
        create(f"idle{number}")
    runner.record([creation])
    _measure_idle(runner, cluster)


def _cell(runner: Runner, name: str, unit: str) -> Cell:
    return Cell(f"databases-{name}", LOOPBACK, RAFTSQL, runner.run, unit=unit)


def _measure_disturbances(runner: Runner, cluster: Cluster) -> None:
    seconds = DISTURBANCE_TIME_FACTOR * runner.seconds
    busy = connect(url_of(*cluster.ports) + "busy", autocommit=True, statement_timeout=seconds)

    def migrate() -> None:
        deadline = time.monotonic() + seconds
        with suppress(OperationalError):
            busy.execute(ENDLESS_MIGRATION)
        if time.monotonic() < deadline - 0.1:
            raise RuntimeError("the migration ended early")

    def hold_lock() -> None:
        busy.execute("BEGIN IMMEDIATE")
        busy.execute("CREATE TABLE locked(x)")
        time.sleep(seconds)
        busy.execute("COMMIT")

    def kill() -> None:
        for port in cluster.ports:
            os.kill(cluster.status(port)["databases"][0]["pid"], signal.SIGKILL)
            time.sleep(seconds / len(cluster.ports))

    disturbances: dict[str, Callable[[], None]] = {
        "none": lambda: time.sleep(seconds), "migration": migrate, "lock": hold_lock, "kill": kill,
    }  # fmt: skip
    with closing(busy):
        for name, disturb in disturbances.items():
            with recording_failure(cell := _cell(runner, name, "ops/s")):
                with timed_writes(Client(cluster.endpoint(), "other"), cell):
                    disturb()
                cell.values.append(round(cell.samples / seconds, 1))
            runner.record([cell])


def _measure_idle(runner: Runner, cluster: Cluster) -> None:
    def terms_and_children() -> tuple[int, list[dict[str, Any]]]:
        statuses = [cluster.status(port) for port in cluster.ports]
        children = [child for status in statuses for child in status["databases"]]
        if problems := [child["problem"] for child in children if child["problem"]]:
            raise RuntimeError(f"a database is unhealthy: {problems[0]}")
        return sum(each["term"] for each in (statuses[0], *statuses[0]["databases"])), children

    seconds = IDLE_TIME_FACTOR * runner.seconds
    cpu = _cell(runner, "cpu", "% of a core")
    terms, children = terms_and_children()
    before = {child["pid"]: _cpu_seconds(child["pid"]) for child in children}
    time.sleep(seconds)
    cpu.values = [round(100 * (_cpu_seconds(pid) - s) / seconds, 2) for pid, s in before.items()]
    cpu.elections = terms_and_children()[0] - terms
    runner.record([cpu])
    for field in ("Rss", "Pss"):
        memory = _cell(runner, field.lower(), "MB")
        memory.values = [_megabytes(pid, field) for pid in before]
        runner.record([memory])


def _cpu_seconds(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _megabytes(pid: int, field: str) -> float:
    words = Path(f"/proc/{pid}/smaps_rollup").read_text().split()
    return round(int(words[words.index(f"{field}:") + 1]) / 1024, 1)
