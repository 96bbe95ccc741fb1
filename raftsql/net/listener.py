"""Accepts the connections to a node's ports, and passes each one to its protocol.

One URL serves the driver, the shell and gRPC clients, so one port carries two protocols. The
listener terminates TLS and chooses the protocol from the first bytes of each connection. The HTTP
ports use the same code with a single protocol.

Nodes always connect to each other with mutual TLS. If the cluster has certificates, nodes use a
separate port. Otherwise they use the clients' port, where the server name in their TLS
handshake distinguishes them from clients.

A connection is limited by the node's `GuestBudget` until its protocol calls
`AcceptedConnection.mark_authenticated`.
"""

import asyncio
import errno
import logging
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
from functools import partial
from ipaddress import IPv6Address, ip_address
from typing import Any, Final, cast

import grpc

from raftsql.auth.authenticator import CallRejected
from raftsql.auth.derived_certificates import NODE_NAME
from raftsql.auth.log_limit import LogLimit
from raftsql.auth.login_guards import network_of
from raftsql.limits.budget import Guest, GuestBudget, max_open_files
from raftsql.net.dialer import host_and_port
from raftsql.net.keepalive import abort_when_silent, enable_keepalive
from raftsql.net.tls_transport import TlsTransport

log = logging.getLogger("raftsql.net")

MAX_WARNINGS: Final = 5
"""Maximum number of warnings about connections in ten seconds."""

RESERVED_FILE_DESCRIPTORS: Final = 256
"""Number of file descriptors that are reserved for the database's files and unavailable to
connections."""

BACKLOG: Final = 1_024

ACCEPTS_PER_ITERATION: Final = 32

ACCEPT_PAUSE_SECONDS: Final = 0.02

TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection."""

TLS_HEADER_BYTES: Final = 5
"""The size of a TLS record header. The last two bytes of the header contain the record's length
(RFC 8446, section 5.1)."""

HTTP2_PREFACE: Final = b"PRI"
"""The first bytes of an HTTP/2 connection (RFC 9113, section 3.4)."""

CONNECT: Final = b"CONNECT "
"""The first bytes of a connection that selects a database (see `raftsql_common.routing`)."""

TlsSource = Callable[[], ssl.SSLContext]
"""A callback that returns the current TLS context. The callback runs for each connection, because
certificates can be rotated."""

type ProtocolFactory = Callable[[AcceptedConnection], asyncio.Protocol]

type ProtocolChooser = Callable[[AcceptedConnection, bytes], asyncio.Protocol | None]
"""A callback that returns the protocol for a connection that begins with the given bytes, or None
if it needs more bytes."""


class PortKind(Enum):
    """The kinds of connections that a port accepts."""

    SHARED = auto()
    """The port accepts clients in plain text, and nodes with mutual TLS."""
    CLIENTS = auto()
    """The port accepts only clients, with TLS if it has a TLS context."""
    NODES = auto()
    """The port accepts nodes with mutual TLS."""


class AcceptedConnection:
    """The properties of an accepted connection that its protocol needs."""

    def __init__(
        self,
        peer: str,
        *,
        is_local: bool = False,
        is_node: bool = False,
        guest: Guest | None = None,
    ) -> None:
        self.peer = peer
        """The client's address in gRPC's notation, for example `ipv4:10.0.0.9:5123`."""
        self.is_local = is_local
        """Whether the client runs on this machine."""
        self.is_node = is_node
        """Whether the client presented a node's certificate."""
        self.is_authenticated = False
        self._guest = guest

    def mark_authenticated(self) -> None:
        """Lift the budget's limits. The protocol may receive data during this call."""
        self.is_authenticated = True
        guest, self._guest = self._guest, None
        if guest is not None:
            guest.mark_authenticated()
            if guest.transport is not None:
                abort_when_silent(guest.transport)

    def charge(self, seconds: float) -> None:
        """Charge estimated CPU time that the budget can't measure, unless the client has
        authenticated."""
        if self._guest is not None:
            self._guest.charge(seconds)

    @contextmanager
    def call(self) -> Iterator[None]:
        """Count a gRPC call toward the budget until the client has authenticated.

        Raises CallRejected.
        """
        guest = self._guest
        if guest is None:
            yield
            return
        if not guest.may_call():
            raise CallRejected(
                "too many concurrent calls before a login; try again later",
                grpc.StatusCode.RESOURCE_EXHAUSTED,
            )
        guest.calls += 1
        try:
            yield
        finally:
            guest.calls -= 1


def frames_or_grpc(*, frames: ProtocolFactory, grpc: ProtocolFactory) -> ProtocolChooser:
    """Return a chooser that passes HTTP/2 to `grpc`, and any other connection to `frames`."""

    def choose(connection: AcceptedConnection, received: bytes) -> asyncio.Protocol | None:
        if len(received) < len(HTTP2_PREFACE):
            return None
        return (grpc if received.startswith(HTTP2_PREFACE) else frames)(connection)

    return choose


class Listener:
    """Listening sockets that serve the same protocols."""

    def __init__(self, budget: GuestBudget, choose: ProtocolChooser) -> None:
        """Create a listener that has no ports until `bind` is called."""
        self.route: Callable[[PortKind], asyncio.Protocol] | None = None
        """Returns the protocol for a connection that begins with `CONNECT`."""
        self._budget = budget
        self._choose = choose
        self._loop = asyncio.get_running_loop()
        self._ports: dict[socket.socket, tuple[PortKind, TlsSource | None]] = {}
        self._resume: asyncio.TimerHandle | None = None
        self._warnings = LogLimit(MAX_WARNINGS)

    def bind(self, address: str, kind: PortKind, tls: TlsSource | None) -> int:
        """Bind host:port and return the port number. Connections wait until `start`.

        Raises OSError if the address is in use or does not belong to this machine.
        """
        host, port = host_and_port(address)
        try:
            addresses = socket.getaddrinfo(
                host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
            )
            for family, _, _, _, (ip, _, *scope) in dict.fromkeys(addresses):
                listening = socket.create_server(
                    (ip, port, *scope), family=family, backlog=BACKLOG, dualstack_ipv6=ip == "::"
                )
                listening.setblocking(False)
                self._ports[listening] = kind, tls
                port = listening.getsockname()[1]
        except OSError as error:
            self.close()
            reason = "address already in use" if error.errno == errno.EADDRINUSE else error.strerror
            raise OSError(f"cannot listen on {address}: {reason}") from error
        return port

    def start(self) -> None:
        """Start accepting connections."""
        for listening in self._ports:
            self._loop.add_reader(listening.fileno(), self._accept, listening)

    def close(self) -> None:
        """Stop listening, and close the connections that have not authenticated."""
        self._stop_accepting()
        for guest in self._budget.guests():
            if guest.listener is self:
                guest.abort()
        for listening in self._ports:
            listening.close()
        self._ports.clear()

    # Accepting.

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                accepted, address = listening.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._warn("cannot accept a connection: %s", error)
                self._pause_accepting()
                return
            self.add(accepted, address, *self._ports[listening])

    def add(
        self, accepted: socket.socket, address: Any, kind: PortKind, tls: TlsSource | None
    ) -> None:
        """Queue an accepted socket in the budget, which decides when to read it."""
        if uses_reserved_descriptor(accepted):
            self._warn("too many open files: rejected a connection. Raise `ulimit -n`")
            accepted.close()
            return
        try:
            _configure(accepted)
            is_local = _is_local(address[0], accepted.getsockname()[0])
        except OSError:  # The client has already reset the connection.
            accepted.close()
            return
        guest = Guest(self._budget, accepted, self)
        connection = AcceptedConnection(_peer_name(address), is_local=is_local, guest=guest)
        choose = partial(self._choose_first_layer, connection, kind, tls)
        guest.set_protocol(_Sniffer(choose, guest.set_protocol))
        self._budget.add(guest, (self, kind, network_of(connection.peer)))

    def _stop_accepting(self) -> None:
        if self._resume is not None:
            self._resume.cancel()
        for listening in self._ports:
            self._loop.remove_reader(listening.fileno())

    def _pause_accepting(self) -> None:
        self._stop_accepting()
        self._resume = self._loop.call_later(ACCEPT_PAUSE_SECONDS, self.start)

    def _warn(self, message: str, *arguments: object) -> None:
        if self._warnings.allows():
            log.warning(message, *arguments)

    # Choosing the protocol.

    def _choose_first_layer(
        self, connection: AcceptedConnection, kind: PortKind, tls: TlsSource | None, received: bytes
    ) -> asyncio.Protocol | None:
        """Return a connection's TLS layer or protocol, or None if more bytes are needed."""
        if self.route is not None and CONNECT.startswith(received[: len(CONNECT)]):
            return self.route(kind) if received.startswith(CONNECT) else None
        uses_tls = _is_from_node(received) if kind is PortKind.SHARED else True
        if uses_tls is None:
            return None
        if tls is None or not uses_tls:
            return self._choose(connection, received)
        # A protocol sees the connection only after the handshake has verified the certificate.
        connection.is_node = kind is not PortKind.CLIENTS
        layer = TlsTransport(tls(), partial(self._log_failed_handshake, connection))
        layer.set_protocol(_Sniffer(partial(self._choose, connection), layer.set_protocol))
        return layer

    def _log_failed_handshake(self, connection: AcceptedConnection, error: ssl.SSLError) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            self._warn("rejected the certificate of %s: %s", connection.peer, error.verify_message)
        else:
            log.debug("the connection from %s failed: %r", connection.peer, error)


class _Sniffer(asyncio.Protocol):
    """Collects a connection's first bytes until `choose` returns a protocol, and then replaces
    itself with that protocol."""

    def __init__(
        self,
        choose: Callable[[bytes], asyncio.Protocol | None],
        replace: Callable[[asyncio.Protocol], None],
    ) -> None:
        self._choose = choose
        self._replace = replace
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        protocol = self._choose(self._received)
        if protocol is not None:
            self._replace(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(self._received)


def uses_reserved_descriptor(sock: socket.socket) -> bool:
    """Return whether a new socket has one of the `RESERVED_FILE_DESCRIPTORS`."""
    max_files = max_open_files()
    # The kernel always assigns the lowest free descriptor.
    return sock.fileno() >= max_files - min(RESERVED_FILE_DESCRIPTORS, max_files // 2)


def _is_from_node(received: bytes) -> bool | None:
    """Return whether a connection begins with a TLS handshake for the nodes' server name, or None
    if the first record is incomplete.

    A client that uses TLS by mistake receives a plain-text response, which lets the client report a
    clear error.
    """
    if not received.startswith(TLS_HANDSHAKE):
        return False
    if len(received) < TLS_HEADER_BYTES + int.from_bytes(received[3:TLS_HEADER_BYTES]):
        return None
    return NODE_NAME.encode() in received


def _configure(accepted: socket.socket) -> None:
    accepted.setblocking(False)
    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    enable_keepalive(accepted)


def _peer_name(address: Any) -> str:
    host, port = address[:2]
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


def _is_local(client: str, server: str) -> bool:
    """Return whether a connection between two IP addresses stays on this machine.

    If a local client connects to an external address of the machine, the source and destination
    addresses are equal.
    """
    address = ip_address(client)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return address.is_loopback or client == server
