"""A TCP proxy that corrupts the data that a node sends."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from types import TracebackType

MAX_READ_BYTES = 1 << 16
ACCEPT_SECONDS = 0.2
"""Interval in seconds at which the accepting thread checks whether the proxy is closed."""


class CorruptingProxy:
    """A proxy that flips one bit at byte `offset` of the data that the node sends.

    The proxy corrupts only the first `times` connections that reach this offset.
    """

    def __init__(self, port: int, *, offset: int, times: int) -> None:
        """Forward connections from `self.address` to the node that listens on `port`."""
        self._port = port
        self._offset = offset
        self.times = times
        """Number of connections that remain to be corrupted."""
        self._server = socket.create_server(("127.0.0.1", 0))
        self._server.settimeout(ACCEPT_SECONDS)
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self._closed = threading.Event()
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]

    def __enter__(self) -> CorruptingProxy:
        self._threads[0].start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._closed.set()
        self._threads[0].join()
        for sock in self._sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        for thread in self._threads[1:]:
            thread.join()
        for sock in (self._server, *self._sockets):
            sock.close()

    def _accept(self) -> None:
        while not self._closed.is_set():
            try:
                caller, _ = self._server.accept()
            except TimeoutError:
                continue
            try:
                node = socket.create_connection(("127.0.0.1", self._port))
            except OSError:  # The node is down, so the caller's connection fails too.
                caller.close()
                continue
            self._sockets += [caller, node]
            for source, target, corrupts in ((caller, node, False), (node, caller, True)):
                thread = threading.Thread(target=self._forward, args=(source, target, corrupts))
                thread.start()
                self._threads.append(thread)

    def _forward(self, source: socket.socket, target: socket.socket, corrupts: bool) -> None:
        forwarded = 0
        with suppress(OSError):
            while data := bytearray(source.recv(MAX_READ_BYTES)):
                if (
                    corrupts
                    and self.times > 0
                    and forwarded <= self._offset < forwarded + len(data)
                ):
                    self.times -= 1
                    data[self._offset - forwarded] ^= 1
                forwarded += len(data)
                target.sendall(data)
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
