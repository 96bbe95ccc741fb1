"""A query for the local replica, and its outcomes. Unlike `replica`, this module needs no APSW."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, auto
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from msgspec import Struct

from raftsql_common.frames import Column

CallbackKind: TypeAlias = Literal["function", "collation"]

CallbackForm: TypeAlias = Literal["scalar", "aggregate", "window", "collation"]


class CallbackKey(NamedTuple):
    """The identity of a Python function or collation. A registration replaces an equal key."""

    kind: CallbackKind
    name: str
    """The name in uppercase."""
    arguments: int
    """The number of arguments of a function, or -1 for any number."""


class Callback(NamedTuple):
    form: CallbackForm
    function: Callable[..., Any]


Callbacks: TypeAlias = Mapping[CallbackKey, Callback]

NO_CALLBACKS: Final[Callbacks] = MappingProxyType({})


class LocalQuery(Struct, eq=False):
    """A step that runs a query on the local replica. The outcome is `LocalRows` or `Declined`."""

    replica: Any
    """The `replica.Replica` to read from."""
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
    error: Exception | None = None
    """The error to raise if the query can't be sent to a node either."""
