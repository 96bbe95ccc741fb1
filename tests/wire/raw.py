"""A peer that sends whatever bytes a test wants, whether or not HTTP/2 allows them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import cache

from raftsql_wire import http2
from raftsql_wire.http2 import ErrorCode


@cache
def head(method: str) -> bytes:
    """The block that begins a call."""
    return http2.packed(
        [
            (":method", "POST"), (":scheme", "http"), (":path", f"/Talk/{method}"),
            (":authority", "here"), ("te", "trailers"), ("content-type", "application/grpc"),
        ]
    )  # fmt: skip


GREETING = http2.PREFACE + http2.settings({})


def call(number: int, method: str = "same", flags: int = 0) -> bytes:
    """The frame that begins a call."""
    return http2.frame(http2.HEADERS, http2.END_HEADERS | flags, number, head(method))


def message(number: int, content: bytes, flags: int = 0) -> bytes:
    """The frame of a whole message."""
    prefix = b"\0" + len(content).to_bytes(4, "big")
    return http2.frame(http2.DATA, flags, number, prefix + content)


class Raw:
    """A socket, and the frames that came from it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    async def send(self, *parts: bytes) -> None:
        """Send; what is not taken any more is dropped with its connection."""
        try:
            self.writer.write(b"".join(parts))
            await self.writer.drain()
        except (ConnectionError, RuntimeError):  # uvloop has the latter for a closed socket.
            pass

    async def frame(self) -> tuple[int, int, int, bytes]:
        """The next frame: its kind, flags, stream and content."""
        head = await self.reader.readexactly(9)
        content = await self.reader.readexactly(int.from_bytes(head[:3], "big"))
        return head[3], head[4], int.from_bytes(head[5:], "big"), content

    async def until(self, kind: int, stream: int | None = None) -> tuple[int, bytes]:
        """The next frame of that kind: its flags and content."""
        async with asyncio.timeout(20):
            while True:
                found, flags, number, content = await self.frame()
                if found == kind and stream in (None, number):
                    return flags, content

    async def goodbye(self) -> ErrorCode | None:
        """Until the connection is closed: the reason that was given for it, if any."""
        reason = None
        try:
            async with asyncio.timeout(20):
                while True:
                    kind, _, _, content = await self.frame()
                    if kind == http2.GOAWAY:
                        reason = ErrorCode(http2.number_in(content[4:]))
        except (asyncio.IncompleteReadError, ConnectionError):
            return reason


@asynccontextmanager
async def raw(port: int, *first: bytes) -> AsyncIterator[Raw]:
    """Connect to a port of this machine, and say something."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        found = Raw(reader, writer)
        await found.send(*first)
        yield found
    finally:
        writer.close()


@asynccontextmanager
async def raw_server() -> AsyncIterator[tuple[int, asyncio.Queue[Raw]]]:
    """A port, and who connects to it; what they hear is the test's affair."""
    come: asyncio.Queue[Raw] = asyncio.Queue()
    all_of_them: list[asyncio.StreamWriter] = []

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        all_of_them.append(writer)
        await reader.readexactly(len(http2.PREFACE))
        come.put_nowait(Raw(reader, writer))

    server = await asyncio.start_server(connected, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1], come
    finally:
        server.close()
        for writer in all_of_them:
            writer.close()
            with suppress(ConnectionError):
                await writer.wait_closed()
