"""Tests for connecting to a host name that has several addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import raftsql_driver
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.network import dial


@pytest.fixture
def full() -> Iterator[socket.socket]:
    """A listener that neither accepts nor refuses connections, because its backlog is full."""
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(listener.getsockname())
        yield listener


@pytest.fixture
def reachable(full: socket.socket, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    """Give the host "name" two addresses, and yield the second one, which is reachable."""
    with socket.create_server(("127.0.0.1", 0)) as working:
        resolve = socket.getaddrinfo

        def getaddrinfo(host: Any, *arguments: Any, **options: Any) -> Any:
            if host != "name":
                return resolve(host, *arguments, **options)
            kind = (socket.AF_INET, socket.SOCK_STREAM, 6, "")
            return [(*kind, listener.getsockname()) for listener in (full, working)]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(dial, "CONNECT_SECONDS", 1.0)
        yield working.getsockname()


def test_connect_skips_an_unresponsive_address(reachable: tuple[str, int]) -> None:
    with dial.connect("name", 1) as opened:
        assert opened.getpeername() == reachable


def test_connect_protocol_skips_an_unresponsive_address(reachable: tuple[str, int]) -> None:
    peers = []

    class Recorder(asyncio.Protocol):
        def connection_made(self, transport: Any) -> None:
            peers.append(transport.get_extra_info("peername"))
            transport.abort()

    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # Uses getaddrinfo.
        runner.run(dial.connect_protocol(Recorder, "name", 1, None))
    assert peers == [reachable]


async def test_drivers_give_up_a_vanished_host_early_if_there_are_other_nodes(
    full: socket.socket, unused_tcp_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dial, "FAILOVER_SECONDS", 0.05)
    url = f"raftsql://127.0.0.1:{full.getsockname()[1]},127.0.0.1:{unused_tcp_port}"
    with pytest.raises(raftsql_driver.Unavailable, match="the host does not respond"):
        raftsql_driver.connect(url)
    with pytest.raises(raftsql_driver.Unavailable, match="the host does not respond"):
        await AsyncConnection.connect(url)
