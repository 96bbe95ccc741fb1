"""A service of all four kinds of calls, offered by this repository's server or by grpcio's."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio

from raftsql_wire.client import Channel
from raftsql_wire.connection import ConnectionLimits, Keepalive
from raftsql_wire.server import Server

LIMITS = ConnectionLimits(message_bytes_max=32 << 20)
STEADY = Keepalive(every_s=20.0, timeout_s=20.0)
"""No test lasts so long: nothing is asked of a silent side."""
NO_BOUND = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]


class Talk:
    """What is served, and what has happened to it."""

    def __init__(self) -> None:
        self.begun = asyncio.Event()
        self.ended = asyncio.Event()
        """A call that waits for ever was begun, and was cancelled."""
        self.go_on = asyncio.Event()

    async def same(self, request: bytes, context: Any) -> bytes:
        return request

    async def told(self, request: bytes, context: Any) -> bytes:
        """The caller's metadata, as text."""
        said = [(key, value) for key, value in context.invocation_metadata() if key[:2] == "x-"]
        return repr(sorted(said)).encode()

    async def refuse(self, request: bytes, context: Any) -> bytes:
        await context.abort(grpc.StatusCode.DATA_LOSS, request.decode())
        raise AssertionError("abort raises")

    async def fail(self, request: bytes, context: Any) -> bytes:
        raise ValueError("a fault of the service")

    async def patient(self, request: bytes, context: Any) -> bytes:
        """Answers when it is told to go on."""
        self.begun.set()
        await self.go_on.wait()
        return request

    async def count(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        """So many messages of such a size."""
        messages, size = map(int, request.split())
        for number in range(messages):
            yield bytes([number % 256]) * size

    async def refuse_later(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        yield request
        await context.abort(grpc.StatusCode.ABORTED, "after one message")

    async def endless(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        """One message, and then nothing until somebody ends it."""
        try:
            yield request
            self.begun.set()
            await asyncio.Event().wait()
        finally:
            self.ended.set()

    async def total(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        sizes = [len(request) async for request in requests]
        return f"{len(sizes)} {sum(sizes)}".encode()

    async def each(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield request

    async def first_only(self, _: Any, context: Any) -> None:
        """Answers the first message and leaves the others."""
        await context.write(await context.read())

    def handlers(self) -> Any:
        """The service, as generated code hands it to a server."""
        unary, gives = grpc.unary_unary_rpc_method_handler, grpc.unary_stream_rpc_method_handler
        both = grpc.stream_stream_rpc_method_handler
        methods = {
            **{name: unary(getattr(self, name)) for name in UNARY},
            **{name: gives(getattr(self, name)) for name in ("count", "refuse_later", "endless")},
            "total": grpc.stream_unary_rpc_method_handler(self.total),
            "each": both(self.each),
            "first_only": both(self.first_only),
        }
        return grpc.method_handlers_generic_handler("Talk", methods)


UNARY = ("same", "told", "refuse", "fail", "patient")


@asynccontextmanager
async def ours(
    talk: Talk, *, limits: ConnectionLimits = LIMITS, keepalive: Keepalive = STEADY
) -> AsyncIterator[int]:
    """The port of this repository's server."""
    server = Server(limits=limits, keepalive=keepalive)
    server.add_generic_rpc_handlers((talk.handlers(),))
    port = server.listen("127.0.0.1", 0)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


@asynccontextmanager
async def grpcios(talk: Talk) -> AsyncIterator[int]:
    """The port of grpcio's server."""
    server = grpc.aio.server(options=NO_BOUND)
    server.add_generic_rpc_handlers((talk.handlers(),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


def channel_to(
    port: int,
    *,
    limits: ConnectionLimits = LIMITS,
    keepalive: Keepalive = STEADY,
    tls: Any = None,
) -> Channel:
    """This repository's channel to a port of this machine."""
    return Channel("127.0.0.1", port, tls, limits=limits, keepalive=keepalive)
