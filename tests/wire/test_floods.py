"""Who asks without end and does not listen is cut off, before it has filled this side's memory."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Callable

import grpc
import pytest

from raftsql_wire import connection, http2
from raftsql_wire.connection import ConnectionLimits
from raftsql_wire.http2 import ErrorCode, Setting, Unpacker
from tests.wire.raw import GREETING, call, message, raw
from tests.wire.talking import Talk, channel_to, ours

KIB, MIB = 1 << 10, 1 << 20
PING = http2.frame(http2.PING, 0, 0, b"anybody?")
CHANGES = http2.settings({Setting.INITIAL_WINDOW_SIZE: 1}) + http2.settings({})


@pytest.fixture
async def port(talk: Talk) -> AsyncIterator[int]:
    """A server that answers an honest client after all that has happened."""
    limits = ConnectionLimits(MIB, streams_max=200, unfinished_bytes_max=20 * MIB)
    async with ours(talk, limits=limits) as port:
        yield port
        async with channel_to(port) as honest:
            assert await honest.unary_unary("/Talk/same")(b"x") == b"x"


async def test_pings_are_answered_to_who_listens(port: int) -> None:
    async with raw(port, GREETING, PING * 5_000) as peer:
        for _ in range(5_000):
            await peer.until(http2.PING)


def pings(_: int) -> bytes:
    return PING * 2_000


def refused_calls(since: int) -> bytes:
    """Calls to what is not there: each is answered by a sentence that names it."""
    numbers = range(since * 200 + 1, since * 200 + 201, 2)
    return b"".join(call(number, "nothing" * 400, http2.END_STREAM) for number in numbers)


async def ask_without_end(writer: asyncio.StreamWriter, asked: Callable[[int], bytes]) -> None:
    for round_ in range(2_000):
        writer.write(asked(round_))
        await writer.drain()


@pytest.mark.long
@pytest.mark.parametrize("asked", [pings, refused_calls])
async def test_who_asks_and_does_not_listen_is_cut_off(
    port: int, asked: Callable[[int], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    """What the kernel does not take is bounded here."""
    monkeypatch.setattr(connection, "UNSENT_BYTES_MAX", 100_000)
    with socket.socket() as deaf:
        deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
        deaf.connect(("127.0.0.1", port))
        _, writer = await asyncio.open_connection(sock=deaf)
        writer.transport.pause_reading()  # type: ignore[attr-defined]
        writer.write(GREETING)
        with pytest.raises((ConnectionError, RuntimeError)):
            await ask_without_end(writer, asked)
        writer.close()


async def test_settings_do_not_change_all_the_time(port: int) -> None:
    async with raw(port, GREETING, CHANGES * 2_000) as peer:
        assert await peer.goodbye() in (ErrorCode.ENHANCE_YOUR_CALM, None)


async def test_calls_are_not_begun_only_to_be_cancelled(port: int) -> None:
    begun = (
        call(number, "endless") + message(number, b"") + http2.reset(number, ErrorCode.CANCEL)
        for number in range(1, 10_001, 2)
    )
    async with raw(port, GREETING, *begun) as peer:
        assert await peer.goodbye() in (ErrorCode.ENHANCE_YOUR_CALM, None)


async def test_all_calls_may_be_cancelled_together(port: int) -> None:
    numbers = range(1, 401, 2)
    begun = (call(number, "endless") + message(number, b"") for number in numbers)
    ended = (http2.reset(number, ErrorCode.CANCEL) for number in numbers)
    async with raw(port, GREETING, *begun, *ended, call(999), message(999, b"x", 1)) as peer:
        await peer.until(http2.DATA, 999)


async def test_calls_beyond_the_bound_are_not_taken(port: int) -> None:
    begun = (call(number, "patient") + message(number, b"") for number in range(1, 405, 2))
    async with raw(port, GREETING, *begun) as peer:
        for number in (401, 403):
            _, reason = await peer.until(http2.RST_STREAM, number)
            assert http2.number_in(reason) == ErrorCode.REFUSED_STREAM


async def test_beginnings_of_large_messages_are_bounded_together(port: int) -> None:
    """Room is given back for a long message before it is complete; for a hundred it is not."""
    head = struct.pack(">BI", 0, MIB)
    part = b"x" * 60_000
    async with raw(port, GREETING) as peer:
        refused = asyncio.create_task(peer.until(http2.HEADERS))
        for number in range(1, 101, 2):
            await peer.send(call(number, "each"), http2.frame(http2.DATA, 0, number, head))
            await peer.send(*[http2.frame(http2.DATA, 0, number, part)] * 17)
            if refused.done():
                break
        _, block = await refused
        code = dict(Unpacker().fields(block))["grpc-status"]
        assert code == str(grpc.StatusCode.RESOURCE_EXHAUSTED.value[0])
