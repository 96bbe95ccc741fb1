"""gRPC calls of tools, as for the state of a node or a backup.

Each has a connection of its own, which the calling thread reads and writes. Closing the answers
cancels the call.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

from raftsql_driver.conninfo import tls_context
from raftsql_driver.transport import RECEIVE_BYTES, open_socket
from raftsql_wire import dial, http2
from raftsql_wire.call import CallState
from raftsql_wire.http2 import ProtocolError
from raftsql_wire.http2 import Status as Status

if TYPE_CHECKING:
    import socket

    from raftsql_driver.conninfo import ConnInfo

SILENCE_S: Final = 20.0
"""A node that is silent for so long is pinged; after `SILENCES_MAX` pings in vain it counts as
lost. A busy one may take long to answer."""

SILENCES_MAX: Final = 3

SECONDS_MAX: Final = 1e6


class CallFailed(Exception):
    """A call has no answer, or no further one, with gRPC's status for it."""

    def __init__(self, status: Status, details: str) -> None:
        super().__init__(details or status.name)
        self.status = status
        self.details = details


def call(
    node: str,
    address: ConnInfo,
    method: str,
    requests: Iterable[bytes],
    *,
    seconds: float = SECONDS_MAX,
    token: str = "",
) -> Iterator[bytes]:
    """Connect to a node, begin a call, and return its answers. The connection and the answers raise
    CallFailed."""
    give_up_at = time.monotonic() + seconds
    fields = [("grpc-timeout", http2.timeout_field(seconds))] if seconds < SECONDS_MAX else []
    if token:
        fields.append(("authorization", f"Bearer {token}"))
    context = tls_context(address)
    state = CallState(node, f"/raftsql.v1.{method}", encrypted=context is not None, fields=fields)
    try:
        opened = open_socket(node, context, give_up_at)
    except (OSError, ValueError) as error:
        is_late = isinstance(error, TimeoutError) and time.monotonic() >= give_up_at
        status = Status.DEADLINE_EXCEEDED if is_late else Status.UNAVAILABLE
        raise CallFailed(status, dial.reason(error)) from error
    return _answers(opened, state, iter(requests), give_up_at)


def _answers(
    opened: socket.socket, state: CallState, requests: Iterator[bytes], give_up_at: float
) -> Iterator[bytes]:
    silences, is_sending = 0, True
    with opened:
        while state.ended is None:
            output, state.output = state.output, b""
            if is_sending and not state.is_blocked:
                request = next(requests, None)
                is_sending = request is not None
                output += state.finish() if request is None else state.send(request)
            try:
                opened.settimeout(SILENCE_S * SILENCES_MAX)
                opened.sendall(output)
                if is_sending and not state.is_blocked:
                    continue
                opened.settimeout(min(SILENCE_S, max(0.001, give_up_at - time.monotonic())))
                messages = _received(opened, state)
            except (OSError, ProtocolError) as error:
                raise CallFailed(Status.UNAVAILABLE, state.lost(error)) from error
            if messages is not None:
                silences = 0
                yield from messages
            elif time.monotonic() >= give_up_at:
                raise CallFailed(Status.DEADLINE_EXCEEDED, "no answer in time")
            elif silences >= SILENCES_MAX:
                raise CallFailed(Status.UNAVAILABLE, "the node does not answer")
            else:
                silences += 1
                state.output += http2.frame(http2.PING, 0, 0, bytes(8))
        status, details = state.ended
        if status is not Status.OK:
            raise CallFailed(status, details)


def _received(opened: socket.socket, state: CallState) -> list[bytes] | None:
    """Return the messages that are complete now; None if the node was silent."""
    try:
        data = opened.recv(RECEIVE_BYTES)
    except TimeoutError:
        return None
    if not data:
        raise CallFailed(Status.UNAVAILABLE, state.lost(None))
    return state.receive(data)
