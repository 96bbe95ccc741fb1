"""Kills the leader after transactions at full speed, which the followers find hard to keep up with.

The clients' concurrent reads bring the rows into the leader's cache. A follower only gets the
updates, which it applies one after another.
"""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from itertools import pairwise
from random import Random
from typing import NamedTuple

from benchmarks import plan
from benchmarks.availability.application import CHANGE_ROWS
from benchmarks.availability.hosts import Hosts
from benchmarks.availability.operators import LONG_SECONDS, Raftsql
from benchmarks.results import OWN_DISKS, RAFTSQL, Cell
from benchmarks.runner import Runner, Tally
from benchmarks.systems.base import Client, System, wait_for
from benchmarks.workloads.cold import ColdRecords

CLIENTS = 16
ROWS_PER_TRANSACTION = 10
LOAD_TIME_FACTOR = 10
"""The duration of the load before the failure, as a multiple of the length of a turn."""


class _Commit(NamedTuple):
    start: float
    end: float


def measure(runner: Runner, table: ColdRecords, set_up: Callable[[System], None]) -> None:
    """Record the longest time without a commit, and the rate of the transactions before it."""
    if RAFTSQL not in runner.systems:
        return
    seconds = LOAD_TIME_FACTOR * runner.seconds
    rate = Cell(plan.COLD_TRANSACTIONS, OWN_DISKS, RAFTSQL, runner.run, unit="tx/s")

    def turn(system: System, tally: Tally) -> None:
        tally.cell.client, tally.cell.unit = system.client.library, "s"
        cluster: Hosts = runner.cluster(system)
        with _transactions(Raftsql(system, cluster), table.records) as commits:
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
        rate.values.append(round(len(before) / (killed - start), 1))
        with cluster.unlimited():
            cluster.start_node(leader)
            cluster.settle()

    runner.alternate(plan.COLD_FAILOVER, [RAFTSQL], set_up, turn, networks=[OWN_DISKS])
    rate.error = runner.results.find(plan.COLD_FAILOVER, OWN_DISKS, RAFTSQL).error
    runner.record([rate])


def _find_leader(cluster: Hosts) -> int | None:
    """Return the leader's port, even if the followers are too far behind to be ready."""
    return next((port for port in cluster.ports if cluster.status(port)["role"] == "leader"), None)


@contextmanager
def _transactions(operator: Raftsql, records: int) -> Iterator[list[_Commit]]:
    """Run the clients during a block, and yield a growing list of their commits.

    If a client has failed, raise its error afterward.
    """
    commits: list[_Commit] = []
    stop = threading.Event()

    def repeat(client: Client) -> None:
        rng = Random()
        with closing(client):
            while not stop.is_set():
                keys, start = rng.sample(range(records), ROWS_PER_TRANSACTION), time.monotonic()
                client.transaction(partial(_read_and_update, client, keys))
                commits.append(_Commit(start, time.monotonic()))

    clients = [operator.connect() for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as threads:
        outcomes = threads.map(repeat, clients)
        try:
            yield commits
        finally:
            stop.set()
        list(outcomes)


def _read_and_update(client: Client, keys: list[int]) -> None:
    where = f"WHERE id IN ({', '.join('?' * len(keys))})"
    client.execute(f"SELECT id, length(field0) FROM {plan.BIG_TABLE.name} {where}", *keys)
    client.execute(f"{CHANGE_ROWS} {where}", *keys)
