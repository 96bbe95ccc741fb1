"""gRPC channels to the nodes of a URL, and explanations of connection failures.

grpcio's defaults are adjusted so that a URL means the same as it does to the driver: no HTTP proxy,
the operating system's root certificates, and the URL's `connect_timeout`.
"""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import Final
from urllib.parse import quote

import grpc

from raftsql_common import routing
from raftsql_driver.conninfo import ConnInfo, tls_context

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


def open_channel(
    node: str,
    credentials: grpc.ChannelCredentials | None,
    connect_timeout: float,
    database: str = routing.MAIN,
) -> grpc.Channel:
    """Return a channel to a database at `host:port`. It connects when the first call starts."""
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
    target = f"dns:///{quote(node, safe='[]:')}"
    if database != routing.MAIN:
        target = routing.authority(database)
        options |= routing.grpc_options(node)
    if credentials is None:
        return grpc.insecure_channel(target, list(options.items()))
    return grpc.secure_channel(target, credentials, list(options.items()))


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
    "errors resolving": "cannot resolve the host name",
    "dns resolution failed": "cannot resolve the host name",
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
