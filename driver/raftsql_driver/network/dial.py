"""Opens TCP connections, for both blocking and asyncio code.

A host name may resolve to several addresses. The timeout is divided among the addresses, so that an
unresponsive address can't use up the time for the remaining addresses.
"""

from __future__ import annotations

import re
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftsql_common import platform
from raftsql_common.platform import monotonic

if TYPE_CHECKING:
    import asyncio
    import ssl

    P = TypeVar("P", bound=asyncio.BaseProtocol)

CONNECT_SECONDS: Final = 5.0
"""The TCP connect timeout in seconds. Without this timeout, connecting to a host that drops packets
would take two minutes to fail."""

FAILOVER_SECONDS: Final = 1.25
"""The timeout for one address if the caller has other nodes to try. TCP resends after a second."""

_NO_ADDRESS: Final = "the host name has no address"


def _numeric_addresses(host: str, port: int) -> Any:
    """Resolve `host` without a DNS lookup if it is an IP address. Return None for a host name."""
    # Pass bytes, because a str makes Python import the IDNA codec.
    name = host.encode() if host.isascii() else host
    try:
        return socket.getaddrinfo(name, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
    except socket.gaierror:
        return None


def _share(seconds: float, addresses: int, can_fail_over: bool) -> float:
    """Return the timeout for the next of several addresses."""
    share = seconds / addresses
    return min(share, FAILOVER_SECONDS) if can_fail_over else share


def _failure(error: OSError, can_fail_over: bool) -> OSError:
    """Return the error to raise. A timeout here is shorter than the one that the caller reports."""
    is_short_timeout = can_fail_over and isinstance(error, TimeoutError)
    return ConnectionError("the host does not respond") if is_short_timeout else error


def connect(
    host: str, port: int, seconds: float = CONNECT_SECONDS, can_fail_over: bool = False
) -> socket.socket:
    """Return a socket that is connected to the first address of `host` that responds."""
    deadline = monotonic() + min(seconds, CONNECT_SECONDS)
    resolved = _numeric_addresses(host, port)
    if resolved is None:
        resolved = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = list(dict.fromkeys((family, address) for family, _, _, _, address in resolved))
    last_error = OSError(_NO_ADDRESS)
    for remaining, (family, address) in zip(range(len(addresses), 0, -1), addresses, strict=True):
        sock = socket.socket(family, socket.SOCK_STREAM)
        try:
            sock.settimeout(max(0.001, _share(deadline - monotonic(), remaining, can_fail_over)))
            sock.connect(address)
        except OSError as error:
            sock.close()
            last_error = error
        except BaseException:
            sock.close()
            raise
        else:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return sock
    raise _failure(last_error, can_fail_over)


async def connect_protocol(
    protocol_factory: Callable[[], P],
    host: str,
    port: int,
    tls: ssl.SSLContext | None,
    can_fail_over: bool = False,
) -> P:
    """Return an asyncio protocol that is connected to the first address of `host` that responds."""
    import asyncio  # Imported here so that blocking applications don't load asyncio.
    import ssl

    tls_options: dict[str, Any] = {}
    if tls is not None:
        tls_options = {"ssl": tls, "server_hostname": host}
    loop = asyncio.get_running_loop()
    deadline = loop.time() + CONNECT_SECONDS
    resolved = _numeric_addresses(host, port)
    if resolved is None:
        async with asyncio.timeout_at(deadline):
            resolved = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    addresses = list(dict.fromkeys(address for *_, address in resolved))
    last_error = OSError(_NO_ADDRESS)
    for remaining, address in zip(range(len(addresses), 0, -1), addresses, strict=True):
        try:
            async with asyncio.timeout(_share(deadline - loop.time(), remaining, can_fail_over)):
                _, protocol = await loop.create_connection(
                    protocol_factory, *_host_and_port(address), **tls_options
                )
            return protocol
        except ssl.SSLError:
            raise
        except OSError as error:
            last_error = error
    raise _failure(last_error, can_fail_over)


def _host_and_port(address: Any) -> tuple[str, int]:
    """Return the host and port of a socket address, including the scope of an IPv6 address."""
    scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
    return f"{address[0]}{scope}", address[1]


def reason(error: Exception) -> str:
    """Describe why a connection failed."""
    if type(error).__module__ == "ssl":
        words = [getattr(error, "reason", "") or str(error), getattr(error, "verify_message", "")]
        return "TLS failed: " + ": ".join(filter(None, words))
    if isinstance(error, socket.gaierror):
        return error.strerror or "unknown host name"
    # asyncio may wrap the operating system's errors in its own message, without setting `errno`.
    number = getattr(error, "errno", None) or _ERRNO.search(str(error))
    if number:
        return platform.describe_error(int(number if isinstance(number, int) else number[1]))
    if isinstance(error, TimeoutError):
        return f"connection timed out after {CONNECT_SECONDS:g} s"
    return str(error) or type(error).__name__


_ERRNO: Final = re.compile(r"\[Errno (\d+)\]")
