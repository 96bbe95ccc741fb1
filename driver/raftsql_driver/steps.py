"""The I/O operations that the driver's generators yield, and their outcomes.

The driver's logic is written once, as generators that do no I/O. A generator yields a step. The
blocking or the asyncio transport performs the step, and sends its outcome back into the generator.
The outcome of a request is either a frame from the node or `Lost`.
"""

from collections.abc import Awaitable, Callable, Generator, Sequence
from dataclasses import dataclass
from inspect import GEN_CLOSED, getgeneratorstate
from typing import Any

from msgspec import Struct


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


class Compute(Struct):
    """A step that calls a function that may block. The outcome is the function's result."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...] = ()
    async_function: Callable[..., Awaitable[Any]] | None = None
    """The version for asyncio. Without one, asyncio calls `function` in a thread."""


type Step = Request | Send | Wait | Pause | Compute

type Steps[T] = Generator[Step, Any, T]
"""A generator that yields steps, receives their outcomes, and returns a `T`."""


def has_ended(steps: Steps[Any]) -> bool:
    """Return whether a generator has finished.

    After an exception, the caller uses this function to tell whether the generator raised the
    exception, or whether the exception interrupted the caller between two steps.
    """
    return getgeneratorstate(steps) == GEN_CLOSED
