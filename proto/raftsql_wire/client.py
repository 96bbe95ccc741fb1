"""Calls that this process makes, and the channel that leads to a server.

A channel is like those of `grpc.aio.insecure_channel` and `secure_channel`. But each call has a
connection of its own, so that none waits behind another one's messages.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Self
from weakref import WeakSet

import grpc
import grpc.aio

from raftsql_wire import dial, http2
from raftsql_wire.call import CallState
from raftsql_wire.connection import STATUS_OF, ConnectionLimits, Inbox, Keepalive, KeepaliveProtocol
from raftsql_wire.http2 import Metadata, ProtocolError

_NOTHING: Final = object()


class Call(KeepaliveProtocol, Inbox):
    """A call; with `only` given, its request is that single message."""

    def __init__(
        self,
        channel: Channel,
        path: str,
        pack: Callable[[Any], bytes],
        unpack: Callable[[bytes], Any],
        only: Any = _NOTHING,
        *,
        timeout: float | None = None,
        metadata: Metadata = (),
    ) -> None:
        """Begin the call. A message sent before there is a connection leaves with the preface."""
        KeepaliveProtocol.__init__(self, channel.keepalive)
        Inbox.__init__(self)
        self.code: grpc.StatusCode | None = None
        """None until the call has ended."""
        self.details = ""
        self._pack = pack
        self._unpack = unpack
        self.state = channel.begin(path, timeout, metadata)
        self._deadline: asyncio.TimerHandle | None = None
        if timeout is not None:
            self._deadline = self._loop.call_later(timeout, self._deadline_exceeded)
        if only is not _NOTHING:
            self.state.output += self.state.send(pack(only)) + self.state.finish()
        self._opening = self._loop.create_task(self._open(channel))
        channel.calls.add(self)
        if channel.is_closed:
            self.stop(grpc.StatusCode.CANCELLED, "the channel was closed")

    async def _open(self, channel: Channel) -> None:
        try:
            await dial.connect_protocol(lambda: self, *channel.address, channel.tls)
        except (OSError, ValueError) as error:
            self.stop(grpc.StatusCode.UNAVAILABLE, dial.reason(error))

    # The connection.

    def connection_made(self, transport: Any) -> None:
        if self.code is not None:  # It has ended meanwhile, and won't hear of the connection's end.
            transport.abort()
            return
        super().connection_made(transport)
        self._flush()

    def _flush(self) -> None:
        output, self.state.output = self.state.output, b""
        self.put(output)

    def data_received(self, data: bytes) -> None:
        """Deliver the received messages, and send those that waited for a window update."""
        self._heard_at = self._loop.time()
        state, messages = self.state, self._messages
        try:
            messages += state.receive(data)
        except ProtocolError as error:
            self.stop(grpc.StatusCode.UNAVAILABLE, state.lost(error))
            return
        if messages:
            self.deliver()
            state.holds_back = bool(messages)
        if state.output:
            self._flush()
        if state.ended is not None:
            status, details = state.ended
            self.stop(STATUS_OF[status], details)
        elif self._waiting:
            self._wake()

    def all_read(self) -> None:
        """Let the other side send more."""
        self.state.holds_back = False
        self.state.credit_now()
        if self.state.output:
            self._flush()

    def resume_writing(self) -> None:
        super().resume_writing()
        self._wake()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.stop(grpc.StatusCode.UNAVAILABLE, self.problem or self.state.lost(error))

    def stop(self, code: grpc.StatusCode, details: str) -> None:
        """End the call, and close its connection; the first status counts."""
        if self.code is not None:
            return
        self.code, self.details = code, details
        if self._deadline is not None:
            self._deadline.cancel()
        if self._transport is None:  # Else the protocol would not hear of the connection's end.
            self._opening.cancel()
        self.end()
        self._wake()
        self.close()

    def _deadline_exceeded(self) -> None:
        self.stop(grpc.StatusCode.DEADLINE_EXCEEDED, "no answer in time")

    def cancel(self) -> None:
        """End the call; the messages sent may have had their effect."""
        self.stop(grpc.StatusCode.CANCELLED, "the call was cancelled")

    # Messages.

    def offer(self, message: bytes) -> bool:
        """Send a message, as far as the window allows; return whether all of it has left.
        The rest follows by itself: wait for `drained` before the next one."""
        if self.code is None:
            frames = self.state.send(message)
            if self._transport is None:
                self.state.output += frames
            else:
                self.put(frames)
        return self.code is None and self.is_writable and not self.state.is_blocked

    async def drained(self) -> None:
        """Wait until the messages have left; raise an error if the call has ended."""
        while self.code is None and (self.state.is_blocked or not self.is_writable):
            await self.changed()
        if self.code is grpc.StatusCode.OK:
            raise asyncio.InvalidStateError("the call has ended")
        self._check()

    async def write(self, message: Any) -> None:
        """Send a message; wait only while the window is full."""
        if not self.offer(self._pack(message)):
            await self.drained()

    async def done_writing(self) -> None:
        """End the request: no more messages follow."""
        self.state.output += self.state.finish()
        if self._transport is not None:
            self._flush()

    async def read(self) -> Any:
        """Return the next message, or grpc.aio.EOF at the end; raise AioRpcError if the call
        failed."""
        data = await super().read()
        if data is not None:
            return self._unpack(data)
        self._check()
        return grpc.aio.EOF

    async def each(self, take: Callable[[Any], Awaitable[None] | None]) -> None:
        """Call `take` for each message as it arrives, to the end; raise AioRpcError if the call
        failed. An awaitable that `take` returns is awaited before the next message."""
        unpack = self._unpack
        await super().each(lambda data: take(unpack(data)))
        self._check()

    async def wait_for_settings(self) -> None:
        """Wait until the server has sent its settings; raise AioRpcError if the call failed."""
        while not self.state.has_settings:
            self._check()
            await self.changed()

    def _check(self) -> None:
        if self.code not in (None, grpc.StatusCode.OK):
            raise failure(self.code, self.details)


async def only_answer(call: Call) -> Any:
    """Return the answer of a call with one request and one answer."""
    try:
        reply = await call.read()
        if reply is grpc.aio.EOF:
            raise failure(grpc.StatusCode.INTERNAL, "the call ended without an answer")
        await call.read()  # The status, which raises unless all is well.
    except BaseException:
        call.cancel()
        raise
    return reply


def failure(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details=details)


class Channel:
    """Calls to one server."""

    def __init__(
        self,
        host: str,
        port: int,
        tls: ssl.SSLContext | None = None,
        *,
        limits: ConnectionLimits,
        keepalive: Keepalive,
        metadata: Metadata = (),
    ) -> None:
        """`metadata` goes with every call."""
        self.address = (host, port)
        self.tls = tls
        self.keepalive = keepalive
        self._limits = limits
        self._metadata = tuple(metadata)
        self.calls: WeakSet[Call] = WeakSet()
        self.is_closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def begin(self, path: str, timeout: float | None, metadata: Metadata) -> CallState:
        host, port = self.address
        fields = [*self._metadata, *metadata]
        if timeout is not None:
            fields.append(("grpc-timeout", http2.timeout_field(timeout)))
        return CallState(
            f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
            path,
            encrypted=self.tls is not None,
            fields=fields,
            answer_bytes_max=self._limits.message_bytes_max,
        )

    async def channel_ready(self) -> None:
        """Wait until the server has sent its settings; raise AioRpcError if it can't be reached."""
        call = self.stream_stream("/")()  # There is no such method.
        try:
            await call.wait_for_settings()
        finally:
            call.cancel()

    async def close(self) -> None:
        """End all calls, after the written messages have left."""
        self.is_closed, calls = True, list(self.calls)
        for call in calls:
            call.stop(grpc.StatusCode.CANCELLED, "the channel was closed")
        for call in calls:
            await call.wait_closed()

    # Methods, as generated stubs ask for them.

    def stream_stream(
        self,
        path: str,
        request_serializer: Any = None,
        response_deserializer: Any = None,
        _registered_method: bool = False,
    ) -> Callable[..., Call]:
        """Return a method: each call of it begins a `Call`, with the only request if it has one."""
        pack, unpack = request_serializer or bytes, response_deserializer or bytes
        return partial(Call, self, path, pack, unpack)

    unary_stream = stream_unary = stream_stream

    def unary_unary(self, *method: Any, **more: Any) -> Callable[..., Awaitable[Any]]:
        begin = self.stream_stream(*method, **more)

        def ask(request: Any, **options: Any) -> Awaitable[Any]:
            return only_answer(begin(request, **options))

        return ask
