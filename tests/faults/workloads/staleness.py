"""The staleness workload, which checks that stale reads on every node respect `max_staleness`."""

from typing import Any, Final

from tests.faults.checkers import invariants
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows

MAX_STALENESS_S: Final = (0.3, 1.0, 3.0)
DRIFT_MARGIN: Final = 0.06
"""Tolerance for the clock drift that the nemesis injects, as a fraction of the staleness limit."""
RAISE: Final = "UPDATE latest SET number = max(number, ?)"


class Staleness(Workload):
    """A workload that checks the age of the data that stale reads return.

    At the level `unbounded`, the clients don't send their limit to the nodes. The checker still
    applies the limit, so it must report a violation.
    """

    name = "staleness"
    guarantee = "a stale read observes every write older than max_staleness"
    levels = ("stale",)
    clients = 3

    async def prepare(self, connection: Any) -> None:
        # With a separate INSERT, a stale read could find the table empty.
        await connection.execute("CREATE TABLE latest AS SELECT 0 AS number")

    async def work(self, client: int, endpoints: Endpoints) -> None:
        await (self._write(client, endpoints) if client == 0 else self._read(client, endpoints))

    async def _write(self, client: int, endpoints: Endpoints) -> None:
        rng, number = self.rng(client), 0
        connection = await endpoints.connect(client)
        while not self.stopped:
            number += 1
            operation = self.history.begin(client, "write", None, number)
            async with self.recording(operation):
                await connection.execute(RAISE, (number,), timeout=random_timeout(rng))
            await self.think(rng)
        await connection.close()

    async def _read(self, client: int, endpoints: Endpoints) -> None:
        rng, is_limited = self.rng(client), self.level == "stale"
        nodes = range(len(endpoints.addresses))
        connections = [
            (
                limit,
                await endpoints.connect(node, only=True, max_staleness=limit if is_limited else 0),
            )
            for node in nodes
            for limit in MAX_STALENESS_S
        ]
        while not self.stopped:
            limit, connection = rng.choice(connections)
            operation = self.history.begin(client, "read", None, limit, level=self.level)
            async with self.recording(operation) as set_result:
                query = "SELECT number FROM latest"
                timeout = random_timeout(rng)
                result_rows = await rows(connection, query, timeout=timeout, consistency="stale")
                operation.node = connection.node
                set_result(result_rows[0][0])
            await self.think(rng)
        for _, connection in connections:
            await connection.close()

    def violations(self) -> list[Violation]:
        return invariants.staleness(self.history.operations, DRIFT_MARGIN)
