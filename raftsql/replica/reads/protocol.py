"""What a node and its readers exchange: the status page, and the messages on their sockets.

**The node publishes its status before any Raft message, apply or response that depends on it.** A
reader that looks at the page after a query has arrived therefore knows of every write that was
acknowledged by then, and of every reason to distrust the lease. The lease is an absolute time, so
it ends by itself if the node freezes.

The page has what changes with each write. Everything else is in the `State` message, which is valid
only while the page has the same epoch.

Messages are framed like the driver's. The node doesn't look into the driver's frames that they
carry, nor into the statistics, so those stay encoded.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Sequence
from mmap import mmap
from typing import Any, Final, NamedTuple

import msgspec

from raftsql.engine.transactions.read_set import ReadSet
from raftsql.raft.messages import Position
from raftsql.replica.requests import RequestStage
from raftsql.sql.access import Permissions
from raftsql.sql.commands import Consistency, ErrorCode, StatementOptions
from raftsql.sql.timeouts import TimeoutPolicy

MAX_STATUS_AGE_MS: Final = 250
"""The age above which a status is stale. A node publishes one at least ten times per second."""

MAX_MESSAGE_BYTES: Final = 1 << 31

FORK_COMMAND: Final = struct.Struct(">QQQ")
"""A command for the fork server: a reader's number, its memory limit, and the disk's reserve.

With the reader's two sockets and the status page attached, it starts the reader. Without them, it
kills the reader.
"""


class Status(NamedTuple):
    """The contents of the status page. Times refer to the clock of the node's Raft core."""

    epoch: int
    published_ms: int
    lease_until_ms: int
    """The end of the leader's lease, or 0 if there is none."""
    committed: int
    applied: int
    permissions_index: int
    """The index up to which the permissions of this epoch include every change."""
    caught_up_at_ms: int
    """The latest time at which the node is known to have been up to date, or -1."""

    def allows(self, options: StatementOptions, bookmark_index: int, now_ms: int) -> bool:
        """Return whether a new read view is recent enough for a query that has already arrived."""
        consistency = options.consistency
        if consistency is Consistency.LINEARIZABLE:
            return now_ms < self.lease_until_ms and self.committed <= self.applied
        if consistency is Consistency.SESSION:
            return bookmark_index <= self.applied
        if consistency is Consistency.STALE:
            limit_ms = options.max_staleness_ms
            return not limit_ms or 0 <= self.age_ms(now_ms) <= limit_ms
        return False

    def age_ms(self, now_ms: int) -> int:
        """Return an upper bound for the age of the node's data, or -1 if it is unknown."""
        return -1 if self.caught_up_at_ms < 0 else max(0, now_ms - self.caught_up_at_ms)


_FIELDS: Final = struct.Struct(f"<{len(Status._fields)}q")

PAGE_BYTES: Final = _FIELDS.size + 4


class StatusPage:
    """The shared memory for the status. A checksum reveals a half-written update."""

    def __init__(self, memory: mmap | bytearray) -> None:
        self._memory = memory

    def write(self, status: Status) -> None:
        fields = _FIELDS.pack(*status)
        self._memory[:] = fields + zlib.crc32(fields).to_bytes(4)

    def read(self, now_ms: int) -> Status | None:
        """Return the status, or None if it is half written or stale."""
        content = self._memory[:]
        if zlib.crc32(content[:-4]) != int.from_bytes(content[-4:]):
            return None
        status = Status._make(_FIELDS.unpack_from(content))
        return status if now_ms - status.published_ms <= MAX_STATUS_AGE_MS else None


class _Message(msgspec.Struct, array_like=True, tag=True):
    pass


# From the node to a reader.


class State(_Message):
    """What rarely changes. It is the first message, and precedes each new epoch on the page."""

    epoch: int
    user: int
    permissions: Permissions | None
    timeouts: TimeoutPolicy
    slow_statement_ms: int
    max_running: int
    term: int
    leader: str
    members: dict[int, str]
    leads: bool
    is_handing_over: bool
    """Whether new transactions must go through the node, which may have to wait for them."""
    is_unusable: bool
    """Whether the node serves no new reads, for example during a repair."""
    is_impaired: bool
    """Whether a client that has other nodes should prefer them."""
    is_paused: bool
    """Whether new read views must wait, so that the WAL can restart."""
    has_large_wal: bool


class Open(_Message):
    """Opens a stream. With a `ticket`, the client's socket precedes this message."""

    stream: int
    client: str
    peer: str
    """The client's address, or an empty string for the node's own queries, which aren't counted."""
    ticket: bytes = b""
    identity: bytes = b""
    """The reader's key and certificate, if the client starts a TLS session."""


class Close(_Message):
    """Closes a stream. A reader sends it too, when a client's socket has closed."""

    stream: int


class Frames(_Message):
    """The encoded requests or responses of a stream that passes through the node."""

    stream: int
    frames: msgspec.Raw


class Continue(_Message):
    """Moves a transaction from a client's socket to a stream that passes through the node."""

    stream: int
    transaction: int
    source: int
    source_transaction: int


class TakeReads(_Message):
    """Asks for a transaction's `Reads` once its queries are done, and ends its snapshot."""

    stream: int
    transaction: int


class Allowed(_Message):
    """The response to `AwaitIndex` if the query may run."""

    number: int
    status: Status


class Refused(_Message):
    number: int
    error_code: ErrorCode
    message: str


class Grant(_Message):
    """Adds to a reader's share of the node's limits. See `shares`."""

    resource: int
    count: int


class Recall(_Message):
    """Asks a reader to give back what it can spare of a resource, now or as soon as it can."""

    resource: int


class Check(_Message):
    """Asks for a `Report` with statistics."""

    number: int
    lists_activities: bool = False


class CancelActivity(_Message):
    id: int


class DropCaches(_Message):
    pass


class StoreResults(_Message):
    """Allows partly read results to move to files, within a size for each and one for all."""

    each_bytes: int
    total_bytes: int


class Evict(_Message):
    """Closes the read views that hold the WAL."""

    reason: str
    spares_results: bool
    """Whether to do nothing if a partly read result would be lost."""


class Retire(_Message):
    """Tells a reader to start no new work for its sockets, and to close each when it is idle."""


NodeMessage = (
    State
    | Open
    | Close
    | Frames
    | Continue
    | TakeReads
    | Allowed
    | Refused
    | Grant
    | Recall
    | Check
    | CancelActivity
    | DropCaches
    | StoreResults
    | Evict
    | Retire
)


# From a reader to the node.


class AwaitIndex(_Message):
    """Asks the node to respond once a query with these options may open its read view."""

    number: int
    options: StatementOptions
    bookmark_index: int
    deadline_ms: int
    wait_deadline_ms: int


class Withdraw(_Message):
    """Cancels an `AwaitIndex`, which still gets a response."""

    number: int


class Demand(_Message):
    """Gives back a part of a reader's share of a resource, and says how much it needs in all."""

    resource: int
    returned: int
    needed: int


class Reads(_Message):
    """The response to `TakeReads`."""

    stream: int
    transaction: int
    term: int
    position: Position
    read_set: ReadSet


class Ended(_Message):
    """Reports that a transaction that passes through the node has lost its snapshot."""

    stream: int
    transaction: int
    error_code: ErrorCode
    message: str


class Usage(msgspec.Struct, array_like=True):
    """What a reader is doing, and what it holds."""

    epoch: int = 0
    is_idle: bool = False
    """Whether the reader has no requests, results or transactions."""
    is_retiring: bool = False
    has_permit: bool = True
    used_ms: int = 0
    """The time at which a query last ran."""
    is_slow: bool = False
    """Whether a query has been running for long."""
    is_stuck: bool = False
    """Whether a query has ignored an interrupt, so that only a kill can stop it."""
    transactions: int = 0
    """The transactions on its own sockets, of which the node knows nothing else."""
    held_views: int = 0
    waiting_views: int = 0
    oldest_view_ms: int = 0
    """A time before which no read view that holds the WAL was opened."""
    has_unstored_results: bool = False
    stored_bytes: int = 0
    memory_bytes: int = 0
    cache_bytes: int = 0


class ReportedActivity(msgspec.Struct, array_like=True):
    """A running query, an open transaction or a partly read result."""

    stream: int
    id: int
    kind: str
    seconds: float
    sql: str = "BEGIN"


class Report(_Message):
    """The response to `Check`. A reader also sends one when the node has to act on its usage."""

    usage: Usage
    check: int = 0
    statistics: msgspec.Raw = msgspec.Raw(b"\xc0")
    """The statistics since the previous check, or an encoded None."""
    activities: list[ReportedActivity] = []


class Corrupted(_Message):
    """A page of the database file has failed its checksum, so the node must be repaired."""

    path: str


class Logged(_Message):
    logger: str
    level: int
    message: str
    about: dict[str, Any]


class Traced(_Message):
    """A finished request that has a trace context. The times are from `perf_counter`."""

    header: str
    kind: int
    arrived: float
    stages: list[tuple[RequestStage, int, float]]
    """Each stage, its log index and its time."""
    ended: float
    outcome: int | None


ReaderMessage = (
    Close
    | Frames
    | AwaitIndex
    | Withdraw
    | Demand
    | Reads
    | Ended
    | Report
    | Corrupted
    | Logged
    | Traced
)

_encoder: Final = msgspec.msgpack.Encoder()


def pack(messages: Sequence[NodeMessage | ReaderMessage]) -> bytearray:
    """Return messages with their common length. A row may be large, so this avoids a copy."""
    packed = bytearray(4)
    _encoder.encode_into(messages, packed, 4)
    packed[:4] = (len(packed) - 4).to_bytes(4)
    return packed


decode_from_node: Final = msgspec.msgpack.Decoder(list[NodeMessage]).decode

decode_from_reader: Final = msgspec.msgpack.Decoder(list[ReaderMessage]).decode
