"""Tests for connecting to a host name that has several addresses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftsql_driver.network import dial


@pytest.fixture
def reachable(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, int]]:
    """Give the host "name" two addresses, and yield the second address, which is reachable.

    The first address neither accepts nor refuses connections, because its backlog is full.
    """
    with ExitStack() as stack:
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        working = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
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
