"""The node's connection to one reader process."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import cast

from raftsql.engine.queries.reader import ReadBusy
from raftsql.replica.reads import protocol
from raftsql.replica.reads.fork_server import ForkServer
from raftsql.replica.reads.supervisor import ReaderHandle, Supervisor
from raftsql.sql.commands import MessageReader
from raftsql.util.jobs import spawn


class ReaderProcess(asyncio.Protocol):
    """Starts a reader, sends it messages, and reports its messages and its exit."""

    def __init__(
        self,
        fork_server: ForkServer,
        supervisor: Supervisor,
        reader: ReaderHandle,
        *,
        page: int,
        reserve_bytes: int,
        wake: Callable[[], None],
    ) -> None:
        """Start a reader, or raise ReadBusy. `wake` is called after each report."""
        self._fork_server = fork_server
        self._supervisor = supervisor
        self._reader = reader
        self._wake = wake
        self._number, sock, self._sockets = fork_server.start_reader(
            page, supervisor.limits.max_memory_bytes, reserve_bytes
        )
        self._sockets.setblocking(False)
        self._transport: asyncio.Transport | None = None
        self._unsent: list[protocol.NodeMessage] = []
        self._received = MessageReader(protocol.MAX_MESSAGE_BYTES)
        self._is_killed = False
        self._loop = asyncio.get_running_loop()
        spawn(self._loop.create_unix_connection(lambda: self, sock=sock))

    def send(self, message: protocol.NodeMessage) -> None:
        if not self._unsent:
            self._loop.call_soon(self._flush)
        self._unsent.append(message)

    def _flush(self) -> None:
        if self._transport is not None and self._unsent:
            unsent, self._unsent = self._unsent, []
            if not self._transport.is_closing():
                self._transport.write(protocol.pack(unsent))

    def send_socket(self, sock: socket.socket) -> None:
        try:
            socket.send_fds(self._sockets, [b"\0"], [sock.fileno()])
        except OSError as error:
            raise ReadBusy(f"cannot pass the connection to a reader: {error}") from error

    def kill(self) -> None:
        self._is_killed = True
        self._fork_server.kill_reader(self._number)
        self._sockets.close()
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_killed:
            self._transport.abort()
        self._flush()

    def data_received(self, data: bytes) -> None:
        self._received.feed(data)
        while (encoded := self._received.next_message()) is not None:
            for message in protocol.decode_from_reader(encoded):
                if not self._is_killed:
                    self._supervisor.received(self._reader, message)
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_killed:
            self._supervisor.exited(self._reader, crashed=not self._fork_server.is_closed)
            self._wake()
