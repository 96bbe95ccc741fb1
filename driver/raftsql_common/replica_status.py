"""The status file, through which a node tells other processes whether they may read its database.

A node that allows local reads rewrites this file in place ten times a second. Readers map the file
into memory, so checking it takes no system call. The file contains a checksum, because a reader
can see a half-written update.

The status describes a point in time at which the database was up to date. If the node is killed,
paused or partitioned, that point stops advancing, and readers notice without the node's help.
"""

import struct
import time
import zlib
from typing import Final

import msgspec

STATUS_FILE: Final = "local-reads"
"""The name of the status file in the data directory."""

DATABASE_FILE: Final = "database.db"

STATUS_BYTES: Final = 1024
"""The size of the status file. The size never changes, so a memory mapping always stays valid."""

_HEADER: Final = struct.Struct("<II")
"""The CRC-32 and the length of the encoded status."""


class Instant(msgspec.Struct, array_like=True, frozen=True):
    """A point in time that other processes on the same host can interpret.

    Neither clock is sufficient alone. The wall clock can be set back. The monotonic clock restarts
    at boot, stops during suspend, and can differ between containers.
    """

    monotonic: float
    wall: float

    def age(self) -> float:
        """Return the seconds since this instant, using the larger of the two clocks' results.

        If a clock shows an earlier time than this instant, the clock was reset. The difference then
        counts as age, so that a status from before a reboot can't appear recent.
        """
        monotonic, wall = abs(time.monotonic() - self.monotonic), abs(time.time() - self.wall)
        return monotonic if monotonic > wall else wall


class ReplicaStatus(msgspec.Struct, frozen=True):
    """The contents of the status file."""

    cluster: str
    node: int
    address: str
    """The node's advertised address, as host:port."""
    sqlite: str
    """The node's `sqlite_config.describe_sqlite()`."""
    generation: int = 0
    """A random number that changes whenever the node opens its database, or 0 while the database is
    closed. Connections of an earlier generation may refer to files that were replaced."""
    current_at: Instant | None = None
    """The database contains every write that was committed before this time. The value is None
    while the node doesn't allow local reads."""
    statement_timeout_ms: int = 0
    """The node's default statement timeout, which also applies to local reads."""


_decode: Final = msgspec.msgpack.Decoder(ReplicaStatus).decode


def encode_status(status: ReplicaStatus) -> bytes:
    body = msgspec.msgpack.encode(status)
    content = _HEADER.pack(zlib.crc32(body), len(body)) + body
    assert len(content) <= STATUS_BYTES, "the status must fit in the file"
    return content.ljust(STATUS_BYTES, b"\0")


def decode_status(content: bytes) -> ReplicaStatus | None:
    """Return the status in a file's content, or None if the content is half-written or invalid."""
    checksum, length = _HEADER.unpack_from(content)
    body = content[_HEADER.size : _HEADER.size + length]
    try:
        return _decode(body) if zlib.crc32(body) == checksum else None
    except msgspec.DecodeError:
        return None
