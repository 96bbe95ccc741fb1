"""Messages are handed on when they come, and sent when they are put, without a task between."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

from raftsql_wire.client import Call, Channel
from raftsql_wire.server import Server
from tests.wire.talking import LIMITS, STEADY

Take = Callable[[bytes], Awaitable[None] | None]


@asynccontextmanager
async def heard_by(serve: Callable[[Any, Any], Awaitable[None]]) -> AsyncIterator[Call]:
    """An open call to a service that is this function."""
    server = Server(limits=LIMITS, keepalive=STEADY)
    handlers = {"Listen": grpc.stream_stream_rpc_method_handler(serve)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("Ear", handlers),))
    port = server.listen("127.0.0.1", 0)
    await server.start()
    async with Channel("127.0.0.1", port, limits=LIMITS, keepalive=STEADY) as channel:
        yield channel.stream_stream("/Ear/Listen")()
    await server.stop(None)


async def test_each_message_is_taken_in_its_order_to_the_end() -> None:
    async def serve(_: object, context: Any) -> None:
        heard: list[bytes] = []
        await context.stream.each(heard.append)
        await context.write(b",".join(heard))

    async with heard_by(serve) as call:
        for number in range(300):
            await call.write(str(number).encode())
        await call.done_writing()
        assert await call.read() == b",".join(str(number).encode() for number in range(300))


async def test_the_next_message_waits_for_what_the_last_one_asks_for() -> None:
    go_on, heard = asyncio.Event(), asyncio.Queue[bytes]()

    async def serve(_: object, context: Any) -> None:
        def take(message: bytes) -> Awaitable[Any] | None:
            heard.put_nowait(message)
            return go_on.wait() if message == b"slow" else None

        await context.stream.each(take)

    async with heard_by(serve) as call:
        for message in (b"quick", b"slow", b"late"):
            await call.write(message)
        await call.done_writing()
        assert [await heard.get(), await heard.get()] == [b"quick", b"slow"]
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(heard.get(), 0.05)
        go_on.set()
        assert await heard.get() == b"late"
        assert await call.read() is grpc.aio.EOF


async def test_an_error_of_the_taker_is_raised_where_it_waits() -> None:
    async def serve(_: object, context: Any) -> None:
        def take(message: bytes) -> None:
            raise KeyError(message)

        with pytest.raises(KeyError):
            await context.stream.each(take)
        await context.write(b"it was")

    async with heard_by(serve) as call:
        await call.write(b"x")
        assert await call.read() == b"it was"


async def test_messages_of_one_packet_are_each_taken() -> None:
    """The caller's side: what came before `each` was called, and what comes after."""

    async def serve(_: object, context: Any) -> None:
        for number in range(50):
            await context.write(bytes([number]))
        await context.read()
        await context.write(b"last")

    async with heard_by(serve) as call:
        heard: list[bytes] = [await call.read()]

        def take(message: bytes) -> None:
            heard.append(message)
            if len(heard) == 50:
                assert call.offer(b"go on")

        await call.each(take)
        assert heard == [*(bytes([number]) for number in range(50)), b"last"]


async def test_who_stops_taking_loses_no_message() -> None:
    async def serve(_: object, context: Any) -> None:
        while (message := await context.read()) is not grpc.aio.EOF:
            await context.write(message)

    async with heard_by(serve) as call:
        heard: list[bytes] = []
        for message in (b"one", b"two", b"three"):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await call.each(heard.append)
            await call.write(message)
        assert [*heard, await call.read()] == [b"one", b"two", b"three"]


async def test_a_message_for_which_there_is_no_room_is_something_to_wait_for() -> None:
    reads = asyncio.Event()

    async def serve(_: object, context: Any) -> None:
        await reads.wait()
        sizes: list[int] = []
        await context.stream.each(lambda message: sizes.append(len(message)))
        await context.write(repr(sizes).encode())

    async with heard_by(serve) as call:
        await call.write(b"")
        assert call.offer(b"small")
        assert not call.offer(bytes(16 << 20))
        waiting = asyncio.ensure_future(call.drained())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.shield(waiting), 0.05)
        reads.set()
        await waiting
        await call.done_writing()
        assert await call.read() == repr([0, 5, 16 << 20]).encode()
