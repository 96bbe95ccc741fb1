"""What a caller is told when its server is gone, and how it goes on."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import ExitStack

import grpc
import pytest

from benchmarks.ports import free_port
from raftsql_wire import dial, http2
from tests.wire.raw import Raw, raw_server
from tests.wire.talking import Talk, channel_to, ours


def abort(peer: Raw) -> None:
    """Let the kernel reset the connection."""
    found = peer.writer.get_extra_info("socket")
    found.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    peer.writer.transport.abort()


async def test_nobody_listens() -> None:
    async with channel_to(free_port()) as channel:
        with pytest.raises(grpc.RpcError) as refused:
            await channel.unary_unary("/Talk/same")(b"")
        assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        assert "refused" in refused.value.details()
        with pytest.raises(grpc.RpcError, match="refused"):
            await channel.channel_ready()


async def test_the_name_is_unknown() -> None:
    async with channel_to(free_port()) as channel:
        channel.address = ("no-such-name.invalid", 1)
        with pytest.raises(grpc.RpcError) as unknown:
            await channel.unary_unary("/Talk/same")(b"")
        assert unknown.value.code() is grpc.StatusCode.UNAVAILABLE
        assert unknown.value.details()


async def test_a_connection_that_is_reset_ends_its_calls() -> None:
    async with raw_server() as (port, come), channel_to(port) as channel:
        large = asyncio.create_task(channel.unary_unary("/Talk/same")(b"x" * (8 << 20)))
        peer = await come.get()
        await peer.send(http2.settings({}))
        await peer.until(http2.DATA)
        listening = channel.stream_stream("/Talk/each")()
        abort(await come.get())
        abort(peer)
        for waits in (large, listening.read()):
            with pytest.raises(grpc.RpcError) as lost:
                await waits
            assert lost.value.code() is grpc.StatusCode.UNAVAILABLE
            assert lost.value.details()
        with pytest.raises(grpc.RpcError):
            await listening.write(b"too late")


async def test_the_next_call_opens_another_connection(talk: Talk) -> None:
    async with ours(talk) as port:
        channel = channel_to(port)
        assert await channel.unary_unary("/Talk/same")(b"1") == b"1"
    async with channel:
        with pytest.raises(grpc.RpcError) as lost:
            await channel.unary_unary("/Talk/same")(b"2")
        assert lost.value.code() is grpc.StatusCode.UNAVAILABLE
        async with raw_server() as (port, come):
            channel.address = ("127.0.0.1", port)
            asked = asyncio.create_task(channel.unary_unary("/Talk/same")(b"3"))
            peer = await come.get()
            await peer.until(http2.DATA)
            asked.cancel()


async def test_closing_a_channel_ends_its_calls(talk: Talk) -> None:
    async with ours(talk) as port:
        channel = channel_to(port)
        calls = [channel.unary_stream("/Talk/endless")(b"x") for _ in range(3)]
        assert [await call.read() for call in calls] == [b"x"] * 3
        waiting = [asyncio.create_task(call.read()) for call in calls]
        await channel.close()
        for read in waiting:
            with pytest.raises(grpc.RpcError, match="the channel was closed") as ended:
                await read
            assert ended.value.code() is grpc.StatusCode.CANCELLED
        await talk.ended.wait()
        with pytest.raises(grpc.RpcError, match="the channel was closed"):
            await channel.unary_unary("/Talk/same")(b"")


@pytest.mark.parametrize("turns", range(6))
async def test_a_call_that_is_cancelled_while_it_connects_leaves_nothing_behind(turns: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        async with channel_to(server.getsockname()[1]) as channel:
            call = channel.stream_stream("/Talk/each")()
            for _ in range(turns):
                await asyncio.sleep(0)
            call.cancel()
            await call.wait_closed()
            assert call._timer is None or call._timer.cancelled()


async def test_what_is_no_http2_is_called_so() -> None:
    async with raw_server() as (port, come), channel_to(port) as channel:
        asked = asyncio.create_task(channel.unary_unary("/Talk/same")(b""))
        peer = await come.get()
        await peer.send(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        with pytest.raises(grpc.RpcError, match="the server does not speak HTTP/2") as lost:
            await asked
        assert lost.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_connection_may_be_lost_before_its_first_call() -> None:
    """At whatever moment: the call ends."""

    async def refuse(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.abort()

    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    async with server, channel_to(server.sockets[0].getsockname()[1]) as channel:
        for _ in range(100):
            async with asyncio.timeout(20):
                with pytest.raises(grpc.RpcError) as lost:
                    await channel.unary_unary("/Talk/same")(b"")
            assert lost.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_place_that_swallows_everything_is_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its queue is full, so that the kernel answers no further connection."""
    monkeypatch.setattr(dial, "CONNECT_SECONDS", 0.2)
    with socket.socket() as deaf, ExitStack() as stack:
        deaf.bind(("127.0.0.1", 0))
        deaf.listen(0)
        for _ in range(3):
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(deaf.getsockname())
        async with channel_to(deaf.getsockname()[1]) as lost:
            with pytest.raises(grpc.aio.AioRpcError, match=r"no connection within 0\.2 s"):
                await lost.unary_unary("/Talk/same")(b"x")
