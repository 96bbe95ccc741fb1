"""dqlite, which `dqlite-demo` embeds, with dqlite-dbapi.

Clients use dqlite's own protocol, and not the demo's HTTP API. While another connection is writing,
the server answers SQLITE_BUSY, and the driver retries with SQLite's usual delays.
"""

import asyncio
import socket
from collections.abc import Callable
from importlib.metadata import version
from itertools import chain

import dqlitedbapi
from dqliteclient import ClusterClient

from benchmarks import results
from benchmarks.systems import base
from benchmarks.systems.base import HOST, Endpoint, Rows, System

MAX_PARAMETERS = 255


class Cluster(base.Cluster):
    """The peer ports are those of the demo's HTTP API, which opens when a node has joined."""

    @classmethod
    def describe(cls) -> tuple[str, str]:
        base.output_of("dqlite-demo", "--help")
        # The program reports no version, and the library reports that of an earlier release.
        package = base.output_of("dpkg-query", "--show", "--showformat=${Version}", "libdqlite0")
        return f"dqlite {package.partition('-')[0]}", "3 voters, in `dqlite-demo`"

    def command(self, node: int) -> list[str]:
        return [
            "dqlite-demo", f"--dir={self.data(node)}", f"--db={HOST}:{self.ports[node]}",
            f"--api={HOST}:{self.peer_ports[node]}",
            *([f"--join={HOST}:{self.ports[0]}"] if node else []),
        ]  # fmt: skip

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        """Wait until the node has joined, because each node chooses its role when it joins."""
        super().start_node(node, command)
        address = HOST, self.peer_ports[node]
        base.wait_for(lambda: socket.create_connection(address), f"node {node} to join").close()

    def find_leader(self) -> int | None:
        async def ask() -> int | None:
            cluster = ClusterClient.from_addresses([f"{HOST}:{port}" for port in self.ports])
            roles = [node.role.name for node in await cluster.cluster_info()]
            port = int((await cluster.find_leader()).rpartition(":")[2])
            return port if roles == ["VOTER"] * len(self.ports) else None

        return asyncio.run(ask())


class Client(base.Client):
    library = f"dqlite-dbapi {version('dqlite-dbapi')}"

    def __init__(self, endpoint: Endpoint) -> None:
        address, seconds = f"{HOST}:{endpoint.ports[0]}", endpoint.timeout
        self._connection = dqlitedbapi.connect(address, timeout=seconds, busy_timeout=seconds)
        self._cursor = self._connection.cursor()
        self.execute("SELECT 1")  # The driver connects on first use.

    def close(self) -> None:
        self._connection.close()

    def execute(self, sql: str, *values: object) -> Rows:
        self._cursor.execute(sql, values)
        return self._cursor.fetchall() if self._cursor.description else []

    def load(self, table: str, rows: Rows) -> None:
        """Use INSERTs of many rows, because `executemany` takes a round trip for each row."""
        size, placeholders = MAX_PARAMETERS // len(rows[0]), ", ".join("?" * len(rows[0]))

        def insert() -> None:
            for start in range(0, len(rows), size):
                batch = rows[start : start + size]
                values = ", ".join([f"({placeholders})"] * len(batch))
                self.execute(f"INSERT INTO {table} VALUES {values}", *chain(*batch))

        self.transaction(insert)

    def transaction(self, work: Callable[[], object]) -> None:
        self.execute("BEGIN IMMEDIATE")
        with self._connection:
            work()


SYSTEMS = [System(results.DQLITE, Cluster, Client)]
