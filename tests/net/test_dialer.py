"""Connections to other nodes that end at each step of the TLS handshake."""

import asyncio
import socket
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest
import uvloop

from raftsql.net.dialer import Dialer
from tests.support.fake_nodes import DIALER


class Connection(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport


@pytest.mark.parametrize("is_canceled", [True, False], ids=["canceled", "closed by peer"])
@pytest.mark.parametrize("steps", range(1, 9))
def test_interrupted_handshake_logs_no_error(
    steps: int, is_canceled: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: list[dict[str, Any]] = []
    near, far = socket.socketpair()
    far.setblocking(False)
    context = DIALER.tls.server_context()
    peer = context.wrap_socket(far, server_side=True, do_handshake_on_connect=False)
    monkeypatch.setattr(Dialer, "_endpoint", AsyncMock(return_value={"sock": near}))

    async def connect() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        connecting = asyncio.create_task(DIALER.connect("127.0.0.1:4001", Connection))
        for _ in range(steps):
            await asyncio.sleep(0)
            with suppress(OSError):  # The handshake needs more data.
                peer.do_handshake()
        if is_canceled:
            connecting.cancel()
        else:
            peer.close()
        with suppress(asyncio.CancelledError, OSError):
            (await connecting).transport.abort()

    with near, peer:
        uvloop.run(connect())
    assert not errors
