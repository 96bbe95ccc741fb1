"""How calls end from outside: by their caller, by their time, and with their server."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import grpc
import grpc.aio
import pytest

from raftsql_wire import http2
from raftsql_wire.http2 import ErrorCode, Setting, Unpacker
from raftsql_wire.server import Server
from tests.wire.callers import OnAsyncio, caller, read_all
from tests.wire.raw import GREETING, call, raw
from tests.wire.strict import framed
from tests.wire.talking import LIMITS, STEADY, Talk, channel_to, ours

CLIENTS = pytest.mark.parametrize("client", ["ours", "aio"])


async def connected(client: str, port: int) -> Any:
    found = caller(client, port)
    assert isinstance(found, OnAsyncio)
    await found.channel.channel_ready()
    return found.channel


@CLIENTS
async def test_a_service_learns_that_its_caller_has_cancelled(talk: Talk, client: str) -> None:
    async with ours(talk) as port:
        channel = await connected(client, port)
        call = channel.unary_stream("/Talk/endless")(b"x")
        assert await call.read() == b"x"
        call.cancel()
        await talk.ended.wait()
        await channel.close()


@CLIENTS
async def test_a_service_is_stopped_at_its_deadline(talk: Talk, client: str) -> None:
    async with ours(talk) as port:
        channel = await connected(client, port)
        call = channel.unary_stream("/Talk/endless")(b"x", timeout=0.1)
        assert await call.read() == b"x"
        with pytest.raises(grpc.RpcError) as late:
            await call.read()
        assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
        await talk.ended.wait()
        await channel.close()


async def test_a_deadline_holds_where_the_caller_forgets_it(talk: Talk) -> None:
    """The server says so by itself."""
    block = http2.frame(http2.HEADERS, http2.END_HEADERS, 1, _head_with("grpc-timeout", "50m"))
    async with ours(talk) as port, raw(port, GREETING, block) as peer:
        _, ended = await peer.until(http2.HEADERS)
        assert dict(Unpacker().fields(ended))["grpc-status"] == "4"


def _head_with(name: str, value: str) -> bytes:
    path, kind = (":path", "/Talk/endless"), ("content-type", "application/grpc")
    return http2.packed([(":method", "POST"), path, kind, (name, value)])


async def test_a_call_without_its_request_is_refused(talk: Talk) -> None:
    asked = GREETING + call(1, "same", http2.END_STREAM)
    async with ours(talk) as port, raw(port, asked) as peer:
        _, ended = await peer.until(http2.HEADERS)
        assert dict(Unpacker().fields(ended))["grpc-status"] == "3"


async def offered(talk: Talk) -> tuple[Server, int]:
    server = Server(limits=LIMITS, keepalive=STEADY)
    server.add_generic_rpc_handlers((talk.handlers(),))
    port = server.listen("127.0.0.1", 0)
    await server.start()
    return server, port


@CLIENTS
async def test_a_server_that_stops_lets_calls_end(talk: Talk, client: str) -> None:
    server, port = await offered(talk)
    channel = await connected(client, port)
    asked = asyncio.ensure_future(_asked(channel, "patient"))
    await talk.begun.wait()
    stopping = asyncio.create_task(server.stop(20))
    with pytest.raises(grpc.RpcError) as refused:
        await _asked_for_ever(channel)
    assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
    talk.go_on.set()
    assert await asked == b"patient"
    await stopping
    await channel.close()


@CLIENTS
async def test_a_server_that_stops_cancels_what_does_not_end(talk: Talk, client: str) -> None:
    server, port = await offered(talk)
    channel = await connected(client, port)
    call = channel.unary_stream("/Talk/endless")(b"x")
    assert await call.read() == b"x"
    await talk.begun.wait()
    await server.stop(0.05)
    assert talk.ended.is_set(), "the service had its last word"
    with pytest.raises(grpc.RpcError) as ended:
        await call.read()
    assert ended.value.code() is grpc.StatusCode.UNAVAILABLE
    await channel.close()


async def _asked_for_ever(channel: Any) -> None:
    while True:
        await _asked(channel, "same")


async def _asked(channel: Any, method: str) -> Any:
    return await channel.unary_unary(f"/Talk/{method}")(method.encode())


async def test_a_server_may_stop_that_never_started(talk: Talk) -> None:
    running, port = await offered(talk)
    server = Server(limits=LIMITS, keepalive=STEADY)
    with pytest.raises(OSError, match="in use"):
        server.listen("127.0.0.1", port)
    await running.stop(None)
    assert server.listen("127.0.0.1", port) == port
    await server.stop(None)


async def test_a_read_that_is_given_up_loses_no_message(talk: Talk) -> None:
    async with ours(talk) as port, channel_to(port) as channel:
        call = channel.stream_stream("/Talk/each")()
        said = [str(number).encode() for number in range(300)]
        found = []
        for message in said:
            await call.write(message)
            with suppress(TimeoutError):
                async with asyncio.timeout(0):
                    found.append(await call.read())
        await call.done_writing()
        assert found + await read_all(call) == said


async def test_a_write_that_has_not_begun_can_be_given_up(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other side has no room at all: nothing of the message has left, and the call goes on."""
    given_up = asyncio.Event()

    async def serve(_: object, context: Any) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await context.write(b"given up")
        given_up.set()
        await context.write(b"said")

    monkeypatch.setattr(talk, "first_only", serve)
    shut = http2.PREFACE + http2.settings({Setting.INITIAL_WINDOW_SIZE: 0})
    async with ours(talk) as port, raw(port, shut, call(1, "first_only")) as peer:
        await given_up.wait()
        await peer.send(http2.window_update(1, 1_000))
        assert (await peer.until(http2.DATA))[1] == framed(b"said")


async def test_a_write_that_is_given_up_half_way_ends_the_call(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended = asyncio.Event()

    async def serve(_: object, context: Any) -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01):
                await context.write(b"x" * 100_000)
        with pytest.raises(asyncio.InvalidStateError):
            await context.write(b"more")
        ended.set()

    monkeypatch.setattr(talk, "first_only", serve)
    async with ours(talk) as port, raw(port, GREETING, call(1, "first_only")) as peer:
        _, reason = await peer.until(http2.RST_STREAM)
        assert http2.number_in(reason) == ErrorCode.CANCEL
        await ended.wait()


@CLIENTS
async def test_a_long_refusal_is_cut_so_that_it_can_be_heard(talk: Talk, client: str) -> None:
    """grpcio drops trailers of more than some 8 KiB, and tells of their size instead."""
    async with ours(talk) as port:
        channel = await connected(client, port)
        with pytest.raises(grpc.RpcError) as refused:
            await channel.unary_unary("/Talk/refuse")(b"why: " + "ß".encode() * 20_000)
        assert refused.value.code() is grpc.StatusCode.DATA_LOSS
        assert str(refused.value.details()).startswith("why: ßßß")
        await channel.close()


async def test_a_port_is_taken_before_its_server_has_started() -> None:
    first, second = (Server(limits=LIMITS, keepalive=STEADY) for _ in range(2))
    port = first.listen("127.0.0.1", 0)
    with pytest.raises(OSError, match="in use"):
        second.listen("127.0.0.1", port)
    await first.stop(None)
