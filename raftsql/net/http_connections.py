"""Limits on the connections of the HTTP port.

uvicorn has no setting for several limits that a port open to unauthenticated clients needs. It
accepts any number of connections, waits forever for request headers and for a client to read, and
parses everything that arrives without yielding to the event loop that also sends heartbeats.

This module adds those limits from the outside, through two standard interfaces. `_Connection` is an
`asyncio.Protocol` between the socket and uvicorn's protocol. `HttpConnections.middleware` is ASGI
middleware that tells the connection when a request starts, asks for its body, and ends. Input is
passed to uvicorn only between requests or when the application asks for the body, so a request is
authenticated before its body is parsed.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from time import perf_counter
from typing import Any, Final, cast

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

log = logging.getLogger("raftsql.server")

HEADER_TIMEOUT_SECONDS: Final = 10.0
"""Maximum time in seconds for a TLS handshake, and for receiving a request's headers.

For the first request, the header timeout starts when the connection opens. For later requests, the
timeout starts at the request's first byte.
"""

SEND_TIMEOUT_SECONDS: Final = 60.0
"""Maximum time in seconds that a client may leave a pending response unread."""

PARSE_BYTES: Final = 16 << 10
"""Maximum number of bytes parsed per connection in one iteration of the event loop."""

PARSE_SECONDS: Final = 0.005
"""Maximum total time in seconds spent parsing requests before yielding to the event loop."""


class HttpConnections:
    """The open connections of the HTTP port."""

    def __init__(self, max_connections: int, tls: Callable[[], ssl.SSLContext] | None) -> None:
        """Create an empty set of connections that is limited to `max_connections`.

        `tls` returns the TLS context, and is called for each new connection so that reloaded
        certificates take effect.
        """
        self._max_connections = max_connections
        self._tls = tls
        self._parser = _ParseQueue()
        self._tasks: set[asyncio.Task[None]] = set()
        """One task per connection, including connections that are still in the TLS handshake."""
        self._by_address: dict[tuple[Any, ...], _Connection] = {}
        """Connections by client host, client port, server host and server port."""

    def protocol(self, http: asyncio.Protocol) -> asyncio.Protocol:
        """Return the protocol for an accepted socket, wrapping uvicorn's protocol `http`."""
        return _SocketHandoff(lambda accepted: self._admit(accepted, http))

    def _admit(self, accepted: socket.socket, http: asyncio.Protocol) -> None:
        if len(self._tasks) >= self._max_connections:
            accepted.close()
            return
        task = asyncio.create_task(self._serve(accepted, _Connection(http, self._parser)))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _serve(self, accepted: socket.socket, connection: _Connection) -> None:
        try:
            address = (*accepted.getpeername()[:2], *accepted.getsockname()[:2])
            context = None if self._tls is None else self._tls()
        except OSError:  # The client has already reset the connection.
            accepted.close()
            return
        self._by_address[address] = connection
        try:
            with suppress(OSError):  # The TLS handshake failed or timed out.
                await asyncio.get_running_loop().connect_accepted_socket(
                    lambda: connection,
                    accepted,
                    ssl=context,
                    ssl_handshake_timeout=None if context is None else HEADER_TIMEOUT_SECONDS,
                )
                await connection.closed.wait()
        finally:
            connection.abort()
            if self._by_address.get(address) is connection:
                del self._by_address[address]

    def middleware(self, app: ASGIApp) -> ASGIApp:
        """Wrap the application, so that each connection knows the state of its request."""

        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            connection = self._by_address.get((*(scope["client"] or ()), *(scope["server"] or ())))
            if connection is None or connection.is_closing():
                while (await receive())["type"] != "http.disconnect":
                    pass
            elif {b"content-length", b"transfer-encoding"} <= dict(scope["headers"]).keys():
                # A proxy might disagree about where the body ends (RFC 9112, section 6.1).
                message = "a request cannot have both Content-Length and Transfer-Encoding\n"
                await PlainTextResponse(message, 400, {"connection": "close"})(scope, receive, send)
            else:
                await connection.run_request(app, scope, receive, send)

        return serve

    async def close(self) -> None:
        """Abort the connections that are still open."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


class _SocketHandoff(asyncio.Protocol):
    """Takes an accepted socket from uvicorn's listener before any data is read.

    If the listener performed the TLS handshake, it would report a connection only after the
    handshake. Unfinished handshakes would then escape the connection limit.
    """

    def __init__(self, take: Callable[[socket.socket], None]) -> None:
        self._take = take

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        try:
            self._take(transport.get_extra_info("socket").dup())
        finally:
            cast(asyncio.Transport, transport).abort()


class _ParseQueue:
    """Parses the input of all connections in turn, for a limited time per event loop iteration."""

    def __init__(self) -> None:
        self._waiting: dict[_Connection, None] = {}
        """The connections with unparsed input, in order.

        `_run` is scheduled whenever any are waiting.
        """

    def add(self, connection: _Connection) -> None:
        if not self._waiting:
            asyncio.get_running_loop().call_soon(self._run)
        self._waiting[connection] = None

    def _run(self) -> None:
        deadline = perf_counter() + PARSE_SECONDS
        for connection in list(self._waiting):
            del self._waiting[connection]
            if connection.parse():
                self._waiting[connection] = None
            if perf_counter() > deadline:
                break
        if self._waiting:
            asyncio.get_running_loop().call_soon(self._run)


class _WriteOnlyTransport:
    """A transport wrapper that ignores uvicorn's calls to pause and resume reading.

    `_Connection` controls reading instead.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class _Connection(asyncio.Protocol):
    """Buffers a client's input for uvicorn, and disconnects a client that is too slow."""

    def __init__(self, http: asyncio.Protocol, parser: _ParseQueue) -> None:
        self.closed = asyncio.Event()
        self._http = http
        self._parser = parser
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._input = bytearray()
        self._requests = 0
        """The number of running requests. A pipelined request can overlap the previous request."""
        self._awaits_body = False
        self._header_timer: asyncio.TimerHandle | None = None
        self._send_timer: asyncio.TimerHandle | None = None

    def is_closing(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Start the send timer as soon as any data is unsent, because unsent data keeps even a
        # closed connection open. The limit is 1 because a TLS transport would stall with a limit of
        # 0.
        self._transport.set_write_buffer_limits(high=1)
        self._http.connection_made(cast(asyncio.Transport, _WriteOnlyTransport(self._transport)))
        self._start_header_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()
        if self._transport is not None:
            self._transport = None
            self._stop_header_timer()
            self._stop_send_timer()
            self._http.connection_lost(exc)

    # Input.

    def data_received(self, data: bytes) -> None:
        self._input += data
        if self._transport is not None and len(self._input) > PARSE_BYTES:
            self._transport.pause_reading()
        self._schedule_parsing()

    def eof_received(self) -> bool:
        """Close the connection in the next iteration of the event loop.

        The delay lets the node respond to a health check that half-closes its socket (`nc -N`).
        """
        if self._transport is None or self._transport.get_extra_info("sslcontext") is not None:
            return False  # TLS has no half-closed connections.
        self._loop.call_soon(self._transport.close)
        return True

    def _can_parse(self) -> bool:
        is_wanted = self._awaits_body or not self._requests
        return is_wanted and bool(self._input) and not self.is_closing()

    def _schedule_parsing(self) -> None:
        if self._can_parse():
            self._parser.add(self)

    def parse(self) -> bool:
        """Pass one chunk of input to uvicorn. Return whether more input is ready to be parsed."""
        if self._transport is None or not self._can_parse():
            return False
        if not self._requests:
            self._start_header_timer()
        chunk = bytes(self._input[:PARSE_BYTES])
        del self._input[:PARSE_BYTES]
        if len(self._input) <= PARSE_BYTES:
            self._transport.resume_reading()
        try:
            self._http.data_received(chunk)
        except Exception:  # For example, a malformed body after the response was sent.
            log.debug("closing an HTTP connection after invalid input", exc_info=True)
            self.abort()
        return self._can_parse()

    async def run_request(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Run `app` for one request.

        The body is parsed only while `app` is waiting to receive it.
        """
        has_more_body = True

        async def receive_on_demand() -> Message:
            nonlocal has_more_body
            if not has_more_body:
                return await receive()
            self._awaits_body = True
            self._schedule_parsing()
            try:
                message = await receive()
            finally:
                self._awaits_body = False
            has_more_body = message.get("more_body", False)
            return message

        self._stop_header_timer()
        self._requests += 1
        try:
            await app(scope, receive_on_demand, send)
        finally:
            self._requests -= 1
            self._schedule_parsing()

    def _start_header_timer(self) -> None:
        if self._header_timer is None:
            self._header_timer = self._loop.call_later(HEADER_TIMEOUT_SECONDS, self.abort)

    def _stop_header_timer(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    # Output.

    def pause_writing(self) -> None:
        self._http.pause_writing()
        self._check_send_progress(None)

    def resume_writing(self) -> None:
        self._stop_send_timer()
        self._http.resume_writing()

    def _check_send_progress(self, unsent_before: int | None) -> None:
        """Abort the connection if the client has read nothing since the previous check."""
        if self._transport is None:
            return
        unsent = self._transport.get_write_buffer_size()
        if unsent_before is None or unsent < unsent_before:
            check = self._check_send_progress
            self._send_timer = self._loop.call_later(SEND_TIMEOUT_SECONDS, check, unsent)
        else:
            self.abort()

    def _stop_send_timer(self) -> None:
        if self._send_timer is not None:
            self._send_timer.cancel()
            self._send_timer = None
