"""Drops a connection whose other host has vanished, which releases all that its client holds.

A host counts as vanished if it leaves TCP segments unanswered and has sent nothing for
`SILENT_SECONDS`. The kernel's keepalive enforces this only on an idle connection. While a response
is unacknowledged, Linux instead retransmits it for about 15 minutes, so the node checks that case
itself. `TCP_USER_TIMEOUT` is unsuitable, because it also drops a live client that reads slowly.
"""

import asyncio
import socket
from typing import Final

from raftsql_common import platform

IDLE_SECONDS: Final = 10
"""Time after which the kernel starts to probe an idle connection, once per second."""

SILENT_SECONDS: Final = 13

RECHECK_SECONDS: Final = 0.25


def enable_keepalive(accepted: socket.socket) -> None:
    platform.enable_keepalive(accepted, IDLE_SECONDS, 1, SILENT_SECONDS - IDLE_SECONDS)


def abort_when_silent(transport: asyncio.Transport) -> None:
    """Watch a TCP connection until it closes, and abort it if the other host vanishes."""
    if transport.is_closing():
        return
    silence = platform.tcp_silence(transport.get_extra_info("socket"))
    if silence is None:
        return
    if silence.seconds >= SILENT_SECONDS and silence.is_unanswered:
        transport.abort()
    else:
        delay = max(SILENT_SECONDS - silence.seconds, RECHECK_SECONDS)
        asyncio.get_running_loop().call_later(delay, abort_when_silent, transport)
