"""Connections to a child, which has no port of its own.

The host reads a CONNECT request (`raftsql_common.routing`), and passes the socket to the child. The
child sends the response, and serves the socket as if it had accepted it. No later byte passes
through the host.

Clients select a database by name. Children select each other by ID, so that they can never reach a
later database of the same name.

The request precedes TLS, so the network can change it. Everyone therefore names the database again
inside TLS: a client sends its name, and a node presents a proof that only this database accepts.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextlib import closing
from typing import Any, Final, cast

from raftsql.net.dialer import CONNECT_SECONDS, Dialer, Probe, host_and_port
from raftsql.net.listener import PortKind
from raftsql.util.jobs import spawn
from raftsql_common import platform, routing
from raftsql_common.routing import Route

BY_ID: Final = ".id"
"""The suffix that marks an ID in a request. A name can't contain a period."""


class Tunnel(asyncio.Protocol):
    """The host's protocol for a connection that begins with a CONNECT request."""

    def __init__(
        self, find: Callable[[str], Awaitable[socket.socket | Route]], kind: PortKind
    ) -> None:
        """`find` returns the socket to a database's child, or the reason why there is none."""
        self._find = find
        self._kind = kind
        self._received = b""
        self._task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._task is not None or len(self._received) > routing.MAX_BYTES:
            self._transport.abort()
        elif self._received.endswith(routing.END):
            self._task = spawn(self._route())

    def connection_lost(self, error: Exception | None) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _route(self) -> None:
        with closing(self._transport) as transport:
            child = await self._find(routing.parse_request(self._received))
            if transport.is_closing():
                return
            if isinstance(child, Route):
                transport.write(child.response())
                return
            try:
                send_socket(child, _duplicate(transport), self._kind)
            except ConnectionError:
                transport.write(Route.NOT_RUNNING.response())
            except OSError:
                pass  # The child is overloaded. Its peers must not conclude that it has exited.


def _duplicate(transport: asyncio.BaseTransport) -> socket.socket:
    return socket.socket(fileno=socket.dup(transport.get_extra_info("socket").fileno()))


def send_socket(child: socket.socket, accepted: socket.socket, kind: PortKind | None) -> None:
    """Pass a socket to a child, and close it in this process. Raises OSError.

    `kind` is None for a socket that carries an HTTP request (see `relay`).
    """
    try:
        socket.send_fds(child, [bytes([kind.value if kind else 0])], [accepted.fileno()])
    finally:
        platform.close_sent_socket(accepted)


def receive_socket(host: socket.socket) -> tuple[socket.socket, Any, PortKind | None] | None:
    """Accept a connection from the host. Return its socket, its client's address and its kind."""
    try:
        (kind,), (descriptor,), _, _ = socket.recv_fds(host, 1, 1)
    except OSError, ValueError:  # For example, this process has too many open files.
        return None
    accepted = socket.socket(fileno=descriptor)
    if not kind:
        return accepted, None, None
    try:
        accepted.send(Route.CONNECTED.response())
        return accepted, accepted.getpeername(), PortKind(kind)
    except OSError:
        accepted.close()
        return None


class _NotRunning(ConnectionRefusedError):
    """A host has responded that it doesn't run the database."""


class TunnelDialer(Dialer):
    """Opens connections to the children of other hosts that serve one database."""

    def __init__(self, hosts: Dialer, database_id: str) -> None:
        super().__init__(hosts.secret.for_database(database_id), hosts.certificates, hosts._offset)
        self._target = database_id + BY_ID

    def _route(self, located: str) -> tuple[str, dict[str, int | str]]:
        return routing.authority(self._target), routing.grpc_options(located)

    async def probe(self, address: str) -> Probe:
        try:
            located = await self._locate(address)
            async with asyncio.timeout(CONNECT_SECONDS):
                (await self._open(located)).close()
        except _NotRunning:
            return Probe.REFUSED
        except TimeoutError, socket.gaierror, ValueError:
            return Probe.UNKNOWN
        except OSError:  # The host has exited only if all of its addresses refuse.
            is_down = await super().probe(address) is Probe.REFUSED
            return Probe.REFUSED if is_down else Probe.UNKNOWN
        return Probe.OPEN

    async def _endpoint(self, located: str) -> dict[str, Any]:
        return {"sock": await self._open(located)}

    async def _open(self, located: str) -> socket.socket:
        """Return a socket that a child has accepted. Raises OSError."""
        reader, writer = await asyncio.open_connection(*host_and_port(located))
        with closing(writer):
            writer.write(routing.request(self._target))
            try:
                route = Route.parse(await reader.readuntil(routing.END))
            except EOFError, asyncio.LimitOverrunError:
                route = None
            if route is Route.NOT_RUNNING:
                raise _NotRunning("the database's process is not running")
            if route is not Route.CONNECTED or writer.is_closing():
                raise ConnectionError("the node did not accept the connection")
            return _duplicate(writer.transport)
