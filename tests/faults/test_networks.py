"""Tests that both kinds of network inject faults correctly and clean up afterward."""

import asyncio
import json
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import pytest

from tests.faults.namespaces import Namespaces, run
from tests.faults.network import LINKS_VARIABLE
from tests.faults.proxies import Proxies
from tests.support.waiting import wait_until

TIMEOUT_S = 10.0
NO_RESPONSE_S = 0.4
"""Time without a response after which a link is considered cut."""


@pytest.fixture
def proxies() -> Iterator[Proxies]:
    created = Proxies()
    yield created
    created.close()


class Echo:
    """A connection from node 1 to an echo server on node 2."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self.received: list[bytes] = []

    def send(self, text: bytes) -> None:
        self._writer.write(text)

    async def receive(self, seconds: float = TIMEOUT_S) -> bytes:
        async with asyncio.timeout(seconds):
            return await self._reader.read(100)


@asynccontextmanager
async def echo(network: Proxies) -> AsyncIterator[Echo]:
    received: list[bytes] = []
    serving: list[asyncio.StreamWriter] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        serving.append(writer)
        while data := await reader.read(100):
            received.append(data)
            writer.write(data)

    port = int(network.address(2).rpartition(":")[2])
    server = await asyncio.start_server(serve, "127.0.0.1", port)
    proxy_addresses = json.loads(network.environment(1)[LINKS_VARIABLE])
    proxy_port = int(proxy_addresses[network.address(2)].rpartition(":")[2])
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy_port)
    created = Echo(reader, writer)
    created.received = received
    try:
        yield created
    finally:
        for stream in (writer, *serving):
            stream.transport.abort()
            with suppress(OSError):
                await stream.wait_closed()
        server.close()
        await server.wait_closed()


async def test_proxy_forwards_data_without_faults(proxies: Proxies) -> None:
    async with echo(proxies) as client:
        client.send(b"one")
        assert await client.receive() == b"one"


@pytest.mark.parametrize(("link", "arrives"), [((1, 2), False), ((2, 1), True)])
async def test_proxy_cuts_one_direction_and_delivers_after_healing(
    proxies: Proxies, link: tuple[int, int], arrives: bool
) -> None:
    async with echo(proxies) as client:
        client.send(b"one")
        assert await client.receive() == b"one"
        proxies.cut({link})
        client.send(b"two")
        with pytest.raises(TimeoutError):
            await client.receive(NO_RESPONSE_S)
        assert (client.received[-1] == b"two") is arrives
        proxies.cut(set())
        assert await client.receive() == b"two"


async def test_proxy_delays_link(proxies: Proxies) -> None:
    async with echo(proxies) as client:
        proxies.delay({(1, 2)}, 0.2)
        started_at = time.monotonic()
        client.send(b"one")
        assert await client.receive() == b"one"
        assert time.monotonic() - started_at >= 0.2


@pytest.fixture
def namespaces() -> Iterator[Namespaces]:
    try:
        created = Namespaces()
    except (OSError, subprocess.TimeoutExpired) as error:
        pytest.skip(f"cannot create network namespaces: {error}")
    try:
        created.address(2)
        yield created
    finally:
        created.close()


PING = """
import socket, sys, time
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.settimeout(float(sys.argv[2]))
began = time.monotonic()
sock.sendto(b"one", (sys.argv[1], 5000))
try:
    sock.recv(10)
    print(time.monotonic() - began)
except TimeoutError:
    print("timeout")
"""
ECHO = """
import socket, sys
sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
sock.bind(("0.0.0.0", 5000))
print("ready", flush=True)
while True:
    data, address = sock.recvfrom(10)
    print("received", flush=True)
    sock.sendto(data, address)
"""


@pytest.fixture
def listener(namespaces: Namespaces) -> Iterator[Any]:
    command = namespaces.wrap(2, [sys.executable, "-c", ECHO])
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "ready\n"
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


def ping(namespaces: Namespaces, timeout: float = TIMEOUT_S) -> str:
    host = namespaces.address(2).rpartition(":")[0]
    command = [sys.executable, "-c", PING, host, str(timeout)]
    return run(*namespaces.wrap(1, command)).strip()


@pytest.mark.e2e
def test_namespaces_drop_packets_on_cut_link(namespaces: Namespaces, listener: Any) -> None:
    assert ping(namespaces) != "timeout"
    assert listener.stdout.readline() == "received\n"
    namespaces.cut({(1, 2)})
    assert ping(namespaces, NO_RESPONSE_S) == "timeout"
    namespaces.cut({(2, 1)})
    assert ping(namespaces, NO_RESPONSE_S) == "timeout"
    assert listener.stdout.readline() == "received\n", "only the response should be dropped"
    namespaces.cut(set())
    assert ping(namespaces) != "timeout"


@pytest.mark.e2e
def test_namespaces_delay_link(namespaces: Namespaces, listener: Any) -> None:
    namespaces.delay({(1, 2), (2, 1)}, 0.1)
    assert float(ping(namespaces)) >= 0.15
    namespaces.delay(set(), 0.0)
    assert ping(namespaces) != "timeout"


@pytest.mark.e2e
def test_namespaces_can_drop_all_packets(namespaces: Namespaces, listener: Any) -> None:
    namespaces.lose(100)
    assert ping(namespaces, NO_RESPONSE_S) == "timeout"
    namespaces.lose(0)
    assert ping(namespaces) != "timeout"


@pytest.mark.e2e
def test_close_removes_namespaces_and_interface(namespaces: Namespaces) -> None:
    namespace = namespaces.wrap(1, [])[3]
    assert namespace in run("ip", "netns")
    namespaces.close()
    assert namespace not in run("ip", "netns")
    assert namespace.rpartition("n")[0] not in run("ip", "link")


def test_closing_the_proxies_closes_a_connection_that_waits_for_a_cut_link() -> None:
    network = Proxies()
    network.cut({(1, 2)})
    proxy = json.loads(network.environment(1)[LINKS_VARIABLE])[network.address(2)]
    with socket.create_connection(("127.0.0.1", int(proxy.rpartition(":")[2])), 10) as client:
        wait_until(lambda: network._tasks, "the proxy to accept the connection")
        network.stop()
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
