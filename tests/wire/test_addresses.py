"""A name with several addresses is reached by the one that answers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raftsql.net import dialer
from raftsql.net.dialer import Probe, probe
from raftsql_wire import dial
from tests.wire.talking import Talk, channel_to, ours


@pytest.fixture
def deaf() -> Iterator[str]:
    """An address of this machine that takes no connection, and refuses none: its queue is full."""
    with ExitStack() as stack:
        place = "127.0.0.77"
        full = stack.enter_context(socket.socket())
        full.bind((place, 0))
        full.listen(0)
        for _ in range(3):
            waits = stack.enter_context(socket.socket())
            waits.setblocking(False)
            waits.connect_ex(full.getsockname())
        yield f"{place}:{full.getsockname()[1]}"


@pytest.mark.long
def test_one_that_is_deaf_does_not_hide_the_next(
    deaf: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dial, "CONNECT_SECONDS", 1.0)
    monkeypatch.setattr(dialer, "CONNECT_SECONDS", 0.5)
    silent, _, port = deaf.rpartition(":")

    async def both(name: str, number: int, **_: Any) -> list[Any]:
        kind = (socket.AF_INET, socket.SOCK_STREAM, 6, "")
        return [(*kind, (silent, int(port))), (*kind, ("127.0.0.1", number))]

    async def call() -> None:
        asyncio.get_running_loop().getaddrinfo = both  # type: ignore[method-assign]
        async with ours(Talk()) as number, channel_to(number) as talking:
            talking.place = ("name", number)
            assert await talking.unary_unary("/Talk/same")(b"x") == b"x"
            assert await probe(f"name:{number}") is Probe.OPEN

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(call())
