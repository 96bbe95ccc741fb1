"""Runs blocking and asyncio writers against three real nodes while injecting faults."""

import asyncio
import random
import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack
from typing import Final, Self

import raftsql
from tests.driver.exactly_once.ledger import SCHEMA, Ledger
from tests.driver.exactly_once.proxy import Proxies
from tests.driver.exactly_once.workers import LONG_TIMEOUT_S, TaskWorker, ThreadWorker
from tests.support.nodes import Nodes
from tests.support.ports import free_ports

WORKERS: Final = 9
FAULT_EVERY_S: Final = 0.25
KILL_EVERY_S: Final = (2.0, 4.0)
LEADER_FAULTS: Final = {"kill": 5, "terminate": 1, "pause": 2}
"""The relative frequency of each leader fault: SIGKILL, a graceful shutdown, or a pause.

The pause outlasts the election timeout, so another leader has been elected when the node resumes.
"""
PAUSE_S: Final = 1.2

"""Maximum time in seconds for a killed node to restart."""


class ProxiedNodes(Nodes):
    """Nodes that advertise the addresses of their proxies."""

    def __init__(self, seed: int) -> None:
        super().__init__(3)
        self.proxy_ports = dict(zip(self.addresses, free_ports(3), strict=True))
        targets = {
            port: int(address.rpartition(":")[2]) for address, port in self.proxy_ports.items()
        }
        self.proxies = Proxies(seed, targets, fault_every_s=FAULT_EVERY_S)

    @property
    def url(self) -> str:
        """Return a URL that connects through the proxies."""
        return f"raftsql://{','.join(self.advertised())}/"

    def advertised(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self.proxy_ports.values()]

    def command(self, number: int) -> list[str]:
        return [*super().command(number), "--advertise", self.advertised()[number - 1]]


class Scenario:
    """The cluster, proxies and ledger of one test run."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.ledger = Ledger()
        self.leader_faults: Counter[str] = Counter()
        self.nodes = ProxiedNodes(seed)
        self._stack = ExitStack()
        self._first_worker = 0

    @property
    def faults(self) -> Counter[str]:
        """Return the number of network faults injected, by kind."""
        return self.nodes.proxies.injected

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self.nodes.proxies.start()
            stack.callback(self.nodes.proxies.stop)
            stack.enter_context(self.nodes)
            with raftsql.connect(
                self.nodes.url, autocommit=True, timeout=LONG_TIMEOUT_S
            ) as connection:
                connection.executescript(SCHEMA)
                connection.close()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, mode: str, seconds: float) -> None:
        """Run one kind of worker under faults for `seconds`, then restore the network and all
        nodes."""
        first, self._first_worker = self._first_worker, self._first_worker + WORKERS
        with raftsql.connect(self.nodes.url, autocommit=True, timeout=LONG_TIMEOUT_S) as connection:
            counters = [(first + number,) for number in range(WORKERS)]
            connection.executemany("INSERT INTO counter VALUES(?, 0)", counters)
            connection.close()
        stop = threading.Event()
        enable_faults = threading.Thread(target=self._inject_leader_faults, args=(stop,))
        self.nodes.proxies.enable_faults()
        enable_faults.start()
        timer = threading.Timer(seconds, stop.set)
        timer.start()
        try:
            if mode == "threads":
                self._threads(first, stop)
            else:
                asyncio.run(self._tasks(first, stop))
        finally:
            timer.cancel()
            stop.set()
            enable_faults.join()
        self.nodes.proxies.heal()
        self.nodes.wait_for_leader(voters=3)
        self._wait_for_all()

    def _wait_for_all(self) -> None:
        """Wait until every node responds. If a node has exited, fail with the end of its log."""
        for number in self.nodes.processes:
            self.nodes.node(number).wait_for(bool, f"node {number} to respond")

    def _threads(self, first: int, stop: threading.Event) -> None:
        failures: list[BaseException] = []

        def work(worker: ThreadWorker) -> None:
            try:
                worker.work(stop)
            except BaseException as error:
                failures.append(error)

        workers = [
            ThreadWorker(first + number, self.nodes.url, self.ledger, self.seed)
            for number in range(WORKERS)
        ]
        threads = [threading.Thread(target=work, args=(worker,)) for worker in workers]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if failures:
            raise failures[0]

    async def _tasks(self, first: int, stop: threading.Event) -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(WORKERS):
                worker = TaskWorker(first + number, self.nodes.url, self.ledger, self.seed)
                group.create_task(worker.work(stop.is_set))

    def _inject_leader_faults(self, stop: threading.Event) -> None:
        """Inject leader faults periodically until `stop` is set, leaving all nodes running."""
        rng = random.Random(self.seed)
        while not stop.wait(rng.uniform(*KILL_EVERY_S)):
            leader = self.nodes.leader()
            if not leader:
                continue
            fault = rng.choices(list(LEADER_FAULTS), list(LEADER_FAULTS.values()))[0]
            self.leader_faults[fault] += 1
            process = self.nodes.processes[leader]
            if fault == "pause":
                process.send_signal(signal.SIGSTOP)
                time.sleep(PAUSE_S)
                process.send_signal(signal.SIGCONT)
                continue
            if fault == "kill":
                self.nodes.kill(leader)
            else:
                self.nodes.stop(leader)
            time.sleep(rng.uniform(0.0, 1.0))
            self.nodes.start(leader)

    def anomalies(self) -> list[str]:
        """Return the differences between the tables of each node and the recorded outcomes."""
        with raftsql.connect(self.nodes.url, autocommit=True, timeout=LONG_TIMEOUT_S) as connection:
            # Write once more, so that the bookmark covers all earlier writes.
            connection.execute("UPDATE counter SET n = n WHERE worker = 0")
            bookmark = connection.bookmark
            connection.close()
        problems: list[str] = []
        for address in self.nodes.addresses:
            connection = raftsql.connect(
                f"raftsql://{address}/",
                autocommit=True,
                consistency="session",
                timeout=LONG_TIMEOUT_S,
            )
            connection.bookmark = bookmark
            problems += [f"{address}: {anomaly}" for anomaly in self.ledger.anomalies(connection)]
            connection.close()
        return problems
