"""Ports and connections of a node, with every limit of the network side and the reason for it."""

from __future__ import annotations

import asyncio
import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, Final

import grpc.aio

from raftsql.net.secret import ClusterSecret
from raftsql.net.tls import Certificates
from raftsql_proto.peers_pb2_grpc import PeersStub
from raftsql_wire.client import Channel
from raftsql_wire.connection import ConnectionLimits, Keepalive
from raftsql_wire.server import Guard, Server, TlsSource

MESSAGE_BYTES_MAX = 72 << 20
"""The largest message. An entry may have the core's limit for uncommitted entries, 64 MiB. Clients
have lower limits."""

CONNECT_SECONDS = 1.0
"""The time for an attempt to connect."""

PORT_MAX = 65_535

LIMITS: Final = ConnectionLimits(message_bytes_max=MESSAGE_BYTES_MAX)

TO_CALLERS: Final = Keepalive(every_s=10.0, timeout_s=3.0, while_open=False)
"""The kernels of both sides notice a vanished machine, as fast (see `raftsql_wire.server`), and a
dead process at once."""

TO_PEERS: Final = Keepalive(every_s=2.0, timeout_s=3.0)


def new_server(guard: Guard = nullcontext) -> Server:
    """Return a server without services and ports; the guard checks every call."""
    return Server(guard, limits=LIMITS, keepalive=TO_CALLERS, authenticates=True)


def listen(server: Server, address: str, tls: TlsSource | None = None) -> int:
    """Bind host:port and return the port. Raises OSError if it is taken or not on this machine."""
    try:
        return server.listen(*host_and_port(address), tls)
    except OSError as error:
        why = "the port is taken" if error.errno == errno.EADDRINUSE else error.strerror
        raise OSError(f"can't listen on {address}: {why}") from error


@dataclass(frozen=True, slots=True)
class Dialer:
    """Opens connections to other nodes, which are known by the address that they advertise."""

    certificates: Certificates | None = None
    """This node's certificate and the authority of its peers; None without encryption."""
    offset: int = 0
    """The distance from the port for clients to the port for peers."""
    secret: ClusterSecret | None = field(default=None, repr=False)
    """Each call shows a proof of it."""

    def peer_address(self, address: str) -> str:
        """Return the address at which a node listens to its peers."""
        if not self.offset:
            return address
        host, _, port = address.rpartition(":")
        return f"{host}:{int(port) + self.offset}"

    def channel(self, address: str) -> Channel:
        """Open a new connection to another node, so that bulk data does not delay heartbeats."""
        host, port = host_and_port(self.peer_address(address))
        # Read now, so that a connection after a rotation uses the new certificate.
        tls = None if self.certificates is None else self.certificates.client_context()
        metadata = (
            () if self.secret is None else (("authorization", f"Bearer {self.secret.proof}"),)
        )
        return Channel(host, port, tls, limits=LIMITS, keepalive=TO_PEERS, metadata=metadata)

    async def call(self, address: str, method: str, request: Any, seconds: float) -> Any:
        """Return the answer of a method of the service `Peers`. Raises Unreachable."""
        with as_unreachable():
            try:
                async with self.channel(address) as channel:
                    return await getattr(PeersStub(channel), method)(request, timeout=seconds)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                    raise
                raise SecretRefused(
                    f"the node at {address} has another secret: copy the file of one of its"
                    " cluster's nodes, and name it with --secret-file"
                ) from error


def host_and_port(address: str) -> tuple[str, int]:
    """Split host:port; the host may be an IPv6 address in brackets."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > PORT_MAX:
        raise ValueError(f"{address!r} is not host:port")
    return host.removeprefix("[").removesuffix("]"), int(port)


PLAIN: Final = Dialer()
"""One port without encryption."""


class Probe(Enum):
    OPEN = 1
    REFUSED = 2
    """The machine answers that the port is closed: the process is gone."""
    UNKNOWN = 3
    """No answer, no route or no such name. The process may still run."""


async def probe(address: str) -> Probe:
    """Try to connect to every address of a name. It is REFUSED only if all addresses refuse."""
    try:
        async with asyncio.timeout(CONNECT_SECONDS):
            host, port = host_and_port(address)
            loop = asyncio.get_running_loop()
            addresses = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return Probe.UNKNOWN
    answers = set(
        await asyncio.gather(
            *(_probe_address(family, address) for family, *_, address in addresses)
        )
    )
    if Probe.OPEN in answers:
        return Probe.OPEN
    # A name may have several addresses; the process is gone if none of them has it.
    return Probe.REFUSED if answers - {None} == {Probe.REFUSED} else Probe.UNKNOWN


async def _probe_address(family: int, address: Any) -> Probe | None:
    """Return the result for one address, or None if this machine can't use such addresses."""
    try:
        with socket.socket(family, socket.SOCK_STREAM) as opened:
            opened.setblocking(False)
            async with asyncio.timeout(CONNECT_SECONDS):
                await asyncio.get_running_loop().sock_connect(opened, address)
    except ConnectionRefusedError:
        return Probe.REFUSED
    except OSError as error:
        return None if error.errno in _NO_SUCH_FAMILY else Probe.UNKNOWN
    return Probe.OPEN


_NO_SUCH_FAMILY = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


class Unreachable(Exception):
    """A call or stream to another node has failed, or could not begin."""


class SecretRefused(Unreachable):
    """The node at an address has another secret, so it belongs to another cluster."""


@contextmanager
def as_unreachable() -> Iterator[None]:
    """Raise Unreachable for every error that ends a call, except for a cancelled task."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        raise Unreachable(error.details() or error.code().name) from error
    except TimeoutError as error:
        raise Unreachable("the other side does not answer") from error
    except asyncio.InvalidStateError as error:
        raise Unreachable("the stream had ended already") from error
