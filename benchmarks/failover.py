"""Measures how long writes pause when the leader fails or hands over."""

import random
import shutil
import signal
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import pairwise

from benchmarks import network, plan
from benchmarks.results import LOOPBACK
from benchmarks.runner import Runner, Tally, wait_until_idle
from benchmarks.systems.base import Cluster, Endpoint, System, Table, output_of, wait_for
from benchmarks.workloads.base import Inconsistent

REPETITIONS = 5
WRITE_INTERVAL_SECONDS = 0.02
RECONNECT_INTERVAL_SECONDS = 0.05
STEADY_WRITES = 25
"""The number of writes that must succeed before an event, and again after it."""
SETTLE_SECONDS = 4.0
"""The maximum wait for an idle machine, on which another system's node may be restarting."""


def _create(runner: Runner, table: Table, system: System) -> None:
    with closing(system.connect(runner.cluster(system).endpoint())) as client:
        client.create(table)


class Writer:
    """Inserts one row after another, reconnects after errors, and records the acknowledgments."""

    def __init__(self, system: System, endpoint: Endpoint, table: Table) -> None:
        self._system, self._endpoint, self._table = system, endpoint, table
        self._acknowledged: dict[str, float] = {}
        self._done = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Write in a thread, from some time before a block until writes succeed after it."""
        thread = threading.Thread(target=self._write, daemon=True)
        thread.start()
        try:
            self._wait_for_writes()
            yield
            self._wait_for_writes()
        finally:
            self._done.set()
        thread.join()

    def _write(self) -> None:
        while not self._done.wait(RECONNECT_INTERVAL_SECONDS):
            # Each client library has its own exception classes.
            with suppress(Exception), closing(self._system.connect(self._endpoint)) as client:
                while not self._done.wait(WRITE_INTERVAL_SECONDS):
                    client.insert(self._table, [value := uuid.uuid4().hex])
                    self._acknowledged[value] = time.monotonic()

    def _wait_for_writes(self) -> None:
        target = len(self._acknowledged) + STEADY_WRITES
        wait_for(lambda: len(self._acknowledged) >= target, "writes to succeed")

    def longest_pause(self) -> float:
        return max(later - earlier for earlier, later in pairwise(self._acknowledged.values()))

    def check(self) -> None:
        """Raise Inconsistent if an acknowledged row is missing."""
        with closing(self._system.connect(self._endpoint)) as client:
            rows = client.execute(f"SELECT {self._table.columns[0]} FROM {self._table.name}")
        if lost := self._acknowledged.keys() - {value for (value,) in rows}:
            raise Inconsistent(f"{len(lost)} acknowledged writes were lost")


@contextmanager
def _losing_host(cluster: Cluster, node: int) -> Iterator[None]:
    """Freeze a node, and drop the packets of its ports, so that no connection is ever closed."""
    ports = f"{{ {cluster.ports[node]}, {cluster.peer_ports[node]} }}"
    rules = f"type filter hook input priority 0; tcp sport {ports} drop; tcp dport {ports} drop;"
    output_of("nft", f"table ip lost {{ chain received {{ {rules} }}; }}")
    try:
        cluster.processes[node].send_signal(signal.SIGSTOP)
        yield
    finally:
        cluster.crash(node)
        output_of("nft", "delete table ip lost")


def measure(runner: Runner, name: str, shrink: int) -> None:
    """Measure a crash, a lost host or a switchover. Nodes rejoin during other systems' turns."""
    if name == plan.HOST_LOSS and not (network.is_private() and shutil.which("nft")):
        print(f"Skipping {name}: it needs nft and a private network.", flush=True)
        return
    table = Table(name.replace("-", "_"), fields=1)

    def turn(system: System, tally: Tally) -> None:
        tally.cell.client, tally.cell.unit = system.client.library, "s"
        cluster = runner.cluster(system)
        endpoint = cluster.endpoint()
        leader = cluster.ports.index(endpoint.ports[0])
        writer = Writer(system, endpoint, table)
        wait_until_idle(SETTLE_SECONDS)
        with ExitStack() as healing, writer.running():
            if name == plan.SWITCHOVER:
                cluster.switch_over(leader)
            else:
                # The pause depends on how long ago the leader renewed its lock.
                time.sleep(random.uniform(0, cluster.renewal_seconds))
                if name == plan.CRASH:
                    cluster.crash(leader)
                else:
                    healing.enter_context(_losing_host(cluster, leader))
        writer.check()
        tally.cell.values.append(round(writer.longest_pause(), 3))
        if name != plan.SWITCHOVER:
            cluster.start_node(leader)

    set_up, turns = partial(_create, runner, table), max(1, REPETITIONS // shrink)
    runner.alternate(name, plan.WITH_PATRONI, set_up, turn, networks=[LOOPBACK], turns=turns)
