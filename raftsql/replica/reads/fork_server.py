"""Starts and kills reader processes through a fork server.

Starting Python takes a hundred times as long as a fork, but a node can't fork safely: it has
threads, gRPC and open SQLite connections. The node therefore starts a separate process, the fork
server (`raftsql/reader/__main__.py`), at the latest when a query needs a reader. The fork server
imports what a reader needs, never opens the database, and forks on request.

The fork server never runs SQL, so it always notices when its socket closes. It then kills its
readers and exits. Readers therefore never outlive their node, even if the node is killed while they
are stuck in SQLite. The fork server in `multiprocessing` is unsuitable, because it leaves its
children running and imports the parent's main module.
"""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from raftsql.engine.queries.reader import ReadBusy
from raftsql.replica.reads.protocol import FORK_COMMAND
from raftsql_common import platform

EXIT_SECONDS: Final = 5.0
"""Maximum time to wait for the fork server's exit before killing it."""

MODULE: Final = "raftsql.reader"
"""The fork server's program."""


class _Process(NamedTuple):
    popen: subprocess.Popen[bytes]
    commands: socket.socket


class ForkServer:
    """A thread-safe handle to the node's fork server."""

    def __init__(self, database: Path) -> None:
        self._database = database.absolute()
        self._lock = threading.Lock()
        self._process: _Process | None = None
        self._numbers = count(1)
        self.is_closed = False

    def start(self) -> None:
        """Start the fork server ahead of its first use, unless it is running or closed."""
        with self._lock, suppress(OSError):  # `start_reader` tries again, and reports the error.
            if self._process is None and not self.is_closed:
                self._process = self._spawn()

    def start_reader(
        self, page: int, max_memory_bytes: int, reserve_bytes: int
    ) -> tuple[int, socket.socket, socket.socket]:
        """Start a reader, without waiting for it to be ready. `page` is the status page's file.

        Return the reader's number, the socket for messages, and the one for clients' sockets.
        Raises ReadBusy if no reader can be started.
        """
        with self._lock:
            if self.is_closed:
                raise ReadBusy("the database is being replaced or closed")
            number = next(self._numbers)
            command = FORK_COMMAND.pack(number, max_memory_bytes, reserve_bytes)
            try:
                return number, *self._start_reader(command, page)
            except OSError as error:
                self._stop()  # The next attempt starts another fork server.
                raise ReadBusy(f"cannot start a reader process: {error}") from error

    def kill_reader(self, number: int) -> None:
        """Kill a reader, or reap it if it has exited."""
        with self._lock:
            try:
                if self._process is not None:
                    self._process.commands.sendall(FORK_COMMAND.pack(number, 0, 0))
            except OSError:
                self._stop()

    def close(self) -> None:
        """Kill all readers, and wait until they have released the database file."""
        with self._lock:
            self.is_closed = True
            process, self._process = self._process, None
        if process is not None:
            process.commands.close()
            try:
                process.popen.wait(EXIT_SECONDS)
            except subprocess.TimeoutExpired:
                _kill_group(process.popen)

    def _start_reader(self, command: bytes, page: int) -> tuple[socket.socket, socket.socket]:
        self._process = self._process or self._spawn()
        with ExitStack() as on_error, ExitStack() as after_sending:
            ours, theirs = [], []
            for _ in range(2):
                own_end, other_end = socket.socketpair()
                after_sending.callback(platform.close_sent_socket, other_end)
                ours.append(on_error.enter_context(own_end))
                theirs.append(other_end.fileno())
            socket.send_fds(self._process.commands, [command], [*theirs, page])
            on_error.pop_all()
        return ours[0], ours[1]

    def _spawn(self) -> _Process:
        ours, theirs = socket.socketpair()
        with theirs:
            popen = subprocess.Popen(
                [sys.executable, "-P", "-m", MODULE, str(self._database)],
                stdin=theirs.fileno(),
                env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
                start_new_session=True,  # For `_kill_group`, and to keep Ctrl-C away from readers.
            )
        ours.setblocking(False)
        return _Process(popen, ours)

    def _stop(self) -> None:
        """Kill a fork server that has failed or is unresponsive, along with its readers."""
        process, self._process = self._process, None
        if process is not None:
            process.commands.close()
            _kill_group(process.popen)


def _kill_group(leader: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader.pid, signal.SIGKILL)
    leader.wait()
