"""What the applications have seen of their transactions."""

import math
from dataclasses import dataclass, field
from enum import Enum
from hashlib import sha256
from typing import Any, NamedTuple


class Outcome(Enum):
    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    UNKNOWN = "unknown"


class Call(NamedTuple):
    """A call that both the driver and sqlite3 understand."""

    sql: str
    parameters: tuple[Any, ...] = ()
    method: str = "execute"


class Step(NamedTuple):
    call: Call
    result: str | None
    """The value of `describe`, the name of an error, or None if the call has no result."""


class Timestamp(NamedTuple):
    """The time that a statement has returned, and the true times of its call."""

    called_ms: int
    value_ms: int
    returned_ms: int


@dataclass(eq=False)
class Transaction:
    """The fields that end in `_at` come from a counter, which orders the events of all clients."""

    name: str
    level: str
    writes: bool
    began_at: int
    follows_conflict: bool = False
    """Whether the connection's previous transaction had a conflict, so this one locks first."""
    locked_at: float = math.inf
    """When the application learned that it held the write lock."""
    commit_called_at: float = math.inf
    committed_at: float = math.inf
    outcome: Outcome = Outcome.ROLLED_BACK
    error: str = ""
    steps: list[Step] = field(default_factory=list)
    timestamps: list[Timestamp] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{self.name} ({self.level})"


def describe(cursor: Any, rows: list[Any]) -> str:
    """Return a result as text, in which 1, 1.0 and '1' differ."""
    columns = [column[0] for column in cursor.description or ()]
    text = repr((columns, rows, cursor.rowcount))
    return text if len(text) < 500 else sha256(text.encode()).hexdigest()
