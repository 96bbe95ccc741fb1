"""Connects the listener's connections to uvicorn.

A request must call `mark_authenticated` to keep its connection open. Any other request, such as a
health check, is the last one on its connection. An unauthenticated client therefore needs a new
slot from the node's budget for every request.

uvicorn parses everything that arrives without yielding to the event loop, and waits forever for a
client to read. `HttpConnection` sits between the socket and uvicorn's protocol to prevent both.
`track_requests` is ASGI middleware that tells the connection when a request starts, asks for its
body, and ends. Input is passed to uvicorn only between requests or when the application asks for
the body, so a request is authenticated before its body is parsed.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftsql.limits.quota import HTTP_BYTES, Quota
from raftsql.net.listener import AcceptedConnection
from raftsql.util.time_slices import TimeSlices

log = logging.getLogger("raftsql.net")

SEND_TIMEOUT_SECONDS: Final = 60.0
"""Maximum time in seconds that a client may leave a pending response unread."""

LINGER_SECONDS: Final = 1.0
"""Maximum time for a client to close its side after the last response."""

PARSE_BYTES: Final = 16 << 10
"""Maximum number of bytes that are parsed in one step."""

MAX_STARTS: Final = 32
"""Maximum number of requests that start in one iteration of the event loop. A heartbeat's round
trip takes several iterations, so these must stay short however many clients there are. Time slices
can't measure a request, because it runs in a task of its own."""

CONNECTION: Final = "connection"
_IS_AUTHENTICATED: Final = "is_authenticated"
"""Keys in the ASGI state, of which each request has its own copy."""


def connection_of(scope: Scope) -> HttpConnection:
    connection: HttpConnection = scope["state"][CONNECTION]
    return connection


def mark_authenticated(scope: Scope, quota: Quota) -> None:
    """Record that a request has authenticated as the user of `quota`. Raises QuotaExceeded."""
    state = scope["state"]
    state[CONNECTION].mark_authenticated(quota)
    state[_IS_AUTHENTICATED] = True


def track_requests(app: ASGIApp) -> ASGIApp:
    """Wrap the application, so that each connection knows the state of its request."""
    starts = asyncio.Semaphore(MAX_STARTS)

    async def paced(scope: Scope, receive: Receive, send: Send) -> None:
        # The budget paces the other connections, so a health check doesn't wait for SQL clients.
        if connection_of(scope).is_authenticated:
            await starts.acquire()
            asyncio.get_running_loop().call_soon(starts.release)
        await app(scope, receive, send)

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        connection = connection_of(scope)

        async def close_unless_authenticated(message: Message) -> None:
            if message["type"] == "http.response.start" and _IS_AUTHENTICATED not in scope["state"]:
                message["headers"] = [*message.get("headers", ()), (b"connection", b"close")]
            await send(message)

        if connection.is_closing():
            while (await receive())["type"] != "http.disconnect":
                pass
        elif {b"content-length", b"transfer-encoding"} <= dict(scope["headers"]).keys():
            # A proxy might disagree about where the body ends (RFC 9112, section 6.1).
            message = "a request cannot have both Content-Length and Transfer-Encoding\n"
            await PlainTextResponse(message, 400)(scope, receive, close_unless_authenticated)
        else:
            await connection.run_request(paced, scope, receive, close_unless_authenticated)

    return serve


class _UvicornTransport:
    """The transport that uvicorn sees. `HttpConnection` controls reading and closing instead."""

    def __init__(self, transport: asyncio.Transport, connection: HttpConnection) -> None:
        self._transport = transport
        self.close = connection.close
        self.is_closing = connection.is_closing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if not self.is_closing():
            self._transport.write(data)

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass


class HttpConnection(asyncio.Protocol):
    """Buffers a client's input for uvicorn, and disconnects a client that is idle or stalls."""

    def __init__(
        self,
        accepted: AcceptedConnection,
        create_http: Callable[[dict[str, Any]], asyncio.Protocol],
        slices: TimeSlices,
        idle_seconds: float,
    ) -> None:
        """Create the protocol. `create_http` returns uvicorn's protocol, given its ASGI state.

        `idle_seconds` limits the time from the end of a request until the next request's headers
        are complete. uvicorn's own timeout ends with the first byte that arrives.
        """
        self._accepted = accepted
        self._http = create_http({CONNECTION: self})
        self._slices = slices
        self._quota: Quota | None = None
        """The quota of the first user who authenticated, which pays for the connection."""
        self._idle_seconds = idle_seconds
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self._input = bytearray()
        self._requests = 0
        """The number of running requests. A pipelined request can overlap the previous request."""
        self._awaits_body = False
        self._is_parsing = False
        """Whether `_parse` is running or scheduled."""
        self._linger: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._send_timer: asyncio.TimerHandle | None = None

    @property
    def is_authenticated(self) -> bool:
        return self._accepted.is_authenticated

    def mark_authenticated(self, quota: Quota) -> None:
        """Move the connection from the budget to a user's quota. Raises QuotaExceeded."""
        if self._quota is None and self._transport is not None:
            quota.acquire(HTTP_BYTES, has_begun=True)
            self._quota = quota
            self._accepted.mark_authenticated()

    def charge(self, seconds: float) -> None:
        """Charge estimated CPU time to the budget, unless the client has authenticated."""
        self._accepted.charge(seconds)

    def is_closing(self) -> bool:
        return self._transport is None or self._linger is not None or self._transport.is_closing()

    def close(self) -> None:
        """Close the connection after the client has had a moment to read the last response.

        Closing a socket that has unread input resets the connection, which can discard the
        response.
        """
        if self._transport is not None and not self.is_closing():
            self._linger = self._loop.call_later(LINGER_SECONDS, self._transport.close)
            with suppress(OSError):  # The client has already reset the connection.
                self._transport.write_eof()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # Start the send timer as soon as any data is unsent, because unsent data keeps even a
        # closed connection open.
        self._transport.set_write_buffer_limits(high=1)
        for_uvicorn = _UvicornTransport(self._transport, self)
        self._http.connection_made(cast(asyncio.Transport, for_uvicorn))

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._input.clear()
        if self._quota is not None:
            self._quota.release(HTTP_BYTES)
        if self._linger is not None:
            self._linger.cancel()
        self._stop_idle_timer()
        self._stop_send_timer()
        self._http.connection_lost(exc)

    # Input.

    def data_received(self, data: bytes) -> None:
        self._input += data
        if self._transport is not None and len(self._input) > PARSE_BYTES:
            self._transport.pause_reading()
        self._start_parsing()

    def eof_received(self) -> bool:
        """Close after a request that has just been parsed has had a chance to respond. Simple
        health checks close their side as soon as they have sent the request."""
        if self._transport is not None:
            self._loop.call_soon(self._transport.close)
        return True

    def _can_parse(self) -> bool:
        is_wanted = self._awaits_body or not self._requests
        return is_wanted and bool(self._input) and not self.is_closing()

    def _start_parsing(self) -> None:
        if self._is_parsing or not self._can_parse():
            return
        self._is_parsing = True
        if self.is_authenticated:
            self._slices.run(self._parse)
        else:  # The budget has scheduled this input already, and measures the time.
            while self._parse():
                pass

    def _parse(self) -> bool:
        """Pass one chunk of input to uvicorn. Return whether more input is ready to be parsed."""
        if self._transport is not None and self._can_parse():
            chunk = bytes(self._input[:PARSE_BYTES])
            del self._input[:PARSE_BYTES]
            if len(self._input) <= PARSE_BYTES < len(self._input) + len(chunk):
                self._transport.resume_reading()
            try:
                self._http.data_received(chunk)
            except Exception:  # For example, a malformed body after the response was sent.
                log.debug("closing an HTTP connection after invalid input", exc_info=True)
                self.abort()
        self._is_parsing = self._can_parse()
        return self._is_parsing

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
            self._start_parsing()
            try:
                message = await receive()
            finally:
                self._awaits_body = False
            has_more_body = message.get("more_body", False)
            return message

        self._requests += 1
        self._stop_idle_timer()
        try:
            await app(scope, receive_on_demand, send)
        finally:
            self._requests -= 1
            if not (self._requests or self.is_closing()):
                self._idle_timer = self._loop.call_later(self._idle_seconds, self.close)
            self._start_parsing()

    def _stop_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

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
