"""The cluster and the application that an event happens to."""

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial

from benchmarks import plan
from benchmarks.availability.application import TABLE, Application
from benchmarks.availability.operators import LONG_SECONDS, Operator
from benchmarks.results import Cell
from benchmarks.systems.base import wait_for


class Site:
    """A cluster with a large database, and an application that can be watched."""

    cell: Cell
    """The result of the current event."""

    def __init__(self, operator: Operator, turn_seconds: float, shrink: int) -> None:
        self.operator, self.cluster = operator, operator.cluster
        self.turn_seconds, self.shrink = turn_seconds, shrink
        self.megabytes = plan.COLD_MB
        """The full size of the database."""
        self.records = 0
        """The number of rows in the large table."""
        self.writes_start = 0.0
        """The time from which the current measurement counts writes. An event may move it."""
        with closing(operator.connect()) as client:
            client.create(TABLE)
            client.create(plan.BIG_TABLE)
            client.load(TABLE.name, [(1, ""), (2, "")])

    def records_in(self, megabytes: int) -> int:
        return plan.big_records(megabytes, self.shrink)

    def load(self, megabytes: int | None = None) -> None:
        """Grow the large table to a size, by default the full one, unless it has that size."""
        megabytes = self.megabytes if megabytes is None else megabytes
        first, self.records = self.records, max(self.records, self.records_in(megabytes))
        self.operator.load(range(first, self.records))

    @contextmanager
    def preparing(self) -> Iterator[None]:
        """Run work that is not measured as fast as possible, and wait for its aftermath."""
        with self.cluster.unlimited():
            yield
            self.settle()

    def nodes(self) -> list[int]:
        """Wait until every node is ready, and return the leader followed by the other nodes."""
        wait_for(self.cluster.find_leader, "all nodes to be ready", LONG_SECONDS, interval=0.2)
        return [self.cluster.ports.index(port) for port in self.cluster.endpoint().ports]

    def settle(self) -> None:
        """Wait until the nodes have replayed and checkpointed the large writes."""
        self.cluster.settle()

    def wait(self, turns: float) -> None:
        time.sleep(turns * self.turn_seconds)

    @contextmanager
    def watch(self, *, random_rows: bool = True) -> Iterator[Application]:
        """Run the application during a `with` block, and record in `cell` what it has seen.

        With `random_rows`, it also updates random rows of the large table.
        """
        self.nodes()
        records = self.records if random_rows else 0
        application = Application(self.operator.system, self.cluster.endpoint(), records)
        with closing(application):
            wait_for(partial(application.is_served_since, 0), "the application to start")
            start = self.writes_start = time.monotonic()
            yield application
            self.wait(0.5)
            self.cell.disruption = application.disruption(
                start, time.monotonic(), self.writes_start
            )
            self.cell.values = [self.cell.disruption.write_pause]

    def statement_returned(self) -> None:
        """Count writes only from now, because they had to wait for the event's own statement."""
        self.cell.baseline_seconds = round(time.monotonic() - self.writes_start, 1)
        self.writes_start = time.monotonic()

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
