"""The clients that the workloads for local reads and spread reads share.

The database holds one counter. Each write increments the counter, so its value shows how recent a
read is. The counter is stored in several pages, which exposes a read that mixes pages of different
states or files.
"""

from random import Random
from typing import Any, Final

from tests.faults.checkers import barrier_reads
from tests.faults.history import Violation
from tests.faults.workloads.staleness import DRIFT_MARGIN
from tests.faults.workloads.workload import Workload, random_timeout, rows

CREATE: Final = """
    CREATE TABLE version AS
    SELECT ? AS number, zeroblob(3000) AS padding FROM (VALUES (1), (2), (3), (4))
"""
MAX_STALENESS_S: Final = (0.3, 1.0)
"""The limits of stale reads. Both are shorter than the time after which a node's status expires."""


class BarrierReads(Workload):
    """Four clients: a writer, and readers that rely on their writes, barriers or max_staleness."""

    clients = 4
    _bookmark = ""
    """A bookmark that includes the table."""

    async def prepare(self, connection: Any) -> None:
        await connection.execute(CREATE, (0,))
        self._bookmark = connection.bookmark

    async def run_client(self, client: int, connection: Any) -> None:
        """Run one of the four clients until `stopped` is set, and close its connection."""
        # Quorum barriers are checked while clocks stall, which max_staleness doesn't tolerate.
        fourth = self._barrier_or_read if self.level == "quorum" else self._read_stale
        steps = self._write, self._write_or_read, self._barrier_or_read, fourth
        rng = self.rng(client)
        connection.bookmark = self._bookmark
        while not self.stopped:
            await steps[client](client, connection, rng)
            await self.think(rng)
        await connection.close()

    async def _write_or_read(self, client: int, connection: Any, rng: Random) -> None:
        await (self._write if rng.random() < 0.3 else self._read)(client, connection, rng)

    async def _barrier_or_read(self, client: int, connection: Any, rng: Random) -> None:
        if rng.random() < 0.3:
            async with self.recording(self.history.begin(client, "barrier", None)):
                await connection.read_barrier(timeout=random_timeout(rng))
        await self._read(client, connection, rng)

    async def _read_stale(self, client: int, connection: Any, rng: Random) -> None:
        connection.max_staleness = limit = rng.choice(MAX_STALENESS_S)
        await self._read(client, connection, rng, limit)

    async def _write(self, client: int, connection: Any, rng: Random) -> None:
        async with self.recording(self.history.begin(client, "write", None)) as set_result:
            sql = "UPDATE version SET number = number + 1 RETURNING number"
            set_result((await rows(connection, sql, timeout=random_timeout(rng)))[0][0])

    async def _read(
        self, client: int, connection: Any, rng: Random, max_staleness: float | None = None
    ) -> None:
        level = "session" if max_staleness is None else "stale"
        operation = self.history.begin(client, "read", None, max_staleness, level=level)
        async with self.recording(operation) as set_result:
            cursor = await connection.execute(
                "SELECT DISTINCT number FROM version",
                timeout=random_timeout(rng),
                consistency=level,
            )
            operation.node = barrier_reads.LOCAL if cursor.is_local else connection.node
            set_result([number for (number,) in await cursor.fetchall()])

    def violations(self) -> list[Violation]:
        return barrier_reads.check(self.history.operations, DRIFT_MARGIN)
