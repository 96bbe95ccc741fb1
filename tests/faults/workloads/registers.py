"""The register workload, which checks linearizability of reads, writes and compare-and-swap.

Some reads go to followers, which must obtain a read index from the leader. Every written value is
unique, so a read identifies the write that it observed. The keys change regularly, which keeps the
checker's search small.

Some clients only read, and each of them stays on one node. Only these clients can detect a deposed
leader that still serves reads under its lease. A client that also writes would soon block on the
deposed leader, or move to the new leader.
"""

import asyncio
from itertools import count
from typing import Any, Final

from tests.faults.checkers import registers
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows

KEYS: Final = 4
OPERATIONS_PER_KEY: Final = 150

WRITERS: Final = 6
READERS: Final = 5
"""Number of read-only clients. Even the largest cluster gets at least one reader per node."""
READER_TIMEOUT_S: Final = 0.5
READER_PAUSE_S: Final = 0.05

WRITE: Final = (
    "INSERT INTO register(key, value) VALUES(?, ?) "
    "ON CONFLICT(key) DO UPDATE SET value = excluded.value"
)
SWAP: Final = "UPDATE register SET value = ? WHERE key = ? AND value = ?"
READ: Final = "SELECT value FROM register WHERE key = ?"


class Registers(Workload):
    name = "registers"
    guarantee = "linearizable registers"
    levels = ("quorum", "linearizable")
    clients = WRITERS + READERS

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._values = count(1)
        self._invoked = 0
        self._seen: dict[int, int] = {}
        """A recently read value of each key, which a swap uses as its expected value."""

    async def prepare(self, connection: Any) -> None:
        await connection.execute("CREATE TABLE register(key INTEGER PRIMARY KEY, value)")

    def _key(self, draw: int) -> int:
        self._invoked += 1
        generation = self._invoked // (KEYS * OPERATIONS_PER_KEY)
        return generation * KEYS + draw

    async def work(self, client: int, endpoints: Endpoints) -> None:
        if client < WRITERS:
            await self._read_and_write(client, endpoints)
        else:
            await self._read_from_one_node(client, endpoints)

    async def _read_from_one_node(self, client: int, endpoints: Endpoints) -> None:
        rng = self.rng(client)
        node = client % len(endpoints.addresses)
        connection = await endpoints.connect(node, only=True)
        routes = connection._cluster.state.routes
        while not self.stopped:
            routes.leader, routes.home = "", endpoints.addresses[node]
            await self._read(client, connection, self._key(rng.randrange(KEYS)), READER_TIMEOUT_S)
            await asyncio.sleep(READER_PAUSE_S + self.extra_pause_s)
        await connection.close()

    async def _read_and_write(self, client: int, endpoints: Endpoints) -> None:
        rng = self.rng(client)
        connection = await endpoints.connect(client)
        routes = connection._cluster.state.routes
        while not self.stopped:
            key, draw, timeout_s = self._key(rng.randrange(KEYS)), rng.random(), random_timeout(rng)
            if draw < 0.5:
                if rng.random() < 0.5:
                    routes.leader = ""  # Read from the home node, which may be a follower.
                await self._read(client, connection, key, timeout_s)
            elif draw < 0.8 or key not in self._seen:
                value = next(self._values)
                operation = self.history.begin(client, "write", key, value)
                async with self.recording(operation):
                    await connection.execute(WRITE, (key, value), timeout=timeout_s)
            else:
                await self._swap(client, connection, key, timeout_s)
            await self.think(rng)
        await connection.close()

    async def _read(self, client: int, connection: Any, key: int, timeout_s: float) -> None:
        operation = self.history.begin(client, "read", key, level=self.level)
        async with self.recording(operation) as set_result:
            result_rows = await rows(
                connection, READ, key, timeout=timeout_s, consistency=self.level
            )
            value = result_rows[0][0] if result_rows else None
            operation.node = connection.node
            set_result(value)
            if value is not None:
                self._seen[key] = value

    async def _swap(self, client: int, connection: Any, key: int, timeout_s: float) -> None:
        expected, new = self._seen[key], next(self._values)
        operation = self.history.begin(client, "swap", key, (expected, new))
        async with self.recording(operation) as set_result:
            cursor = await connection.execute(SWAP, (new, key, expected), timeout=timeout_s)
            set_result(cursor.rowcount == 1)

    def violations(self) -> list[Violation]:
        return registers.violations(self.history.operations)
