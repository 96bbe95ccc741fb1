"""Connections to other nodes.

Every connection uses mutual TLS: with the operator's certificates if there are any, and otherwise
with certificates derived from the cluster secret. A node therefore never sends a credential or any
data to a process that merely listens on another node's port.
"""

import asyncio
import errno
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from enum import Enum
from itertools import starmap
from typing import Any, Final
from urllib.parse import quote

import grpc

from raftsql.auth.derived_certificates import NODE_NAME, DerivedCertificates
from raftsql.auth.secret import ClusterSecret
from raftsql.auth.tls import Certificates
from raftsql.net.lookup import look_up
from raftsql_driver.network import dial
from raftsql_proto.peers_pb2_grpc import PeersStub

Options = tuple[tuple[str, int | str], ...]
Metadata = tuple[tuple[str, str], ...]

MAX_MESSAGE_BYTES: Final = 72 << 20
"""Maximum size of a gRPC message between nodes."""

CONNECT_SECONDS = 1.0
"""Timeout for connecting to another node. No timeout here includes the DNS lookup."""

MAX_PORT = 65_535

NODE_FLOW_CONTROL: Final[Options] = (
    # Use a fixed flow control window. Estimating the window would cost a ping for almost every
    # message. The window must stay small enough for a slow link, because a keepalive ping can be
    # queued behind a full window of data.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
)

CHANNEL_OPTIONS: Final[Options] = (
    *NODE_FLOW_CONTROL,
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # Each channel has its own connection, so that a file transfer doesn't delay heartbeats.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.enable_retries", 0),
    # Detect a node that has vanished without closing its connections. The first timeout applies
    # to TCP's acknowledgements, and the second to the acknowledgement of the ping.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 3_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
)


class Dialer:
    """Opens connections to other nodes, given the addresses that they advertise to clients."""

    def __init__(
        self, secret: ClusterSecret, certificates: Certificates | None = None, offset: int = 0
    ) -> None:
        """Create a dialer that authenticates this node with `secret`.

        If `certificates` is None, the TLS certificates are derived from the secret. `offset` is
        added to a node's client port to obtain the node's peer port.
        """
        self.secret = secret
        self.certificates = certificates
        self.tls = certificates or DerivedCertificates(secret)
        """The certificates that connections between nodes use."""
        self.metadata = bearer(secret.proof)
        """The gRPC metadata that authenticates this node."""
        self._offset = offset

    def peer_address(self, address: str) -> str:
        """Return the address at which a node accepts other nodes."""
        if not self.has_peer_port:
            return address
        host, _, port = address.rpartition(":")
        return f"{host}:{int(port) + self._offset}"

    @property
    def has_peer_port(self) -> bool:
        """Whether nodes accept other nodes on a separate port."""
        return self._offset != 0

    def describe(self, address: str) -> str:
        """Return a node's peer address for a message, with the setting from which it is derived."""
        if not self.has_peer_port:
            return address
        return f"{self.peer_address(address)} (the port of {address} plus peer_port_offset)"

    async def probe(self, address: str) -> Probe:
        """Find out whether the process of the node at `address` is running."""
        return await probe(self.peer_address(address))

    async def _locate(self, address: str) -> str:
        """Return the IP address and port at which to dial a node. Raises OSError or ValueError."""
        found = await look_up(*host_and_port(self.peer_address(address)))
        if len(found) > 1:
            found = [await _first_open(found)]
        host, port = dial.host_and_port(found[0][1])
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def _server_name(self, address: str) -> str:
        """Return the name for which a node's certificate must be valid."""
        return NODE_NAME if self.certificates is None else address.rpartition(":")[0]

    @asynccontextmanager
    async def channel(self, address: str) -> AsyncIterator[grpc.aio.Channel]:
        """Look up the node at `address`, and yield a gRPC channel with its own connection to it."""
        located = self.peer_address(address)
        # After a failure, gRPC repeats the lookup, and the first call reports the result. gRPC must
        # keep its default resolver: the "native" one blocks the threads that carry Raft messages.
        with suppress(OSError, ValueError):
            located = await self._locate(address)
        target, extra = self._route(located)
        options = dict(CHANNEL_OPTIONS) | extra
        options["grpc.ssl_target_name_override"] = self._server_name(address)
        target, credentials = f"dns:///{quote(target, safe='[]:')}", self.tls.channel_credentials()
        async with grpc.aio.secure_channel(target, credentials, list(options.items())) as channel:
            yield channel

    def _route(self, located: str) -> tuple[str, dict[str, int | str]]:
        """Return the target and the additional options of a channel to a node."""
        return located, {}

    async def connect[P: asyncio.Protocol](
        self, address: str, protocol_factory: Callable[[], P]
    ) -> P:
        """Open a connection to a node for the driver's protocol, and return the protocol instance.
        Raises OSError."""
        located = await self._locate(address)
        loop = asyncio.get_running_loop()
        context = self.tls.client_context()
        name = self._server_name(address).strip("[]")
        protocol = protocol_factory()
        secure = None
        async with asyncio.timeout(CONNECT_SECONDS * 5):
            # TLS is a separate step. If `create_connection` is canceled, uvloop closes the socket
            # without telling its TLS layer, which then writes to the socket and logs a traceback.
            endpoint = await self._endpoint(located)
            plain, _ = await loop.create_connection(asyncio.Protocol, **endpoint)
            try:
                if not plain.is_closing():
                    secure = await loop.start_tls(plain, protocol, context, server_hostname=name)
            except BaseException:
                plain.abort()  # An orderly shutdown would wait for the other node.
                raise
        if secure is None:
            raise ConnectionResetError("the node closed the connection")
        protocol.connection_made(secure)
        return protocol

    async def _endpoint(self, located: str) -> dict[str, Any]:
        """Return the arguments of `create_connection` that lead to a node."""
        host, port = host_and_port(located)
        return {"host": host, "port": port}

    async def call(
        self, address: str, method: str, request: Any, seconds: float, stub: Any = PeersStub
    ) -> Any:
        """Call a unary method of a service for nodes. Raises Unreachable."""
        with self.translating_errors(address):
            async with self.channel(address) as channel:
                call = getattr(stub(channel), method)
                return await call(request, metadata=self.metadata, timeout=seconds)

    @contextmanager
    def translating_errors(self, address: str) -> Iterator[None]:
        """Convert the gRPC errors raised in the `with` block to Unreachable or a subclass of
        Unreachable."""
        try:
            yield
        except grpc.aio.AioRpcError as error:
            details = error.details() or error.code().name
            is_untrusted = "CERTIFICATE_VERIFY_FAILED" in details
            if error.code() is grpc.StatusCode.UNAUTHENTICATED or (
                is_untrusted and self.certificates is None
            ):
                raise SecretRejected(
                    f"the node at {address} has a different cluster secret; copy the secret file"
                    " from a node of its cluster and pass it with --secret-file"
                ) from error
            if is_untrusted:
                raise CertificateRejected(
                    f"cannot verify the certificate of the node at {address}: {details}"
                ) from error
            if "hostname verification" in details.lower():
                raise CertificateRejected(
                    f"the certificate of the node at {address} is for other hosts; use an address"
                    " that the certificate lists, or give that node a new certificate"
                ) from error
            raise Unreachable(details) from error
        except TimeoutError as error:
            raise Unreachable("timed out") from error
        except asyncio.InvalidStateError as error:  # grpcio's error for writing to a closed call.
            raise Unreachable("the stream is closed") from error


def bearer(token: str) -> Metadata:
    return (("authorization", f"Bearer {token}"),)


def host_and_port(address: str) -> tuple[str, int]:
    """Split host:port; the host may be an IPv6 address in brackets."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > MAX_PORT:
        raise ValueError(f"invalid address: {address!r}; expected host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


class Probe(Enum):
    """The result of trying to connect to a node's port."""

    OPEN = 1
    REFUSED = 2
    """The machine refused the connection, so the process is not running."""
    UNKNOWN = 3
    """The attempt timed out, or the host is unreachable or unknown. The process may be running."""


async def probe(address: str) -> Probe:
    """Try to connect to every IP address of a host. Return REFUSED only if all of them refuse."""
    try:
        addresses = await look_up(*host_and_port(address))
    except OSError, ValueError:
        return Probe.UNKNOWN
    results = set(await asyncio.gather(*starmap(_probe_address, addresses)))
    if Probe.OPEN in results:
        return Probe.OPEN
    # The process is known to have exited only if every usable address refused the connection.
    return Probe.REFUSED if results - {None} == {Probe.REFUSED} else Probe.UNKNOWN


async def _first_open(addresses: list[tuple[int, Any]]) -> tuple[int, Any]:
    """Return the address that first accepts a connection, or the first address if none does."""
    pending = {asyncio.create_task(_probe_address(*address)): address for address in addresses}
    try:
        while pending:
            done, _ = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                address = pending.pop(task)
                if task.result() is Probe.OPEN:
                    return address
    finally:
        for task in pending:
            task.cancel()
    return addresses[0]


async def _probe_address(family: int, address: Any) -> Probe | None:
    """Probe one IP address. Return None if this machine doesn't support its address family."""
    try:
        with socket.socket(family, socket.SOCK_STREAM) as sock:
            sock.setblocking(False)
            async with asyncio.timeout(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(sock, address)
    except ConnectionRefusedError:
        return Probe.REFUSED
    except OSError as error:
        return None if error.errno in _UNSUPPORTED_FAMILY else Probe.UNKNOWN
    return Probe.OPEN


_UNSUPPORTED_FAMILY = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


class Unreachable(Exception):
    """A call to another node failed or could not be started."""


class UntrustedPeer(Unreachable):
    """The nodes cannot authenticate each other until the operator corrects their configuration."""


class SecretRejected(UntrustedPeer):
    """The other node has a different cluster secret."""


class CertificateRejected(UntrustedPeer):
    """The other node's certificate has expired, is for another host, or has an unknown issuer."""
