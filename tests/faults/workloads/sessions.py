"""The session workload, which checks read-your-writes and monotonic reads.

Each client switches between nodes at random, and passes its bookmark to each new node.
"""

from typing import Any, Final

from tests.faults.checkers import invariants
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows

RAISE: Final = "UPDATE pulse SET number = max(number, ?) WHERE client = ?"
"""The statement that increases a client's counter.

`max` prevents a delayed write from overwriting a newer value.
"""


class Sessions(Workload):
    name = "sessions"
    guarantee = "read-your-writes and monotonic reads on any node"
    levels = ("session", "session", "linearizable", "quorum")
    clients = 2

    async def prepare(self, connection: Any) -> None:
        await connection.execute("CREATE TABLE pulse(client INTEGER PRIMARY KEY, number)")
        numbers = [(number, 0) for number in range(self.clients)]
        await connection.executemany("INSERT INTO pulse VALUES(?, ?)", numbers)
        # Without a bookmark, a session could read from a node that doesn't have the table yet.
        self._first_bookmark: str = connection.bookmark

    async def work(self, client: int, endpoints: Endpoints) -> None:
        rng, number, bookmark = self.rng(client), 0, self._first_bookmark
        nodes = range(len(endpoints.addresses))
        connections = [await endpoints.connect(node, only=True) for node in nodes]
        while not self.stopped:
            connection, timeout = rng.choice(connections), random_timeout(rng)
            connection.bookmark = bookmark
            if rng.random() < 0.4:
                number += 1
                operation = self.history.begin(client, "write", client, number)
                async with self.recording(operation):
                    await connection.execute(RAISE, (number, client), timeout=timeout)
            else:
                operation = self.history.begin(client, "read", None, level=self.level)
                query = "SELECT client, number FROM pulse"
                async with self.recording(operation) as set_result:
                    result_rows = await rows(
                        connection, query, timeout=timeout, consistency=self.level
                    )
                    operation.node = connection.node
                    set_result(dict(result_rows))
            bookmark = connection.bookmark
            await self.think(rng)
        for connection in connections:
            await connection.close()

    def violations(self) -> list[Violation]:
        return invariants.sessions(self.history.operations)
