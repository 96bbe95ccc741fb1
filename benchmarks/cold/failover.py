"""Kills the leader under full load."""

import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise

from benchmarks import plan
from benchmarks.availability import full_load
from benchmarks.availability.hosts import Hosts
from benchmarks.availability.operators import LONG_SECONDS, Operator
from benchmarks.results import OWN_DISKS, RAFTSQL, Cell
from benchmarks.runner import Runner, Tally
from benchmarks.systems.base import System, wait_for
from benchmarks.workloads.cold import ColdRecords

LOAD_TIME_FACTOR = 10
"""The duration of the load before the failure, as a multiple of the length of a turn."""


def measure(runner: Runner, table: ColdRecords, set_up: Callable[[System], None]) -> None:
    """Record the longest time without a commit, and the rate of the transactions before it."""
    if RAFTSQL not in runner.systems:
        return
    seconds = LOAD_TIME_FACTOR * runner.seconds
    rate = Cell(plan.COLD_TRANSACTIONS, OWN_DISKS, RAFTSQL, runner.run, unit="tx/s")

    def turn(system: System, tally: Tally) -> None:
        tally.cell.client, tally.cell.unit = system.client.library, "s"
        cluster: Hosts = runner.cluster(system)
        with full_load.transactions(Operator(system, cluster), table.records) as commits:
            start = time.monotonic()
            time.sleep(seconds)
            leader = cluster.ports.index(wait_for(partial(_find_leader, cluster), "a leader"))
            killed = time.monotonic()
            cluster.crash(leader)
            wait_for(lambda: commits[-1].start > killed, "a new commit", LONG_SECONDS)
            time.sleep(runner.seconds)  # The new leader could pause again.
            end = time.monotonic()
        before = [commit.end for commit in commits if start < commit.end <= killed]
        after = sorted(commit.end for commit in commits if killed < commit.end < end)
        times = max(before, default=start), *after, end
        tally.cell.values.append(round(max(b - a for a, b in pairwise(times)), 3))
        rate.values.append(full_load.rate(commits, start, killed))
        with cluster.unlimited():
            cluster.start_node(leader)
            cluster.settle()

    runner.alternate(plan.COLD_FAILOVER, [RAFTSQL], set_up, turn, networks=[OWN_DISKS])
    rate.error = runner.results.find(plan.COLD_FAILOVER, OWN_DISKS, RAFTSQL).error
    runner.record([rate])


def _find_leader(cluster: Hosts) -> int | None:
    """Return the leader's port, even if the followers are too far behind to be ready."""
    return next((port for port in cluster.ports if cluster.status(port)["role"] == "leader"), None)
