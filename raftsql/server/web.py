"""The HTTP pages of a node: /metrics, /livez and /readyz, the console, and SQL over HTTP.

They run in the node's event loop, so /livez shows that the loop turns (decision 0140). Connections
that do not finish their request, or do not read the answer, are closed, because uvicorn would wait
for them forever.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import uvicorn
from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from raftsql.net.tls import HTTP1
from raftsql.server.node import NodeServer, client_certificates
from raftsql.server.status import failure, unready_reason
from raftsql_wire.server import reloading_context

if TYPE_CHECKING:
    from raftsql.console.app import Console
    from raftsql.http.api import Api

log = logging.getLogger("raftsql.server")

STOP_SECONDS = 1
"""The time for running requests when the node stops."""

KEEP_ALIVE_SECONDS = 60
"""The time for an idle connection. Clients end theirs sooner, so that none sends a request on one
that this node has just closed."""

CONNECTIONS_MAX = 100

PAGES_MAX = 1_000
"""With a console or SQL, each page or client has a connection, and must not exclude a probe."""


def application(host: NodeServer, console: Console | None, sql: Api | None) -> ASGIApp:
    async def livez(_: Request) -> Response:
        return _verdict(failure(host), "alive")

    async def readyz(_: Request) -> Response:
        return _verdict(unready_reason(host), "ready")

    async def metrics(_: Request) -> Response:
        return PlainTextResponse(host.metrics(), media_type=CONTENT_TYPE_PLAIN_0_0_4)

    pages = Starlette(
        routes=[
            Route("/livez", livez),
            Route("/readyz", readyz),
            Route("/metrics", metrics),
            *([console.mount()] if console is not None else []),
            *(sql.routes() if sql is not None else []),
        ]
    )
    if sql is None:
        return pages
    endpoints = sql.endpoints

    async def serve(scope: Scope, receive: Receive, send: Send) -> None:
        # Starlette's routing would cost as many calls as a read.
        await endpoints.get(scope["path"], pages)(scope, receive, send)

    return serve


def _verdict(problem: str, healthy: str) -> Response:
    return PlainTextResponse(f"{problem or healthy}\n", 503 if problem else 200)


class _Embedded(uvicorn.Server):
    """A server that leaves the process' signals to the node."""

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        yield


class Web:
    """The HTTP server of a node, from `start` to `close`."""

    def __init__(self, host: NodeServer, address: str) -> None:
        """Bind the port. Raises OSError if that is not possible."""
        name, _, port = address.rpartition(":")
        try:
            self._socket = socket.create_server(
                (name.strip("[]"), int(port)),
                family=socket.AF_INET6 if ":" in name else socket.AF_INET,
            )
        except OSError as error:
            raise OSError(error.errno, f"--http {address} can't be had: {error.strerror}") from None
        self.console, self.sql = _services(host)
        self._services = [each for each in (self.console, self.sql) if each is not None]
        config = uvicorn.Config(
            application(host, self.console, self.sql),
            http=BoundedHttpProtocol if self.sql is None else self.sql.protocol,  # type: ignore[arg-type]
            ws="none",
            log_config=None,
            log_level="error",  # Any client could cause any number of warnings.
            access_log=False,
            lifespan="off",
            server_header=False,
            proxy_headers=False,  # Otherwise a client on this machine could fake its address.
            limit_concurrency=PAGES_MAX if self._services else CONNECTIONS_MAX,
            timeout_keep_alive=KEEP_ALIVE_SECONDS,
            timeout_graceful_shutdown=STOP_SECONDS,
        )
        if self._services and host.settings.tls_cert:
            config.load()
            config.ssl = reloading_context(client_certificates(host.settings, HTTP1).server_context)
        self._server = _Embedded(config)
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        for service in self._services:
            service.start()
        self._task = asyncio.create_task(self._serve())

    async def _serve(self) -> None:
        """Serve the pages. An error here does not stop the node."""
        try:
            await self._server.serve(sockets=[self._socket])
        except Exception:
            log.exception("the pages are not served any more")

    async def close(self) -> None:
        # Unfinished answers at the stop are no news for an operator.
        logging.getLogger("uvicorn.error").setLevel(logging.CRITICAL)
        self._server.should_exit = True
        for service in self._services:
            await service.close()
        if self._task is not None:
            await self._task
        self._socket.close()


def _services(host: NodeServer) -> tuple[Console | None, Api | None]:
    """Return the console and SQL over HTTP. They are only imported if they are switched on."""
    console = sql = None
    if host.settings.console:
        from raftsql.console.app import Console

        console = Console(host)
    if host.settings.http_sql:
        from raftsql.http.api import Api

        sql = Api(host)
    return console, sql


HEAD_SECONDS: Final = 10.0
"""The time for the head of a request, from its first byte or the start of the connection."""

HEAD_BYTES_MAX: Final = 64 << 10

PIPELINED_MAX: Final = 100
"""Requests that a connection may send before the first of them is answered."""

UNREAD_SECONDS: Final = 60.0
"""The time in which a client has to read a part of its answer."""


class BoundedHttpProtocol(HttpToolsProtocol):
    """A connection that is closed if the client is too slow to send a request or to read an
    answer."""

    _head_timer: asyncio.TimerHandle | None = None
    """Runs until a request is complete."""
    _unread_timer: asyncio.TimerHandle | None = None
    """Runs while an answer waits to be read."""
    _head_bytes = 0
    """Received of a head that is not complete, after its first part."""

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        # Otherwise, a few unread kilobytes would not be reported, and would keep a closed
        # connection open.
        transport.set_write_buffer_limits(high=1)  # With 0, TLS would wait for itself.
        self._update_head_timer()

    def data_received(self, data: bytes) -> None:
        scope = self.scope  # It is made at the begin of a head, and given to a cycle at its end.
        super().data_received(data)
        if self.scope is not scope or (self.cycle is not None and self.cycle.scope is scope):
            self._head_bytes = 0
        else:
            self._head_bytes += len(data)
            if self._head_bytes > HEAD_BYTES_MAX:
                self.transport.abort()
        self._update_head_timer()

    def on_message_begin(self) -> None:
        if len(self.pipeline) >= PIPELINED_MAX:
            raise ValueError("too many requests at once")  # The parser stops, and it is refused.
        super().on_message_begin()

    def on_response_complete(self) -> None:
        """Start the timer again if the next request has begun to arrive meanwhile."""
        super().on_response_complete()
        if self.cycle is not None and self.scope is not self.cycle.scope:
            self._update_head_timer()

    def send_400_response(self, msg: str) -> None:
        """Refuse invalid data. Behind a request without an answer, that would be taken for it."""
        if self.cycle is not None and not self.cycle.response_complete:
            self.transport.abort()
        else:
            super().send_400_response(msg)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_head_timer()
        self._cancel_unread_timer()
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._check_reading(1 << 62)

    def resume_writing(self) -> None:
        self._cancel_unread_timer()
        super().resume_writing()

    def _check_reading(self, before: int) -> None:
        """Close the connection if the client has read nothing since the last check."""
        waits = self.transport.get_write_buffer_size()
        if waits < before:
            self._unread_timer = self.loop.call_later(UNREAD_SECONDS, self._check_reading, waits)
        else:
            self.transport.abort()

    def _cancel_unread_timer(self) -> None:
        if self._unread_timer is not None:
            self._unread_timer.cancel()
            self._unread_timer = None

    def _update_head_timer(self) -> None:
        if self.cycle is not None and not self.cycle.response_complete:
            self._cancel_head_timer()
        elif self._head_timer is None:
            self._head_timer = self.loop.call_later(HEAD_SECONDS, self.transport.close)

    def _cancel_head_timer(self) -> None:
        if self._head_timer is not None:
            self._head_timer.cancel()
            self._head_timer = None
