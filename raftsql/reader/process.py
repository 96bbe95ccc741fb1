"""A reader's sockets and threads.

The thread that holds `_turn` serves the sockets, and is the only one that uses the `Reader`. It
runs each job itself, so a quick query needs no switch between threads. It releases the turn
meanwhile. If the job takes longer than `TAKEOVER_SECONDS`, a thread that stands by takes the turn,
so a slow query blocks neither its neighbors, nor a `Cancel`, nor the driver's probes.
"""

from __future__ import annotations

import hmac
import logging
import mmap
import os
import selectors
import socket
import ssl
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from selectors import EVENT_READ, EVENT_WRITE
from typing import Final

from raftsql.engine.queries.connections import Connections, limit_heap
from raftsql.engine.queries.temporary_files import ReserveVFS, use_directory
from raftsql.net.keepalive import has_vanished
from raftsql.reader.core import Reader, Stream
from raftsql.reader.jobs import Job
from raftsql.replica.reads import protocol
from raftsql.util.clock import boot_ms
from raftsql_common import frames, platform

TAKEOVER_SECONDS: Final = 0.005

BATCH_SECONDS: Final = 0.002
"""Maximum time for which jobs are started without looking at the sockets."""

SWEEP_SECONDS: Final = 0.05

HANDSHAKE_SECONDS: Final = 10.0
"""Time within which a client must have presented its ticket."""

STACK_BYTES: Final = 8 << 20
"""The size of a thread's stack. See `raftsql.sql.nesting`."""

RECEIVE_BYTES: Final = 64 << 10

_WOULD_BLOCK: Final = BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError


def serve(
    node: socket.socket,
    sockets: socket.socket,
    page: int,
    path: Path,
    max_memory_bytes: int,
    reserve_bytes: int,
) -> None:
    """Serve until the node closes its socket. Clients' sockets arrive on `sockets`."""
    limit_heap(max_memory_bytes)
    use_directory(path.parent)
    vfs = ReserveVFS(path.parent, reserve_bytes)
    memory = mmap.mmap(page, protocol.PAGE_BYTES, access=mmap.ACCESS_READ)
    connections = Connections(path, max_memory_bytes, vfs.name)
    reader = Reader(connections, protocol.StatusPage(memory), boot_ms)
    logging.getLogger().addHandler(_LogToNode(reader))
    sys.setswitchinterval(0.001)
    threading.stack_size(STACK_BYTES)
    _Threads(reader, _Sockets(reader, node, sockets), max_memory_bytes).run()


class _LogToNode(logging.Handler):
    def __init__(self, reader: Reader) -> None:
        super().__init__()
        self._send = reader.outbox.append

    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record).encode(errors="replace").decode()
        self._send(protocol.Logged(record.name, record.levelno, text, getattr(record, "about", {})))


class _Threads:
    def __init__(self, reader: Reader, sockets: _Sockets, max_memory_bytes: int) -> None:
        self._reader = reader
        self._sockets = sockets
        self._max_memory_bytes = max_memory_bytes
        self._turn = threading.Lock()
        self._standing_by = threading.Lock()
        """Held by the one thread that watches the turn. Further idle threads wait for it."""
        self._is_active = threading.Event()
        """Cleared while no jobs start, so that an idle reader doesn't wake up."""
        self._threads = 1
        self._started_jobs = 0
        self._finished: deque[Job] = deque()
        """The jobs that have ended while another thread had the turn."""

    def run(self) -> None:
        if self._add_thread():  # Otherwise nothing could interrupt a query.
            self._turn.acquire()
            self._serve()
            self._work()

    def _add_thread(self) -> bool:
        platform.limit_memory(self._max_memory_bytes + self._threads * STACK_BYTES)
        try:
            threading.Thread(target=self._work, daemon=True).start()
        except (RuntimeError, MemoryError):
            return False
        self._threads += 1
        return True

    def _work(self) -> None:
        try:
            while True:
                with self._standing_by:
                    self._wait_for_turn()
                self._serve()
        except BaseException:
            traceback.print_exc()
            os._exit(1)

    def _wait_for_turn(self) -> None:
        while True:
            self._is_active.wait()
            started_jobs = self._started_jobs
            time.sleep(TAKEOVER_SECONDS)
            if started_jobs == self._started_jobs:
                self._is_active.clear()
                if self._turn.acquire(blocking=False):
                    return

    def _serve(self) -> None:
        """Serve the sockets and run jobs, until another thread has taken the turn."""
        views, sockets = self._reader.views, self._sockets
        while True:
            while self._finished:
                views.finish(self._finished.popleft())
            until = time.perf_counter() + BATCH_SECONDS
            while (has_time := time.perf_counter() < until) and (job := self._next_job()):
                self._started_jobs += 1
                self._turn.release()
                if not self._is_active.is_set():
                    self._is_active.set()
                job.run()
                if not self._turn.acquire(blocking=False):
                    self._finished.append(job)
                    sockets.wake()
                    return
                views.finish(job)
            sockets.flush()
            views.rest()
            sockets.poll(may_wait=has_time and not self._finished)

    def _next_job(self) -> Job | None:
        """Return a job to run. A thread must remain for the sockets."""
        views = self._reader.views
        needs_thread = views.has_ready_jobs and len(views.running) + 1 >= self._threads
        return None if needs_thread and not self._add_thread() else views.next_job()


class _Sockets:
    """The sockets to the node and to clients."""

    def __init__(self, reader: Reader, node: socket.socket, sockets: socket.socket) -> None:
        self._reader = reader
        self._node = node
        self._from_node = frames.MessageReader(protocol.MAX_MESSAGE_BYTES)
        self._new_sockets = sockets
        self._clients: set[_Client] = set()
        self._tls: ssl.SSLContext | None = None
        self._selector = selectors.DefaultSelector()
        self._selector.register(node, EVENT_READ, self._read_node)
        self._wakeup, woken = socket.socketpair()
        self._selector.register(woken, EVENT_READ, partial(woken.recv, RECEIVE_BYTES))
        self._sweep_at = self._check_clients_at = 0.0
        while not hasattr(reader.views, "state"):
            self._read_node()

    def wake(self) -> None:
        """End the current or next `poll`. Any thread may call this method."""
        self._wakeup.send(b"\0")

    def flush(self) -> None:
        self._reader.flush()
        if outbox := self._reader.outbox:
            messages = [outbox.popleft() for _ in range(len(outbox))]
            try:  # This blocks only while the node is frozen, and then no query may run anyway.
                self._node.sendall(protocol.pack(messages))
            except ConnectionError:
                os._exit(0)

    def poll(self, *, may_wait: bool) -> None:
        reader = self._reader
        seconds = None if reader.views.is_idle else SWEEP_SECONDS  # The node's checks end a wait.
        for key, _ in self._selector.select(seconds if may_wait else 0):
            key.data()
        now = time.monotonic()
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_SECONDS
            reader.sweep()
        if now >= self._check_clients_at:
            self._check_clients_at = now + 1
            for client in [client for client in self._clients if client.is_gone(now)]:
                reader.close(client.stream)

    def _read_node(self) -> None:
        data = b""
        with suppress(ConnectionError):
            data = self._node.recv(4 * RECEIVE_BYTES)
        if not data:
            os._exit(0)
        self._from_node.feed(data)
        while (encoded := self._from_node.next_message()) is not None:
            for message in protocol.decode_from_node(encoded):
                if type(message) is protocol.Open and message.ticket:
                    self._adopt(message)
                else:
                    self._reader.handle(message)

    def _adopt(self, message: protocol.Open) -> None:
        stream = self._reader.open(message)
        _, descriptors, _, _ = socket.recv_fds(self._new_sockets, 1, 1)
        try:
            sock = socket.socket(fileno=descriptors[0])
            sock.setblocking(False)
            if message.identity:
                self._tls = self._tls or _server_context(message.identity)
                sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
        except (OSError, IndexError):  # The client is gone, or this process has too many files.
            self._reader.close(stream)
            return
        client = _Client(self._reader, stream, sock, message.ticket, self._selector)
        self._clients.add(client)
        stream.on_close = partial(self._close, client)

    def _close(self, client: _Client) -> None:
        self._clients.remove(client)
        self._selector.unregister(client.socket)
        client.socket.close()


class _Client:
    """A client's socket. While responses are waiting to be sent, its requests are not read."""

    def __init__(
        self,
        reader: Reader,
        stream: Stream,
        sock: socket.socket,
        ticket: bytes,
        selector: selectors.BaseSelector,
    ) -> None:
        self.stream = stream
        self.socket = sock
        self._reader = reader
        self._ticket = ticket
        """The bytes that the client must send first, or empty once it has."""
        self._received = b""
        self._deadline = time.monotonic() + HANDSHAKE_SECONDS
        self._unsent = memoryview(b"")
        self._watch: Callable[[int, object], object] = partial(selector.modify, sock)
        selector.register(sock, EVENT_READ, self._read)

    def is_gone(self, now: float) -> bool:
        return now > self._deadline if self._ticket else has_vanished(self.socket)

    def _read(self) -> None:
        try:
            data = self.socket.recv(RECEIVE_BYTES)  # The first calls perform the TLS handshake.
        except _WOULD_BLOCK:
            return
        except OSError:
            data = b""
        if not data:
            self._reader.close(self.stream)
        elif self._ticket:
            self._check_ticket(data)
        else:
            self._reader.receive(self.stream, data)

    def _check_ticket(self, data: bytes) -> None:
        """The client sends nothing else until it has received the first response."""
        self._received += data
        if hmac.compare_digest(self._received, self._ticket):
            self._ticket = b""
            self.stream.responses.resume(self._write)
        elif len(self._received) >= len(self._ticket):
            self._reader.close(self.stream)

    def _write(self, message: bytes) -> None:
        self._unsent = memoryview(message)
        if not self._send():
            self.stream.responses.pause()
            if not self.stream.responses.is_lost:
                self._watch(EVENT_WRITE, self._write_more)

    def _write_more(self) -> None:
        if self.stream.responses.is_lost:
            self._reader.close(self.stream)
        elif self._send():
            self._watch(EVENT_READ, self._read)
            self.stream.responses.resume(self._write)

    def _send(self) -> bool:
        """Send as much as possible, and return whether that was everything."""
        try:
            while self._unsent:
                self._unsent = self._unsent[self.socket.send(self._unsent) :]
        except _WOULD_BLOCK:
            return False
        except OSError:
            self._reader.close(self.stream)
            return False
        self._unsent = memoryview(b"")
        return True


def _server_context(identity: bytes) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.num_tickets = 0
    # The ssl module loads only files. On macOS, reopening one in /dev/fd doesn't rewind it.
    with platform.create_shared_memory(0) as chain, platform.create_shared_memory(0) as key:
        for file in (chain, key):
            file.write(identity)
            file.seek(0)
        context.load_cert_chain(f"/dev/fd/{chain.fileno()}", f"/dev/fd/{key.fileno()}")
    return context
