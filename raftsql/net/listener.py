"""Accepts the connections to a node's ports, and limits those that have not authenticated.

One URL serves the driver, the shell and gRPC clients, so one port carries two protocols. The
listener terminates TLS and looks at the first bytes of each connection. A connection that begins
like HTTP/2 goes to a gRPC server. Any other connection goes to the driver's frame protocol.

Nodes always connect to each other with mutual TLS. If the cluster has certificates, nodes use a
separate port. Otherwise they use the clients' port, where the server name in their TLS
handshake distinguishes them from clients.

Until its protocol calls `Connection.mark_authenticated`, a connection counts against
`MAX_UNAUTHENTICATED_CONNECTIONS`, and is closed after `AUTHENTICATION_TIMEOUT_SECONDS`.

Accepting a socket is cheap, but serving it is not. So accepted sockets wait in a queue for each
host, and the hosts take turns. Unlike the kernel's single backlog, these queues prevent a flood
from one host from delaying the clients and nodes on other hosts. The listener admits only one
socket in each iteration of the event loop, because every Raft message takes several iterations.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import resource
import socket
import ssl
import sys
from collections import Counter, deque
from collections.abc import Callable
from enum import Enum, auto
from ipaddress import IPv6Address, ip_address
from typing import Any, Final, NamedTuple, cast

from raftsql.auth.derived_certificates import NODE_NAME
from raftsql.auth.log_limit import LogLimit
from raftsql.net.dialer import host_and_port
from raftsql_common import platform

log = logging.getLogger("raftsql.net")

AUTHENTICATION_TIMEOUT_SECONDS: Final = 10.0
"""Maximum time from accepting a connection until its client has authenticated."""

MAX_UNAUTHENTICATED_CONNECTIONS: Final = 256
"""Maximum number of connections that have not authenticated yet. The limit also bounds the number
of TLS handshakes that clients can force into one iteration of the event loop."""

EVICTION_AGE_SECONDS: Final = 0.5
"""Minimum age at which an unauthenticated connection may be closed to make room for a new
connection. If no connection is old enough, new connections wait."""

MAX_WAITING_CONNECTIONS: Final = 4_096
"""Maximum number of accepted sockets that are waiting to be admitted. Waiting sockets are also
limited to a quarter of the process's file descriptors."""

FAILURE_PAUSE_SECONDS: Final = 0.005
"""Delay between admissions after a connection has closed without authenticating. Each such
connection causes one delay. The delay limits the event loop time that a client can use by
reconnecting repeatedly."""

MAX_WARNINGS: Final = 5
"""Maximum number of warnings about connections in ten seconds."""

RESERVED_FILE_DESCRIPTORS: Final = 256
"""Number of file descriptors that are reserved for the database's files and unavailable to
connections."""

BACKLOG: Final = 1_024

ACCEPTS_PER_ITERATION: Final = 32

ACCEPT_PAUSE_SECONDS: Final = 0.02

TCP_KEEPALIVE: Final = {"idle_s": 10, "interval_s": 1, "probes": 3}
"""The TCP keepalive options. The kernel probes an idle connection after 10 seconds, and drops the
connection 3 seconds later if there is no response."""

TLS_HANDSHAKE: Final = b"\x16"
"""The first byte of a TLS connection."""

TLS_HEADER_BYTES: Final = 5
"""The size of a TLS record header. The last two bytes of the header contain the record's length
(RFC 8446, section 5.1)."""

HTTP2_PREFACE: Final = b"PRI"
"""The first bytes of an HTTP/2 connection (RFC 9113, section 3.4)."""

TlsSource = Callable[[], ssl.SSLContext]
"""A callback that returns the current TLS context. The callback runs for each connection, because
certificates can be rotated."""

ProtocolFactory = Callable[["Connection"], asyncio.Protocol]


class PortKind(Enum):
    """The kinds of connections that a port accepts."""

    SHARED = auto()
    """The port accepts clients in plain text, and nodes with mutual TLS."""
    CLIENTS = auto()
    """The port accepts clients with TLS."""
    NODES = auto()
    """The port accepts nodes with mutual TLS."""


class Connection:
    """The properties of an accepted connection that its protocol needs."""

    def __init__(
        self,
        peer: str,
        *,
        is_local: bool = False,
        is_node: bool = False,
        release: Callable[[Connection], None] = lambda _: None,
    ) -> None:
        self.peer = peer
        """The client's address in gRPC's notation, for example `ipv4:10.0.0.9:5123`."""
        self.host = peer.rpartition(":")[0]
        self.is_local = is_local
        """Whether the client runs on this machine."""
        self.is_node = is_node
        """Whether the client presented a node's certificate."""
        self.is_authenticated = False
        self._release = release

    def mark_authenticated(self) -> None:
        """Lift the limits for unauthenticated connections."""
        self.is_authenticated = True
        self._release(self)

    def mark_closed(self) -> None:
        """Stop counting the connection toward the listener's limits.

        Protocols call this method from `connection_lost`.
        """
        self._release(self)


class _Waiting(NamedTuple):
    """An accepted socket that the listener has not read yet."""

    accepted: socket.socket
    address: Any
    kind: PortKind
    tls: TlsSource


class _Unauthenticated:
    """The listener's record of a connection that has not authenticated."""

    def __init__(self, task: asyncio.Task[None], deadline: asyncio.TimerHandle) -> None:
        self.task = task
        """The task that performs the TLS handshake and creates the transport."""
        self.deadline = deadline
        self.admitted_at = asyncio.get_running_loop().time()
        self.transport: asyncio.Transport | None = None


class Listener:
    """The listening sockets of a node."""

    def __init__(self, *, frames: ProtocolFactory, grpc: ProtocolFactory) -> None:
        """Create a listener that has no ports until `bind` is called.

        `frames` creates the protocol for each driver connection, and `grpc` creates the protocol
        for each gRPC connection.
        """
        self._frames = frames
        self._grpc = grpc
        self._loop = asyncio.get_running_loop()
        self._ports: dict[socket.socket, tuple[PortKind, TlsSource]] = {}
        self._unauthenticated: dict[Connection, _Unauthenticated] = {}
        """The connections that have not authenticated yet, oldest first."""
        self._waiting: dict[str, deque[_Waiting]] = {}
        """The queue of waiting sockets for each client host. Hosts are served in the order of this
        dict."""
        self._waiting_count = 0
        self._failures = 0
        """The number of pending `FAILURE_PAUSE_SECONDS` delays. Each connection that closes without
        authenticating adds one delay."""
        self._admitting: asyncio.Task[None] | None = None
        self._resume: asyncio.TimerHandle | None = None
        self._warnings = LogLimit(MAX_WARNINGS)

    def bind(self, address: str, kind: PortKind, tls: TlsSource) -> int:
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
        for listening in self._ports:
            listening.close()
        self._ports.clear()
        if self._admitting is not None:
            self._admitting.cancel()
        while self._waiting:
            self._take(next(iter(self._waiting))).accepted.close()
        for connection in list(self._unauthenticated):
            self._abort(connection)

    # Accepting.

    def _accept(self, listening: socket.socket) -> None:
        max_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if max_files == resource.RLIM_INFINITY:
            max_files = sys.maxsize
        for _ in range(ACCEPTS_PER_ITERATION):
            try:
                accepted, address = listening.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._warn("cannot accept a connection: %s", error)
                self._pause_accepting()
                return
            # The kernel always assigns the lowest free descriptor.
            if accepted.fileno() >= max_files - min(RESERVED_FILE_DESCRIPTORS, max_files // 2):
                self._warn("too many open files: rejected a connection. Raise `ulimit -n`")
                accepted.close()
                continue
            self._enqueue(_Waiting(accepted, address, *self._ports[listening]))
            if self._waiting_count > min(MAX_WAITING_CONNECTIONS, max_files // 4):
                longest = max(self._waiting, key=lambda host: len(self._waiting[host]))
                self._take(longest).accepted.close()

    def _enqueue(self, waiting: _Waiting) -> None:
        self._waiting.setdefault(waiting.address[0], deque()).append(waiting)
        self._waiting_count += 1
        if self._admitting is None or self._admitting.done():
            self._admitting = self._loop.create_task(self._admit_waiting())

    def _take(self, host: str) -> _Waiting:
        """Remove and return the oldest waiting socket of `host`, and move the host to the end of
        the round-robin order."""
        queue = self._waiting.pop(host)
        if len(queue) > 1:
            self._waiting[host] = queue
        self._waiting_count -= 1
        return queue.popleft()

    async def _admit_waiting(self) -> None:
        while self._waiting:
            if len(self._unauthenticated) >= MAX_UNAUTHENTICATED_CONNECTIONS:
                victim = self._eviction_candidate()
                if victim is None:
                    await asyncio.sleep(ACCEPT_PAUSE_SECONDS)
                    continue
                self._abort(victim)
            self._admit(*self._take(next(iter(self._waiting))))
            await asyncio.sleep(FAILURE_PAUSE_SECONDS if self._failures else 0)
            self._failures = max(0, self._failures - 1)

    def _eviction_candidate(self) -> Connection | None:
        """Return the unauthenticated connection to close to make room for a new connection.

        The candidate is the oldest connection of the host with the most unauthenticated
        connections. Return None if the candidate is younger than `EVICTION_AGE_SECONDS`.
        """
        ((host, _),) = Counter(connection.host for connection in self._unauthenticated).most_common(
            1
        )
        oldest = next(connection for connection in self._unauthenticated if connection.host == host)
        age = self._loop.time() - self._unauthenticated[oldest].admitted_at
        return oldest if age >= EVICTION_AGE_SECONDS else None

    def _stop_accepting(self) -> None:
        if self._resume is not None:
            self._resume.cancel()
        for listening in self._ports:
            self._loop.remove_reader(listening.fileno())

    def _pause_accepting(self) -> None:
        self._stop_accepting()
        self._resume = self._loop.call_later(ACCEPT_PAUSE_SECONDS, self.start)

    def _admit(self, accepted: socket.socket, address: Any, kind: PortKind, tls: TlsSource) -> None:
        try:
            _configure(accepted)
            is_local = _is_local(address[0], accepted.getsockname()[0])
        except OSError:  # The client has already reset the connection.
            accepted.close()
            return
        connection = Connection(_peer_name(address), is_local=is_local, release=self._release)
        task = self._loop.create_task(self._open(accepted, connection, kind, tls))
        deadline = self._loop.call_later(AUTHENTICATION_TIMEOUT_SECONDS, self._abort, connection)
        self._unauthenticated[connection] = _Unauthenticated(task, deadline)
        # A task that is canceled before its first step would leave the socket open.
        task.add_done_callback(lambda _: accepted.close())

    def _release(self, connection: Connection) -> None:
        record = self._unauthenticated.pop(connection, None)
        if record is not None:
            record.deadline.cancel()
            if not connection.is_authenticated:
                self._failures = min(self._failures + 1, MAX_UNAUTHENTICATED_CONNECTIONS)

    def _abort(self, connection: Connection) -> None:
        record = self._unauthenticated[connection]
        self._release(connection)
        record.task.cancel()
        if record.transport is not None:
            record.transport.abort()

    def _warn(self, message: str, *arguments: object) -> None:
        if self._warnings.allows():
            log.warning(message, *arguments)

    # Choosing the protocol.

    async def _open(
        self, accepted: socket.socket, connection: Connection, kind: PortKind, tls: TlsSource
    ) -> None:
        """Perform the TLS handshake if the connection uses TLS, and pass the socket to a
        `_Sniffer`."""
        record = self._unauthenticated[connection]
        try:
            if not await _peek(accepted, 1):
                connection.mark_closed()
                return
            uses_tls = kind is not PortKind.SHARED or await _is_from_node(accepted)
            # A protocol sees the connection only after the handshake has verified the certificate.
            connection.is_node = uses_tls and kind is not PortKind.CLIENTS
            transport, _ = await self._loop.connect_accepted_socket(
                lambda: _Sniffer(connection, self._frames, self._grpc),
                socket.socket(fileno=accepted.detach()),
                ssl=tls() if uses_tls else None,
            )
            record.transport = transport
        except ssl.SSLCertVerificationError as error:
            self._warn("rejected the certificate of %s: %s", connection.peer, error.verify_message)
            connection.mark_closed()
        except OSError as error:
            log.debug("the connection from %s failed: %r", connection.peer, error)
            connection.mark_closed()


class _Sniffer(asyncio.Protocol):
    """Detects a connection's protocol from its first bytes, and passes the connection to that
    protocol."""

    def __init__(
        self, connection: Connection, frames: ProtocolFactory, grpc: ProtocolFactory
    ) -> None:
        self._connection = connection
        self._frames = frames
        self._grpc = grpc
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < len(HTTP2_PREFACE):
            return
        factory = self._grpc if self._received.startswith(HTTP2_PREFACE) else self._frames
        protocol = factory(self._connection)
        self._transport.set_protocol(protocol)
        protocol.connection_made(self._transport)
        protocol.data_received(self._received)

    def connection_lost(self, error: Exception | None) -> None:
        self._connection.mark_closed()


async def _is_from_node(accepted: socket.socket) -> bool:
    """Return whether a connection begins with a TLS handshake for the nodes' server name.

    A client that uses TLS by mistake receives a plain-text response, which lets the client report a
    clear error.
    """
    if await _peek(accepted, 1) != TLS_HANDSHAKE:
        return False
    header = await _peek(accepted, TLS_HEADER_BYTES)
    record = await _peek(accepted, TLS_HEADER_BYTES + int.from_bytes(header[3:]))
    return NODE_NAME.encode() in record


async def _peek(accepted: socket.socket, size: int) -> bytes:
    """Return the first `size` bytes of a connection without consuming them.

    Return fewer bytes if the connection was closed.
    """
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
    loop.add_reader(accepted.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(accepted.fileno())
    accepted.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 1)
    return accepted.recv(size, socket.MSG_PEEK)


def _configure(accepted: socket.socket) -> None:
    accepted.setblocking(False)
    accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    platform.enable_keepalive(accepted, **TCP_KEEPALIVE)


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
