"""Runs several clients on the virtual cluster, with faults at random requests.

Each client is a greenlet, which lets the others run whenever the blocking driver would wait.
"""

import logging
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

from greenlet import getcurrent, greenlet

from raftsql_common.frames import Commit
from tests.call_counts.clock import EPOCH_NS
from tests.call_counts.cluster import Node
from tests.driver.transactions.virtual_cluster import STEP_MS, Moment, World, virtual_cluster
from tests.serial_oracle.checker import Anomaly, find_anomalies
from tests.serial_oracle.history import Transaction
from tests.serial_oracle.workload import SCHEMA, RandomTransaction, add_functions, choose
from tests.support.overlap import random_stalls

CLIENTS = 4
TRANSACTIONS = 100
"""The number of transactions for each seed."""
MAX_SECONDS = 3000
"""The virtual time after which a simulation counts as stuck."""


class Report(NamedTuple):
    anomalies: list[Anomaly]
    counts: Counter[str]


def simulate(seed: int) -> Report:
    """Run and check one history on a new cluster."""
    world = Simulation(seed)
    log = logging.getLogger("raftsql.transactions")
    with TemporaryDirectory() as directory, virtual_cluster(Path(directory), world):
        world.connect(autocommit=True).executescript(SCHEMA)
        with patch.object(log, "info", world.count_replay), random_stalls(seed) as overlap:
            world.run_clients()
        world.reset()
        anomalies = list(find_anomalies(world.history, world.connect(autocommit=True)))
    return Report(anomalies, world.counts + overlap)


class Simulation(World):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self.rng = Random(seed)
        self.next_event = count(1).__next__
        self.history: list[Transaction] = []
        self.counts: Counter[str] = Counter()
        self._scheduler = getcurrent()
        self._running: dict[greenlet, Transaction] = {}
        self._cut_links: set[tuple[int, int]] = set()
        self._next_crash: tuple[float, Node] | None = None

    def wall_ms(self) -> int:
        return (EPOCH_NS + self.clock.now_ns) // 1_000_000

    # Clients.

    def run_clients(self) -> None:
        clients = [greenlet(partial(self._run_client, number)) for number in range(CLIENTS)]
        deadline = self.now() + MAX_SECONDS
        while clients := [client for client in clients if not client.dead]:
            assert self.now() < deadline, "the clients make no progress"
            requests = self.counts["requests"]
            for client in self.rng.sample(clients, len(clients)):
                client.switch()
            is_idle = self.counts["requests"] == requests
            self.wait(STEP_MS if is_idle else self.rng.choice([0, 5]))
            if self._next_crash and self._next_crash[0] <= self.now():
                self._crash(self._next_crash[1])
        self._cut_links.clear()

    def _run_client(self, client: int) -> None:
        connection = self.connect(timeout=choose(self.rng, {2: 1, 30: 3}))
        add_functions(connection)
        error = ""
        for number in range(TRANSACTIONS // CLIENTS):
            transaction = RandomTransaction(self, connection, f"{client}.{number}")
            seen = self._running[getcurrent()] = transaction.seen
            seen.follows_conflict = error == "SerializationFailure"
            transaction.run()
            error = seen.error
            self.history.append(seen)
            self.counts.update(["transactions", f"{seen.outcome.value} {seen.error}".strip()])

    def count_replay(self, message: str, *_: object) -> None:
        if message.startswith("replayed"):
            self.counts["replays"] += 1
            if self._running[getcurrent()].timestamps:
                self.counts["replays after a returned timestamp"] += 1

    def think(self) -> None:
        self.wait(choose(self.rng, {0: 50, 20: 9, 1500: 1}))

    def wait(self, milliseconds: float) -> None:
        if getcurrent() is self._scheduler:
            super().wait(milliseconds)
            return
        end = self.now() + milliseconds / 1000
        self.until(lambda: self.now() >= end)

    def until(self, condition: Callable[[], object]) -> None:
        if getcurrent() is self._scheduler:
            super().until(condition)
            return
        self._scheduler.switch()
        while not condition():
            self._scheduler.switch()

    # Faults.

    def can_send(self, source: Node, target: Node) -> bool:
        return super().can_send(source, target) and (source.id, target.id) not in self._cut_links

    def next_fault(self, frame: Any) -> tuple[Moment | None, Any]:
        self.counts["requests"] += 1
        probability = 0.15 if type(frame) is Commit else 0.025
        if getcurrent() is self._scheduler or self.rng.random() >= probability:
            return None, None
        return self.rng.choice(list(Moment)), self._inject_fault

    def _inject_fault(self) -> None:
        leader = self.leader
        if self._next_crash or leader in self.isolated or not leader.database.group.leads:
            return  # The previous fault is still in progress.
        faults = {
            self.crash: 2,
            self.partition: 1,
            self.transfer: 1,
            self.unlock: 1,
            self.reset_connection: 2,
            self.partition_and_crash: 1,
            self.partition_reset_and_crash: 1,
            self.replicate_partly_and_crash: 1,
        }
        fault = choose(self.rng, faults)
        self.counts[f"fault: {fault.__name__}"] += 1
        self.isolated = set()
        fault()

    def crash(self) -> None:
        self._crash(self.leader)

    def unlock(self) -> None:
        leader = self.leader
        leader.run(leader.database.group._replica.scheduler.revoke_lock_holder, "unlock")
        leader.run(leader.database.flush)

    def reset_connection(self) -> None:
        if streams := self._streams_to(self.leader):
            self.rng.choice(streams).end("the connection was reset")

    def partition_and_crash(self) -> None:
        self.partition()
        self._crash_soon()

    def partition_reset_and_crash(self) -> None:
        """Let the leader pass its lock on, without the other nodes learning of that."""
        self.partition_and_crash()
        self.reset_connection()

    def replicate_partly_and_crash(self) -> None:
        """Let one follower receive entries that this leader can't commit."""
        leader = self.leader.id
        self._cut_links = {(node, leader) for node in self.cluster.nodes}
        self._cut_links.add((leader, leader % 3 + 1))
        self._crash_soon()

    def _crash_soon(self) -> None:
        self._next_crash = self.now() + self.rng.uniform(0, 0.2), self.leader

    def _crash(self, node: Node) -> None:
        self._next_crash = None
        self._cut_links.clear()
        self.isolated = {node}
        for stream in self._streams_to(node):
            stream.end("the connection was reset")

    def _streams_to(self, node: Node) -> list[Any]:
        return [stream for stream in self._streams() if stream.server is node]
