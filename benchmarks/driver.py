"""Compare the blocking and asyncio drivers with sqlite3 on a local file.

    python -m benchmarks.driver [--nodes 3] [--seconds 3] [--rows 1000000] [--json FILE]

Three nodes run on loopback with fsync and share the machine with the client. sqlite3 uses WAL and
synchronous=FULL, so the difference between sqlite3 and raftsql is the cost of networking and
replication.

Latencies are in milliseconds per request. `client µs` is the client's CPU time per request or row.
`MB` is the growth in the client's memory while it reads a large result.
"""

from __future__ import annotations

import argparse
import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

import raftsql
from benchmarks.driver_loads import (
    MANY,
    NUMBERS,
    SCHEMA,
    Measured,
    Memory,
    insert,
    local,
    many_rows,
    rows_measured,
    run_single_client,
    select,
    select_async,
    select_local,
    tasks,
    threads,
)
from tests.support.nodes import Nodes

LEVELS = ("linearizable", "quorum", "session", "stale")
THREADS = 64
TASKS = 256
MANY_ROWS = 50_000
MAX_MEMORY_MB = 48.0
"""Maximum memory growth of the client in megabytes while reading a result of any size."""
TIMEOUT_S = 120.0


class Table:
    """The table of results."""

    def __init__(self) -> None:
        self.results: list[Measured] = []
        print(
            f"{'':34}{'':9}{'rate':>11}{'':6}{'p50':>8}{'p95':>8}{'p99':>8}{'client µs':>9}"
            f"{'MB':>7}{'/ sqlite3':>10}",
            flush=True,
        )

    def add(self, measured: Measured) -> None:
        """Record and print a result.

        The caller must add a workload's sqlite3 baseline before its other results.
        """
        for other in self.results:
            if other.label == measured.label and other.by == "sqlite3":
                measured.ratio = measured.rate / other.rate
        self.results.append(measured)
        print(measured.line(), flush=True)


class Bench:
    """Runs the same workloads on a cluster and on a local file."""

    def __init__(self, nodes: Nodes, table: Table, options: argparse.Namespace) -> None:
        self.url = nodes.url
        self.file = nodes.directory / "local.db"
        self.table = table
        self.seconds: float = options.seconds
        self.rows: int = options.rows
        for connection in (self.connect(), self.local()):
            connection.executescript(SCHEMA)
            connection.close()

    def connect(self) -> raftsql.Connection:
        """Open a blocking connection."""
        return raftsql.connect(self.url, autocommit=True, timeout=TIMEOUT_S)

    def connect_async(self) -> Awaitable[raftsql.AsyncConnection]:
        """Open an asyncio connection."""
        return raftsql.AsyncConnection.connect(self.url, autocommit=True, timeout=TIMEOUT_S)

    def local(self) -> Any:
        """Open an sqlite3 connection."""
        return local(self.file)

    def tasks(
        self, label: str, send_request: Callable[[Any], Awaitable[object]], clients: int
    ) -> None:
        """Run an asyncio workload in a new event loop."""
        load = tasks(label, self.connect_async, send_request, clients=clients, seconds=self.seconds)
        self.table.add(asyncio.run(load))

    def writes(self) -> None:
        """Measure autocommit inserts."""
        label = "insert, 1 client"
        self.table.add(run_single_client(label, "sqlite3", self.local, insert, self.seconds))
        self.table.add(run_single_client(label, "sync", self.connect, insert, self.seconds))
        self.tasks(label, insert, 1)
        label = f"insert, {THREADS} threads"
        for by, connect in (("sqlite3", self.local), ("sync", self.connect)):
            load = threads(label, by, connect, insert, clients=THREADS, seconds=self.seconds)
            self.table.add(load)
        self.tasks(f"insert, {TASKS} tasks", insert, TASKS)

    def reads(self) -> None:
        """Measure reads by primary key at each consistency level."""
        alone_there = run_single_client("", "sqlite3", self.local, select_local, self.seconds)
        many_there = threads(
            "", "sqlite3", self.local, select_local, clients=THREADS, seconds=self.seconds
        )
        for level in LEVELS:
            alone_there.label = label = f"{level} read, 1 client"
            self.table.add(Measured(**asdict(alone_there)))
            self.table.add(
                run_single_client(label, "sync", self.connect, select(level), self.seconds)
            )
            self.tasks(label, select_async(level), 1)
            many_there.label = label = f"{level} read, {THREADS} threads"
            self.table.add(Measured(**asdict(many_there)))
            load = threads(
                label, "sync", self.connect, select(level), clients=THREADS, seconds=self.seconds
            )
            self.table.add(load)
            self.tasks(f"{level} read, {TASKS} tasks", select_async(level), TASKS)

    def batches(self) -> None:
        """Measure `executemany`, in autocommit mode and in a transaction."""
        for label, inside in (("executemany", False), ("executemany in a transaction", True)):
            for by, connect in (("sqlite3", self.local), ("sync", self.connect)):
                connection = connect()
                with rows_measured(label, by, MANY_ROWS) as measured:
                    if inside or by == "sqlite3":
                        connection.execute("BEGIN")
                    connection.executemany(MANY, many_rows(MANY_ROWS))
                    if inside or by == "sqlite3":
                        connection.execute("COMMIT")
                connection.close()
                self.table.add(measured)
            asyncio.run(self._batch_async(label, inside=inside))

    async def _batch_async(self, label: str, *, inside: bool) -> None:
        connection = await self.connect_async()
        with rows_measured(label, "async", MANY_ROWS) as measured:
            if inside:
                await connection.execute("BEGIN")
            await connection.executemany(MANY, many_rows(MANY_ROWS))
            if inside:
                await connection.execute("COMMIT")
        await connection.close()
        self.table.add(measured)

    def fetches(self) -> None:
        """Measure the time and memory needed to iterate over a large result."""
        sql, label = NUMBERS.format(rows=self.rows), f"fetch {self.rows:,} rows of 4"
        for by, connect in (("sqlite3", self.local), ("sync", self.connect)):
            connection, memory = connect(), Memory()
            with rows_measured(label, by, self.rows) as measured:
                for _ in connection.execute(sql):
                    memory.look()
            connection.close()
            self._fetched(measured, memory)
        asyncio.run(self._fetch_async(sql, label))

    async def _fetch_async(self, sql: str, label: str) -> None:
        connection, memory = await self.connect_async(), Memory()
        with rows_measured(label, "async", self.rows) as measured:
            async for _ in await connection.execute(sql):
                memory.look()
        await connection.close()
        self._fetched(measured, memory)

    def _fetched(self, measured: Measured, memory: Memory) -> None:
        measured.memory_mb = memory.grown_mb
        self.table.add(measured)
        assert memory.grown_mb < MAX_MEMORY_MB, "reading a result must use constant memory"


def main() -> None:
    """Run the benchmarks and write the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--only", nargs="*", choices=("writes", "reads", "batches", "fetches"))
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args()
    with Nodes(options.nodes) as nodes:
        table = Table()
        bench = Bench(nodes, table, options)
        for name in options.only or ("writes", "reads", "batches", "fetches"):
            getattr(bench, name)()
    if options.json:
        found = [asdict(measured) for measured in table.results]
        options.json.write_text(json.dumps(found, indent=2) + "\n")


if __name__ == "__main__":
    main()
