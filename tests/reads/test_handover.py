"""The driver's queries move to a read stream where that is possible, and work where it isn't."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import pytest
import uvloop

import raftsql
from raftsql_driver.network import protocol
from tests.reads.clients import (
    Connect,
    leader_of,
    many_pages,
    port_of,
    trusting,
    unique_name,
    value,
)
from tests.reads.read_streams import streams_used, wait_for_read_stream
from tests.support import nodes
from tests.support.proxies import MAX_READ_BYTES, Balancer
from tests.support.secure_cluster import Secured
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = pytest.mark.e2e


class AsyncClient:
    """Runs an asyncio connection from blocking code."""

    def __init__(self, url: str, runner: asyncio.Runner) -> None:
        async def connect() -> Any:
            return await raftsql.connect_async(url, autocommit=True, timeout=30)

        self._run = runner.run
        self._connection = self._run(connect())
        self._cluster = self._connection._cluster

    def execute(self, sql: str) -> AsyncClient:
        async def execute() -> Any:
            return await (await self._connection.execute(sql)).fetchall()

        self._rows = self._run(execute())
        return self

    def fetchall(self) -> Any:
        return self._rows

    def close(self) -> None:
        self._run(self._connection.close())


@pytest.fixture(params=["blocking", "asyncio", "uvloop"])
def connect_driver(request: pytest.FixtureRequest, connect_new: Connect) -> Iterator[Connect]:
    if request.param == "blocking":
        yield connect_new
        return
    clients: list[AsyncClient] = []
    factory = uvloop.new_event_loop if request.param == "uvloop" else asyncio.new_event_loop

    def connect(url: str) -> AsyncClient:
        clients.append(AsyncClient(url, runner))
        return clients[-1]

    with asyncio.Runner(loop_factory=factory) as runner:
        yield connect
        for client in clients:
            client.close()


@pytest.fixture(scope="module")
def single_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Secured]]:
    """A node with TLS and one without. Both also have the database `shop`."""
    clusters = {
        name: Secured(tmp_path_factory.mktemp(name), tls=name == "tls") for name in ("tls", "plain")
    }
    try:
        for cluster in clusters.values():
            url = cluster.start().with_users().nodes[0].url
            created = nodes.raftsql("database", "create", "shop", "--url", url)
            assert created.returncode == 0, created.stderr
        yield clusters
    finally:
        for cluster in clusters.values():
            cluster.stop()


@pytest.mark.parametrize("database", ["main", "shop"])
@pytest.mark.parametrize("transport", ["tls", "plain"])
def test_queries_bypass_the_main_stream(
    single_nodes: dict[str, Secured], connect_driver: Connect, transport: str, database: str
) -> None:
    node = single_nodes[transport].nodes[0]
    client = connect_driver(node.url.replace(f"{node.address}/", f"{node.address}/{database}"))
    table = unique_name()
    client.execute(f"CREATE TABLE {table} AS SELECT 1 AS n")
    wait_for_read_stream(client)

    with streams_used(client) as kinds:
        assert value(client, f"SELECT n FROM {table}") == 1
        assert value(client, "SELECT zeroblob(3000000)") == bytes(3_000_000)
        assert len(client.execute(many_pages(table)).fetchall()) == 100
        client.execute("BEGIN")
        assert value(client, f"SELECT n FROM {table}") == 1
        assert value(client, f"SELECT n + 1 FROM {table}") == 2
    assert kinds == {"read"}

    client.execute(f"UPDATE {table} SET n = 2")
    client.execute("COMMIT")
    with streams_used(client) as kinds:
        assert value(client, f"SELECT n FROM {table}") == 2
    assert kinds == {"read"}


def test_bookmark_of_a_snapshot_ignores_later_writes(
    secured: Secured, root: Any, connect: Connect
) -> None:
    client = connect(leader_of(secured).url, autocommit=False)
    assert value(client, "SELECT n FROM counter") == 0
    bookmark = client.bookmark
    root.execute("UPDATE counter SET n = 1")
    assert value(client, "SELECT n FROM counter") == 0
    assert client.bookmark == bookmark


def url_through(proxy: Balancer, secured: Secured) -> str:
    """Return a URL whose reads stay at the proxy, instead of going straight to the leader."""
    return secured.url(int(proxy.address.rpartition(":")[2]), "root") + "&consistency=session"


def test_read_stream_finds_its_node_behind_a_round_robin_balancer(
    secured: Secured, root: Any, connect_driver: Connect
) -> None:
    with Balancer([port_of(node) for node in secured.nodes]) as balancer:
        client = connect_driver(url_through(balancer, secured))
        wait_for_read_stream(client)
        ((address, stream),) = client._cluster.read_streams.items()
        assert stream.dialed == balancer.address
        assert stream.welcome.node == client._cluster.streams[address].welcome.node
        client.execute("UPDATE counter SET n = 1")
        assert value(client, "SELECT n FROM counter") == 1


class ReencryptingProxy(Balancer):
    """Ends the client's TLS session, with a certificate that is valid for the node."""

    def __init__(self, secured: Secured) -> None:
        super().__init__([secured.port])
        self.url = url_through(self, secured)
        self.handovers = 0
        self._to_node = trusting(secured)
        self._to_client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self._to_client.load_cert_chain(*secured.clients.sign("proxy"))

    def _forward(self, source: socket.socket, target: socket.socket, is_node: bool) -> None:
        if is_node:
            return  # One thread serves both directions, because a TLS socket isn't thread-safe.
        with (
            suppress(OSError),
            self._to_client.wrap_socket(source.dup(), server_side=True) as client,
            self._to_node.wrap_socket(target.dup(), server_hostname="127.0.0.1") as node,
        ):
            self._copy(client, node)
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _copy(self, client: ssl.SSLSocket, node: ssl.SSLSocket) -> None:
        while True:
            for source in select.select([client, node], [], [])[0]:
                source.setblocking(False)
                try:
                    data = source.recv(MAX_READ_BYTES)
                except ssl.SSLWantReadError:
                    continue
                finally:
                    source.setblocking(True)
                if not data:
                    return
                is_handover = b"BEGIN CERTIFICATE" in data
                self.handovers += is_handover
                (node if source is client else client).sendall(data)
                if is_handover:
                    self._after_welcome(client)

    def _after_welcome(self, client: ssl.SSLSocket) -> None:
        """Handle a connection whose client has been told to start a new TLS session."""


class Impostor(ReencryptingProxy):
    """Answers the handshake that is meant for the reader."""

    def __init__(self, secured: Secured) -> None:
        super().__init__(secured)
        self.outcomes: list[bytes | OSError] = []

    def _after_welcome(self, client: ssl.SSLSocket) -> None:
        try:
            plain = socket.socket(fileno=client.detach())
            with self._to_client.wrap_socket(plain, server_side=True) as session:
                self.outcomes.append(session.recv(MAX_READ_BYTES))
        except OSError as error:
            self.outcomes.append(error)
        raise ConnectionAbortedError


def read_until(client: Any, condition: Callable[[], object]) -> int:
    """Run queries until `condition` holds, and return their number."""
    for number in range(1, 5_000):
        assert value(client, "SELECT price FROM prices") == 7
        if condition():
            return number
    raise AssertionError("the condition never held")


def test_queries_use_the_main_stream_behind_a_proxy_that_reencrypts(
    single_nodes: dict[str, Secured], connect_driver: Connect
) -> None:
    with ReencryptingProxy(single_nodes["tls"]) as proxy:
        client = connect_driver(proxy.url)
        queries = read_until(client, lambda: proxy.handovers >= 5)
        assert queries >= 2**5 * protocol.QUERIES_BEFORE_HANDOVER - 2, "the attempts must back off"
        assert not client._cluster.read_streams


def test_client_sends_no_ticket_to_a_reader_with_another_certificate(
    single_nodes: dict[str, Secured], connect_driver: Connect
) -> None:
    with Impostor(single_nodes["tls"]) as proxy:
        client = connect_driver(proxy.url)
        read_until(client, lambda: proxy.outcomes)
        assert isinstance(proxy.outcomes[0], OSError)
        assert not client._cluster.read_streams


FORKING_PROGRAM = """
import os, sys, raftsql

def read_stream_port(connection):
    while not connection._cluster.read_streams or connection._cluster.is_inherited:
        assert connection.execute("SELECT ?", [os.getpid()]).fetchall() == [(os.getpid(),)]
    (stream,) = connection._cluster.read_streams.values()
    return stream._socket.getsockname()[1]

connection = raftsql.connect(sys.argv[1], autocommit=True)
port = read_stream_port(connection)
if child := os.fork():
    assert os.waitpid(child, 0)[1] == 0
    assert connection.execute("SELECT 1").fetchall() == [(1,)]
    assert read_stream_port(connection) == port
else:
    assert read_stream_port(connection) != port
    connection.close()
"""


def test_forked_child_opens_its_own_read_stream(secured: Secured) -> None:
    command = [sys.executable, "-c", FORKING_PROGRAM, leader_of(secured).url]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=WAIT_TIMEOUT_SECONDS, check=False
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
