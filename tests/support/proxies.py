"""TCP proxies that corrupt or hold back the data that a node sends."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from types import TracebackType
from typing import Self

MAX_READ_BYTES = 1 << 16
ACCEPT_SECONDS = 0.2
"""Interval in seconds at which the accepting thread checks whether the proxy is closed."""


class _Proxy:
    """A proxy that intervenes when the data from the node reaches byte `offset` of a connection."""

    def __init__(self, port: int, *, offset: int) -> None:
        """Forward connections from `self.address` to the node that listens on `port`."""
        self._port = port
        self._offset = offset
        self._server = socket.create_server(("127.0.0.1", 0))
        self._server.settimeout(ACCEPT_SECONDS)
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self._closed = threading.Event()
        self._sockets: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]

    def __enter__(self) -> Self:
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
            for source, target, is_node in ((caller, node, False), (node, caller, True)):
                thread = threading.Thread(target=self._forward, args=(source, target, is_node))
                thread.start()
                self._threads.append(thread)

    def _forward(self, source: socket.socket, target: socket.socket, is_node: bool) -> None:
        forwarded = 0
        with suppress(OSError):
            while data := bytearray(source.recv(MAX_READ_BYTES)):
                if is_node and forwarded <= self._offset < forwarded + len(data):
                    self._intervene(data, self._offset - forwarded)
                forwarded += len(data)
                target.sendall(data)
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _intervene(self, data: bytearray, at: int) -> None:
        raise NotImplementedError


class CorruptingProxy(_Proxy):
    """A proxy that flips one bit in the first `times` connections that reach the offset."""

    def __init__(self, port: int, *, offset: int, times: int) -> None:
        super().__init__(port, offset=offset)
        self.times = times
        """Number of connections that remain to be corrupted."""

    def _intervene(self, data: bytearray, at: int) -> None:
        if self.times > 0:
            self.times -= 1
            data[at] ^= 1


class StallingProxy(_Proxy):
    """A proxy that forwards none of the node's data from the offset on."""

    has_stalled = False

    def _intervene(self, data: bytearray, at: int) -> None:
        self.has_stalled = True
        self._closed.wait()
