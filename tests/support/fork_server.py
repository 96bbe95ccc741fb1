"""Starts `python -m raftsql` without the time that its imports take.

Importing a node's modules takes half a second of processor time, most of what its start costs, and
the tests start a thousand. So each test process has one fork server, which has imported them all,
and forks for each start. A forked node differs from a launched one in one thing: all of a test
process have the same seed for the hashes of strings. The nodes of the fault suite are launched.

The server forks twice: the child in between waits for the program, reaps it, and tells its exit
code through a pipe, which the test process can wait for without polling.

What a test types in a shell is forked too: `typed` is the command for it.
"""

from __future__ import annotations

import fcntl
import gc
import io
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import termios
import threading
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

MESSAGE_BYTES: Final = 1 << 18
PRELOADED: Final = (
    "raftsql.cli.main",
    "raftsql.server.serve",
    "raftsql.console.app",
    "raftsql_shell.commands",
    "raftsql_shell.prompt",
    # A node imports these when it first needs them.
    "cryptography.hazmat.backends.openssl",
    "raftsql.server.metrics",
    "raftsql.server.web",
    "raftsql.sql.tree",
    "raftsql_driver.connection",
    "sqlglot.dialects.sqlite",
    "uvicorn.protocols.http.h11_impl",
    "uvloop",
)


class ForkedProcess:
    """A running program, with what tests use of `subprocess.Popen`."""

    def __init__(self, args: Sequence[str], pid: int, exit_code: int) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._exit_code = exit_code
        """The pipe on which it comes, readable for ever after."""
        self._lock = threading.Lock()

    def __del__(self) -> None:
        os.close(self._exit_code)

    def poll(self) -> int | None:
        """The exit code; None while the program runs."""
        return self._ended(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._ended(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def _ended(self, seconds: float | None) -> int | None:
        code = select.poll()  # `select.select` takes no number from 1024 on.
        code.register(self._exit_code, select.POLLIN)
        if code.poll(None if seconds is None else seconds * 1000):
            with self._lock:
                if self.returncode is None:
                    self.returncode = int(os.read(self._exit_code, 16))
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkServer:
    """The process that forks. It runs from the first program on until `close`, or the end of this
    process."""

    def __init__(self, prelude: str = "") -> None:
        """`prelude` is Python code that the server runs before it forks any program."""
        self._prelude = prelude
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._address = ""
        """Where `typed.py` finds the server; this is no file."""
        self._process: subprocess.Popen[bytes] | None = None

    def _connected(self) -> socket.socket:
        if self._socket is not None:
            return self._socket
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MESSAGE_BYTES)
        with theirs, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as typed:
            typed.bind("")  # Linux finds a name.
            typed.listen()
            self._address = typed.getsockname()[1:].decode()
            files = [theirs.fileno(), typed.fileno()]
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.fork_server", self._prelude, *map(str, files)],
                pass_fds=files, stdin=subprocess.DEVNULL, start_new_session=True,
                cwd=Path(__file__).parents[2],
            )  # fmt: skip
        return self._socket

    def begin(self) -> None:
        """Start the server now, so that processes which this one forks have it too."""
        with self._lock:
            self._connected()

    def close(self) -> None:
        """End the server; the programs go on."""
        if self._socket is not None and self._process is not None:
            self._socket.close()
            self._process.wait()

    def start(
        self,
        command: Sequence[str],
        files: tuple[int, int, int],
        environment: Mapping[str, str],
        folder: Path | None = None,
    ) -> ForkedProcess:
        """Run a command that begins with `python -m`, with these files as its input and outputs. A
        terminal among them becomes that of the program."""
        variables = [f"{name}={value}" for name, value in environment.items()]
        words = [str(folder or os.getcwd()), str(len(command) - 1), *command[1:], *variables]
        told = os.fsencode("\0".join(words))
        exit_code, tells = os.pipe()
        try:
            with self._lock:
                answer = self._ask(told, [*files, tells]) or self._ask(told, [*files, tells])
        finally:
            os.close(tells)
        assert answer, "the fork server ends at once: what it printed says why"
        return ForkedProcess(command, int(answer), exit_code)

    def _ask(self, told: bytes, files: list[int]) -> bytes:
        """Return the program's number; nothing where the server has ended, and the next call has
        another one. A test that closes a file twice may end it."""
        server = self._connected()
        with suppress(OSError):
            socket.send_fds(server, [told], files)
            if answer := server.recv(16):
                return answer
        server.detach()  # The number may be another file's by now.
        self._socket = None
        return b""

    def typed(self) -> list[str]:
        """Return a command that does what `python` does, for `-m` and a module."""
        self.begin()
        return [
            sys.executable,
            "-IS",
            str(Path(__file__).with_name("fork_client.py")),
            self._address,
        ]

    def run(
        self, command: Sequence[str], typed: str, environment: Mapping[str, str], seconds: float
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, as `subprocess.run` does."""
        with ExitStack() as files:
            stdin, stdout, stderr = (files.enter_context(TemporaryFile("w+")) for _ in range(3))
            stdin.write(typed)
            stdin.seek(0)
            program = self.start(
                command, (stdin.fileno(), stdout.fileno(), stderr.fileno()), environment
            )
            try:
                code = program.wait(seconds)
            except subprocess.TimeoutExpired:
                program.kill()
                raise
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(command, code, stdout.read(), stderr.read())


def serve(requests: socket.socket, typed: socket.socket) -> None:
    """Fork for each request until the first socket is closed. Returns in each program that runs."""
    for module in PRELOADED:
        __import__(module)
    gc.freeze()  # Else each program looks through all of it at its end, for 0.2 s.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The children in between are not waited for.
    while True:
        asked, _, _ = select.select([requests, typed], [], [])
        caller = requests if requests in asked else typed.accept()[0]
        told, files, _, _ = socket.recv_fds(caller, MESSAGE_BYTES, 4)
        if not told and caller is requests:
            os._exit(0)
        if told and os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            typed.close()
            program = os.fork()
            if program == 0:
                requests.close()
                caller.close()
                _become(files, *os.fsdecode(told).split("\0"))
                return
            caller.send(str(program).encode())
            requests.close()
            caller.close()
            for file in files[:3]:
                os.close(file)
            _, status = os.waitpid(program, 0)
            os.write(files[3], str(os.waitstatus_to_exitcode(status)).encode())
            os._exit(0)
        for file in files:
            os.close(file)
        if caller is not requests:
            caller.close()


def _become(files: list[int], folder: str, count: str, *words: str) -> None:
    """Make this process what `subprocess.Popen` would have made it: so many of the words are its
    arguments, and the others its environment."""
    # Linux divides CPU time between sessions. In its own session, a node can still send
    # heartbeats while other tests overload the machine.
    os.setsid()
    os.chdir(folder)
    os.close(files[3])
    for number, file in enumerate(files[:3]):
        os.dup2(file, number)
        os.close(file)
    if os.isatty(0):
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    os.environ.clear()
    os.environ.update(word.split("=", 1) for word in words[int(count) :])
    sys.stdin = io.TextIOWrapper(io.BufferedReader(io.FileIO(0)))
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(io.FileIO(1, "w")))
    sys.stderr = io.TextIOWrapper(
        io.BufferedWriter(io.FileIO(2, "w")), errors="backslashreplace", line_buffering=True
    )
    sys.argv = list(words[1 : int(count)])
    sys.orig_argv = [sys.executable, "-m", *sys.argv]  # A node uses this to restart itself.


if __name__ == "__main__":
    # What is imported by now must not have been configured by the environment of a test.
    os.environ["GRPC_VERBOSITY"] = "NONE"
    exec(sys.argv[1], {})
    serve(*(socket.socket(fileno=int(number)) for number in sys.argv[2:]))
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
