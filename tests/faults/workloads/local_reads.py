"""The local-reads workload, whose clients read the database file of one node (`replica=DIR`).

The database holds one counter. Each write increments the counter, and each restore sets the counter
to a much higher value. The counter's value therefore shows how recent a read is. The counter is
stored in several pages, which exposes a read that mixes pages of different states or files.

Restores happen at random times, so they overlap with the faults of the local node.
"""

from __future__ import annotations

import asyncio
import sqlite3
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, Final

from raftsql_driver.conninfo import parse
from raftsql_shell import restore
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.driver.exactly_once.ledger import CommitStatus
from tests.faults.checkers import local_reads
from tests.faults.history import CoverageGap, Violation
from tests.faults.lifecycle import Event, EventKind
from tests.faults.nemesis import LOCAL_NODE, LOG_TAIL_ENTRIES
from tests.faults.workloads.staleness import DRIFT_MARGIN
from tests.faults.workloads.workload import Endpoints, Workload, random_timeout, rows
from tests.support.local_reads import LOCAL_READS

CREATE: Final = """
    CREATE TABLE counter AS
    SELECT ? AS number, zeroblob(3000) AS padding FROM (VALUES (1), (2), (3), (4))
"""
RESTORE_STEP: Final = 1_000_000
"""The difference between the counters of two restores. No run has this many writes."""
RESTORE_INTERVAL_S: Final = (2.0, 6.0)
MAX_STALENESS_S: Final = (0.3, 1.0)
"""The limits of stale reads. Both are shorter than the time after which a node's status expires."""


class LocalReads(Workload):
    name = "local-reads"
    guarantee = "local reads respect sessions, barriers, max_staleness and restores"
    levels = ("session",)
    clients = 5
    runs_alone = True
    node_flags = (*LOCAL_READS, "--log-tail-entries", str(LOG_TAIL_ENTRIES))
    required_faults = ("kill local", "pause local", "isolate local", "snapshot local")

    async def prepare(self, connection: Any) -> None:
        await connection.execute(CREATE, (0,))

    async def work(self, client: int, endpoints: Endpoints) -> None:
        if client == 0:
            await self._restore_repeatedly(client, endpoints)
            return
        steps = self._write, self._write_or_read, self._barrier_or_read, self._read_stale
        step, rng = steps[client - 1], self.rng(client)
        connection = await endpoints.connect(client, replica=endpoints.local_directory)
        await connection.read_barrier()  # Wait for the table.
        while not self.stopped:
            await step(client, connection, rng)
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
            sql = "UPDATE counter SET number = number + 1 RETURNING number"
            set_result((await rows(connection, sql, timeout=random_timeout(rng)))[0][0])

    async def _read(
        self, client: int, connection: Any, rng: Random, max_staleness: float | None = None
    ) -> None:
        level = "session" if max_staleness is None else "stale"
        operation = self.history.begin(client, "read", None, max_staleness, level=level)
        async with self.recording(operation) as set_result:
            cursor = await connection.execute(
                "SELECT DISTINCT number FROM counter",
                timeout=random_timeout(rng),
                consistency=level,
            )
            operation.node = local_reads.LOCAL if cursor.is_local else connection.node
            set_result([number for (number,) in await cursor.fetchall()])

    async def _restore_repeatedly(self, client: int, endpoints: Endpoints) -> None:
        rng, number = self.rng(client), 0
        due = rng.uniform(*RESTORE_INTERVAL_S)
        while not self.stopped:
            if self.history.now() < due:
                await asyncio.sleep(0.1)
                continue
            number += RESTORE_STEP
            operation = self.history.begin(client, "restore", None)
            try:
                await asyncio.to_thread(_restore, endpoints.url, number)
            except CommandError:
                self.history.end(operation, CommitStatus.UNKNOWN)
            else:
                self.history.end(operation, CommitStatus.DONE, number)
            due = self.history.now() + rng.uniform(*RESTORE_INTERVAL_S)

    def violations(self) -> list[Violation]:
        return local_reads.check(self.history.operations, DRIFT_MARGIN)

    def coverage_gaps(self, events: Sequence[Event]) -> list[CoverageGap]:
        installs = [e.at for e in events if (e.node, e.kind) == (LOCAL_NODE, EventKind.INSTALLED)]
        return local_reads.coverage(self.history.operations, installs)

    def summary(self) -> str:
        done = [op for op in self.history.operations if op.done]
        local = sum(op.node == local_reads.LOCAL for op in done)
        reads, barriers, restores = (
            sum(op.name == name for op in done) for name in ("read", "barrier", "restore")
        )
        return (
            f"{super().summary()}; {local} of {reads} reads were local, {barriers} barriers, "
            f"{restores} restores"
        )


def _restore(url: str, number: int) -> None:
    """Replace the database with a file in which the counter has the value `number`."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "restore.db"
        with closing(sqlite3.connect(path)) as connection:
            connection.execute(CREATE, (number,))
        restore.upload(AdminClient(parse(url)), path)
