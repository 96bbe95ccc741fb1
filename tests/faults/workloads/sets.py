"""The set workload, which checks that acknowledged inserts are neither lost nor duplicated."""

import random
from itertools import count
from typing import Any, Final

from tests.faults.checkers import invariants
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows

VALUES_PER_SET: Final = 200
HEAVY: Final = 0.03
HEAVY_BYTES: Final = 70_000
SLOW: Final = 0.01
"""Fraction of writes that are slow enough to time out while they execute."""
SLOW_TIMEOUT_S: Final = 0.05
SLOW_ADD: Final = """
INSERT INTO element(owner, value, padding)
WITH RECURSIVE turn(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM turn WHERE n < ?3)
SELECT ?1, ?2, count(*) FROM turn
"""
CURRENT: Final = {"linearizable", "quorum"}
"""The levels at which a read must observe every previously acknowledged write."""
TABLE: Final = """
CREATE TABLE element(
    owner, value, padding,
    at DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now')), nonce DEFAULT (random())
)
"""
"""The workload's table.

Each row stores the time and a random number, to expose any replica that computes a different time
or random number.
"""
READ: Final = "SELECT value FROM element WHERE owner = ?"


class Sets(Workload):
    name = "sets"
    guarantee = "no acknowledged insert is lost, and no insert is duplicated"
    levels = ("linearizable", "quorum", "stale", "session")
    clients = 2

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._values = count(0)

    async def prepare(self, connection: Any) -> None:
        await connection.execute(TABLE)
        await connection.execute("CREATE INDEX element_owner ON element(owner)")

    def _padding(self, rng: random.Random) -> bytes | None:
        """Return padding for a row, which is occasionally a large blob.

        Large blobs exercise the code that handles large writes in separate threads.
        """
        return rng.randbytes(HEAVY_BYTES) if rng.random() < HEAVY else None

    async def work(self, client: int, endpoints: Endpoints) -> None:
        rng, value = self.rng(client), 0
        connection = await endpoints.connect(client)
        while not self.stopped:
            if rng.random() < 0.6:
                value = next(self._values)
                operation = self.history.begin(client, "add", value // VALUES_PER_SET, value)
                async with self.recording(operation):
                    await self._add(connection, rng, value)
            else:
                await self._read(client, connection, value // VALUES_PER_SET, random_timeout(rng))
            await self.think(rng)
        await connection.close()

    async def _add(self, connection: Any, rng: random.Random, value: int) -> None:
        key = value // VALUES_PER_SET
        if rng.random() < SLOW:
            iterations = rng.randrange(500_000)
            await connection.execute(SLOW_ADD, (key, value, iterations), timeout=SLOW_TIMEOUT_S)
            return
        await connection.execute(
            "INSERT INTO element(owner, value, padding) VALUES(?, ?, ?)",
            (key, value, self._padding(rng)),
            timeout=random_timeout(rng),
        )

    async def _read(self, client: int, connection: Any, key: int, timeout_s: float) -> None:
        operation = self.history.begin(client, "read", key, level=self.level)
        async with self.recording(operation) as set_result:
            result_rows = await rows(
                connection, READ, key, timeout=timeout_s, consistency=self.level
            )
            operation.node = connection.node
            set_result([value for (value,) in result_rows])

    async def finish(self, connection: Any) -> None:
        self.level, configured_level = "linearizable", self.level
        for key in range(next(self._values) // VALUES_PER_SET + 1):
            await self._read(-1, connection, key, 30.0)
        self.level = configured_level

    def violations(self) -> list[Violation]:
        return invariants.sets(self.history.operations, current=self.requires_current_reads)

    @property
    def requires_current_reads(self) -> bool:
        """Whether reads at this level must observe every previously acknowledged write."""
        return self.level in CURRENT
