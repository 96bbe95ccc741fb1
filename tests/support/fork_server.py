"""A fork server that starts `python -m raftsql` without repeating its imports.

Importing a node's modules takes half a second of CPU time, and the test suite starts about a
thousand nodes. Each test process therefore has one fork server, which imports the modules once and
forks for every node or command. Unlike normal processes, the forked processes share a string hash
seed. The fault tests don't use the fork server.

The server forks twice. The intermediate process waits for its child and writes the exit code to a
pipe, so the test process can wait for it without polling.

Shell commands reach the server through `fork_client.py`. A forked `raftsql up` has the server start
its nodes, and a forked node has it start its databases. The tests of `raftsql up`, the fault tests
and the upgrade tests start ordinary processes instead.
"""

import atexit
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
from functools import partial
from hashlib import sha256
from importlib import import_module
from mmap import mmap
from pathlib import Path
from tempfile import TemporaryFile
from types import SimpleNamespace
from typing import IO, Any, Final, NoReturn
from zlib import crc32

from raftsql_common import scram

MAX_REQUEST_BYTES: Final = 1 << 18
MAX_REQUEST_FILES: Final = 16
KEY_SLOTS: Final = 1024
KEY_SLOT_BYTES: Final = 96
INHERITED_FILES: Final = "FORK_SERVER_FILES"
"""The variable that lists the numbers of a request's files, other than the standard streams."""
PRELOADED: Final = (
    "raftsql.cli.main",
    "raftsql.cli.backup",
    "raftsql.cli.cluster",
    "raftsql.server.serve",
    "raftsql.databases.host",
    "raftsql.api.console.app",
    "raftsql_shell.commands",
    "raftsql_shell.program",
    "raftsql_shell.prompt",
    # A node imports these lazily.
    "cryptography.hazmat.backends.openssl",
    "grpc._channel",
    "raftsql.server.metrics",
    "raftsql.server.web",
    "raftsql.sql.tree",
    "raftsql_driver.connection.blocking",
    "sqlglot.dialects.sqlite",
    "uvicorn.protocols.http.h11_impl",
    "uvloop",
)
STARTERS: Final = ("raftsql.cli.up", "raftsql.databases.supervisor")
"""The modules that start nodes or databases. In a forked process, they use the fork server too."""


class ForkedProcess:
    """A forked process, with the subset of `subprocess.Popen`'s interface that the tests use."""

    def __init__(self, args: Sequence[str], pid: int, exit_code: int) -> None:
        self.args = args
        self.pid = pid
        self.returncode: int | None = None
        self._exit_code = exit_code
        """The pipe that delivers the exit code.

        The pipe stays readable after the process has exited.
        """
        self._lock = threading.Lock()

    def __del__(self) -> None:
        os.close(self._exit_code)

    def poll(self) -> int | None:
        """Return the exit code, or None if the process is still running."""
        return self._wait(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._wait(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def _wait(self, seconds: float | None) -> int | None:
        poller = select.poll()  # `select.select` fails for file descriptors above 1023.
        poller.register(self._exit_code, select.POLLIN)
        if poller.poll(None if seconds is None else seconds * 1000):
            with self._lock:
                if self.returncode is None:
                    self.returncode = int(os.read(self._exit_code, 16))
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # The exit code may still be on its way.
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


class ForkedSubprocess(ForkedProcess):
    """Replaces `subprocess.Popen` in the modules of `STARTERS`, within a forked process."""

    def __init__(
        self,
        address: bytes,
        command: Sequence[str],
        *,
        stdin: int | None = None,
        stdout: IO[bytes] | None = None,
        stderr: int | None = None,
        pass_fds: Sequence[int] = (),
        env: Mapping[str, str] = os.environ,
        start_new_session: bool = False,  # Every forked process has its own process group.
    ) -> None:
        variables = {**env, INHERITED_FILES: " ".join(map(str, pass_fds))}
        request = _encode([command[0], *command[command.index("-m") :]], variables)
        (reader, writer), (exit_code, exit_code_writer) = os.pipe(), os.pipe()
        output = stdout.fileno() if stdout else 1
        files = [reader, output, output if stderr == subprocess.STDOUT else 2, exit_code_writer]
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
            server.connect(address)
            socket.send_fds(server, [request], [*files, *pass_fds])
            super().__init__(command, int(server.recv(16)), exit_code)
        os.close(reader)
        os.close(exit_code_writer)
        self.stdin = os.fdopen(writer, "wb")
        if stdin != subprocess.PIPE:
            self.stdin.close()


def _encode(
    command: Sequence[str], environment: Mapping[str, str], directory: Path | None = None
) -> bytes:
    """Return the request that starts a `python -m` command."""
    variables = [f"{name}={value}" for name, value in environment.items()]
    words = [str(directory or os.getcwd()), str(len(command) - 1), *command[1:], *variables]
    return os.fsencode("\0".join(words))


class ForkServer:
    """A handle to the fork server, which starts on first use and exits with this process."""

    def __init__(self, prelude: str = "") -> None:
        """Create a handle. `prelude` is Python code that the server runs before its first fork."""
        self._prelude = prelude
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._address = ""
        """The abstract Unix socket address to which `fork_client.py` connects."""
        self._process: subprocess.Popen[bytes] | None = None

    def _connect(self) -> socket.socket:
        if self._socket is not None:
            return self._socket
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_REQUEST_BYTES)
        with theirs, socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind("")  # Linux assigns an abstract address.
            listener.listen()
            self._address = listener.getsockname()[1:].decode()
            files = [theirs.fileno(), listener.fileno()]
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__, self._prelude, *map(str, files)],
                pass_fds=files, stdin=subprocess.DEVNULL, start_new_session=True,
                cwd=Path(__file__).parents[2],
            )  # fmt: skip
        return self._socket

    def begin(self) -> None:
        """Start the server now instead of on first use.

        Children that are later forked from this process then share the server.
        """
        with self._lock:
            self._connect()

    def close(self) -> None:
        """Stop the server. Processes that the server started keep running."""
        if self._socket is not None and self._process is not None:
            self._socket.close()
            self._process.wait()

    def start(
        self,
        command: Sequence[str],
        files: tuple[int, int, int],
        environment: Mapping[str, str],
        directory: Path | None = None,
    ) -> ForkedProcess:
        """Start a `python -m` command with `files` as its stdin, stdout and stderr.

        If stdin is a terminal, it becomes the controlling terminal of the new process.
        """
        request = _encode(command, environment, directory)
        exit_code, exit_code_writer = os.pipe()
        try:
            with self._lock:
                response = self._send(request, [*files, exit_code_writer]) or self._send(
                    request, [*files, exit_code_writer]
                )
        finally:
            os.close(exit_code_writer)
        assert response, "the fork server exited during startup: see its output"
        return ForkedProcess(command, int(response), exit_code)

    def _send(self, request: bytes, files: list[int]) -> bytes:
        """Send a request, and return the new process's PID, or b"" if the server has exited.

        A test that closes a file descriptor twice can close the server's socket by accident. The
        next call then starts a new server.
        """
        server = self._connect()
        with suppress(OSError):
            socket.send_fds(server, [request], files)
            if response := server.recv(16):
                return response
        server.detach()  # Don't close the descriptor, because it may have been reused.
        self._socket = None
        return b""

    def client_command(self) -> list[str]:
        """Return the arguments that replace `python` in a `python -m MODULE` command."""
        self.begin()
        return [
            sys.executable,
            "-IS",
            str(Path(__file__).with_name("fork_client.py")),
            self._address,
        ]

    def run(
        self, command: Sequence[str], input: str, environment: Mapping[str, str], seconds: float
    ) -> subprocess.CompletedProcess[str]:
        """Run a command to completion, like `subprocess.run`."""
        with ExitStack() as files:
            stdin, stdout, stderr = (files.enter_context(TemporaryFile("w+")) for _ in range(3))
            stdin.write(input)
            stdin.seek(0)
            child = self.start(
                command, (stdin.fileno(), stdout.fileno(), stderr.fileno()), environment
            )
            try:
                code = child.wait(seconds)
            except subprocess.TimeoutExpired:
                child.kill()
                raise
            stdout.seek(0)
            stderr.seek(0)
            return subprocess.CompletedProcess(command, code, stdout.read(), stderr.read())


def serve(requests: socket.socket, listener: socket.socket) -> None:
    """Fork a process for each request, until `requests` is closed.

    The function returns only in the forked processes.
    """
    for module in PRELOADED:
        import_module(module)
    popen = partial(ForkedSubprocess, listener.getsockname())
    for module in STARTERS:
        vars(import_module(module))["subprocess"] = SimpleNamespace(
            **vars(subprocess) | {"Popen": popen}
        )
    # Few tests need a read worker, and preparing for one costs each node 0.3 s of CPU time.
    import_module("raftsql.replica.database").Database.prepare_workers = lambda self: None
    # On a busy machine, any request can be so slow that a concurrent transaction keeps the lock.
    vars(import_module("raftsql.replica.write_queue.scheduled_transaction"))[
        "MAX_REDONE_REQUEST_MS"
    ] = 60_000
    gc.freeze()  # Otherwise each process spends 0.2 s scanning the imported objects at exit.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # Reap the intermediate processes automatically.
    while True:
        readable, _, _ = select.select([requests, listener], [], [])
        caller = requests if requests in readable else listener.accept()[0]
        request, files, _, _ = socket.recv_fds(caller, MAX_REQUEST_BYTES, MAX_REQUEST_FILES)
        if not request and caller is requests:
            os._exit(0)
        if request and os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            listener.close()
            child = os.fork()
            if child == 0:
                requests.close()
                caller.close()
                _set_up_process(files, *os.fsdecode(request).split("\0"))
                return
            caller.send(str(child).encode())
            requests.close()
            caller.close()
            for file in files[:3] + files[4:]:
                os.close(file)
            _report_exit(child, files[3])
        for file in files:
            os.close(file)
        if caller is not requests:
            caller.close()


def _report_exit(child: int, pipe: int) -> NoReturn:
    """Wait for a process, and write its exit code to a pipe.

    If the pipe's reader exits first, resume the process, as Linux does for a stopped orphan.
    """

    def resume_orphan() -> None:
        poller = select.poll()
        poller.register(pipe, select.POLLERR)
        poller.poll()
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGCONT)

    threading.Thread(target=resume_orphan, daemon=True).start()
    _, status = os.waitpid(child, 0)
    with suppress(BrokenPipeError):
        os.write(pipe, str(os.waitstatus_to_exitcode(status)).encode())
    os._exit(0)


def _renumber(files: Sequence[int], numbers: Sequence[int]) -> None:
    """Move file descriptors to the given numbers, which may overlap with the current ones."""
    copies = [fcntl.fcntl(file, fcntl.F_DUPFD, max(numbers) + 1) for file in files]
    for file in files:
        os.close(file)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _set_up_process(files: list[int], directory: str, count: str, *words: str) -> None:
    """Set up the forked process as `subprocess.Popen` would.

    The first `count` items of `words` are the arguments of the process. The remaining items are its
    environment variables.
    """
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(word.split("=", 1) for word in words[int(count) :])
    os.close(files.pop(3))
    _renumber(files, [0, 1, 2, *map(int, os.environ.pop(INHERITED_FILES, "").split())])
    if os.isatty(0):
        os.setsid()
        fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    else:
        # Stay in the server's session. Linux divides CPU time equally between sessions, so one
        # session per node would starve the test processes.
        os.setpgid(0, 0)
    sys.stdin = io.TextIOWrapper(io.BufferedReader(io.FileIO(0)))
    sys.stdout = io.TextIOWrapper(io.BufferedWriter(io.FileIO(1, "w")))
    sys.stderr = io.TextIOWrapper(
        io.BufferedWriter(io.FileIO(2, "w")), errors="backslashreplace", line_buffering=True
    )
    sys.argv = list(words[1 : int(count)])
    sys.orig_argv = [sys.executable, "-m", *sys.argv]  # A node uses this to restart itself.


def _remember_keys(slots: mmap) -> None:
    """Share the hashes of passwords among commands, because a hash costs more than most commands.

    Each slot has two keys and a checksum that covers the arguments, so it needs no lock.
    """
    derive = scram.derive_keys

    def keys(*arguments: Any) -> tuple[bytes, bytes]:
        name = repr(arguments).encode()
        at = crc32(name) % KEY_SLOTS * KEY_SLOT_BYTES
        slot = slots[at : at + KEY_SLOT_BYTES]
        if slot[64:] != sha256(name + slot[:64]).digest():
            slot = b"".join(derive(*arguments))
            slots[at : at + KEY_SLOT_BYTES] = slot + sha256(name + slot).digest()
        return slot[:32], slot[32:64]

    scram.derive_keys = keys


def _exit_early(codes: list[int]) -> None:
    """End the process after its threads and exit handlers, if it has chosen an exit code.

    Python would then free every module, which copies the pages that are shared with the server.
    """
    if codes:
        with suppress(OSError, ValueError):  # An ordinary exit reports the error.
            sys.stdout.flush()
            sys.stderr.flush()
            os._exit(codes[0])


if __name__ == "__main__":
    # gRPC reads this variable on import, before a forked process gets its own environment.
    os.environ["GRPC_VERBOSITY"] = "NONE"
    exit_codes, key_slots = list[int](), mmap(-1, KEY_SLOTS * KEY_SLOT_BYTES)
    atexit.register(_exit_early, exit_codes)  # The first handler runs last.
    exec(sys.argv[1], {})
    serve(*(socket.socket(fileno=int(number)) for number in sys.argv[2:]))
    if sys.argv[0] == "raftsql" and "serve" not in sys.argv:  # Nodes pay the full cost.
        _remember_keys(key_slots)
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as error:
        if isinstance(error.code, int):
            exit_codes.append(error.code)
        raise
