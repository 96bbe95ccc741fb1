"""The interface of a workload, and helpers for creating data."""

import base64
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from random import Random
from typing import Any

from benchmarks.systems.base import Client

BATCH_ROWS = 1000

Operation = Callable[[], Any]
"""A function that performs one operation. With an asyncio client, the result is awaitable."""


class Inconsistent(Exception):
    """The data fails a workload's consistency check."""


class Workload(ABC):
    """A data set and the operation that each client repeats. Workloads must be picklable."""

    data_set: str
    """The name of the data that `set_up` creates. Workloads with the same name share the data."""
    unit = "ops/s"
    growing_table: str | None = None
    """The table to which each operation adds one row."""
    invariants: Sequence[str] = ()
    """SQL conditions that hold after any number of operations."""
    background_clients = 0
    """The number of clients, starting from client 0, whose operations are not measured."""

    @abstractmethod
    def set_up(self, client: Client) -> None:
        """Create the data."""

    @abstractmethod
    def operation(self, client: Any, rng: Random, number: int) -> Operation:
        """Return the operation for client number `number`, which is a Client or an AsyncClient."""

    def think_seconds(self, number: int) -> float:
        """Return the time that blocking client number `number` waits between two operations."""
        return 0.0

    def count_rows(self, client: Client) -> int:
        return client.count(self.growing_table) if self.growing_table else 0

    def check(self, client: Client, rows_before: int, acknowledged: int) -> None:
        """Raise Inconsistent unless the data is correct after `acknowledged` more operations."""
        added = self.count_rows(client) - rows_before
        if self.growing_table and added != acknowledged:
            raise Inconsistent(f"{self.growing_table} has {added} new rows, not {acknowledged}")
        for invariant in self.invariants:
            if not client.execute(f"SELECT {invariant}")[0][0]:
                raise Inconsistent(f"this condition is false: {' '.join(invariant.split())}")


def text(rng: Random, length: int) -> str:
    """Return random base64 text, which has no repetitions for a database to compress."""
    return base64.b64encode(rng.randbytes(length * 3 // 4 + 1))[:length].decode()


def create(client: Client, *statements: str) -> None:
    """Run DDL statements. `{key}` stands for the type of a generated primary key."""
    for statement in statements:
        client.execute(statement.format(key=client.generated_key))


def fill(client: Client, table: str, rows: Iterable[Sequence[object]]) -> None:
    """Insert rows in batches."""
    remaining = iter(rows)
    while batch := list(islice(remaining, BATCH_ROWS)):
        client.load(table, batch)
