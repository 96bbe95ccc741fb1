"""The types that the log and the session table store, and that frames carry in the same encoding.

**Changing one of them changes a stored format.** Every later release must still read the logs,
archives and databases that have them (see `tests/formats`). The only exception is the error codes
of an `ErrorResponse`, which are never stored.
"""

from enum import IntEnum, IntFlag
from typing import Annotated, Any, Final

import msgspec

Value = Any
"""A SQLite value: a 64-bit int, a float, a str, bytes or None."""
Parameters = list[Value] | dict[str, Value] | None

MAX_STATEMENTS: Final = 100_000
"""Maximum number of statements in a script, and of parameter rows in a `Many`."""

TAG_SHIFT: Final = 32
"""The `sequence` field of a write is `tag << TAG_SHIFT | number`.

The number counts the session's writes. The tag is random, and stays the same in a retry. Copies of
one process have the same session and numbers, so only the tag tells their writes from retries. A
tag of 0 is for clients that mean to share a write, as with an idempotency key.
"""

TAG_BITS: Final = 31

SEQUENCE_MASK: Final = (1 << TAG_SHIFT) - 1
"""Selects the sequence number without its tag."""


class Work(IntEnum):
    """The format of a `Run` frame's body."""

    EXECUTE = 1
    """One statement: [sql, parameters]."""
    MANY = 2
    """One statement, run atomically for many rows of parameters: [sql, [parameters, ...]]."""
    SCRIPT = 3
    """Several statements, run atomically: [[sql, parameters], ...]."""


class Settings(IntFlag):
    """The connection's PRAGMAs that change the result of a statement."""

    FOREIGN_KEYS = 1
    DEFER_FOREIGN_KEYS = 2
    RECURSIVE_TRIGGERS = 4
    EXPLICIT_FOREIGN_KEYS = 8
    """Set if the client ran `PRAGMA foreign_keys = ON`, rather than relying on the default. DROP
    TABLE may delete or change rows in other tables only if this flag is set."""
    LEGACY_ALTER_TABLE = 16
    CASE_SENSITIVE_LIKE = 32


STATEMENT_SETTINGS: Final = (
    Settings.DEFER_FOREIGN_KEYS | Settings.RECURSIVE_TRIGGERS | Settings.LEGACY_ALTER_TABLE
)
"""The settings that may change between the statements of a transaction."""

PRAGMA_SETTINGS: Final = STATEMENT_SETTINGS | Settings.FOREIGN_KEYS | Settings.CASE_SENSITIVE_LIKE
"""The settings that have a PRAGMA of the same name."""

KEEP_CHILD_ROWS: Final = "/* raftsql:keep_child_rows */"
"""A SQL comment that makes a DROP TABLE run with foreign keys off. Unlike `PRAGMA foreign_keys`,
the comment also works inside a transaction."""


class Fixed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A structure that is encoded as an array, so it can't gain fields."""


class Statement(Fixed, frozen=True):
    """One statement and its parameters: a list for `?`, a mapping for `:name`."""

    sql: str
    parameters: Parameters = None


class Many(Fixed, frozen=True):
    """One statement, and one row of parameters for each execution."""

    sql: str
    rows: Annotated[list[list[Value] | dict[str, Value]], msgspec.Meta(max_length=MAX_STATEMENTS)]


class ErrorCode(IntEnum):
    """The reason why a request failed.

    A node reports an error in one of two structures. `Failed` is the final result of a statement,
    so a retry of the same write gets the same error. `ErrorResponse` means that one attempt
    produced no result. That attempt wrote nothing, unless the code is OUTCOME_UNKNOWN or
    UNREADABLE_RESPONSE. Older drivers assume the same of every code that a release adds.
    """

    # Codes of `Failed`.
    SQL = 1
    """An error from SQLite, such as a syntax error or a constraint violation."""
    NONDETERMINISTIC = 2
    """The statement could produce different rows on different nodes."""
    STATEMENT_TIMEOUT = 3
    """The statement exceeded its timeout on the leader, and was rolled back."""
    SESSION_UNKNOWN = 4
    """The session was never opened, was closed or has expired, or another write has used the
    sequence number. This attempt was not applied."""
    SEQUENCE_ACKNOWLEDGED = 5
    """The client has already acknowledged the result of this write, which has no tag."""
    RESULT_DISCARDED = 6
    """The write was applied earlier, but its result was too large to store for a retry."""
    PERMISSION_DENIED = 7
    """The user lacks a permission. An `ErrorResponse` can have this code too."""
    TOO_MANY_SESSIONS = 8
    """The user has used up its share of the database's sessions or idempotency keys."""
    NOT_APPLIED = 9
    """The COMMIT, or the write with a `max_term`, was not applied and never will be."""
    CHANGES_LOST = 10
    """The cluster no longer retains the changes after the watch's position. The client must read
    the tables again."""

    # Codes of `ErrorResponse`.
    NOT_LEADER = 32
    """This node is not the leader. Retry at the address in `leader`. If `leader` is empty, retry at
    any node after a pause. In a transaction, a leader change has rolled the transaction back."""
    OVERLOADED = 33
    """Too many requests are waiting. Retry later."""
    TIMEOUT = 34
    """The client's deadline or a query's statement timeout has expired."""
    CANCELLED = 35
    """The client has canceled the request."""
    OUTCOME_UNKNOWN = 36
    """The write may have been applied, or may still be. Retry with the same sequence number."""
    TRANSACTION_ABORTED = 37
    """The transaction was rolled back, for example by an administrator, or never existed."""
    SERIALIZATION = 38
    """Rows that the transaction read have changed. Retry the whole transaction."""
    CURSOR_CLOSED = 39
    """The cursor's rows were lost, for example with its read view or its leader."""
    TOO_STALE = 40
    """This node's data is older than `max_staleness_ms`."""
    BAD_REQUEST = 41
    """The frame or its body violates the protocol."""
    UNAUTHENTICATED = 42
    SHUTTING_DOWN = 43
    """The node is shutting down. Retry at another node."""
    TRANSACTION_TIMEOUT = 44
    """The transaction exceeded a timeout, and was rolled back. Don't retry it automatically."""
    IN_PROGRESS = 45
    """A VACUUM is still running, and the message says how far it is. Retry at once with the same
    sequence number."""
    UNREADABLE_REQUEST = 46
    """A node doesn't understand the request. Don't retry it."""
    UNREADABLE_RESPONSE = 47
    """The driver or a forwarding node doesn't understand the response. The write may have been
    applied. Don't retry it."""


class Column(Fixed, frozen=True, gc=False):
    """A result column, with its declared type if it comes directly from a table."""

    name: str
    declared: str | None


class Done(Fixed, frozen=True, tag=0):
    """The result of a successful command. `rows` holds the rows of a RETURNING clause."""

    changes: int
    """The number of rows that the statement inserted, updated or deleted, excluding changes by
    triggers. The driver reports this number as `rowcount`."""
    last_insert_rowid: int
    """The client's `last_insert_rowid()` after a statement that has changed rows. If no rowid was
    inserted, this is the value from the request, because 0 is a valid rowid."""
    columns: list[Column] | None = None
    rows: list[list[Value]] | None = None
    counted: tuple[int, int] | None = None
    """The new value of `changes()` and the increase in `total_changes()`, or None if both equal
    the `changes` field. The values can differ after a script, or if triggers changed rows."""


MAX_ERROR_CHARACTERS: Final = 2_000
"""Maximum length of an error message. SQLite quotes names and values of any size, but an error must
fit in one log entry and one frame. The middle of a longer message is left out."""


class Failed(Fixed, frozen=True, tag=1):
    """The result of a command that failed."""

    error_code: ErrorCode
    code: int
    """SQLite's extended result code; 0 if the error is not SQLite's."""
    message: str
    position: int = -1
    """The character offset of the error in the statement, or -1 if it is unknown."""
    row: int = -1
    """The index of the row of a `Many` that failed, or -1. Inside a transaction, the changes made
    for earlier rows remain."""
    ended: bool = False
    """Whether the error rolled back the whole transaction, as INSERT OR ROLLBACK does."""

    def __post_init__(self) -> None:
        if len(self.message) > MAX_ERROR_CHARACTERS:
            kept = MAX_ERROR_CHARACTERS // 2 - 1
            shortened = f"{self.message[:kept]}…{self.message[-kept:]}"
            msgspec.structs.force_setattr(self, "message", shortened)


class WriteSessionOpened(Fixed, frozen=True, tag=2):
    """The result of `OpenWriteSession`, with the session ID."""

    session: int


CommandResult = Done | Failed | WriteSessionOpened

decode_result = msgspec.msgpack.Decoder(CommandResult).decode
