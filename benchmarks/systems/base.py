"""The interfaces that every system implements: a cluster of servers, and its clients."""

import os
import signal
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from pathlib import Path
from typing import Any, ClassVar

Rows = Sequence[Sequence[Any]]

HOST = "127.0.0.1"
TIMEOUT_SECONDS = 60.0
"""Default timeout for a request, and for a cluster to become ready."""

_ports = count(20_000 + os.getpid() % 100 * 100)


def free_port() -> int:
    """Return an unused port below the range that the kernel assigns to outgoing connections."""
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind((HOST, port := next(_ports)))
            return port


def wait_for[T](
    attempt: Callable[[], T], what: str, seconds: float = TIMEOUT_SECONDS, interval: float = 0.02
) -> T:
    """Call a function until it returns a true value without raising, and return that value."""
    deadline = time.monotonic() + seconds
    problem = ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Exception as error:  # Each client library has its own exception classes.
            problem = f": {error!r}"
        time.sleep(interval)
    raise TimeoutError(f"timed out after {seconds:.0f} s waiting for {what}{problem}")


def output_of(*command: str | Path) -> str:
    """Run a command and return its output, including standard error."""
    done = subprocess.run(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900
    )
    if done.returncode:
        raise RuntimeError(f"{command[0]} exited with code {done.returncode}: {done.stdout}")
    return done.stdout.strip()


@dataclass(frozen=True)
class Endpoint:
    """The information that a client needs to connect to a cluster."""

    ports: tuple[int, ...]
    """The client ports of the nodes, starting with the node to connect to."""
    directory: Path
    """The data directory of the last node."""


class Cluster(ABC):
    """Server processes on the loopback address. Nodes are numbered from 0."""

    stop_signal: ClassVar = signal.SIGKILL
    ready_seconds: ClassVar = TIMEOUT_SECONDS
    renewal_seconds = 0.0
    """The interval at which the leader renews a lock in another service, if it has one."""

    def __init__(self, directory: Path, size: int = 3) -> None:
        self.directory = directory
        self.ports = [free_port() for _ in range(size)]
        self.peer_ports = [free_port() for _ in range(size)]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @classmethod
    @abstractmethod
    def describe(cls) -> tuple[str, str]:
        """Return the server's name and version, and the settings that differ from its defaults.

        Raises FileNotFoundError if the server is not installed.
        """

    @abstractmethod
    def command(self, node: int) -> list[str]:
        """Return the command line of a node."""

    @abstractmethod
    def find_leader(self) -> int | None:
        """Return the leader's port if all nodes are ready. Otherwise, return None or raise."""

    def start(self) -> None:
        for node in range(len(self.ports)):
            self.start_node(node)
        self.endpoint()

    def start_node(self, node: int, command: list[str] | None = None) -> None:
        with (self.directory / f"node{node}.log").open("ab") as log:
            self.processes[node] = subprocess.Popen(
                command or self.command(node), stdout=log, stderr=log, process_group=0
            )

    def data(self, node: int) -> Path:
        return self.directory / f"node{node}"

    def endpoint(self) -> Endpoint:
        """Wait until the cluster is ready, and return an endpoint that starts with the leader."""
        for node, process in self.processes.items():
            if (code := process.poll()) is not None:
                log = (self.directory / f"node{node}.log").read_text(errors="replace")
                raise RuntimeError(f"node {node} exited with code {code}: {log[-200:]}")
        leader = wait_for(
            self.find_leader, f"a leader in {self.directory.name}", self.ready_seconds
        )
        others = [port for port in self.ports if port != leader]
        return Endpoint((leader, *others), self.data(len(self.ports) - 1))

    def loop_seconds(self) -> list[float]:
        """Return the CPU time of each node's event loop, if one thread handles all requests."""
        return []

    def crash(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def switch_over(self, leader: int) -> None:
        """Make the leader hand over to another node, and wait until it has done so."""
        raise NotImplementedError

    def stop(self) -> None:
        for process in self.processes.values():
            process.send_signal(self.stop_signal)
        for process in self.processes.values():
            process.wait()


@dataclass(frozen=True)
class Table:
    """A table of records, each with an integer key and some text fields."""

    name: str
    fields: int

    @cached_property
    def columns(self) -> list[str]:
        return [f"field{number}" for number in range(self.fields)]

    @cached_property
    def insert(self) -> str:
        values = ", ".join("?" * self.fields)
        return f"INSERT INTO {self.name} ({', '.join(self.columns)}) VALUES ({values})"

    @cached_property
    def select(self) -> str:
        return f"SELECT {', '.join(self.columns)} FROM {self.name} WHERE id = ?"

    @cached_property
    def update(self) -> str:
        return f"UPDATE {self.name} SET {' = ?, '.join(self.columns)} = ? WHERE id = ?"


class Client(ABC):
    """A blocking connection in autocommit mode. SQL uses `?` as the placeholder.

    The constructor takes an `Endpoint` and the system's options.
    """

    library: ClassVar[str]
    """The name and version of the client library."""
    generated_key: ClassVar = "INTEGER PRIMARY KEY"
    retried = 0
    """The number of transactions that were retried, and of local reads that went to the cluster."""

    @abstractmethod
    def close(self) -> None: ...

    def execute(self, sql: str, *values: object) -> Rows:
        raise NotImplementedError

    def load(self, table: str, rows: Rows) -> None:
        """Insert complete rows in one transaction, in the fastest way that the client offers."""
        raise NotImplementedError

    def transaction(self, work: Callable[[], object]) -> None:
        """Call a function in a transaction and commit. Retry after a conflict."""
        raise NotImplementedError

    def roll_back(self) -> None:
        """Roll back the open transaction, if there is one."""
        raise NotImplementedError

    def django_settings(self) -> dict[str, Any]:
        """Return the entry of Django's DATABASES setting for the same database."""
        raise NotImplementedError

    def sqlalchemy_url(self) -> str:
        """Return SQLAlchemy's URL for the same database."""
        raise NotImplementedError

    def create(self, table: Table) -> None:
        fields = " TEXT, ".join(table.columns)
        self.execute(f"CREATE TABLE {table.name} (id {self.generated_key}, {fields} TEXT)")

    def create_trigger(self, name: str, event: str, statement: str) -> None:
        """Run a statement for each row of an event, such as `AFTER UPDATE ON t`."""
        self.execute(f"CREATE TRIGGER {name} {event} BEGIN {statement}; END")

    def count(self, table: str) -> int:
        return self.execute(f"SELECT count(*) FROM {table}")[0][0]

    def insert(self, table: Table, values: Sequence[str]) -> None:
        self.execute(table.insert, *values)

    def read(self, table: Table, key: int) -> object:
        return self.execute(table.select, key)[0]

    def update(self, table: Table, key: int, values: Sequence[str]) -> None:
        self.execute(table.update, *values, key)


class AsyncClient(ABC):
    """The asyncio counterpart of `Client`, for single-record operations."""

    library: ClassVar[str]
    retried = 0

    @abstractmethod
    async def open(self, endpoint: Endpoint) -> None: ...

    @abstractmethod
    async def close(self) -> None: ...

    async def execute(self, sql: str, *values: object) -> Rows:
        raise NotImplementedError

    async def insert(self, table: Table, values: Sequence[str]) -> None:
        await self.execute(table.insert, *values)

    async def read(self, table: Table, key: int) -> object:
        return (await self.execute(table.select, key))[0]

    async def update(self, table: Table, key: int, values: Sequence[str]) -> None:
        await self.execute(table.update, *values, key)


def insert_statement(table: str, rows: Rows) -> str:
    """Return an INSERT with one placeholder for each column of the rows."""
    return f"INSERT INTO {table} VALUES ({', '.join('?' * len(rows[0]))})"


@dataclass(frozen=True)
class System:
    """A database and the way in which clients use it. Several systems can share a cluster."""

    name: str
    cluster: type[Cluster]
    client: type[Client]
    async_client: type[AsyncClient] | None = None
    options: Mapping[str, str] = field(default_factory=dict)

    def connect(self, endpoint: Endpoint) -> Client:
        return self.client(endpoint, **self.options)
