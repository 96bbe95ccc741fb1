"""Compares raftsql with PostgreSQL on cloud disks, with four times more data than memory.

Both clusters run on `availability.hosts`. `failover` kills raftsql's leader under full load.
"""

from contextlib import closing
from dataclasses import replace
from functools import partial

from benchmarks import plan
from benchmarks.availability import hosts
from benchmarks.cold import failover
from benchmarks.results import POSTGRESQL, RAFTSQL
from benchmarks.runner import Runner
from benchmarks.systems.base import System
from benchmarks.workloads.cold import ColdRecords


def measure(runner: Runner, shrink: int) -> None:
    """Measure the scenarios in turns, and then the failover."""
    hosts.isolate()
    runner.conditions[hosts.CONDITION] = hosts.describe()
    runner.systems = {
        name: replace(system, cluster=_cluster_class(name))
        for name, system in runner.systems.items()
        if name in (RAFTSQL, POSTGRESQL)
    }
    table = plan.cold_table(shrink)
    scenarios = plan.cold_comparisons(shrink)
    for scenario in scenarios:
        runner.measure(scenario, partial(_set_up, runner, table, scenario))
    failover.measure(runner, table, partial(_set_up, runner, table, scenarios[0]))


def _cluster_class(system: str) -> type[hosts.OwnHosts]:
    if system == RAFTSQL:
        return hosts.Hosts
    from benchmarks.cold import postgresql  # Only the comparison needs psycopg.

    return postgresql.Cluster


def _set_up(runner: Runner, table: ColdRecords, scenario: plan.Scenario, system: System) -> None:
    """Load the data, and finish the work that earlier scenarios have left, on unlimited disks."""
    cluster: hosts.OwnHosts = runner.cluster(system)
    with cluster.unlimited():
        runner.load(system, scenario)
        cluster.settle()
        with closing(system.connect(cluster.endpoint())) as client:
            table.cache_keys(client)
