"""The watch workload, which checks that a watcher receives each change exactly once, in order."""

import asyncio
from contextlib import suppress
from typing import Any, Final

import raftsql
from tests.faults.history import Violation
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows

ROWS: Final = 40
LAST: Final = -1
"""ID of a sentinel row that marks the end of the changes.

The row is written after all faults are healed.
"""
LAST_TRIES: Final = 30
STATEMENTS: Final = (
    "INSERT INTO seen(id, number) VALUES (?, ?) ON CONFLICT DO UPDATE SET number = excluded.number",
    "DELETE FROM seen WHERE id = ? AND number < ?",
    "UPDATE seen SET number = ?2 WHERE id % 5 = ?1 % 5",
)


class Watches(Workload):
    name = "watches"
    guarantee = "a watch delivers each change once and in order, even across nodes"
    clients = 3

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        super().__init__(seed, level)
        self._mirror: dict[int, Any] = {}
        """A copy of the table that is built from the received changes, by `id`."""
        self._position = ""
        self._violations: list[Violation] = []

    async def prepare(self, connection: Any) -> None:
        await connection.execute("CREATE TABLE seen(id INTEGER PRIMARY KEY, number)")
        with suppress(raftsql.ChangesLost):  # The changes since the very beginning may be gone.
            await anext(connection.watch("seen", since=""))
        ((self._position,),) = await rows(connection, "SELECT raftsql_position()")

    async def work(self, client: int, endpoints: Endpoints) -> None:
        if client == 0:
            await self._listen(endpoints)
            return
        rng, number = self.rng(client), 0
        connection = await endpoints.connect(client)
        while not self.stopped:
            number += 1
            sql, key = rng.choice(STATEMENTS), rng.randrange(ROWS)
            operation = self.history.begin(client, "write", key, number)
            async with self.recording(operation):
                if rng.random() < 0.2:
                    async with connection.transaction():
                        await connection.execute(sql, (key, number))
                        await connection.execute(rng.choice(STATEMENTS), (key + 1, number))
                else:
                    await connection.execute(sql, (key, number), timeout=random_timeout(rng))
            await self.think(rng)
        await connection.close()

    async def _listen(self, endpoints: Endpoints) -> None:
        """Watch the changes, and reconnect to the next node at random times."""
        rng, home = self.rng(0), 0
        while not (self.stopped or self._violations):
            connection = await endpoints.connect(home := home + 1)
            await self._follow(connection, rng.uniform(0.05, 2.0))
            await connection.close()

    async def _follow(self, connection: Any, seconds: float) -> None:
        with suppress(TimeoutError, raftsql.TimedOut, raftsql.Unavailable):
            async with asyncio.timeout(seconds):
                async for changes in connection.watch("seen", since=self._position):
                    for change in changes:
                        self._apply(change, changes.position)
                    self._position = changes.position
                    if LAST in self._mirror or self._violations:
                        break

    def _apply(self, change: Any, position: str) -> None:
        """Apply a change to the local copy of the table.

        Check that the change's old row matches the row in the copy.
        """
        old, new = change.old, change.new
        known = None if old is None else self._mirror.pop(old["id"], None)
        if known != old or (new is not None and new["id"] in self._mirror):
            message = f"{change} at {position} does not follow from position {self._position}"
            self._violations.append(Violation(message))
        if new is not None:
            self._mirror[new["id"]] = new

    async def finish(self, connection: Any) -> None:
        await connection.execute("INSERT INTO seen VALUES (?, 0)", (LAST,))
        for _ in range(LAST_TRIES):
            if LAST not in self._mirror and not self._violations:
                await self._follow(connection, 1.0)
        result_rows = await rows(connection, "SELECT id, number FROM seen")
        replayed = {(row["id"], row["number"]) for row in self._mirror.values()}
        if set(result_rows) != replayed and not self._violations:
            extra, missing = (
                sorted(replayed - set(result_rows)),
                sorted(set(result_rows) - replayed),
            )
            message = f"the replayed changes have extra rows {extra} and lack rows {missing}"
            self._violations.append(Violation(message))

    def violations(self) -> list[Violation]:
        return self._violations
