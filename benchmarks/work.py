"""Database-independent descriptions of workloads, and the interfaces that run them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any, Literal, Protocol

from benchmarks.results import Measured

Kind = Literal["insert", "batch", "read", "range", "big", "mixed"]

FILLED_ROWS = 10_000
"""The initial number of rows in `foo`. IDs start at 1."""
NAME = "fiona"
INSERT = "INSERT INTO foo (name) VALUES (?)"
SELECT = "SELECT name FROM foo WHERE id = ?"
RANGE = "SELECT id, name FROM foo WHERE id > ? AND id <= ?"
BIG = "SELECT id, name, id * 1.5, id % 7 FROM foo WHERE id <= ?"
READ_ID = 7
RANGE_FROM = 1000
MIXED_READS = 9
"""Number of reads per write in the mixed workload."""


@dataclass(frozen=True, slots=True)
class Work:
    """A description of the request that each client of a workload sends repeatedly."""

    kind: Kind
    rows: int = 1
    level: str = "linearizable"
    at: Literal["leader", "follower"] = "leader"
    size_bytes: int = len(NAME)
    inside: bool = False
    """Whether a batch runs between BEGIN and COMMIT."""

    def packed(self) -> dict[str, Any]:
        """Return a JSON-serializable representation."""
        return asdict(self)

    @property
    def name(self) -> str:
        """Return the string of `size_bytes` bytes that the workload inserts."""
        return NAME if self.size_bytes == len(NAME) else "x" * self.size_bytes


class Client(Protocol):
    """A load generator for a running system."""

    by: str
    addresses: Sequence[str]

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a workload, or return None if the system does not support it."""

    def fill(self) -> None:
        """Create and populate the table `foo`."""


class Servers(Protocol):
    """A context manager that starts and stops a system's server processes."""

    clients: Sequence[Client]

    def pids(self) -> list[int]:
        """Return the process IDs of all servers."""

    def __enter__(self) -> Servers: ...

    def __exit__(self, *_: object) -> None: ...
