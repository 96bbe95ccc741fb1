"""Real node processes on loopback addresses.

`Cluster` is the only way to start them. A test adds `Node` objects, each with its own flags.
Helpers for a particular kind of cluster configure a `Cluster`. For example, `Nodes` gives all nodes
the same flags and identifies them by number.

Closing a node fails if it has had an undeclared exit or error. See `incidents`.
"""

import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final, Self

from raftsql_common import frames
from raftsql_driver.conninfo import parse
from raftsql_shell.admin import AdminClient
from raftsql_shell.output import CommandError
from tests.support import incidents, usage
from tests.support.fork_server import ForkServer
from tests.support.incidents import Monitor, Process
from tests.support.ports import free_port, free_ports
from tests.support.raw_client import RawClient
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

PROGRAM: Final = (sys.executable, "-m", "raftsql")

STABLE_LEADER: Final = ("--election-timeout-ms", "2000")
"""Flags that prevent an election when a node stalls briefly.

An unplanned election would abort restores and transactions. The failover after a crash is usually
still fast, because the followers notice that the leader's port is closed.
"""

NO_ELECTIONS: Final = ("--election-timeout-ms", "60000")
"""Flags for a cluster that starts from one node, and whose leader is never stopped or paused.

An election that fails at the first attempt would take a minute.
"""

STOP_CODES: Final = (0, -signal.SIGTERM, 128 + signal.SIGTERM)
"""The exit codes after SIGTERM. The last two are those of a node that is still starting."""

fork_server: ForkServer | None = None
"""The fork server that starts nodes and commands under pytest.

Other programs leave this variable as None, and start processes with `subprocess`.
"""


def launch(
    command: Sequence[str],
    log: Path,
    environment: Mapping[str, str] | None = None,
    directory: Path | None = None,
) -> Process:
    """Start a command, and append its output to the file `log`."""
    if fork_server is not None and environment is None and tuple(command[:2]) == PROGRAM[:2]:
        with log.open("ab") as output, open(os.devnull) as devnull:
            files = devnull.fileno(), output.fileno(), output.fileno()
            return fork_server.start(command, files, os.environ)
    variables = dict(os.environ if environment is None else environment)
    # Without cached bytecode, a node takes three times as long to start.
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    with log.open("ab") as output:
        return subprocess.Popen(
            command,
            stdout=output,
            stderr=output,
            env=variables,
            cwd=directory,
            start_new_session=True,
        )


def shell_command(module: str = PROGRAM[-1]) -> list[str]:
    """Return the arguments that run a module, through the fork server if there is one."""
    return [*(fork_server.client_command() if fork_server else PROGRAM[:1]), "-m", module]


def install_launcher(directory: Path, *, forked: bool = True) -> None:
    """Write a `raftsql` script to a directory, for use in PATH.

    The fork server can only run the source tree that it has imported. Pass `forked=False` to run a
    different source tree.
    """
    directory.mkdir(parents=True, exist_ok=True)
    program = directory / "raftsql"
    program.write_text(
        f'#!/bin/sh\nexec {shlex.join(shell_command() if forked else PROGRAM)} "$@"\n'
    )
    program.chmod(0o755)


def kill_all(processes: Sequence[Process]) -> None:
    """Kill processes and wait for them to exit. Paused and already exited processes are allowed."""
    for process in processes:
        process.kill()
    for process in processes:
        process.wait(WAIT_TIMEOUT_SECONDS)


def status_of(url: str) -> dict[str, Any]:
    """Return a node's status, or an empty dict if the node does not respond."""
    try:
        return AdminClient(parse(url)).call("Status", seconds=5.0)
    except CommandError:
        return {}


def wait_until_archived(leader: Callable[[], dict[str, Any]]) -> None:
    """Wait until the archive contains all previous writes.

    `leader` is a function that returns the leader's status.
    """
    started = time.monotonic()

    def is_archived() -> bool:
        archive = leader().get("archive") or {"index": None}
        # Add a second, because the reported age is rounded.
        return bool(archive["index"]) and archive["age_seconds"] + 1 < time.monotonic() - started

    wait_until(is_archived, "the archive to catch up")


def call_admin(url: str, method: str, request: Any, seconds: float = 20.0) -> Any:
    """Call an admin RPC. Raise CommandError if it is rejected or no node responds."""
    fields = {field.name: value for field, value in request.ListFields()}
    return AdminClient(parse(url)).call(method, seconds=seconds, **fields)


def send_request(address: str, run: frames.Run) -> Any:
    """Send one request to a specific node on a new connection, and return the response frame."""
    with RawClient(address, timeout=WAIT_TIMEOUT_SECONDS) as client:
        client.handshake().send(run)
        return client.response(run.id)


def raftsql(
    *arguments: str, seconds: float = WAIT_TIMEOUT_SECONDS, stdin: str = ""
) -> subprocess.CompletedProcess[str]:
    """Run a `raftsql` command to completion, ignoring RAFTSQL_* environment variables."""
    environment = {n: v for n, v in os.environ.items() if not n.startswith("RAFTSQL_")}
    if fork_server is not None:
        return fork_server.run([*PROGRAM, *arguments], stdin, environment, seconds)
    return subprocess.run(
        [*PROGRAM, *arguments],
        capture_output=True,
        text=True,
        timeout=seconds,
        check=False,
        env=environment,
        input=stdin,
    )


class Node:
    """A node's data directory, address and flags, and its process while it is running."""

    program: tuple[str, ...] = PROGRAM

    def __init__(self, directory: Path, *flags: str, address: str = "", url: str = "") -> None:
        self.directory = directory
        self.address = address or f"127.0.0.1:{free_port()}"
        self._url = url
        """A URL that overrides the default, for a node that requires TLS or a login."""
        self.flags = list(flags)
        self.process: Process | None = None
        self.log = directory.with_name(directory.name + ".log")
        self.monitor = Monitor(self.log)

    @property
    def url(self) -> str:
        return self._url or f"raftsql://{self.address}/"

    def command(self) -> list[str]:
        """Return the node's command line."""
        location = ["--data-dir", str(self.directory), "--listen", self.address]
        return [*self.program, "serve", *location, *self.flags]

    def start(self) -> Node:
        """Start the process without waiting for it to accept requests."""
        assert self.process is None, "the node is already running"
        self.launch(self.command())
        return self

    def launch(
        self,
        command: Sequence[str],
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> None:
        """Start the node with another command line, environment or working directory."""
        self.process = launch(command, self.log, environment, directory)
        self.monitor.watch(self.process)

    def expect_errors(self, *patterns: str) -> None:
        """Declare the errors and tracebacks that contain one of these regular expressions."""
        self.monitor.expect_errors(*patterns)

    def expect_exit(self, *codes: int) -> None:
        """Declare that the current process may exit with one of these codes."""
        self.monitor.expect_exit(self._running(), *codes)

    def expect_database_exit(self, name: str, code: int = -signal.SIGKILL) -> None:
        """Declare that the process of a database may exit with this code."""
        self.expect_errors(f"database {name}: the process exited with code {code};")

    def output(self) -> str:
        """Return everything that the node has printed, including before restarts."""
        return self.log.read_text(errors="replace") if self.log.exists() else ""

    def status(self) -> dict[str, Any]:
        return status_of(self.url)

    def wait_for(self, predicate: Callable[[dict[str, Any]], object], what: str) -> dict[str, Any]:
        """Wait until the node's status satisfies `predicate`, and return that status."""

        def check() -> dict[str, Any]:
            code = self._running().poll()
            assert code is None, f"the node exited with code {code}"
            status = self.status()
            return status if status and predicate(status) else {}

        try:
            return wait_until(check, what)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.status()}\n{self.output()}") from None

    def wait_until_ready(self) -> Node:
        """Wait until the node knows a leader and has applied at least one entry."""
        self.wait_for(lambda s: s["leader"] and s["applied_index"] > 0, "a leader")
        return self

    def cpu_seconds(self) -> float:
        """Return the CPU time used by the node and its child processes."""
        return sum(map(usage.cpu_seconds, usage.family([self._running().pid])))

    def is_leader(self) -> bool:
        return self.status().get("role") == "leader"

    def end_with(self, number: signal.Signals) -> Process:
        """Send a signal that ends the node, declare that exit, and return the process."""
        process = self._running()
        if process.poll() is None:  # The signal doesn't explain an earlier exit.
            self.expect_exit(*([-number] if number == signal.SIGKILL else STOP_CODES))
            process.send_signal(number)
        return process

    def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self.end_with(signal.SIGKILL).wait(WAIT_TIMEOUT_SECONDS)
        self.process = None

    def stop(self, seconds: float = WAIT_TIMEOUT_SECONDS) -> int:
        """Send SIGTERM, wait for the process to exit, and return its exit code."""
        code = self.end_with(signal.SIGTERM).wait(seconds)
        self.process = None
        return code

    def pause(self) -> None:
        self._running().send_signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._running().send_signal(signal.SIGCONT)

    def wait_for_exit(self, seconds: float = WAIT_TIMEOUT_SECONDS) -> int:
        """Wait for the process to exit by itself, and return the code for the test to check.

        This declares the exit, unless a signal has caused it.
        """
        code = self._running().wait(seconds)
        if code >= 0:
            self.expect_exit(code)
        self.process = None
        return code

    def close(self) -> None:
        """Kill the process if it is running, and check for undeclared incidents."""
        if self.process is not None:
            self.kill()
        incidents.check([self.monitor])

    def _running(self) -> Process:
        assert self.process is not None, "the node is not running"
        return self.process


class Cluster:
    """A group of nodes whose data directories share one parent directory.

    Leaving the cluster's context kills the nodes.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: list[Node] = []
        self._expected_errors: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def node(self, *flags: str, address: str = "", name: str = "", url: str = "") -> Node:
        """Add a node without starting it."""
        directory = self.directory / (name or f"node{len(self.nodes) + 1}")
        node = Node(directory, *flags, address=address, url=url)
        node.expect_errors(*self._expected_errors)
        self.nodes.append(node)
        return node

    def start(self) -> None:
        """Start the nodes that are not running, and wait until all of them are voters."""

        def is_complete(status: dict[str, Any]) -> bool:
            return sum(member["voter"] for member in status["members"]) == len(self.nodes)

        for node in self.nodes:
            if node.process is None:
                node.start()
        for node in self.nodes:
            node.wait_until_ready().wait_for(is_complete, f"{len(self.nodes)} voters")

    def bootstrap(self, *flags: str) -> Node:
        """Start the first node and wait until it is ready."""
        return self.node(*flags).start().wait_until_ready()

    def start_nodes(self, count: int, *flags: str) -> list[Node]:
        """Start `count` nodes with the same flags, and wait until all of them are voters."""
        flags = (*STABLE_LEADER, *flags)
        first = self.node(*flags)
        others = [self.node(*flags, "--join", first.address) for _ in range(count - 1)]
        self.start()
        return [first, *others]

    @property
    def url(self) -> str:
        return f"raftsql://{','.join(node.address for node in self.nodes)}/"

    def leader(self) -> Node:
        """Wait for a leader and return it."""
        running = [node for node in self.nodes if node.process is not None]
        return wait_until(
            lambda: next((node for node in running if node.is_leader()), None), "a leader"
        )

    def expect_errors(self, *patterns: str) -> None:
        """Declare errors on all nodes, including future ones."""
        self._expected_errors += patterns
        for node in self.nodes:
            node.expect_errors(*patterns)

    def close(self) -> None:
        """Kill the nodes, and check for undeclared incidents."""
        for node in self.nodes:
            if node.process is not None:
                node.kill()
        incidents.check(node.monitor for node in self.nodes)


class Nodes:
    """A `Cluster` of identical nodes, numbered from 1, that starts when its context is entered.

    The data is stored in a temporary directory by default.
    """

    program: tuple[str, ...] = PROGRAM

    def __init__(self, count: int, *flags: str, directory: Path | None = None) -> None:
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self._flags = flags
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        if directory is None:
            self._temporary = tempfile.TemporaryDirectory(prefix="raftsql-nodes-")
            directory = Path(self._temporary.name)
        self.directory = directory
        self._cluster = Cluster(directory)

    def __enter__(self) -> Self:
        self.directory.mkdir(exist_ok=True)
        try:
            for number in range(1, len(self.addresses) + 1):
                self.start(number)
            self._cluster.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._cluster.close()
        finally:
            if self._temporary is not None:
                self._temporary.cleanup()

    @property
    def url(self) -> str:
        return f"raftsql://{','.join(self.addresses)}/"

    @property
    def processes(self) -> dict[int, Process]:
        """The latest process of each node, which may have exited."""
        return {n: node.process for n, node in enumerate(self._cluster.nodes, 1) if node.process}

    @property
    def monitors(self) -> list[Monitor]:
        return [node.monitor for node in self._cluster.nodes]

    def expect_errors(self, *patterns: str) -> None:
        """Declare errors on all nodes, including future ones."""
        self._cluster.expect_errors(*patterns)

    def node(self, number: int) -> Node:
        """Return node `number`, and add it to the cluster if it is new."""
        while number > len(self.addresses):
            self.addresses.append(f"127.0.0.1:{free_port()}")
        for address in self.addresses[len(self._cluster.nodes) : number]:
            self._cluster.node(address=address)
        return self._cluster.nodes[number - 1]

    def data(self, number: int) -> Path:
        """Return a node's data directory."""
        return self.directory / f"node{number}"

    def log(self, number: int) -> str:
        """Return everything that a node has printed, including before restarts."""
        return self.node(number).output()

    def command(self, number: int) -> list[str]:
        """Return a node's command line."""
        command = [
            *self.program, "serve", "--data-dir", str(self.data(number)),
            "--listen", self.addresses[number - 1], "--node-id", str(number), *self._flags,
        ]  # fmt: skip
        return [*command, "--join", ",".join(self.advertised())] if number > 1 else command

    def advertised(self) -> list[str]:
        """Return the addresses at which the nodes reach each other."""
        return self.addresses

    def start(self, number: int) -> None:
        """Start or restart node `number`.

        If the number has not been used before, a new node joins the cluster.
        """
        self.node(number).launch(self.command(number))

    def kill(self, number: int) -> None:
        """Send SIGKILL to a node and wait for it to exit."""
        self.node(number).end_with(signal.SIGKILL).wait(WAIT_TIMEOUT_SECONDS)

    def stop(self, number: int) -> None:
        """Send SIGTERM to a node and wait for it to exit."""
        self.node(number).end_with(signal.SIGTERM).wait(WAIT_TIMEOUT_SECONDS)

    def status(self, number: int) -> dict[str, Any]:
        return status_of(self.addresses[number - 1])

    def leader(self) -> int:
        """Return the number of a node that reports being the leader, or 0 if there is no
        such node.
        """
        running = [n for n, process in self.processes.items() if process.poll() is None]
        return next((n for n in running if self.status(n).get("role") == "leader"), 0)

    def wait_for_leader(self, *, voters: int = 1, seconds: float = WAIT_TIMEOUT_SECONDS) -> int:
        """Wait for a leader whose cluster has at least `voters` voters, and return its number."""

        def check() -> int:
            leader = self.leader()
            members = self.status(leader).get("members", []) if leader else []
            return leader if sum(member["voter"] for member in members) >= voters else 0

        return self.wait_until(check, f"a leader with {voters} voters", seconds)

    def wait_until[T](
        self, condition: Callable[[], T], what: str, seconds: float = WAIT_TIMEOUT_SECONDS
    ) -> T:
        """Wait for a condition. On timeout, include the nodes' logs in the error."""
        try:
            return wait_until(condition, what, seconds)
        except AssertionError as error:
            logs = "\n".join(self.log(number)[-1500:] for number in self.processes)
            raise AssertionError(f"{error}:\n{logs}") from None

    def resident_mb(self, number: int) -> float:
        """Return a node's resident memory in megabytes."""
        return usage.resident_mb(self.processes[number].pid)

    def cpu_seconds(self, number: int) -> float:
        """Return the CPU time used by a node and its child processes."""
        return self.node(number).cpu_seconds()
