"""The options and limits of a request, which the replica needs without knowing about frames."""

from enum import IntEnum
from typing import Annotated, Final

import msgspec

from raftsql_common.stored_types import Fixed, Settings

MAX_TRANSACTION_BYTES: Final = 2 << 30
"""Maximum size of the statements and parameters of one transaction."""

MAX_NUMBER: Final = (1 << 63) - 1

Number = Annotated[int, msgspec.Meta(ge=0, le=MAX_NUMBER)]
"""A count or an ID. A node rejects the frame if a value is out of range, so that an invalid
value never reaches the Raft log."""


class Extensible(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A structure to which a release may add fields. It is encoded as a map.

    A new field needs a default that means the earlier behavior. msgspec recognizes a default by
    identity, so use None, False, 0, an empty string or a member of an enum.
    """


class Consistency(IntEnum):
    """The consistency level of a read."""

    LINEARIZABLE = 0
    """The read sees every write that was acknowledged before the read began. The leader relies on
    its lease while the lease is valid, and uses ReadIndex otherwise. This level assumes that clock
    drift is bounded."""
    QUORUM = 1
    """The same guarantee as LINEARIZABLE, without any assumption about clocks. The leader always
    uses ReadIndex."""
    SESSION = 2
    """The read sees at least everything that this client has read or written. `Run.token` carries
    the log index that the node must have applied."""
    STALE = 3
    """The read sees the receiving node's current data, which may be out of date."""


class Claim(Fixed, frozen=True, order=True, gc=False):
    """The end of the leader's log at the time when a transaction got the write lock."""

    term: Number
    index: Number


class Timeouts(Extensible, frozen=True):
    """A connection's statement, transaction and idle timeouts. 0 selects the server's default.

    Any user can lower the timeouts. A user who may change the schema can also raise the timeouts,
    up to the server's maximum. If a value is too high, the server uses the highest value that the
    user is allowed.
    """

    statement_ms: Number = 0
    transaction_ms: Number = 0
    idle_ms: Number = 0
    uncontended_ms: Number = 0
    """How long a transaction that blocks no writer may be idle. This value can only extend
    the node's own limits."""


TIMEOUT_PRAGMAS: Final = {
    "statement_timeout": "statement_ms",
    "transaction_timeout": "transaction_ms",
    "idle_transaction_timeout": "idle_ms",
}
"""Maps each timeout PRAGMA to its field in `Timeouts`. A node responds to such a PRAGMA with the
timeout that is in effect."""

UNSET_TIMEOUTS: Final = Timeouts()
"""Selects the server's defaults. A frame omits only this object, and not an equal one."""


class StatementOptions(Extensible, frozen=True, kw_only=True, gc=False):
    """How a statement runs. The value travels as a whole from the driver to the replica."""

    settings: Annotated[int, msgspec.Meta(ge=0, le=sum(Settings))] = Settings.FOREIGN_KEYS.value
    """The connection's `Settings`, as a plain integer, because operations on flags are slow."""
    consistency: Consistency = Consistency.LINEARIZABLE
    max_staleness_ms: Number = 0
    """Maximum age of the data for a stale read in milliseconds, or 0 for no limit."""
    timeouts: Timeouts = UNSET_TIMEOUTS


DEFAULT_OPTIONS: Final = StatementOptions()
