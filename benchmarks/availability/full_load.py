"""Transactions at full speed, which the followers find hard to keep up with.

The clients' concurrent reads bring the rows into the leader's cache. A follower only gets the
updates, which it applies one after another.
"""

import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from random import Random
from typing import NamedTuple

from benchmarks import plan
from benchmarks.availability.application import CHANGE_ROWS
from benchmarks.availability.operators import Operator
from benchmarks.systems.base import Client

CLIENTS = 16
ROWS_PER_TRANSACTION = 10


class Commit(NamedTuple):
    start: float
    end: float


@contextmanager
def transactions(operator: Operator, records: int) -> Iterator[list[Commit]]:
    """Run the clients during a block, and yield a growing list of their commits.

    If a client has failed, raise its error afterward.
    """
    commits: list[Commit] = []
    stop = threading.Event()

    def repeat(client: Client) -> None:
        rng = Random()
        with closing(client):
            while not stop.is_set():
                keys, start = rng.sample(range(records), ROWS_PER_TRANSACTION), time.monotonic()
                client.transaction(partial(_read_and_update, client, keys))
                commits.append(Commit(start, time.monotonic()))

    clients = [operator.connect() for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as threads:
        outcomes = threads.map(repeat, clients)
        try:
            yield commits
        finally:
            stop.set()
        list(outcomes)


def rate(commits: Sequence[Commit], start: float, end: float) -> float:
    """Return the number of commits per second between two times."""
    return round(sum(start < commit.end <= end for commit in commits) / (end - start), 1)


def _read_and_update(client: Client, keys: list[int]) -> None:
    where = f"WHERE id IN ({', '.join('?' * len(keys))})"
    client.execute(f"SELECT id, length(field0) FROM {plan.BIG_TABLE.name} {where}", *keys)
    client.execute(f"{CHANGE_ROWS} {where}", *keys)
