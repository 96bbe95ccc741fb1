"""etcd, with aetcd. A record is one key, whose value contains all fields.

aetcd has only an asyncio API. Blocking clients call its generated gRPC stubs directly, which avoids
the cost of an event loop.
"""

import json
import random
import urllib.request
from collections.abc import Sequence
from importlib.metadata import version

import aetcd
import grpc
from aetcd import rpc

from benchmarks import results
from benchmarks.systems import base
from benchmarks.systems.base import HOST, Endpoint, Rows, System, Table

FLAGS = ["--max-txn-ops=1000", "--quota-backend-bytes=8589934592"]


class Cluster(base.Cluster):
    @classmethod
    def describe(cls) -> tuple[str, str]:
        release = base.output_of("etcd", "--version").split()[2]
        return f"etcd {release}", f"3 voters, `{' '.join(FLAGS)}`"

    def command(self, node: int) -> list[str]:
        client = f"http://{HOST}:{self.ports[node]}"
        peers = [f"http://{HOST}:{port}" for port in self.peer_ports]
        return [
            "etcd", f"--name=node{node}", f"--data-dir={self.data(node)}", *FLAGS,
            f"--listen-client-urls={client}", f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peers[node]}", f"--initial-advertise-peer-urls={peers[node]}",
            f"--initial-cluster={','.join(f'node{n}={url}' for n, url in enumerate(peers))}",
        ]  # fmt: skip

    def find_leader(self) -> int | None:
        leader = None
        for port in self.ports:
            url = f"http://{HOST}:{port}/v3/maintenance/status"
            with urllib.request.urlopen(url, data=b"{}", timeout=5) as response:
                status = json.load(response)
            if status["leader"] == status["header"]["member_id"]:
                leader = port
        return leader


def _key(table: str, key: int) -> bytes:
    return f"{table}/{key:019}".encode()


def _value(fields: Sequence[str]) -> bytes:
    return ",".join(fields).encode()


class Client(base.Client):
    library = f"aetcd {version('aetcd')} stubs on grpcio {version('grpcio')}"

    def __init__(self, endpoint: Endpoint) -> None:
        self._timeout = endpoint.timeout
        self._channel = grpc.insecure_channel(f"{HOST}:{endpoint.ports[0]}")
        self._stub = rpc.KVStub(self._channel)

    def close(self) -> None:
        self._channel.close()

    def create(self, table: Table) -> None:
        """Do nothing, because etcd has no schema."""

    def count(self, table: str) -> int:
        start, end = f"{table}/".encode(), f"{table}/~".encode()
        request = rpc.RangeRequest(key=start, range_end=end, count_only=True)
        return self._stub.Range(request, self._timeout).count

    def load(self, table: str, rows: Rows) -> None:
        puts = (rpc.PutRequest(key=_key(table, row[0]), value=_value(row[1:])) for row in rows)
        request = rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])
        self._stub.Txn(request, self._timeout)

    def insert(self, table: Table, values: Sequence[str]) -> None:
        self.update(table, random.getrandbits(63), values)

    def read(self, table: Table, key: int) -> object:
        return self._stub.Range(rpc.RangeRequest(key=_key(table.name, key)), self._timeout).kvs[0]

    def update(self, table: Table, key: int, values: Sequence[str]) -> None:
        request = rpc.PutRequest(key=_key(table.name, key), value=_value(values))
        self._stub.Put(request, self._timeout)


class AsyncClient(base.AsyncClient):
    library = f"aetcd {version('aetcd')}"

    async def open(self, endpoint: Endpoint) -> None:
        self._client = aetcd.Client(HOST, endpoint.ports[0])
        await self._client.connect()

    async def close(self) -> None:
        await self._client.close()

    async def insert(self, table: Table, values: Sequence[str]) -> None:
        await self.update(table, random.getrandbits(63), values)

    async def read(self, table: Table, key: int) -> object:
        return (await self._client.get(_key(table.name, key))).value

    async def update(self, table: Table, key: int, values: Sequence[str]) -> None:
        await self._client.put(_key(table.name, key), _value(values))


SYSTEMS = [System(results.ETCD, Cluster, Client, AsyncClient)]
