"""Histories, which record the operations that clients invoked and the outcomes.

The checkers take histories as their input.
"""

import math
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from tests.driver.exactly_once.ledger import CommitStatus

NEVER_ENDED = math.inf


@dataclass(slots=True, eq=False)
class Operation:
    """One client operation, from its invocation to its completion."""

    client: int
    name: str
    key: Any
    argument: Any
    start: float
    end: float = NEVER_ENDED
    """Time of completion.

    An indeterminate operation (one with an unknown outcome) never completes.
    """
    status: CommitStatus = CommitStatus.UNKNOWN
    result: Any = None
    level: str = ""
    node: str = ""
    """The node that served the operation, if the workload records it."""
    mode: str = ""
    """The transaction mode, if the operation is an interactive transaction."""

    @property
    def done(self) -> bool:
        """Whether the operation definitely succeeded."""
        return self.status is CommitStatus.DONE

    def __str__(self) -> str:
        end = "?" if self.end == NEVER_ENDED else f"{self.end:.4f}"
        where = f" at {self.node}" if self.node else ""
        level = f" {self.level}" if self.level else ""
        mode = f" {self.mode}" if self.mode else ""
        outcome = f"-> {self.result!r}" if self.done else self.status.value
        return (
            f"[{self.start:9.4f} {end:>9}] client {self.client}: "
            f"{self.name}{level}{mode} {self.key!r} {_short(self.argument)} {outcome}{where}"
        )


def _short(argument: Any) -> str:
    return "" if argument is None else repr(argument)


@dataclass(slots=True)
class Violation:
    """A violated guarantee, with a small set of operations that proves the violation."""

    message: str
    witness: list[Operation] = field(default_factory=list)

    def __str__(self) -> str:
        lines = [str(operation) for operation in sorted(self.witness, key=lambda op: op.start)]
        return "\n    ".join([self.message, *lines])


class CoverageGap(Violation):
    """A situation that a run was required to test but did not. A gap fails the run."""


class History:
    """The operations of one workload, in order of invocation."""

    def __init__(self, started_at: float | None = None) -> None:
        self.started_at = time.monotonic() if started_at is None else started_at
        self.operations: list[Operation] = []
        self._lock = threading.Lock()

    def now(self) -> float:
        """Return the seconds since the start of the run. All clients share this clock."""
        return time.monotonic() - self.started_at

    def begin(
        self, client: int, name: str, key: Any, argument: Any = None, **options: Any
    ) -> Operation:
        """Record the invocation of an operation."""
        operation = Operation(client, name, key, argument, self.now(), **options)
        with self._lock:
            self.operations.append(operation)
        return operation

    def end(self, operation: Operation, status: CommitStatus, result: Any = None) -> None:
        """Record the outcome of an operation."""
        if status is not CommitStatus.UNKNOWN:
            operation.end = self.now()
        operation.status, operation.result = status, result


def by_key(operations: Iterable[Operation]) -> dict[Any, list[Operation]]:
    """Group operations by key."""
    groups: dict[Any, list[Operation]] = {}
    for operation in operations:
        groups.setdefault(operation.key, []).append(operation)
    return groups
