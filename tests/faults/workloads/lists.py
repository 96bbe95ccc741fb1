"""The list-append workload, which checks strict serializability across several keys.

A transaction is either a single autocommit statement, or an interactive transaction in any mode.
"""

import random
from itertools import count
from typing import Any, Final

from tests.faults.checkers import cycles
from tests.faults.history import Violation
from tests.faults.workloads.workload import (
    Endpoints,
    Workload,
    random_mode,
    random_timeout,
    rows,
    transaction,
)

KEYS: Final = 3
TRANSACTIONS_PER_KEY: Final = 60
MAX_STEPS: Final = 4
APPEND: Final = (
    "INSERT INTO list(key, position, value)"
    " VALUES(:key, (SELECT count(*) FROM list WHERE key = :key), :value)"
)
"""The statement that appends a value at an explicit position.

The rowid can't serve as the position, because reserved rowids don't follow the commit order.
"""
READ: Final = "SELECT value FROM list WHERE key = ? ORDER BY position"

Step = tuple[str, int, int | None]


class Lists(Workload):
    name = "lists"
    guarantee = "strictly serializable transactions over lists"
    levels = ("quorum", "linearizable")
    clients = 3

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._values = count(1)
        self._invoked = 0

    async def prepare(self, connection: Any) -> None:
        await connection.execute("CREATE TABLE list(id INTEGER PRIMARY KEY, key, position, value)")
        await connection.execute("CREATE INDEX list_key ON list(key, position)")

    async def work(self, client: int, endpoints: Endpoints) -> None:
        rng = self.rng(client)
        connection = await endpoints.connect(client, blocking=client == 0)
        while not self.stopped:
            steps = self._steps(rng)
            mode = random_mode(rng) if len(steps) > 1 else ""
            operation = self.history.begin(client, "transaction", None, steps, mode=mode)
            connection.timeout = random_timeout(rng)
            async with self.recording(operation) as set_result:
                if len(steps) == 1:
                    set_result([await self._step(connection, steps[0])])
                else:
                    async with transaction(connection, mode, rng):
                        seen = [await self._step(connection, step) for step in steps]
                    set_result(seen)
            await self.think(rng)
        await connection.close()

    def _steps(self, rng: random.Random) -> list[Step]:
        self._invoked += 1
        first = self._invoked // (KEYS * TRANSACTIONS_PER_KEY) * KEYS
        steps: list[Step] = []
        for _ in range(rng.randint(1, MAX_STEPS)):
            key = first + rng.randrange(KEYS)
            if rng.random() < 0.5:
                steps.append(("append", key, next(self._values)))
            else:
                steps.append(("read", key, None))
        return steps

    async def _step(self, connection: Any, step: Step) -> list[int] | None:
        name, key, value = step
        if name == "append":
            await connection.execute(APPEND, {"key": key, "value": value})
            return None
        return [row[0] for row in await rows(connection, READ, key, consistency=self.level)]

    async def finish(self, connection: Any) -> None:
        keys = {step[1] for op in self.history.operations for step in op.argument}
        for key in sorted(keys):
            step: Step = ("read", key, None)
            operation = self.history.begin(-1, "transaction", None, [step])
            async with self.recording(operation) as set_result:
                set_result([await self._step(connection, step)])

    def violations(self) -> list[Violation]:
        return cycles.violations(self.history.operations)
