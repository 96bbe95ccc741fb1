"""The commands in the log: a fixed header and a msgpack body.

The header contains the leader's clock and seed, the client's session and sequence number, and the
settings of its connection. Every change of rows or schema is a WRITE command, whose body lists the
statements that the leader has executed. The frames and results that clients see are defined in
`raftsql_common.frames`.
"""

from __future__ import annotations

import struct
import zlib
from enum import IntEnum
from typing import Annotated, Final

import msgspec

from raftsql_common.frames import KEEP_CHILD_ROWS as KEEP_CHILD_ROWS
from raftsql_common.frames import MAX_STATEMENTS as MAX_STATEMENTS
from raftsql_common.frames import MAX_TRANSACTION_BYTES as MAX_TRANSACTION_BYTES
from raftsql_common.frames import PRAGMA_SETTINGS as PRAGMA_SETTINGS
from raftsql_common.frames import STATEMENT_SETTINGS as STATEMENT_SETTINGS
from raftsql_common.frames import TIMEOUT_PRAGMAS as TIMEOUT_PRAGMAS
from raftsql_common.frames import Column as Column
from raftsql_common.frames import CommandResult as CommandResult
from raftsql_common.frames import Consistency as Consistency
from raftsql_common.frames import Done as Done
from raftsql_common.frames import ErrorCode as ErrorCode
from raftsql_common.frames import Failed as Failed
from raftsql_common.frames import Many as Many
from raftsql_common.frames import Parameters as Parameters
from raftsql_common.frames import SessionOpened as SessionOpened
from raftsql_common.frames import Settings as Settings
from raftsql_common.frames import Statement as Statement
from raftsql_common.frames import Timeouts as Timeouts
from raftsql_common.frames import Value as Value
from raftsql_common.frames import Work as Work

VERSION: Final = 1
"""The format version, which is the first byte of every command. An unknown version stops a node."""


class CommandKind(IntEnum):
    """The kind of a command, which determines the type of its body and how it is applied."""

    WRITE = 1
    """A write or transaction that the leader has executed. The body is a `WriteBody`."""
    VACUUM = 2
    """Runs VACUUM, the only statement that is logged before it is executed. The body is a
    `Statement`."""
    OPEN_SESSION = 3
    """Opens a session and returns its ID. The body is an `OpenSession`."""
    EXPIRE_SESSIONS = 4
    """Closes all expired sessions. The body is the time since the previous such command, in
    milliseconds on the leader's monotonic clock."""
    VERIFY = 5
    """Marks the index at which every node computes a checksum. The body is empty or `THROTTLED`."""
    RESTORE = 6
    """Replaces the database with a file that every node has. The body is a `Restore`."""
    QUERY_OUTCOME = 7
    """Returns the result of the write with the header's session and sequence number. If that write
    was not applied, its result permanently becomes NOT_APPLIED. There is no body."""
    ACCESS = 8
    """Changes users or grants. The body is a `raftsql.sql.access.Change`."""
    CLOSE_SESSION = 9
    """Closes the session of a client that is exiting. The body is the session ID."""
    SET_CLOCK = 10
    """Sets the log's clock, possibly backward. The body is the time in milliseconds."""
    WATCH = 11
    """Starts or extends the recording of changes for the change feed. There is no body."""
    RECOVERED = 12
    """Marks a recovery from lost quorum, which may have lost committed entries. There is no
    body."""
    CHUNK = 13
    """A slice of the statements of a large write. See `raftsql.engine.chunks`."""
    CHUNKED_WRITE = 14
    """A WRITE whose statements are in the preceding chunks. The body is a `ChunkedWrite`."""
    DISCARD_CHUNKS = 15
    """Follows the chunks of a write that was rolled back. There is no body."""


THROTTLED: Final = b"gently"
"""The body of a background VERIFY, for which nodes pause between steps to limit the load."""

_VISIBLE: Final = frozenset(
    {CommandKind.WRITE, CommandKind.CHUNKED_WRITE, CommandKind.VACUUM, CommandKind.RESTORE}
)
"""The command kinds whose effects are visible to SQL statements."""

HEADER: Final = struct.Struct("<BBIqQQQQ")
"""The header of a command: version, kind, settings, clock in ms, seed, session, sequence and
acknowledged.

The settings field has the connection's settings in its low bits, and the user ID above them (see
`of_user`). `acknowledged` is the sequence number up to which the client has received every result.
Session 0 means no session, so the command is not deduplicated.
"""

USER_SHIFT: Final = 16
"""The bit offset of the user ID in a command's settings field."""

SETTINGS_MASK: Final = sum(Settings)
"""The bits of the settings field that hold the connection's settings."""


class LoggedStatement(msgspec.Struct, array_like=True, frozen=True):
    """A request as the leader executed it, with everything that a replay needs."""

    work: Work
    body: msgspec.Raw
    """The packed `Statement`, `Many`, or list of `Statement`, depending on `work`."""
    clock_ms: int
    seed: int
    digest: int
    """The digest of the result on the leader. A replica with a different result has diverged."""
    failed: bool = False
    """A failed statement is logged if it may have had an effect, as INSERT OR FAIL can."""
    settings: int | None = None
    """If set, this is not executed, but changes the settings for the rest of a transaction. The
    body then contains the equivalent PRAGMAs, for operators."""


class Counters(msgspec.Struct, array_like=True, frozen=True):
    """The values of SQLite's counter functions for a client's connection, before a command.

    A command contains them only if it may call those functions.
    """

    last_insert_rowid: int = 0
    changes: int = 0
    total_changes: int = 0


ZERO_COUNTERS: Final = Counters()


class WriteBody(msgspec.Struct, array_like=True, frozen=True):
    """The body of a WRITE command. Its statements take effect atomically."""

    statements: list[LoggedStatement]
    """The statements to replay. An autocommit write has one, a transaction has any number, and a
    write that was rolled back has none."""
    counters: Counters | None = None
    interactive: bool = False
    """Whether the statements are those of an interactive transaction."""
    result: bytes = b""
    """The encoded result for the client. This is empty if the command is an autocommit write that
    is replayed, because every node then computes the result itself."""


class ChunkedWrite(msgspec.Struct, array_like=True, frozen=True):
    """The body of a CHUNKED_WRITE command."""

    write: WriteBody
    """The write without its statements."""
    size_bytes: int
    """The total size of its chunks."""
    summary: list[tuple[str, int]]
    """The SQL of its statements and how often each one ran, for operators. It may be truncated."""


class Batch(msgspec.Struct, frozen=True):
    """An `executemany` request in a transaction, both decoded and in its original encoding."""

    many: Many
    body: bytes

    @property
    def sql(self) -> str:
        return self.many.sql


class OpenSession(msgspec.Struct, array_like=True, frozen=True):
    """A request to open a session. Repeating it with the same `nonce` returns the same session."""

    nonce: bytes
    keep_ms: int
    """The idle time after which the session expires, in milliseconds."""


class Restore(msgspec.Struct, array_like=True, frozen=True):
    """The digest and size of the file that replaces the database."""

    digest: bytes
    size_bytes: int


encode = msgspec.msgpack.Encoder().encode

decode_statement = msgspec.msgpack.Decoder(Statement).decode

decode_many = msgspec.msgpack.Decoder(Many).decode

decode_script = msgspec.msgpack.Decoder(
    Annotated[list[Statement], msgspec.Meta(max_length=MAX_STATEMENTS)]
).decode

decode_write = msgspec.msgpack.Decoder(WriteBody).decode

decode_chunked_write = msgspec.msgpack.Decoder(ChunkedWrite).decode

decode_open_session = msgspec.msgpack.Decoder(OpenSession).decode

decode_restore = msgspec.msgpack.Decoder(Restore).decode

decode_number = msgspec.msgpack.Decoder(int).decode

decode_result = msgspec.msgpack.Decoder(CommandResult).decode


def of_user(settings: Settings, user: int) -> Settings:
    """Combine a connection's settings with a user ID, for the header of a command."""
    return Settings(settings | user << USER_SHIFT) if user else settings


def encode_command(
    kind: CommandKind,
    body: bytes,
    *,
    clock_ms: int,
    seed: int,
    settings: Settings = Settings.FOREIGN_KEYS,
    session: int = 0,
    sequence: int = 0,
    acknowledged: int = 0,
) -> bytes:
    """Return the payload of a log entry: the header followed by the body."""
    header = HEADER.pack(VERSION, kind, settings, clock_ms, seed, session, sequence, acknowledged)
    return header + body


def digest_of(result: bytes) -> int:
    """Return the digest of a packed result. It detects corruption, not tampering."""
    return zlib.crc32(result)


class _Text(msgspec.Struct, array_like=True):
    """The SQL of a `Statement`. Its parameters may be large, and are not decoded."""

    sql: str


class _Counted(msgspec.Struct, array_like=True):
    """The SQL of a `Many` and its parameter rows, which are counted but not decoded."""

    sql: str
    rows: list[msgspec.Raw]


_decode_text = msgspec.msgpack.Decoder(_Text).decode

_decode_texts = msgspec.msgpack.Decoder(list[_Text]).decode

_decode_counted = msgspec.msgpack.Decoder(_Counted).decode


def texts_in(work: Work, body: bytes | memoryview | msgspec.Raw) -> list[tuple[str, int]]:
    """Return the SQL of a request's statements, and how often each one runs."""
    if work is Work.EXECUTE:
        return [(_decode_text(body).sql, 1)]
    if work is Work.MANY:
        many = _decode_counted(body)
        return [(many.sql, len(many.rows))]
    return [(statement.sql, 1) for statement in _decode_texts(body)]


def texts_of(kind: int, body: bytes | memoryview) -> list[tuple[str, int]]:
    """Return the SQL of a command's statements, and how often each one ran. The result for a
    CHUNKED_WRITE may be incomplete."""
    if kind == CommandKind.VACUUM:
        return texts_in(Work.EXECUTE, body)
    if kind == CommandKind.CHUNKED_WRITE:
        return decode_chunked_write(body).summary
    statements = decode_write(body).statements if kind == CommandKind.WRITE else ()
    return [text for statement in statements for text in texts_in(statement.work, statement.body)]


def changes_data(payload: bytes) -> bool:
    """Return whether a command's effects are visible to SQL statements."""
    return payload[1] in _VISIBLE
