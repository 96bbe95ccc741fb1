"""gRPC channels to the nodes of a URL, and explanations of connection failures.

grpcio's defaults are adjusted so that a URL means the same as it does to the driver: no HTTP proxy,
the operating system's root certificates, and the URL's `connect_timeout`. `connect` follows the
driver's rule for choosing a node. A node's answer is its response to a health check.
"""

import math
import signal
import ssl
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, Final
from urllib.parse import quote

import grpc

from raftsql_common import routing
from raftsql_common.platform import monotonic
from raftsql_driver.conninfo import ConnInfo, tls_context
from raftsql_driver.errors import OperationalError, Unavailable
from raftsql_driver.network import dial
from raftsql_driver.network.protocol import loss_reason
from raftsql_driver.network.race import DialTarget, Dropped, Race, Stage

KEEPALIVE_SECONDS: Final = 20.0
"""Idle time during a call after which the node is pinged."""

KEEPALIVE_TIMEOUT_SECONDS: Final = 60.0
"""Maximum time for a node to respond to a ping. After that, the call fails."""

MAX_RESPONSE_BYTES: Final = 64 << 20


def load_credentials(address: ConnInfo) -> grpc.ChannelCredentials | None:
    """Return the TLS credentials that a URL describes, or None if it doesn't use TLS.

    Raises InterfaceError if a certificate or key file is missing or invalid.
    """
    # grpcio would accept invalid files here and then fail every connection without naming them.
    if tls_context(address) is None:
        return None
    return grpc.ssl_channel_credentials(
        root_certificates=_read(address.sslrootcert) or _system_roots(),
        private_key=_read(address.sslkey),
        certificate_chain=_read(address.sslcert),
    )


def _read(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None


def _system_roots() -> bytes:
    """Return the root certificates that OpenSSL trusts.

    By default, grpcio would use its own bundled certificates instead.
    """
    paths = ssl.get_default_verify_paths()
    files = [Path(paths.cafile)] if paths.cafile else []
    if paths.capath:
        files += Path(paths.capath).glob("*.[0-9]")  # OpenSSL reads only the hashed names.
    return b"\n".join(file.read_bytes() for file in files if file.is_file())


def connect(
    address: ConnInfo,
    nodes: Sequence[str],
    credentials: grpc.ChannelCredentials | None,
    patience: float = math.inf,
) -> tuple[str, grpc.Channel]:
    """Return the first of `nodes` that answers, and a connected channel to it.

    `patience` limits the wait after the lookup. Raises Unavailable if no node can be reached, and
    OperationalError if the database doesn't exist.
    """
    balancer = address.nodes[0] if len(address.nodes) == 1 else ""
    race = Race[_Attempt](
        nodes, monotonic(), address.connect_timeout, balancer=balancer, patience=patience
    )
    events: _Events = SimpleQueue()
    with closing(race):
        while race.winner is None:
            seconds = race.advance(
                monotonic(), partial(_Attempt, race, address, credentials, events)
            )
            with suppress(Empty):
                attempt, step = events.get(timeout=seconds)
                if attempt in race.attempts:
                    step()
        assert race.winner.channel is not None, "the winner has answered"
        return race.attempts.pop(race.winner).node, race.winner.channel


_Events = SimpleQueue[tuple["_Attempt", Callable[[], None]]]
"""The steps that other threads have made possible. The connecting thread performs them."""


class _Attempt:
    """One channel in a race."""

    def __init__(
        self,
        race: Race[_Attempt],
        address: ConnInfo,
        credentials: grpc.ChannelCredentials | None,
        events: _Events,
        target: DialTarget,
    ) -> None:
        self.stage = Stage.LOOKUP
        self.channel: grpc.Channel | None = None
        self._race, self._address, self._credentials = race, address, credentials
        self._events, self._node = events, target.node
        host, _, port = target.node.rpartition(":")
        host = host.strip("[]")
        if target.address is not None:
            self._open(target.address)
        elif found := dial.numeric_addresses(host, int(port)):
            self._later(self._on_lookup, found)
        else:
            dial.start_lookup(host, int(port), partial(self._later, self._on_lookup))

    def close(self) -> None:
        if self.channel is not None:
            self.channel.close()  # An unfinished handshake keeps its socket until the timeout.

    def _later(self, step: Callable[[Any], None], argument: Any) -> None:
        self._events.put((self, partial(step, argument)))

    def _on_lookup(self, found: Any) -> None:
        if isinstance(found, Exception):
            self._fail(Unavailable, f"cannot resolve the host name ({loss_reason(found)})")
        else:
            self._open(self._race.resolved(self, dial.distinct_addresses(found), monotonic()))

    def _open(self, resolved: Any) -> None:
        self.stage, address = Stage.CONNECTION, self._address
        host, port = dial.host_and_port(resolved[1])
        self.channel = open_channel(
            self._node,
            self._credentials,
            address.connect_timeout,
            address.database,
            f"[{host}]:{port}" if ":" in host else f"{host}:{port}",
        )
        check: Any = self.channel.unary_unary("/grpc.health.v1.Health/Check")
        with deferred_interrupts():
            self._check = check.future(b"", metadata=[(routing.METADATA_KEY, address.database)])
            self._check.add_done_callback(partial(self._later, self._on_response))

    def _on_response(self, call: Any) -> None:
        if call.code() is not grpc.StatusCode.UNAVAILABLE:
            self._race.answered(self, monotonic())
            return
        details = call.details() or ""
        if is_unknown_database(details):
            raise OperationalError(routing.unknown_database(self._address.database))
        if self._address.tls and any(word in details.lower() for word in _TLS_FAILURES):
            self.stage = Stage.TLS
        kind = Dropped if self.stage is Stage.CONNECTION else Unavailable
        self._fail(kind, explain_unavailable(details, tls=self._address.tls))

    def _fail(self, kind: type[Unavailable], details: str) -> None:
        self._race.failed(self, kind(f"{self._node}: {self.stage} failed: {details}"))


_TLS_FAILURES: Final = ("ssl", "tls", "certificate", "hostname verification")


def open_channel(
    node: str,
    credentials: grpc.ChannelCredentials | None,
    connect_timeout: float,
    database: str = routing.MAIN,
    resolved: str = "",
) -> grpc.Channel:
    """Return a channel to a database at `host:port`. It connects when the first call starts.

    `resolved` is the node's IP address and port, if the caller has looked them up.
    """
    options: dict[str, int | str] = {
        "grpc.enable_http_proxy": 0,
        # Some calls are not idempotent, and a login nonce is valid only once.
        "grpc.enable_retries": 0,
        # Don't inherit the reconnection backoff of another channel to the same node.
        "grpc.use_local_subchannel_pool": 1,
        # Despite its name, this is the timeout of a connection attempt.
        "grpc.min_reconnect_backoff_ms": _milliseconds(connect_timeout),
        "grpc.keepalive_time_ms": _milliseconds(KEEPALIVE_SECONDS),
        "grpc.keepalive_timeout_ms": _milliseconds(KEEPALIVE_TIMEOUT_SECONDS),
        "grpc.http2.ping_timeout_ms": _milliseconds(KEEPALIVE_TIMEOUT_SECONDS),
        "grpc.http2.max_pings_without_data": 0,
        "grpc.max_receive_message_length": MAX_RESPONSE_BYTES,
    }
    target = f"dns:///{quote(resolved or node, safe='[]:')}"
    if database != routing.MAIN:
        target = routing.authority(database)
        options |= routing.grpc_options(resolved or node)
    if credentials is None:
        return grpc.insecure_channel(target, list(options.items()))
    if resolved not in ("", node):  # The certificate must be valid for the name in the URL.
        options["grpc.ssl_target_name_override"] = node.rpartition(":")[0]
    return grpc.secure_channel(target, credentials, list(options.items()))


@contextmanager
def deferred_interrupts() -> Iterator[None]:
    """Postpone KeyboardInterrupt until the block ends. Start every future and stream in this block.

    grpcio first registers such a call, and then starts the thread that completes it. After an
    interrupt between these steps, closing the channel would wait forever.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    interrupt = signal.default_int_handler
    numbers = [number for number in signal.valid_signals() if signal.getsignal(number) is interrupt]
    received = list[int]()
    try:
        for number in numbers:
            signal.signal(number, lambda number, _: received.append(number))
        yield
    finally:
        for number in numbers:
            signal.signal(number, interrupt)
        if received:
            raise KeyboardInterrupt


def _milliseconds(seconds: float) -> int:
    return min(round(seconds * 1000), 2**31 - 1)


_PROXY_RESPONSE: Final = "http proxy returned response code"


def is_unknown_database(details: str) -> bool:
    """Return whether the details of an UNAVAILABLE status say that the database doesn't exist."""
    return f"{_PROXY_RESPONSE} {routing.Route.NO_SUCH_DATABASE}" in details.lower()


_EXPLANATIONS: Final = {
    f"{_PROXY_RESPONSE} {routing.Route.NOT_RUNNING}": (
        "the database is not running there; run `raftsql status` on the database main"
    ),
    "connection refused": "connection refused; is a node running there?",
    "wrong_version_number": "the node does not use TLS; remove the ssl options from the URL",
    "certificate has expired": "the node's certificate has expired; renew it",
    "certificate is not yet valid": (
        "the node's certificate is not valid yet; check the clocks of both machines"
    ),
    "certificate_verify_failed": (
        "cannot verify the node's certificate; set sslrootcert to the CA that signed it"
    ),
    "hostname verification": (
        "the node's certificate is for other host names; connect with a name that the certificate"
        " lists, or issue a new certificate"
    ),
    "timed out": "the connection timed out",
    "timeout": "the connection timed out",
}
"""Maps a fragment of grpcio's error message to an explanation. The first match is used."""


def explain_unavailable(details: str, *, tls: bool) -> str:
    """Turn the details of an UNAVAILABLE status into a short explanation with a hint."""
    lowered = details.lower()
    for fragment, explanation in _EXPLANATIONS.items():
        if fragment in lowered:
            return explanation
    _, unreachable, reason = details.partition("Failed to connect to remote host: ")
    if unreachable:
        return reason
    if not lowered.startswith("failed to connect"):
        return details
    # The node accepted the TCP connection, and closed it during the handshake.
    if tls:
        return "if the node requires a client certificate, set sslcert and sslkey in the URL"
    return "if the node uses TLS, add its CA certificate to the URL: ?sslrootcert=FILE"
