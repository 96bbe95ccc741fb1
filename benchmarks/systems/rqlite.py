"""rqlite, with pyrqlite for blocking clients and aiohttp for asyncio.

A third, minimal client shows how much of rqlite's cost is due to pyrqlite.
"""

import json
import socket
import urllib.request
from collections.abc import Sequence
from importlib.metadata import version

import aiohttp
import msgspec
import pyrqlite.dbapi2

from benchmarks import results
from benchmarks.systems import base
from benchmarks.systems.base import HOST, Endpoint, Rows, System, Table


class Cluster(base.Cluster):
    @classmethod
    def describe(cls) -> tuple[str, str]:
        release = base.output_of("rqlited", "-version").split()[1].removeprefix("v")
        return f"rqlite {release}", "3 voters, `level=linearizable` for reads"

    def command(self, node: int) -> list[str]:
        return [
            "rqlited", f"-node-id={node}", f"-http-addr={HOST}:{self.ports[node]}",
            f"-raft-addr={HOST}:{self.peer_ports[node]}", f"-bootstrap-expect={len(self.ports)}",
            f"-join={','.join(f'{HOST}:{port}' for port in self.peer_ports)}", str(self.data(node)),
        ]  # fmt: skip

    def find_leader(self) -> int | None:
        for port in self.ports:
            urllib.request.urlopen(f"http://{HOST}:{port}/readyz", timeout=5).close()
        with urllib.request.urlopen(f"http://{HOST}:{self.ports[0]}/nodes", timeout=5) as response:
            nodes = json.load(response)
        return next((self.ports[int(node)] for node in nodes if nodes[node]["leader"]), None)


class Client(base.Client):
    library = f"pyrqlite {version('pyrqlite')}"

    def __init__(self, endpoint: Endpoint, level: str = "linearizable") -> None:
        self._level = level
        self._connection = pyrqlite.dbapi2.connect(
            host=HOST, port=endpoint.ports[0], timeout=endpoint.timeout
        )
        self._cursor = self._connection.cursor()

    def close(self) -> None:
        self._connection.close()

    def execute(self, sql: str, *values: object) -> Rows:
        return self._cursor.execute(sql, values, consistency=self._level).fetchall()

    def load(self, table: str, rows: Rows) -> None:
        self._cursor.executemany(base.insert_statement(table, rows), rows)

    # pyrqlite ignores an error that applies to a whole request, such as an unreachable leader.

    def insert(self, table: Table, values: Sequence[str]) -> None:
        if self._cursor.execute(table.insert, values).lastrowid is None:
            raise RuntimeError("rqlite did not insert the record")

    def update(self, table: Table, key: int, values: Sequence[str]) -> None:
        if self._cursor.execute(table.update, (*values, key)).rowcount != 1:
            raise RuntimeError("rqlite did not update the record")


def _path(sql: str) -> str:
    return "/db/query?level=linearizable" if sql.startswith("SELECT") else "/db/execute"


def _rows(body: bytes) -> Rows:
    (result,) = msgspec.json.decode(body)["results"]
    if "error" in result:
        raise RuntimeError(result["error"])
    return result.get("values", [])


class MinimalClient(base.Client):
    """A client that sends each request in one packet, and parses as little as possible."""

    library = "a socket and msgspec"

    def __init__(self, endpoint: Endpoint) -> None:
        self._socket = socket.create_connection((HOST, endpoint.ports[0]))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._reader = self._socket.makefile("rb")

    def close(self) -> None:
        self._reader.close()
        self._socket.close()

    def execute(self, sql: str, *values: object) -> Rows:
        body = msgspec.json.encode([[sql, *values]])
        self._socket.sendall(
            f"POST {_path(sql)} HTTP/1.1\r\nHost: {HOST}\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}\r\n\r\n".encode()
            + body
        )
        length = 0
        while line := self._reader.readline().strip():
            if line.startswith(b"Content-Length:"):
                length = int(line.partition(b":")[2])
        return _rows(self._reader.read(length))


class AsyncClient(base.AsyncClient):
    library = f"aiohttp {version('aiohttp')}"

    async def open(self, endpoint: Endpoint) -> None:
        self._session = aiohttp.ClientSession(
            f"http://{HOST}:{endpoint.ports[0]}",
            headers={"Content-Type": "application/json"},
            raise_for_status=True,
        )

    async def close(self) -> None:
        await self._session.close()

    async def execute(self, sql: str, *values: object) -> Rows:
        body = msgspec.json.encode([[sql, *values]])
        async with self._session.post(_path(sql), data=body) as response:
            return _rows(await response.read())


SYSTEMS = [
    System(results.RQLITE, Cluster, Client, AsyncClient),
    System(results.RQLITE_WEAK, Cluster, Client, options={"level": "weak"}),
    System(results.RQLITE_RAW, Cluster, MinimalClient),
]
