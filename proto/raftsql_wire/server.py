"""Serves calls to the services of generated stubs, as `grpc.aio.server()` does."""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from raftsql_wire import http2
from raftsql_wire.connection import (
    Connection,
    ConnectionLimits,
    Keepalive,
    Stream,
    UnfinishedMessages,
)
from raftsql_wire.http2 import Fields, Reason

# A call, as the service sees it.

_HEAD: Final = http2.packed([(":status", "200"), ("content-type", "application/grpc")])
_HEAD_ALONE: Final = [(":status", "200"), ("content-type", "application/grpc")]
_WELL: Final = http2.packed(http2.trailers(http2.Status.OK))


class CallRefused(Exception):
    """A service or a check raises it to end the call with this status."""

    usual = grpc.StatusCode.FAILED_PRECONDITION

    def __init__(self, message: str, status: grpc.StatusCode | None = None) -> None:
        super().__init__(message)
        self.status = status or self.usual


def unpacked(read: Callable[[bytes], Any] | None, data: bytes) -> Any:
    """Parse a request. Raises CallRefused, which is no failure of the server: any client can cause
    it."""
    try:
        return data if read is None else read(data)
    except Exception as error:
        raise CallRefused(
            "the message can't be read: it has another type than the method takes",
            grpc.StatusCode.INVALID_ARGUMENT,
        ) from error


class Context:
    """A call as its service sees it: the context of grpc.aio."""

    def __init__(self, connection: Connection, number: int, fields: Fields, ends: bool) -> None:
        """`ends`: the caller sends no messages."""
        self.method = dict(fields).get(":path", "")
        self.task: asyncio.Task[None] | None = None
        """The task that answers the call."""
        self.stream = connection.streams[number] = Stream(connection, number, self._failed)
        self.stream.ahead = http2.headers(0, number, _HEAD)
        if ends:
            self.stream.end()
        self.handler: Any = None
        """The handler of the method, with its serializers."""
        self.request: Any = None
        """The request of a method that takes a single one, once it is read."""
        self.problem = ""
        """The reason for which the call was broken off."""
        self._connection = connection
        self._fields = fields
        timeout = http2.seconds_in(dict(fields).get("grpc-timeout", ""))
        loop = asyncio.get_running_loop()
        self._ends_at = None if timeout is None else loop.time() + timeout
        self._timer = None if timeout is None else loop.call_later(timeout, self._too_late)

    # For services.

    def peer(self) -> str:
        return self._connection.peer

    def invocation_metadata(self) -> tuple[tuple[str, str | bytes], ...]:
        return http2.to_metadata(self._fields)

    def time_remaining(self) -> float | None:
        """Return the seconds until the caller's deadline, or None without one."""
        if self._ends_at is None:
            return None
        return max(0.0, self._ends_at - asyncio.get_running_loop().time())

    def trust(self) -> None:
        """Let the caller, which has authenticated, send large messages on its connection."""
        self._connection.trust()

    async def read(self) -> Any:
        """Return the next message, or grpc.aio.EOF."""
        data = await self.stream.read()
        return grpc.aio.EOF if data is None else unpacked(self.handler.request_deserializer, data)

    async def write(self, message: Any) -> None:
        await self.stream.write(self._packed(message))

    def _packed(self, message: Any) -> bytes:
        write = self.handler.response_serializer
        packed: bytes = message if write is None else write(message)
        return packed

    async def abort(self, code: grpc.StatusCode, details: str = "") -> NoReturn:
        """End the call with this status, as services that were written for grpcio do."""
        raise CallRefused(details, code)

    def __aiter__(self) -> Context:
        return self

    async def __anext__(self) -> Any:
        message = await self.read()
        if message is grpc.aio.EOF:
            raise StopAsyncIteration
        return message

    # The end.

    def finish(self) -> None:
        self._end(_WELL)

    async def reply(self, message: Any) -> None:
        """Send the only message together with the end."""
        data = self._packed(message)
        if not self.stream.offer(data, ahead=True):
            await self.stream.write(data)
        self.finish()

    def refuse(self, code: grpc.StatusCode, details: str) -> None:
        fields = http2.trailers(code.value[0], details)
        if self.stream.ahead:  # No message has left yet: one block is enough.
            self.stream.ahead = b""
            fields = _HEAD_ALONE + fields
        self._end(http2.packed(fields))

    def _end(self, block: bytes) -> None:
        stream = self.stream
        if self._timer is not None:
            self._timer.cancel()
        if stream.is_closed or stream.says_no_more:
            return
        if stream.is_writing:
            # Half a message has left: no status can follow it.
            self._connection.reset(stream, Reason.CANCEL)
            return
        frames = http2.headers(http2.END_STREAM, stream.number, block)
        if not stream.is_read_out:
            # The caller need not send the rest, which has no reader.
            frames += http2.reset(stream.number, Reason.NO_ERROR)
            stream.end()
        stream.finish(frames)

    def _failed(self, code: grpc.StatusCode, details: str) -> None:
        """End a call whose caller has gone or has sent an invalid message."""
        self.problem = details
        self.refuse(code, details)
        if self.task is not None:
            self.task.cancel()

    def _too_late(self) -> None:
        self._failed(grpc.StatusCode.DEADLINE_EXCEEDED, "the caller waits no longer")


# The server.

log = logging.getLogger("raftsql.wire")

BACKLOG: Final = 1_024
"""Connections that may wait to be accepted: a cluster's clients come back all at once."""
HANDSHAKE_SECONDS: Final = 10.0
PROBES: Final = {
    "TCP_KEEPIDLE": 10,
    "TCP_KEEPINTVL": 1,
    "TCP_KEEPCNT": 3,
}
"""The kernel asks a silent client's kernel after 10 s, and gives it up 3 s later."""

Secured = Callable[[], ssl.SSLContext]
"""Returns the TLS context; called at each handshake, since the files may have changed."""

Guard = Callable[["Context"], AbstractAsyncContextManager[Any]]


class Server:
    """Services, and the ports at which they are offered."""

    def __init__(
        self,
        guard: Guard = nullcontext,
        *,
        bounds: ConnectionLimits,
        keepalive: Keepalive,
        authenticates: bool = False,
    ) -> None:
        """Each call is served within its `guard`, which may refuse it. With `authenticates`, a
        connection may hold 64 KiB until a service or the guard calls `Context.trust`."""
        self._guard = guard
        self._bounds = bounds
        self._keepalive = keepalive
        self._authenticates = authenticates
        self._unfinished = UnfinishedMessages(bounds.unfinished_bytes_max)
        self._services: list[Any] = []
        self._sockets: list[tuple[socket.socket, Secured | None]] = []
        self._listening: list[asyncio.Server] = []
        self._connections: set[Connection] = set()
        self._answering: set[asyncio.Task[None]] = set()
        self._is_stopped = False

    def add_generic_rpc_handlers(self, handlers: Iterable[Any]) -> None:
        """Add a service; generated code calls this."""
        self._services.extend(handlers)

    def add_registered_method_handlers(self, service: str, handlers: Any) -> None:
        """Do nothing: generated code adds the service again for a quicker way of grpcio."""

    def listen(self, host: str, port: int, secured: Secured | None = None) -> int:
        """Bind a port and return its number; raise OSError if it is taken or not of this
        machine."""
        places = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
        taken: list[socket.socket] = []
        try:
            for family, _, _, _, place in dict.fromkeys(places):
                number = taken[0].getsockname()[1] if taken else port
                taken.append(_bound(family, (place[0], number, *place[2:])))
        except OSError:
            for each in taken:
                each.close()
            raise
        self._sockets += [(each, secured) for each in taken]
        return int(taken[0].getsockname()[1])

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        for bound, secured in self._sockets:
            more: dict[str, Any] = {}
            if secured is not None:
                more = {
                    "ssl": reloading_context(secured),
                    "ssl_handshake_timeout": HANDSHAKE_SECONDS,
                }
            self._listening.append(
                await loop.create_server(self._connected, sock=bound, backlog=BACKLOG, **more)
            )

    def _connected(self) -> Connection:
        return Connection(
            self._bounds, self._keepalive, self._began, self._connections, self._unfinished,
            is_trusted=not self._authenticates,
        )  # fmt: skip

    async def stop(self, grace: float | None) -> None:
        """Take no more calls, wait `grace` seconds for those under way, and cancel the rest."""
        self._is_stopped = True
        for server in self._listening:
            server.close()
        if not self._listening:
            for bound, _ in self._sockets:
                bound.close()
        for connection in list(self._connections):
            connection.leave()
        if self._answering and grace:
            await asyncio.wait(self._answering, timeout=grace)
        answering = list(self._answering)
        for task in answering:
            task.cancel()
        await asyncio.gather(*answering, return_exceptions=True)
        await asyncio.gather(*(connection.gone() for connection in self._connections))

    # Calls.

    def _began(self, *call: Any) -> None:
        context = Context(*call)
        if self._is_stopped:  # Its connection was not yet made when the others were told.
            context.refuse(grpc.StatusCode.UNAVAILABLE, "the server takes no calls any more")
            return
        task = context.task = asyncio.get_running_loop().create_task(self._answer(context))
        self._answering.add(task)
        task.add_done_callback(self._answering.discard)

    async def _answer(self, context: Context) -> None:
        try:
            await self._serve(context)
        except CallRefused as refused:
            context.refuse(refused.status, str(refused))
        except asyncio.CancelledError:
            # The caller has cancelled it, or the server stops.
            context.refuse(grpc.StatusCode.UNAVAILABLE, "the server has broken off the call")
        except Exception as error:
            log.exception("the call %s failed", context.method)
            context.refuse(grpc.StatusCode.UNKNOWN, f"the server failed: {type(error).__name__}")

    async def _serve(self, context: Context) -> None:
        handlers = (service.service(context) for service in self._services)
        handler = context.handler = next(filter(None, handlers), None)
        if handler is None:
            raise CallRefused(f"there is no method {context.method}", grpc.StatusCode.UNIMPLEMENTED)
        async with self._guard(context):
            request = context if handler.request_streaming else await _only_request(context)
            if handler.response_streaming:
                await _stream(handler.stream_stream or handler.unary_stream, request, context)
            else:
                reply = await (handler.stream_unary or handler.unary_unary)(request, context)
        if handler.response_streaming:
            context.finish()
        else:
            await context.reply(reply)


async def _only_request(context: Context) -> Any:
    context.request = await context.read()
    if context.request is grpc.aio.EOF:
        raise CallRefused("the request is missing", grpc.StatusCode.INVALID_ARGUMENT)
    return context.request


async def _stream(serve: Any, request: Any, context: Context) -> None:
    """Send the answers of a service that yields them, or let it write them itself."""
    answers = serve(request, context)
    if not hasattr(answers, "__aiter__"):
        await answers
        return
    async with aclosing(answers):
        async for answer in answers:
            await context.write(answer)


def _bound(family: int, place: Any) -> socket.socket:
    found = socket.socket(family, socket.SOCK_STREAM)
    try:
        found.setblocking(False)
        # A port of which only old connections are left is free. SO_REUSEPORT stays off: a second
        # process would take half the connections.
        found.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        found.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # Accepted ones inherit it.
        for option, value in PROBES.items():
            found.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
        if family == socket.AF_INET6:
            every = place[0] == "::"
            found.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, int(not every))
        found.bind(place)
        # At once: until one of them listens, two may be bound to a port, and uvloop says nothing
        # when the second finds it taken. It would run without ever being reached.
        found.listen(BACKLOG)
    except BaseException:
        found.close()
        raise
    return found


def reloading_context(secured: Secured) -> ssl.SSLContext:
    """Return a context that each handshake replaces by the current one."""
    context = secured()

    def choose(connection: ssl.SSLObject, name: str | None, _: ssl.SSLContext) -> None:
        connection.context = secured()

    context.sni_callback = choose
    return context
