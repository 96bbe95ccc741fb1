"""A node's event loop, which keeps gRPC running while the loop is busy.

grpcio's polling thread queues each event, and then writes one byte to a socket to wake the loop.
The loop's callback handles all queued events, but reads only one byte. With more events than
iterations, the socket fills up and blocks the thread. Linux wakes it only after about 200 bytes
have been read. For that many iterations, the node would send and receive no Raft message.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

try:
    from uvloop import Loop
except ImportError:
    from asyncio import SelectorEventLoop as Loop  # type: ignore[assignment]

log = logging.getLogger("raftsql.net")


_GRPC_CALLBACK: Final = "PollerCompletionQueue._handle_events"
"""grpcio doesn't expose its socket, so the loop recognizes it by this callback."""


class EventLoop(Loop):
    """No other loop in the process may use gRPC: two loops could discard every byte."""

    has_grpc_socket = False

    def add_reader[*Ts](self, fd: Any, callback: Callable[[*Ts], Any], *args: *Ts) -> None:
        if isinstance(callback, partial) and callback.func.__qualname__ == _GRPC_CALLBACK:
            self.has_grpc_socket = True
            super().add_reader(fd, _wake_once, fd, callback)
        else:
            super().add_reader(fd, callback, *args)


def warn_if_grpc_is_unrecognized() -> None:
    """Warn unless the running loop has found grpcio's socket. Call this once gRPC has started."""
    loop = asyncio.get_running_loop()
    if not (isinstance(loop, EventLoop) and loop.has_grpc_socket):
        log.warning(
            "the event loop does not recognize grpcio's socket, so heavy load may cause elections;"
            " install the version of grpcio in raftsql's constraints.txt"
        )


def _wake_once(wakeups: socket.socket, handle_events: Callable[[], None]) -> None:
    """Discard all bytes except the one that `handle_events` reads."""
    with suppress(BlockingIOError):
        if (pending := len(wakeups.recv(4096, socket.MSG_PEEK))) > 1:
            wakeups.recv(pending - 1)
    handle_events()
