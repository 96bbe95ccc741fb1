"""The base class of workloads. All clients share one event loop and have their own connections."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, ClassVar, Final

import raftsql
from raftsql_common.routing import MAIN
from tests.driver.exactly_once.ledger import CommitStatus, commit_status_of
from tests.driver.exactly_once.workers import LONG_TIMEOUT_S, SHORT_TIMEOUT_RANGE_S
from tests.faults.history import CoverageGap, History, Operation, Violation
from tests.faults.lifecycle import Event
from tests.faults.workloads.threaded import ThreadedConnection

LONG_TIMEOUT_PROBABILITY: Final = 0.6
"""Probability that an operation has a long timeout.

The other operations have short timeouts, which produce writes with unknown outcomes.
"""
MAX_THINK_S: Final = 0.012
CONCURRENT: Final = "CONCURRENT"
ISOLATION_LEVELS: Final = {
    "DEFERRED": "SERIALIZABLE",
    "IMMEDIATE": "SERIALIZABLE IMMEDIATE",
    CONCURRENT: CONCURRENT,
}


class Endpoints:
    """The addresses of the nodes. Each client connects to a different node first.

    The list grows as nodes join, because all of the original nodes may eventually be removed.
    """

    def __init__(
        self, addresses: list[str], local_directory: Path | None = None, database: str = MAIN
    ) -> None:
        self.database = database
        self.addresses = addresses
        self.local_directory = local_directory
        """The data directory for local reads."""

    @property
    def url(self) -> str:
        """A connection URL that lists all current addresses."""
        return f"raftsql://{','.join(self.addresses)}/{self.database}"

    async def connect(
        self, first: int, *, only: bool = False, blocking: bool = False, **options: Any
    ) -> Any:
        """Connect to the cluster, preferring the node at index `first`. Retry until a node
        responds.

        If `only` is true, the connection URL lists only the preferred node. If `blocking` is true,
        the connection uses the blocking driver.
        """
        index = first % len(self.addresses)
        rotated = (
            [self.addresses[index]] if only else self.addresses[index:] + self.addresses[:index]
        )
        driver = ThreadedConnection if blocking else raftsql.AsyncConnection
        while True:  # `connect` tries each node once, and all of them may be down.
            with suppress(raftsql.Unavailable, raftsql.TimedOut):
                return await driver.connect(
                    f"raftsql://{','.join(rotated)}/{self.database}",
                    autocommit=True,
                    timeout=LONG_TIMEOUT_S,
                    **options,
                )
            await asyncio.sleep(0.05)


class Workload:
    """A set of clients, with a checker for their history."""

    name: ClassVar[str]
    clients: ClassVar[int] = 3
    levels: ClassVar[tuple[str, ...]] = ("linearizable",)
    """The consistency levels that provide the workload's guarantee.

    Each run selects one level by its seed.
    """
    guarantee: ClassVar[str]
    """A short description of the guarantee, for the report."""
    runs_alone: ClassVar[bool] = False
    """Whether the workload replaces the database, and so can't run with other workloads."""
    node_flags: ClassVar[tuple[str, ...]] = ()
    """The `raftsql serve` options that the workload needs."""
    required_faults: ClassVar[tuple[str, ...]] = ()
    """The faults that every run must inject, even if the run then takes longer than planned."""

    def __init__(self, seed: int, level: str = "linearizable") -> None:
        self.level = level
        self.seed = seed
        self.database = MAIN
        self.extra_pause_s = 0.0
        """Additional time between two operations of a client, which reduces the load."""
        self.history = History()
        self.stopped = False
        self.unexpected_errors: list[Violation] = []
        """Errors that no fault can explain."""

    @property
    def label(self) -> str:
        """The workload's name in reports."""
        return self.name if self.database == MAIN else f"{self.database}/{self.name}"

    def rng(self, client: int) -> random.Random:
        """Return the rng of a client."""
        return random.Random(f"{self.label} {self.seed} {client}")

    async def prepare(self, connection: Any) -> None:
        """Create the tables."""
        raise NotImplementedError

    async def work(self, client: int, endpoints: Endpoints) -> None:
        """Run one client until `stopped` is set."""
        raise NotImplementedError

    async def finish(self, connection: Any) -> None:
        """Perform the final reads, after all faults are healed."""

    def violations(self) -> list[Violation]:
        """Check the history, and return the violations."""
        raise NotImplementedError

    def coverage_gaps(self, events: Sequence[Event]) -> list[CoverageGap]:
        """Return the situations that the run should have tested but did not."""
        return []

    @property
    def operations(self) -> int:
        """The number of invoked operations."""
        return len(self.history.operations)

    def summary(self) -> str:
        """Return the operation counts by status, formatted for the report."""
        counts = self.status_counts()
        parts = [f"{counts[status.value]} {status.value}" for status in CommitStatus]
        if commits := self.concurrent_commits():
            parts.append(f"{commits} concurrent commits")
        return ", ".join(parts)

    def concurrent_commits(self) -> int:
        """Return the number of acknowledged BEGIN CONCURRENT transactions that contained a
        write.
        """
        return sum(
            op.mode == CONCURRENT and op.done and is_write(op) for op in self.history.operations
        )

    def status_counts(self) -> Counter[str]:
        """Return the number of operations with each status."""
        return Counter(op.status.value for op in self.history.operations)

    def writes(self) -> list[float]:
        """Return the completion times of the acknowledged writes."""
        return [op.end for op in self.history.operations if op.done and is_write(op)]

    async def think(self, rng: random.Random) -> None:
        """Sleep for a random time between two operations."""
        await asyncio.sleep(rng.uniform(0, MAX_THINK_S) + self.extra_pause_s)

    @asynccontextmanager
    async def recording(self, operation: Operation) -> AsyncIterator[Callable[[Any], None]]:
        """Record the outcome of `operation`, which runs inside the `with` block.

        Yield a function that sets the operation's result.
        """
        results: list[Any] = []
        try:
            yield results.append
        except raftsql.TooStale:
            self.history.end(operation, CommitStatus.NEVER)
        except raftsql.OperationalError as error:
            if operation.level == "stale" and "no such table" in str(error):
                # A node that is new or is replaying its log after a power loss may lack the table.
                self.history.end(operation, CommitStatus.NEVER)
            else:
                self.history.end(operation, self._status_of_error(operation, error))
        except raftsql.Error as error:
            self.history.end(operation, self._status_of_error(operation, error))
        else:
            self.history.end(operation, CommitStatus.DONE, results[-1] if results else None)

    def _status_of_error(self, operation: Operation, error: raftsql.Error) -> CommitStatus:
        """Classify an error as failed or indeterminate. Record an unexpected error as a
        violation."""
        try:
            return commit_status_of(error)
        except raftsql.Error:
            message = f"unexpected {type(error).__name__}: {error}"
            self.unexpected_errors.append(Violation(message, [operation]))
            return CommitStatus.NEVER


READ: Final = "read"


def is_write(operation: Operation) -> bool:
    """Return whether an operation may modify the database."""
    if operation.name == "transaction":
        return any(step[0] == "append" for step in operation.argument)
    return operation.name not in (READ, "barrier")


def random_timeout(rng: random.Random) -> float:
    """Return a random timeout for an operation, in seconds."""
    return (
        LONG_TIMEOUT_S
        if rng.random() < LONG_TIMEOUT_PROBABILITY
        else rng.uniform(*SHORT_TIMEOUT_RANGE_S)
    )


def random_mode(rng: random.Random) -> str:
    """Return a random transaction mode.

    Half of all transactions use CONCURRENT mode, in which transactions can overlap.
    """
    return rng.choice(["DEFERRED", "IMMEDIATE", CONCURRENT, CONCURRENT])


@asynccontextmanager
async def transaction(connection: Any, mode: str, rng: random.Random) -> AsyncIterator[None]:
    """Run a block in a transaction, which begins explicitly or through an isolation level."""
    if rng.random() < 0.5:
        async with connection.transaction(mode):
            yield
        return
    await connection.set_isolation_level(ISOLATION_LEVELS[mode])
    try:
        yield
        await connection.commit()
    finally:
        await connection.rollback()
        await connection.set_isolation_level(None)


async def rows(connection: Any, sql: str, *parameters: Any, **options: Any) -> list[Any]:
    """Execute a query, and return all of its rows."""
    cursor = await connection.execute(sql, parameters, **options)
    pending: Awaitable[list[Any]] = cursor.fetchall()
    return await pending
