"""Who does not keep to HTTP/2 loses its connection, and nobody else loses anything."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest
from hpack import Encoder

from raftsql_wire import connection, http2
from raftsql_wire.connection import ConnectionLimits
from raftsql_wire.http2 import ErrorCode, Unpacker
from raftsql_wire.server import Server
from tests.wire.raw import GREETING, call, head, message, raw
from tests.wire.talking import STEADY, Talk, channel_to, ours

KIB, MIB = 1 << 10, 1 << 20
DATA, HEADERS, CONTINUATION = http2.DATA, http2.HEADERS, http2.CONTINUATION
END = http2.END_HEADERS
HEAD = head("same")


@pytest.fixture
async def port(talk: Talk) -> AsyncIterator[int]:
    """A server that also has an honest client, whose call goes on whatever others do."""
    limits = ConnectionLimits(message_bytes_max=8 * MIB, streams_max=100)
    async with ours(talk, limits=limits) as port, channel_to(port) as honest:
        call = honest.stream_stream("/Talk/each")()
        await call.write(b"before")
        assert await call.read() == b"before"
        yield port
        await call.write(b"after")
        assert await call.read() == b"after"


@pytest.mark.parametrize("said", [b"GET / HTTP/1.1\r\n\r\n", b"\x16\x03\x01" + b"\0" * 99, b"PRX"])
async def test_who_does_not_speak_http2_is_not_heard(port: int, said: bytes) -> None:
    async with raw(port, said) as peer:
        assert await peer.goodbye() is None


@pytest.mark.parametrize("said", [b"", http2.PREFACE[:10], http2.PREFACE])
async def test_who_does_not_finish_the_greeting_is_cut_off(
    talk: Talk, said: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "PREFACE_SECONDS", 0.05)
    async with ours(talk) as port, raw(port, said) as peer:
        assert await peer.goodbye() is None


async def test_callers_do_not_take_the_last_files_that_the_process_may_open(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection.resource, "getrlimit", lambda _: (8, 8))
    async with raw(port, GREETING) as peer:
        assert await peer.goodbye() is None


def headers_of(size: int) -> bytes:
    """A block that unpacks to many more bytes than it has itself."""
    encoder = Encoder()
    block = encoder.encode([("x-bomb", "a" * 3000)])
    return block + encoder.encode([("x-bomb", "a" * 3000)]) * size


BROKEN = {
    "a frame longer than allowed": (b"\xff\xff\xff\0\0\0\0\0\x01", ErrorCode.FRAME_SIZE_ERROR),
    "data on the connection": (message(0, b"x"), ErrorCode.PROTOCOL_ERROR),
    "data on a stream that is not open": (message(7, b"x"), ErrorCode.PROTOCOL_ERROR),
    "data on an even stream": (call(5) + message(4, b"x"), ErrorCode.PROTOCOL_ERROR),
    "a call on stream 0": (call(0), ErrorCode.PROTOCOL_ERROR),
    "a call on an even stream": (call(2), ErrorCode.PROTOCOL_ERROR),
    "a call that begins twice": (call(1) + call(1), ErrorCode.PROTOCOL_ERROR),
    "a promise": (http2.frame(http2.PUSH_PROMISE, END, 1, HEAD), ErrorCode.PROTOCOL_ERROR),
    "headers that are interrupted": (
        http2.frame(HEADERS, 0, 1, HEAD) + message(1, b"x"), ErrorCode.PROTOCOL_ERROR,
    ),
    "headers that go on elsewhere": (
        http2.frame(HEADERS, 0, 1, HEAD) + http2.frame(CONTINUATION, END, 3),
        ErrorCode.PROTOCOL_ERROR,
    ),
    "headers that go on without a beginning": (
        http2.frame(CONTINUATION, END, 1, HEAD), ErrorCode.PROTOCOL_ERROR,
    ),
    "headers without end": (
        http2.frame(HEADERS, 0, 1, HEAD) + http2.frame(CONTINUATION, 0, 1, b"\0" * 16_000) * 9,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "headers that go on by nothing": (
        http2.frame(HEADERS, 0, 1, HEAD) + http2.frame(CONTINUATION, 0, 1) * 100,
        ErrorCode.ENHANCE_YOUR_CALM,
    ),
    "a bomb of headers": (
        http2.frame(HEADERS, END, 1, headers_of(500)), ErrorCode.COMPRESSION_ERROR,
    ),
    "headers that mean nothing": (
        http2.frame(HEADERS, END, 1, b"\xff\xff\xff\xff\xff\xff"), ErrorCode.COMPRESSION_ERROR,
    ),
    "more padding than frame": (
        call(1) + http2.frame(DATA, http2.PADDED, 1, b"\xff123"), ErrorCode.PROTOCOL_ERROR,
    ),
    "padding without a length": (
        call(1) + http2.frame(DATA, http2.PADDED, 1), ErrorCode.PROTOCOL_ERROR,
    ),
    "headers that change their memory all the time": (
        http2.frame(HEADERS, END, 1, b"\x20" * 60_000 + HEAD), ErrorCode.COMPRESSION_ERROR,
    ),
    "no more room": (http2.window_update(0, 0), ErrorCode.PROTOCOL_ERROR),
    "no more room for a call": (
        call(1) + http2.window_update(1, 0), ErrorCode.PROTOCOL_ERROR,
    ),
    "more room than there is": (
        http2.window_update(0, http2.WINDOW_MAX), ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "more room for a call than there is": (
        call(1) + http2.window_update(1, http2.WINDOW_MAX), ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "windows larger than there are": (
        http2.settings({http2.Setting.INITIAL_WINDOW_SIZE: 1 << 31}), ErrorCode.FLOW_CONTROL_ERROR,
    ),
    "frames of no length": (
        http2.settings({http2.Setting.MAX_FRAME_SIZE: 0}), ErrorCode.PROTOCOL_ERROR,
    ),
    "settings of an odd length": (
        http2.frame(http2.SETTINGS, 0, 0, b"12345"), ErrorCode.FRAME_SIZE_ERROR,
    ),
    "a ping that is too long": (
        http2.frame(http2.PING, 0, 0, b"x" * 16_000), ErrorCode.FRAME_SIZE_ERROR,
    ),
    "a frame that is too short": (
        http2.frame(http2.WINDOW_UPDATE, 0, 0), ErrorCode.FRAME_SIZE_ERROR,
    ),
}  # fmt: skip


@pytest.mark.parametrize("broken", BROKEN)
async def test_a_violation_ends_the_connection_with_its_reason(port: int, broken: str) -> None:
    said, reason = BROKEN[broken]
    async with raw(port, GREETING, said) as peer:
        assert await peer.goodbye() is reason


async def test_numbers_do_not_go_backwards(port: int) -> None:
    """A lower number is that of a call that has ended: nothing is begun."""
    asked = call(9) + call(3) + message(3, b"x", 1) + message(9, b"y", 1)
    async with raw(port, GREETING, asked) as peer:
        _, content = await peer.until(DATA)
        assert content.endswith(b"y")


TOO_MUCH = (ErrorCode.FLOW_CONTROL_ERROR, None)
"""The reason is lost where the kernel answers what came after it."""


async def test_more_than_there_is_room_for_on_a_call(port: int) -> None:
    frames = [message(1, b"x" * 60_000)] * 80
    async with raw(port, GREETING, call(1, "patient"), *frames) as peer:
        assert await peer.goodbye() in TOO_MUCH


async def test_more_than_there_is_room_for_on_all_calls(port: int) -> None:
    """3 MiB on each of ten calls, of which none reads: no call has too much, the connection has."""
    async with raw(port, GREETING) as peer:
        for number in range(1, 21, 2):
            await peer.send(call(number, "patient"), *[message(number, b"x" * 60_000)] * 52)
        assert await peer.goodbye() in TOO_MUCH


async def status(port: int, *said: bytes) -> tuple[str, str]:
    """How a call ends that says this."""
    async with raw(port, GREETING, call(1), *said) as peer:
        _, block = await peer.until(HEADERS, 1)
        found = dict(Unpacker().fields(block))
        return found["grpc-status"], found["grpc-message"]


async def test_a_message_that_is_too_large_is_refused_by_its_length(port: int) -> None:
    code, details = await status(port, http2.frame(DATA, 0, 1, struct.pack(">BI", 0, 9 * MIB)))
    assert code == str(grpc.StatusCode.RESOURCE_EXHAUSTED.value[0])
    assert "at most 8388608" in details


async def test_a_compressed_message_is_refused(port: int) -> None:
    code, _ = await status(port, http2.frame(DATA, 0, 1, struct.pack(">BI", 1, 2) + b"ab"))
    assert code == str(grpc.StatusCode.UNIMPLEMENTED.value[0])


async def test_half_a_message_is_none(port: int) -> None:
    half = http2.frame(DATA, http2.END_STREAM, 1, struct.pack(">BI", 0, 9) + b"half")
    code, details = await status(port, half)
    assert code == str(grpc.StatusCode.INTERNAL.value[0])
    assert "not whole" in details


@pytest.mark.parametrize("method", ["number", "numbers"])
async def test_an_unreadable_message_is_refused_and_fills_no_log(
    method: str, caplog: pytest.LogCaptureFixture
) -> None:
    server = Server(limits=ConnectionLimits(message_bytes_max=MIB), keepalive=STEADY)
    server.add_generic_rpc_handlers((numbers(),))
    port = server.listen("127.0.0.1", 0)
    await server.start()
    try:
        async with raw(port, GREETING, call(1, method), message(1, b"no number")) as peer:
            _, block = await peer.until(HEADERS, 1)
            assert dict(Unpacker().fields(block))["grpc-status"] == "3"
    finally:
        await server.stop(None)
    assert not caplog.records


def numbers() -> Any:
    """A service that takes numbers, one or many."""

    async def number(request: int, context: Any) -> bytes:
        return str(request).encode()

    async def each(_: Any, context: Any) -> None:
        async for _ in context:
            pass

    methods: dict[str, Any] = {
        "number": grpc.unary_unary_rpc_method_handler(number, request_deserializer=int),
        "numbers": grpc.stream_stream_rpc_method_handler(each, request_deserializer=int),
    }
    return grpc.method_handlers_generic_handler("Talk", methods)


class Guarded:
    """Reads one message of a caller, and trusts it from then on."""

    async def each(self, _: Any, context: Any) -> None:
        first = await context.read()
        if first != b"password":
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "who are you?")
        context.trust()
        await context.stream.each(lambda message: context.write(str(len(message)).encode()))


@pytest.fixture
async def guarded() -> AsyncIterator[int]:
    """A server that authenticates its callers."""
    limits = ConnectionLimits(message_bytes_max=8 * MIB, streams_max=100)
    server = Server(limits=limits, keepalive=STEADY, authenticates=True)
    methods: dict[str, Any] = {"each": grpc.stream_stream_rpc_method_handler(Guarded().each)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Talk", methods),))
    port = server.listen("127.0.0.1", 0)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def test_a_stranger_gets_no_room_for_a_large_message(
    guarded: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """64 KiB of a message on all its calls, and a bounded time to finish it."""
    monkeypatch.setattr(connection, "UNFINISHED_SECONDS", 0.2)
    begun = struct.pack(">BI", 0, 8 * MIB)
    async with raw(guarded, GREETING, call(1, "each"), http2.frame(DATA, 0, 1, begun)) as peer:
        await peer.send(http2.frame(DATA, 0, 1, b"x" * 60_000))
        _, block = await peer.until(HEADERS, 1)
        assert dict(Unpacker().fields(block))["grpc-status"] == "4"
    async with raw(guarded, GREETING, call(1, "each"), call(3, "each")) as peer:
        await peer.send(http2.frame(DATA, 0, 1, begun + b"x" * 40_000))
        await peer.send(http2.frame(DATA, 0, 3, begun + b"x" * 40_000))
        assert await peer.goodbye() in TOO_MUCH


async def test_strangers_make_room_for_new_connections(
    guarded: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with raw(guarded, GREETING) as stranger:
        await stranger.until(http2.SETTINGS)
        monkeypatch.setattr(connection.resource, "getrlimit", lambda _: (8, 8))
        async with raw(guarded, GREETING, call(1, "each"), message(1, b"password")) as user:
            assert await stranger.goodbye() is None
            await user.send(message(1, b"123"))
            _, content = await user.until(DATA, 1)
            assert content.endswith(b"3")


async def test_a_caller_that_has_authenticated_sends_large_messages(guarded: int) -> None:
    async with channel_to(guarded) as channel:
        call_ = channel.stream_stream("/Talk/each")()
        await call_.write(b"password")
        for size in (10, 5 * MIB, 7 * MIB):
            await call_.write(b"x" * size)
            assert await call_.read() == str(size).encode()
