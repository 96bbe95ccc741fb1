"""Runs the workloads on one system at a time, so that systems do not interfere with each other.

All systems finish a group of workloads before the next group starts. The speed of a shared machine
varies from minute to minute, so results that are compared must be measured close together.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterable, Iterator
from subprocess import SubprocessError

import raftsql
from benchmarks import interference
from benchmarks.peers.etcd import EtcdServers
from benchmarks.peers.postgres import PostgresServers
from benchmarks.peers.processes import NotInstalled
from benchmarks.peers.rqlite import RqliteServers
from benchmarks.peers.sqlite import SqliteFile
from benchmarks.raftsql_loads import Cluster
from benchmarks.results import Measured, Report, Row
from benchmarks.wire import Failed
from benchmarks.work import Client, Servers
from benchmarks.worker import run_workers
from benchmarks.workloads import GROUPS, SIZE_GROUPS, Load, loads
from tests.support.usage import Meter

OWN_GROUPS = ("open", "interference", "failover", "restart", "database-size")
"""The workload groups that run only on raftsql."""
System = tuple[str, int, Callable[[], Servers]]
"""A database to benchmark: its name, its node count and a function that creates its servers."""
PEERS = ("rqlite", "etcd", "postgresql", "sqlite3")


def run(options: argparse.Namespace, report: Report) -> None:
    """Run all selected workloads."""
    chosen = [one for one in options.only or (*GROUPS, *OWN_GROUPS) if one not in options.without]
    groups = [one for one in GROUPS if one in chosen]
    first, *others = options.nodes
    systems = [ours(first), *selected_peers(options, report, first)]
    for group in groups:
        for system in list(systems):
            if not run_group(report, system, group, options.seconds):
                systems.remove(system)
    for nodes in others:
        for group in [one for one in groups if one in SIZE_GROUPS]:
            run_group(report, ours(nodes), group, options.seconds)
    own(report, [one for one in OWN_GROUPS if one in chosen], first, options)


def ours(nodes: int) -> System:
    """Return the `System` that describes a raftsql cluster with `nodes` nodes."""
    return "raftsql", nodes, lambda: Cluster(nodes)


def selected_peers(options: argparse.Namespace, report: Report, nodes: int) -> Iterator[System]:
    """Yield the other databases that were selected for comparison."""
    for system in peers(options, nodes):
        if system[0] in options.peers:
            yield system
        else:
            report.note(f"{system[0]}: not selected")


def run_group(report: Report, system: System, group: str, seconds: float) -> bool:
    """Start a new instance of `system`, and run a group of workloads on it.

    Return False if the system isn't installed.
    """
    name, nodes, start = system
    try:
        with start() as servers:
            measure(report, servers, nodes, group, seconds)
    except NotInstalled as error:
        report.note(f"skipped, because it is not installed: {error}")
        return False
    except (OSError, SubprocessError, Failed) as error:
        report.note(f"{name} failed: {error}")
    return True


def peers(options: argparse.Namespace, nodes: int) -> Iterable[System]:
    """Return the other databases and their node counts."""
    return (
        ("sqlite3", 1, SqliteFile),
        ("postgresql", 2, PostgresServers),
        ("etcd", nodes, lambda: EtcdServers(nodes)),
        ("rqlite", nodes, lambda: RqliteServers(options.rqlited, nodes)),
    )


def measure(report: Report, servers: Servers, nodes: int, group: str, seconds: float) -> None:
    """Run all workloads of a group on one system."""
    for client in servers.clients:
        client.fill()
    for load in loads(group):
        for client in servers.clients:
            row = measured(servers, client, load, nodes, seconds, report)
            if row is not None:
                report.add(row)


def measured(
    servers: Servers, client: Client, load: Load, nodes: int, seconds: float, report: Report
) -> Row | None:
    """Measure one workload.

    If the workload fails, add a note to `report` instead of raising the error.
    """
    meter = Meter(servers.pids())
    try:
        found = _run_load(client, load, seconds)
    except (raftsql.Error, Failed, OSError, RuntimeError) as error:
        report.note(f"{client.by}: {load.label} failed: {str(error)[:200]}")
        return None
    if found is None or not found.count:
        return None
    rows, used = load.work.rows, meter.cpu_seconds(servers.pids())
    row = Row.of(load.label, client.by, nodes, found, rows=rows, servers=used)
    row.memory_mb = meter.largest_mb(servers.pids())
    row.tags = dict(load.tags)
    return row


def _run_load(client: Client, load: Load, seconds: float) -> Measured | None:
    if load.processes:
        return run_workers(client, load.work, processes=load.processes, seconds=seconds)
    return client.run(load.work, clients=load.clients, seconds=seconds)


def own(report: Report, groups: list[str], nodes: int, options: argparse.Namespace) -> None:
    """Run the raftsql-only groups, each on a new cluster."""
    for group in groups:
        size = {"failover": 3, "restart": 1}.get(group, nodes)
        try:
            with Cluster(size) as cluster:
                cluster.clients[0].fill()
                for row in _own_rows(group, cluster, options):
                    report.add(row)
        except (raftsql.Error, OSError, SubprocessError) as error:
            report.note(f"{group} failed: {str(error)[:200]}")


def _own_rows(group: str, cluster: Cluster, options: argparse.Namespace) -> Iterable[Row]:
    match group:
        case "open":
            return interference.open_loop(cluster, options.seconds)
        case "interference":
            return interference.background_work(cluster, options.size_mb, options.seconds)
        case "failover":
            return interference.failover(cluster, options.times)
        case "restart":
            return interference.restart(cluster, options.size_mb)
        case _:
            return interference.sizes(cluster, options.sizes_mb, options.seconds)
