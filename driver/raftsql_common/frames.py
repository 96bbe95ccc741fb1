"""The driver's protocol: its frames, and the parser that splits a byte stream into messages.

`docs/internals/driver-protocol.md` is the specification. A client process keeps one connection (a "stream")
to a node for all its database connections. The client sends `PREAMBLE`, and then both sides send
messages. A message is a 4-byte big-endian length followed by a msgpack array of frames, and each
frame is an array that starts with its tag. Readers use the default for missing fields. A client
ignores unknown trailing fields, and a node rejects them. Frames are msgpack instead of protobuf
because a small request is ten times cheaper to encode and decode, and rows are encoded only once.

**Handshake.** The client sends `Hello` and gets `Welcome`. With a user's name in place of a token a
`Challenge` comes between them, which the client answers with `Proof`. Then every request with an
`id` gets one answer, in any order. `Cancel` has none: the cancelled request has, and a cancelled
statement of a transaction ends the transaction. A node sends `Leader` unasked, and sends `Fatal`
before it closes the connection.

**Exactly once.** `OpenSession` registers the client in the log, and finds the same session again by
the same nonce. Each write takes the session's next `sequence`, from 1. All sequences up to
`acknowledged` are settled: the cluster may forget their answers, and never applies them again.

- No answer, or `OUTCOME_UNKNOWN`: send the write again, to any node, under the same session and
  sequence, until there is a `Result`. Any other `ErrorResponse` says only that *this* try wrote
  nothing.
- `SESSION_UNKNOWN` after a first try: open another session. If an earlier try may have arrived, its
  outcome can't be learned any more.
- A client that gives up a sequence counts it as settled.
- A transaction that holds the writer delays `OpenSession` too: open the session before.

**Transactions.** A `Run` with `begin` opens the transaction that it names. Its number is new in
every stream of the session, so that a repeated COMMIT can't meet another transaction. It is open if
the answer is a `Page`, `Done`, or `Failed` by a constraint or in a later row of many. After any
other failure it may not be: send `Rollback`, and take a new number.

- Its statements may be sent without waiting for answers, and run in their order. After a `Commit`
  wait for the answer. A transaction ends with its stream.
- `Commit` has a session and a sequence like a single write, and is repeated under them on any
  stream. `TRANSACTION_GONE`, `TRANSACTION_TIMEOUT` and `NEVER_HAPPENED` mean that it was not
  committed and won't be. `Failed` by a constraint leaves the transaction open, as in SQLite.
- Commit a transaction that took the writer even if it wrote nothing: before, its reads are not
  certain.

`driver/raftsql_driver/generators.py` has all decisions of a client, without any network.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from enum import IntEnum, IntFlag
from itertools import islice
from typing import Annotated, Any, Final

import msgspec

PROTOCOL: Final = 1
"""The version spoken here. A server refuses a client whose version it doesn't know."""

PREAMBLE: Final = b"raftsql\n"
"""The first bytes from a client. They distinguish this protocol from TLS and HTTP on one port."""

MAX_HANDSHAKE_BYTES: Final = 4 << 10
"""Maximum number of bytes that a client may send before it receives `Welcome`."""

MAX_REQUEST_BYTES: Final = 72 << 20
"""Maximum size of a message from a client. The body of one request may be 64 MiB."""

MAX_BATCH_BYTES: Final = 4 << 20
"""Maximum size of a client's message that contains more than one frame."""

MAX_TRANSACTION_BYTES: Final = 2 << 30
"""Maximum size of the statements and parameters of one transaction."""

MAX_RESPONSE_BYTES: Final = 256 << 20
"""Maximum size of a message that a client accepts from a node."""

Value = Any
"""An int of 64 bits, a float, a str, bytes or None: what SQLite can hold."""
Parameters = list[Value] | dict[str, Value] | None


NUMBER_MAX: Final = (1 << 63) - 1
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
"""A count or an id. A frame with any other number in its place is unreadable: the stream ends, and
none of it reaches the log."""
Integer = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
"""The integers that SQLite can hold."""
Trace = Annotated[str, msgspec.Meta(max_length=600)]
"""The span that a request is part of: a W3C `traceparent`, and after a blank the `tracestate`, if
there is one. Empty where spans are not recorded."""
MESSAGE_BYTES: Final = 1 << 20
"""Maximum size of the variable-length fields that a client puts in a message of several frames.
Together with the other fields of `FRAMES_MAX` frames, this stays below `MAX_BATCH_BYTES`."""
# A byte of a message may stand for a hundred bytes of a list in memory. So lists have bounds, which
# are checked before they are read.
FRAMES_MAX: Final = 16_384
"""Frames of a client in one message."""
STATEMENTS_MAX: Final = 100_000
"""Statements of a script, and rows of parameters of a `Many`."""
NAMES_MAX: Final = 2_000
"""Tables or columns that a `Watch` names."""
Names = Annotated[list[str], msgspec.Meta(max_length=NAMES_MAX)]
KEEP_MS_MAX: Final = 366 * 24 * 3_600_000
"""The longest time for which a session may ask to be kept."""


class Consistency(IntEnum):
    """The consistency that a read promises."""

    LINEARIZABLE = 0
    """Sees every write acknowledged before it began, on any node. Uses the leader lease while it is
    valid, and ReadIndex otherwise, so it assumes that clock drift is bounded."""
    QUORUM = 1
    """Like LINEARIZABLE, but always uses ReadIndex, so it makes no assumption about clocks."""
    SESSION = 2
    """Sees what this client has seen and written (`token`), and never less."""
    STALE = 3
    """The state of the asked node."""


class Work(IntEnum):
    """The kind of body that a Run has."""

    EXECUTE = 1
    """One statement: [sql, parameters]."""
    MANY = 2
    """One statement for many rows: [sql, [parameters, ...]]; all or nothing."""
    SCRIPT = 3
    """Several statements: [[sql, parameters], ...]; all or nothing."""


class Begin(IntEnum):
    """Whether a Run opens the transaction that it names."""

    NO = 0
    DEFERRED = 1
    """Reads a snapshot until its first write."""
    IMMEDIATE = 2
    """Takes the writer at once."""


class Settings(IntFlag):
    """The connection's PRAGMAs that change what a write means."""

    FOREIGN_KEYS = 1
    DEFER_FOREIGN_KEYS = 2
    RECURSIVE_TRIGGERS = 4
    EXPLICIT_FOREIGN_KEYS = 8
    """Foreign keys are on because the client ran `PRAGMA foreign_keys = ON`, not just by default.
    Only then may DROP TABLE delete or change rows in other tables."""


PRAGMA_SETTINGS: Final = (
    Settings.FOREIGN_KEYS | Settings.DEFER_FOREIGN_KEYS | Settings.RECURSIVE_TRIGGERS
)
"""The settings that have a PRAGMA of the same name."""

KEEP_CHILD_ROWS: Final = "/* raftsql:keep_child_rows */"
"""A DROP TABLE that contains this comment runs with foreign keys off. Unlike the PRAGMA, the
comment also works inside a transaction."""


class _Strict(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A structure from a client. Skipping millions of unknown fields would block the node."""


class Statement(_Strict, frozen=True):
    """One statement and its parameters: a list for `?`, a mapping for `:name`."""

    sql: str
    parameters: Parameters = None


class Many(_Strict, frozen=True):
    """One statement and a row of parameters for each time it runs."""

    sql: str
    rows: Annotated[list[list[Value] | dict[str, Value]], msgspec.Meta(max_length=STATEMENTS_MAX)]


class Timeouts(_Strict, frozen=True):
    """A connection's statement, transaction and idle transaction timeouts; 0: the server's default.

    Any user can lower them. A user who may change the schema can also raise them, up to the
    server's maximum. The server reduces higher values to what is allowed.
    """

    statement_ms: Number = 0
    transaction_ms: Number = 0
    idle_ms: Number = 0


TIMEOUT_PRAGMAS: Final = {
    "statement_timeout": "statement_ms",
    "transaction_timeout": "transaction_ms",
    "idle_transaction_timeout": "idle_ms",
}
"""The field of `Timeouts` for each PRAGMA. A node responds to these with the value that applies."""


# From the client.


class Hello(_Strict, frozen=True, tag=0):
    """The first frame of a stream."""

    protocol: int
    client: str = ""
    """Names the program, for logs."""
    token: str = ""
    """The user's token, from a login or an earlier Welcome; empty if the cluster has no users."""
    forwarded: bool = False
    """The client is a node that forwards requests of its own clients: never forward them again.
    `token` is then the proof of the cluster secret."""
    node: Number = 0
    """That node's number."""
    user: str = ""
    """Without a token, the user that answers a `Challenge`."""
    nonce: bytes = b""
    """Random, for the proof."""


class Run(msgspec.Struct, array_like=True, forbid_unknown_fields=True, tag=1):
    """Run SQL. The server finds out whether it reads or writes."""

    id: Number
    """Chosen by the client; the answer carries it. Unique among its open requests."""
    work: int
    body: bytes
    session: Number = 0
    """0: not protected against being applied twice, and so never to be sent twice."""
    sequence: Number = 0
    acknowledged: Number = 0
    """The client has seen the answers of all sequences up to this one."""
    settings: int = 1
    consistency: int = 0
    timeout_ms: Number = 0
    """The time that the client will wait; 0: no bound."""
    token: Number = 0
    """The highest log index this connection has seen an effect of."""
    max_staleness_ms: Number = 0
    """For stale reads: refuse rather than answer from older data than this. 0: no bound."""
    transaction: Number = 0
    """0: on its own. Else a number that the client chose, unique in this stream."""
    begin: int = 0
    page_rows: Number = 0
    """At most so many rows in the first page; 0: the server decides."""
    last_insert_rowid: Integer = 0
    changes: Integer = 0
    total_changes: Integer = 0
    """The results of those three SQL functions for the client's connection."""
    user: Number = 0
    """From node to node: the number of the user for whom it is forwarded."""
    trace: Trace = ""
    timeouts: Timeouts | None = None
    max_term: Number = 0
    """The last Raft term in which the statement may be executed; 0: any. A later leader returns the
    result of an earlier attempt, or NEVER_HAPPENED."""


class Fetch(_Strict, frozen=True, tag=2):
    """The next page of a result."""

    id: Number
    cursor: Number
    page_rows: Number = 0
    timeout_ms: Number = 0


class Release(_Strict, frozen=True, tag=3):
    """The rest of a result is not wanted. Has no answer."""

    cursor: Number


class Cancel(_Strict, frozen=True, tag=4):
    """Stop working on a request. It is answered all the same: done, cancelled or unknown."""

    id: Number


class Interrupt(Cancel, frozen=True, tag=4):
    """A Cancel whose answer is still waited for, by the thread that made the request."""


class OpenSession(_Strict, frozen=True, tag=5):
    """Register for exactly-once writes; the same nonce finds the same session again."""

    id: Number
    nonce: Annotated[bytes, msgspec.Meta(min_length=1, max_length=64)]
    keep_ms: Annotated[int, msgspec.Meta(ge=0, le=KEEP_MS_MAX)]
    timeout_ms: Number = 0
    user: Number = 0
    """From node to node, as in a Run."""


class Commit(_Strict, frozen=True, tag=6):
    """Make the transaction's writes durable everywhere."""

    id: Number
    transaction: Number
    session: Number = 0
    sequence: Number = 0
    acknowledged: Number = 0
    timeout_ms: Number = 0
    user: Number = 0
    """From node to node, as in a Run."""
    trace: Trace = ""


class Rollback(_Strict, frozen=True, tag=7):
    """Forget the transaction's writes. Fine for one that is not there any more."""

    id: Number
    transaction: Number


class Examine(_Strict, frozen=True, tag=8):
    """Asks for the verdict on a text, without running it."""

    id: Number
    sql: str
    strict: bool = False


class CloseSession(_Strict, frozen=True, tag=9):
    """The program ends, and will send nothing under its session again. Has no answer."""

    session: Number


class Proof(_Strict, frozen=True, tag=10):
    """The answer to a `Challenge`, from `raftsql_common.scram`."""

    proof: bytes


class Watch(_Strict, frozen=True, tag=11):
    """Asks for the changes of tables after a position, and waits for them."""

    id: Number
    since: str | None = None
    """The position that the last answer gave; None: from now on."""
    tables: Names = []
    """Empty: all that the user may read."""
    columns: Names = []
    """Only changes of these columns are reported, and only these columns; empty: all."""
    timeout_ms: Number = 0
    """The time after which the answer comes without changes."""
    user: Number = 0
    """From node to node, as in a Run."""


ClientFrame = (
    Hello
    | Proof
    | Run
    | Fetch
    | Release
    | Cancel
    | OpenSession
    | Commit
    | Rollback
    | Examine
    | CloseSession
    | Watch
)


# Answers of the state machine, which the table of sessions keeps too.


class ErrorCode(IntEnum):
    """Why a request has no result.

    An error travels in one of two ways. `Failed` is the result of a statement, and a retry of the
    same write gets it again. `ErrorResponse` only reports that this attempt has no result, and
    that it wrote nothing unless the code is OUTCOME_UNKNOWN.
    """

    # Codes of `Failed`.
    SQL = 1
    """An error from SQLite, such as a syntax error or a constraint violation."""
    NONDETERMINISTIC = 2
    """The statement could produce different rows on different nodes."""
    STATEMENT_TIMEOUT = 3
    """The statement exceeded its timeout on the leader, and was rolled back."""
    SESSION_UNKNOWN = 4
    """The session was never opened, was closed, or has expired. The write was not applied."""
    SEQUENCE_FORGOTTEN = 5
    """The client has already acknowledged the result of this write."""
    ANSWER_DROPPED = 6
    """The write was applied earlier, but its result was too large to keep."""
    PERMISSION_DENIED = 7
    """The user lacks a permission. An `ErrorResponse` can have this code too."""
    SESSIONS_FULL = 8
    """The maximum number of sessions is reached, and none is old enough to expire."""
    NEVER_HAPPENED = 9
    """The transaction of this COMMIT is gone, and none of it was or will be written."""
    CHANGES_LOST = 10
    """The changes after this position are no longer kept. Read the tables again."""

    # Codes of `ErrorResponse`.
    NOT_LEADER = 32
    """Retry at `leader`. If that is empty, retry at any node after a pause."""
    OVERLOADED = 33
    """Too many requests are waiting. Retry later."""
    TIMEOUT = 34
    """The client's deadline or a query's statement timeout has expired."""
    CANCELLED = 35
    """The client has cancelled the request."""
    OUTCOME_UNKNOWN = 36
    """The write may have been applied, or may still be. Retry with the same sequence number."""
    TRANSACTION_GONE = 37
    """The transaction was rolled back, for example by a change of leader, or never existed."""
    SERIALIZATION = 38
    """Rows that the transaction read have changed. Retry the whole transaction."""
    CURSOR_GONE = 39
    """The cursor was closed, because it expired or too many were open."""
    TOO_STALE = 40
    """This node's data is older than `max_staleness_ms`."""
    BAD_REQUEST = 41
    """The frame or its body violates the protocol."""
    UNAUTHENTICATED = 42
    SHUTTING_DOWN = 43
    """The node is shutting down. Retry at another node."""
    TRANSACTION_TIMEOUT = 44
    """The transaction exceeded a timeout, and was rolled back. Don't retry it automatically."""


class Column(msgspec.Struct, array_like=True, frozen=True):
    """A result column and the type it was declared with, if it is a table's column."""

    name: str
    declared: str | None


class Done(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """The command happened. `rows` are those of RETURNING, each a list of values."""

    changes: int
    """The `rowcount`: rows inserted, updated or deleted by the statement itself."""
    last_insert_rowid: int
    columns: list[Column] | None = None
    rows: list[list[Value]] | None = None
    counted: tuple[int, int] | None = None
    """The new result of `changes()` and the increase of `total_changes()`, unless both equal
    `changes`: after several statements, and where triggers changed rows too."""


class Failed(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The command did not happen, on any node."""

    error_code: ErrorCode
    code: int
    """SQLite's extended result code; 0 if the error is not SQLite's."""
    message: str
    position: int = -1
    """The place in the statement's text, in characters; -1 when not known."""
    row: int = -1
    """The row of a `Many` that failed inside a transaction, counted from 0: those before it
    stay."""
    ended: bool = False
    """The error has ended its transaction, as INSERT OR ROLLBACK does: nothing of it happened."""


class Opened(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The session's number."""

    session: int


Answer = Done | Failed | Opened


# From the server.


class Welcome(msgspec.Struct, array_like=True, frozen=True, tag=0):
    """The first frame back."""

    protocol: int
    node: int
    cluster: str
    leader: str
    """host:port of the leader; empty when none is known."""
    members: dict[int, str]
    """host:port of every member."""
    version: str
    token: str = ""
    """Stands for the password in the next handshake, here or at another node, for a while."""
    token_seconds: int = 0
    signature: bytes = b""
    """After a proof: shows that the node knows the user too."""
    term: int = 0
    """The node's Raft term."""


class Result(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The answer of a write, of a statement inside a transaction, or of its end."""

    id: int
    answer: msgspec.Raw
    """An Answer, as it stands in the session table."""
    index: int = 0
    """The place of the command in the log: the connection's new token. 0: it changed nothing."""


class Page(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Rows of a read."""

    id: int
    columns: list[Column] | None
    """With the first page only."""
    rows: msgspec.Raw
    """An array of rows, each an array of values."""
    cursor: int = 0
    """Names the rest of the result; 0: this was all."""
    index: int = 0
    """The log index of the state that was read: the connection's new token."""
    age_ms: int = 0
    """For stale reads: at most so long ago the node had caught up with its leader; -1: not
    known."""


class ErrorResponse(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """The request was not carried out."""

    id: int
    error_code: int
    message: str
    leader: str = ""
    position: int = -1


class Leader(msgspec.Struct, array_like=True, frozen=True, tag=4):
    """Unasked: the node has learnt of another leader, or of other members."""

    address: str
    members: dict[int, str] = {}
    term: int = 0
    """The node's Raft term."""


class Verdict(msgspec.Struct, array_like=True, frozen=True, tag=5):
    """The verdict on a text."""

    id: int
    kind: str
    verdict: str
    """pure, pinned or refused."""
    detail: str = ""
    position: int = -1
    length: int = 0


class Challenge(msgspec.Struct, array_like=True, frozen=True, tag=6):
    """The parameters with which the user of a `Hello` proves its password."""

    salt: bytes
    cost: int
    block: int
    nonce: bytes


class Changes(msgspec.Struct, array_like=True, frozen=True, tag=7):
    """Changes, by the transactions that made them."""

    id: int
    position: str
    """The `since` of the next Watch."""
    commits: msgspec.Raw
    """An array of [position, time in ms, changes]. A change is [kind, table, old, new]: old and new
    map columns to values, or are nil. Of a new definition (`schema`) they map `sql` to it."""


class CloseReason(IntEnum):
    """Why a node closes a connection."""

    PROTOCOL = 1
    """The client violated the protocol or uses an unsupported version. Retrying won't help."""
    AUTHENTICATION = 2
    """The credentials are missing, wrong or no longer valid."""
    UNAVAILABLE = 3
    """This node can't serve the client now. Try another node, or try again later."""


class Fatal(msgspec.Struct, array_like=True, frozen=True, tag=8):
    """The last frame of a connection. Requests without a response have an unknown outcome."""

    reason: int
    message: str


class Executing(msgspec.Struct, array_like=True, frozen=True, tag=9):
    """Notice that the leader has been executing a request for a second. The response follows.

    If the response is lost, the statement may have crashed the leader, and needs a `max_term`.
    """

    id: int


def portion(waiting: Sequence[object]) -> int:
    """Return the number of a client's frames, from the first one on, that one message should
    hold."""
    size_bytes = 0
    for number, frame in enumerate(islice(waiting, FRAMES_MAX)):
        if type(frame) is Run:
            size_bytes += len(frame.body) + len(frame.trace.encode())
        else:
            size_bytes += len(encode(frame))
        if size_bytes > MESSAGE_BYTES:
            return max(1, number)
    return min(len(waiting), FRAMES_MAX)


ServerFrame = (
    Welcome
    | Result
    | Page
    | ErrorResponse
    | Leader
    | Verdict
    | Challenge
    | Changes
    | Fatal
    | Executing
)

_encoder = msgspec.msgpack.Encoder()
encode = _encoder.encode
decode_client_frames = msgspec.msgpack.Decoder(
    Annotated[list[ClientFrame], msgspec.Meta(max_length=FRAMES_MAX)]
).decode
split_client_frames = msgspec.msgpack.Decoder(
    Annotated[list[msgspec.Raw], msgspec.Meta(max_length=FRAMES_MAX)]
).decode
decode_client_frame = msgspec.msgpack.Decoder(ClientFrame).decode
decode_server_frames = msgspec.msgpack.Decoder(list[ServerFrame]).decode
decode_answer = msgspec.msgpack.Decoder(Answer).decode
decode_commits = msgspec.msgpack.Decoder(list[tuple[str, int, list[Any]]]).decode
decode_rows = msgspec.msgpack.Decoder(list[list[Any]]).decode


class _LargeRun(Run, tag=1):
    body: memoryview  # type: ignore[assignment]


_decode_large_message = msgspec.msgpack.Decoder(
    Annotated[list[_LargeRun | Examine | Watch], msgspec.Meta(max_length=1)]
).decode


def decode_large_message(message: bytes | bytearray) -> list[ClientFrame]:
    """Decode a message of more than `MAX_BATCH_BYTES`.

    The body of a `Run` is a view of the message, because a copy would hold the GIL for about a
    millisecond per megabyte.
    """
    return [
        Run(*msgspec.structs.astuple(frame)) if isinstance(frame, Run) else frame
        for frame in _decode_large_message(message)
    ]


# Framing.

_LENGTH: Final = struct.Struct(">I")


class FramingError(ValueError):
    """The peer sent bytes that are not messages of this protocol."""


def encode_message(batch: Sequence[object]) -> bytes:
    """Return the message that contains these frames, including its length prefix."""
    payload = encode(batch)
    return _LENGTH.pack(len(payload)) + payload


def encode_message_slices(batch: Sequence[object], max_bytes: int) -> list[bytes | memoryview]:
    """Return the same message in slices, so that a large one can be sent gradually."""
    payload = memoryview(encode(batch))
    first = _LENGTH.pack(len(payload)) + payload[:max_bytes]
    starts = range(max_bytes, len(payload), max_bytes)
    return [first, *(payload[start : start + max_bytes] for start in starts)]


class MessageReader:
    """Splits a byte stream into messages, without doing any I/O.

    Pass received bytes to `feed`, then call `next_message` until it returns None. An oversized
    message is rejected by its length prefix, and no memory is reserved for bytes that have not
    arrived. After a `FramingError` the connection must be closed.
    """

    __slots__ = ("max_bytes", "_preamble", "_buffer")

    def __init__(self, max_bytes: int, preamble: bytes = b"") -> None:
        self.max_bytes = max_bytes
        """Maximum size of a message. It may be changed between messages."""
        self._preamble = preamble
        """The part of the preamble that has not arrived yet."""
        self._buffer = bytearray()
        """Appending to a bytearray and deleting from its front take amortized linear time."""

    @property
    def buffered(self) -> int:
        """The number of bytes that were fed, and not yet returned in a message."""
        return len(self._buffer)

    def feed(self, data: bytes) -> None:
        """Add received bytes. Raises FramingError if they don't match the preamble."""
        if expected := self._preamble:
            if not expected.startswith(data[: len(expected)]):
                raise FramingError(f"the connection must begin with {PREAMBLE!r}")
            self._preamble, data = expected[len(data) :], data[len(expected) :]
        self._buffer += data

    def next_message(self) -> bytearray | None:
        """Return the payload of the next message, or None if it is incomplete.

        Raises FramingError if the message is larger than `max_bytes`.
        """
        buffer = self._buffer
        if len(buffer) < _LENGTH.size:
            return None
        (size,) = _LENGTH.unpack_from(buffer)
        if size > self.max_bytes:
            raise FramingError(f"message too large: {size} bytes (the maximum is {self.max_bytes})")
        end = _LENGTH.size + size
        if len(buffer) < end:
            return None
        if size > max(MAX_BATCH_BYTES, len(buffer) - end):
            self._buffer = buffer[end:]  # Copy the rest instead of a large payload.
            del buffer[end:], buffer[: _LENGTH.size]
            return buffer
        payload = buffer[_LENGTH.size : end]
        del buffer[:end]
        return payload

    def clear(self) -> None:
        """Free the buffer of a connection that is closing."""
        self._buffer.clear()
