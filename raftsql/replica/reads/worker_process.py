"""The node's connection to one worker process."""

import asyncio
from collections.abc import Callable
from typing import cast

from raftsql.engine.queries.read_worker import HEADER, Request, decode_response, pack
from raftsql.replica.reads.fork_server import ForkServer
from raftsql.replica.reads.worker_pool import WorkerPool
from raftsql.util.jobs import spawn


class WorkerProcess(asyncio.Protocol):
    """Starts a worker, sends it requests, and reports its responses and its exit to the pool."""

    def __init__(
        self,
        fork_server: ForkServer,
        pool: WorkerPool,
        wake: Callable[[], None],
        reserve_bytes: int,
    ) -> None:
        """Start a worker, or raise ReadBusy. `wake` is called after each report to the pool."""
        self._fork_server = fork_server
        self._pool = pool
        self._wake = wake
        self._number, sock = fork_server.start_worker(pool.memory.max_bytes, reserve_bytes)
        self._transport: asyncio.Transport | None = None
        self._unsent = bytearray()
        """Requests that were sent before the transport was ready."""
        self._received = bytearray()
        self._is_killed = False
        loop = asyncio.get_running_loop()
        spawn(loop.create_unix_connection(lambda: self, sock=sock))

    def send(self, request: Request) -> None:
        if self._transport is None:
            self._unsent += pack(request)
        elif not self._transport.is_closing():
            self._transport.write(pack(request))

    def kill(self) -> None:
        self._is_killed = True
        self._fork_server.kill_worker(self._number)
        if self._transport is not None:
            self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        unsent, self._unsent = self._unsent, bytearray()
        if self._is_killed:
            self._transport.abort()
        else:
            self._transport.write(unsent)

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        # At most one response is outstanding, so nothing can follow it.
        if len(received) > HEADER.size and len(received) == HEADER.size + _length(received):
            self._received = bytearray()
            self._pool.responded(self, decode_response(memoryview(received)[HEADER.size :]))
            self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self._is_killed:
            self._pool.exited(self, crashed=not self._fork_server.is_closed)
            self._wake()


def _length(received: bytearray) -> int:
    return int(HEADER.unpack_from(received)[0])
