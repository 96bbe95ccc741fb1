"""The cluster and the application that an event happens to."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from benchmarks import plan
from benchmarks.availability.application import TABLE, Application
from benchmarks.availability.operators import LONG_SECONDS, Operator
from benchmarks.results import Cell
from benchmarks.systems.base import wait_for

DATABASE_MB = 1050


class Site:
    """A cluster with a large database, and an application that can be watched."""

    cell: Cell
    """The result of the current event."""

    def __init__(self, operator: Operator, turn_seconds: float, shrink: int) -> None:
        self.operator, self.cluster = operator, operator.cluster
        self.turn_seconds, self.shrink = turn_seconds, shrink
        self.is_loaded = False
        self.writes_start = 0.0
        """The time from which the current measurement counts writes. An event may move it."""
        with closing(operator.connect()) as client:
            client.create(TABLE)
            client.load(TABLE.name, [(1, ""), (2, "")])

    def load(self) -> None:
        """Fill the large table, unless that has been done."""
        if not self.is_loaded:
            self.is_loaded = True
            self.operator.load(plan.big_records(DATABASE_MB, self.shrink))

    def nodes(self) -> list[int]:
        """Wait until every node is ready, and return the leader followed by the other nodes."""
        wait_for(self.cluster.find_leader, "all nodes to be ready", LONG_SECONDS, interval=0.2)
        return [self.cluster.ports.index(port) for port in self.cluster.endpoint().ports]

    def wait(self, turns: float) -> None:
        time.sleep(turns * self.turn_seconds)

    @contextmanager
    def watch(self) -> Iterator[Application]:
        """Run the application during a `with` block, and record in `cell` what it has seen."""
        self.nodes()
        with closing(Application(self.operator.system, self.cluster.endpoint())) as application:
            wait_for(partial(application.is_served_since, 0), "the application to start")
            start = self.writes_start = time.monotonic()
            yield application
            self.wait(0.5)
            self.cell.disruption = application.disruption(
                start, time.monotonic(), self.writes_start
            )
            self.cell.values = [self.cell.disruption.write_pause]

    @contextmanager
    def counting_elections(self) -> Iterator[None]:
        self.nodes()
        term = self.operator.term()
        yield
        self.nodes()
        self.cell.elections = self.operator.term() - term

    def restart(self, node: int) -> None:
        """Wait until a node's process has exited, and start it again."""
        self.cluster.processes[node].wait(LONG_SECONDS)
        self.cluster.start_node(node)
        self.nodes()
