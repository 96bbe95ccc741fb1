"""The I/O operations that the driver's generators yield, and their outcomes.

The driver's logic is written once, as generators that do no I/O. A generator yields a step. The
blocking or the asyncio transport performs the step, and sends its outcome back into the generator.
The outcome of a request is either a frame from the node or `Lost`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from inspect import GEN_CLOSED, getgeneratorstate
from typing import Any, TypeAlias, TypeVar

from msgspec import Struct

from raftsql_common.frames import Column
from raftsql_driver.callbacks import Callbacks

T = TypeVar("T")


class Request(Struct, eq=False):
    """A step that sends a request to a node and waits for the response until the deadline."""

    node: str
    frame: Any
    deadline: float
    serial: int = 0
    """The serial number of the stream to use. If the value is 0, the transport picks a stream to
    the node and stores that stream's serial number in this field."""
    pipelined: Sequence[Wait] = ()
    """Further requests to send immediately after this request. The transport sets the `ticket`
    field of each."""
    is_spread: bool = False
    """Whether the request is a read that is `Lost` as soon as its node is suspected."""


@dataclass(slots=True)
class Send:
    """A step that sends a frame without waiting. The outcome is a ticket for the response."""

    node: str
    frame: Any
    serial: int
    """The serial number of the stream to use. The frame refers to a cursor or a transaction that
    exists only on that stream."""


@dataclass(slots=True)
class Wait:
    """A step that waits for the response to a request that was sent earlier."""

    ticket: Any
    frame: Any
    node: str
    serial: int
    deadline: float


@dataclass(slots=True)
class Pause:
    """A step that waits before a retry. The wait ends early if a node reports a leader."""

    seconds: float


@dataclass(slots=True)
class Lost:
    """The outcome of a request whose response was lost, or whose response was OUTCOME_UNKNOWN."""

    reason: str
    sent: bool
    """Whether the node may have received the request."""
    timed_out: bool = False
    """Whether the caller's deadline has passed."""
    fatal: bool = False
    """Whether retrying is pointless."""
    term: int = 0
    """The Raft term in which the response was lost, or 0 if the node knew of no leader."""
    was_executing: bool = False
    """Whether the leader had sent an `Executing` notice, which marks a long-running statement."""


class LocalQuery(Struct, eq=False):
    """A step that runs a query on the local replica. The outcome is `LocalRows` or `Declined`."""

    replica: Any
    """The `local.replica.Replica` to read from."""
    cluster: str
    sql: str
    parameters: Any
    callbacks: Callbacks
    min_index: int
    """The log index that the database must have reached."""
    max_staleness: float
    """Maximum age of the data in seconds, or 0 for no limit."""
    deadline: float
    statement_timeout_ms: int
    """The connection's statement timeout, or 0 for the node's default."""
    is_cancelled: bool = False


class LocalRows(Struct, eq=False):
    """The complete result of a local read."""

    columns: list[Column]
    rows: list[tuple[Any, ...]]
    index: int
    """The log index of the snapshot that the query read."""
    node: str
    """The address of the local node."""
    seconds: float
    """The running time of the query."""


class Cause(Enum):
    """The reason why a local read was declined."""

    BEHIND = auto()
    """The node is running, but its data is too old for this read."""
    UNAVAILABLE = auto()
    """The database is temporarily unreadable."""
    FAILED = auto()
    """The query has failed or can't run locally, so a local retry would fail too."""
    BLOCKING = auto()
    """The query must run in a thread instead of the event loop."""


class Declined(Struct, frozen=True, eq=False):
    """The outcome of a query that has no local result."""

    cause: Cause
    reason: str


class Compute(Struct):
    """A step that calls a function that may block. The outcome is the function's result."""

    function: Callable[[], Any]


Step: TypeAlias = Request | Send | Wait | Pause | LocalQuery | Compute

Steps: TypeAlias = Generator[Step, Any, T]
"""A generator that yields steps, receives their outcomes, and returns a `T`."""


def has_ended(steps: Steps[Any]) -> bool:
    """Return whether a generator has finished.

    After an exception, the caller uses this function to tell whether the generator raised the
    exception, or whether the exception interrupted the caller between two steps.
    """
    return getgeneratorstate(steps) == GEN_CLOSED
