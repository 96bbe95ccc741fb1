"""TCP proxies that balance connections, or corrupt or hold back the data that a node sends."""

import socket
import threading
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from types import TracebackType
from typing import Self

MAX_READ_BYTES = 1 << 16
ACCEPT_SECONDS = 0.2
"""Interval in seconds at which the accepting thread checks whether the proxy is closed."""


class Balancer:
    """A load balancer that sends each connection to the next port that accepts it."""

    def __init__(self, ports: Sequence[int], *, listen: int = 0) -> None:
        """Forward connections from `self.address`, whose port is `listen` or else a free one."""
        self._ports = ports
        self._turns = cycle(ports)
        self._server = socket.create_server(("127.0.0.1", listen))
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
            if (node := self._connect()) is None:
                caller.close()
                continue
            self._sockets += [caller, node]
            for sock in (caller, node):
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for source, target, is_node in ((caller, node, False), (node, caller, True)):
                thread = threading.Thread(target=self._forward, args=(source, target, is_node))
                thread.start()
                self._threads.append(thread)

    def _connect(self) -> socket.socket | None:
        for _ in self._ports:
            with suppress(OSError):
                return socket.create_connection(("127.0.0.1", next(self._turns)))
        return None

    def _forward(self, source: socket.socket, target: socket.socket, is_node: bool) -> None:
        forwarded = 0
        with suppress(OSError):
            while data := bytearray(source.recv(MAX_READ_BYTES)):
                if is_node:
                    self._inspect(data, forwarded)
                forwarded += len(data)
                target.sendall(data)
        for sock in (source, target):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

    def _inspect(self, data: bytearray, position: int) -> None:
        """Handle data from a node, which starts at byte `position` of its connection."""


class _Proxy(Balancer):
    """A proxy that intervenes when the data from the node reaches byte `offset` of a connection."""

    def __init__(self, port: int, *, offset: int) -> None:
        super().__init__([port])
        self._offset = offset

    def _inspect(self, data: bytearray, position: int) -> None:
        if position <= self._offset < position + len(data):
            self._intervene(data, self._offset - position)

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
