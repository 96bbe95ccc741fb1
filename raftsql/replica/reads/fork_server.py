"""Starts and kills worker processes through a fork server.

Starting Python takes a hundred times as long as a fork, but a node can't fork safely: it has
threads, gRPC and open SQLite connections. The node therefore starts this module as a separate
process, the fork server, at the latest when a read needs a worker. The fork server imports what a
worker needs, never opens the database, and forks on request.

The fork server never runs SQL, so it always notices when its socket closes. It then kills its
workers and exits. Workers therefore never outlive their node, even if the node is killed while they
are stuck in SQLite. The fork server in `multiprocessing` is unsuitable, because it leaves its
children running and imports the parent's main module.
"""

import gc
import os
import signal
import socket
import struct
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from raftsql.engine.queries.read_worker import serve
from raftsql.engine.queries.reader import ReadBusy
from raftsql_common import platform

EXIT_SECONDS: Final = 5.0
"""Maximum time to wait for the fork server's exit before killing it."""

_COMMAND: Final = struct.Struct(">QQQ")
"""The format of a command: worker number, memory limit in bytes, and disk reserve in bytes.

A command with an attached socket starts the worker. A command without a socket kills the worker.
"""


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
        with self._lock, suppress(OSError):  # `start_worker` tries again, and reports the error.
            if self._process is None and not self.is_closed:
                self._process = self._spawn()

    def start_worker(self, max_memory_bytes: int, reserve_bytes: int) -> tuple[int, socket.socket]:
        """Start a worker and return its number and socket, without waiting for it to be ready.

        Raises ReadBusy if no worker can be started.
        """
        with self._lock:
            if self.is_closed:
                raise ReadBusy("the database is being replaced or closed")
            number = next(self._numbers)
            command = _COMMAND.pack(number, max_memory_bytes, reserve_bytes)
            try:
                return number, self._start_worker(command)
            except OSError as error:
                self._stop()  # The next attempt starts another fork server.
                raise ReadBusy(f"cannot start a worker process: {error}") from error

    def kill_worker(self, number: int) -> None:
        """Kill a worker, or reap it if it has exited."""
        with self._lock:
            try:
                if self._process is not None:
                    self._process.commands.sendall(_COMMAND.pack(number, 0, 0))
            except OSError:
                self._stop()

    def close(self) -> None:
        """Kill all workers, and wait until they have released the database file."""
        with self._lock:
            self.is_closed = True
            process, self._process = self._process, None
        if process is not None:
            process.commands.close()
            try:
                process.popen.wait(EXIT_SECONDS)
            except subprocess.TimeoutExpired:
                _kill_group(process.popen)

    def _start_worker(self, command: bytes) -> socket.socket:
        self._process = self._process or self._spawn()
        ours, theirs = socket.socketpair()
        try:
            socket.send_fds(self._process.commands, [command], [theirs.fileno()])
        except OSError:
            ours.close()
            raise
        finally:
            platform.close_sent_socket(theirs)
        return ours

    def _spawn(self) -> _Process:
        ours, theirs = socket.socketpair()
        with theirs:
            popen = subprocess.Popen(
                [sys.executable, "-P", "-m", __name__, str(self._database)],
                stdin=theirs.fileno(),
                env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
                start_new_session=True,  # For `_kill_group`, and to keep Ctrl-C away from workers.
            )
        ours.setblocking(False)
        return _Process(popen, ours)

    def _stop(self) -> None:
        """Kill a fork server that has failed or is unresponsive, along with its workers."""
        process, self._process = self._process, None
        if process is not None:
            process.commands.close()
            _kill_group(process.popen)


def _kill_group(leader: subprocess.Popen[bytes]) -> None:
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader.pid, signal.SIGKILL)
    leader.wait()


def main() -> None:
    """Run the fork server. Commands arrive on standard input."""
    database, commands = Path(sys.argv[1]), socket.socket(fileno=sys.stdin.fileno())
    workers: dict[int, int] = {}
    # systemd sends SIGTERM to all processes of a service, but the node lets reads finish first.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    gc.freeze()  # Otherwise a worker's garbage collector would copy the shared pages.
    try:
        while True:
            command, sockets, _, _ = socket.recv_fds(commands, _COMMAND.size, 1)
            if not command:
                break
            number, max_memory_bytes, reserve_bytes = _COMMAND.unpack(command)
            if sockets:
                # If the fork fails, the node sees the socket close.
                with socket.socket(fileno=sockets[0]) as node, suppress(OSError):
                    work = partial(serve, node, database, max_memory_bytes, reserve_bytes)
                    workers[number] = _fork(commands, work)
            elif number in workers:
                _kill([workers.pop(number)])
    finally:
        _kill(list(workers.values()))
    os._exit(0)  # The node is waiting, and there is nothing to clean up.


def _fork(commands: socket.socket, work: Callable[[], None]) -> int:
    if pid := os.fork():
        return pid
    try:
        commands.close()
        work()
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def _kill(pids: list[int]) -> None:
    """Kill and reap workers. No other code reaps workers, so the PIDs cannot have been reused."""
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    for pid in pids:
        os.waitpid(pid, 0)


if __name__ == "__main__":
    main()
