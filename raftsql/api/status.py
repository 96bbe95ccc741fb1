"""The status of a node, as the APIs report it.

`NodeStatus` is the single source for `raftsql status`, the console and most metrics.
"""

import os
from datetime import datetime
from typing import Any, Final

import msgspec

import raftsql
from raftsql.engine.sqlite.fingerprint import fingerprint
from raftsql.replica.database import DatabaseStatus, WriteLockHolder
from raftsql.session.activity import BlockedWrites
from raftsql.session.metrics import RequestKind, RequestMetrics, RequestOutcome, shortened
from raftsql_common.routing import MAIN

MAX_STATUS_CHARACTERS: Final = 500
"""Maximum number of characters of a statement that the status shows."""


class DatabaseSummary(msgspec.Struct):
    """The state of one database on this node. The fields are documented in admin.proto."""

    name: str
    id: str
    problem: str | None = None
    leader: int | None = None
    voters: list[int] = []
    term: int = 0
    size_bytes: int = 0
    pid: int | None = None
    memory_bytes: int | None = None
    ready: bool = False
    blocked_writes: BlockedWrites | None = None
    write_lock_holder: WriteLockHolder | None = None
    writes_delayed_for: int | None = None
    writes_delayed_reason: str | None = None


class NodeStatus(DatabaseStatus, kw_only=True):
    """The state of a node. The defaults describe a node that has not joined a cluster yet.

    The fields match `StatusResponse` in admin.proto, where they are documented.
    """

    address: str
    version: str = raftsql.__version__
    fingerprint: str = msgspec.field(default_factory=fingerprint)
    pid: int = msgspec.field(default_factory=os.getpid)
    alive: bool = True
    ready: bool = False
    unready_reason: str | None = None
    problems: list[str] = msgspec.field(default_factory=list)
    uptime_seconds: int = 0
    http: str | None = None
    console: str | None = None
    memory_bytes: int | None = None
    statements: dict[str, Any] = msgspec.field(default_factory=dict)
    blocked_writes: BlockedWrites | None = None
    certificates_valid_until: dict[str, datetime] = msgspec.field(default_factory=dict)
    archive: dict[str, Any] | None = None
    last_verify: dict[str, Any] | None = None
    passwords_to_reencrypt: int = 0
    database: str = MAIN
    databases: list[DatabaseSummary] = msgspec.field(default_factory=list)


def node_status(status: DatabaseStatus, address: str) -> NodeStatus:
    """Return a node's status with the fields that its database provides."""
    if holder := status.write_lock_holder:
        holder.statement = printable_line(shortened(holder.statement, MAX_STATUS_CHARACTERS))
    return NodeStatus(address=address, **msgspec.structs.asdict(status))


def printable_line(text: str) -> str:
    """Convert text from a client to one line without control characters, for terminal output."""
    return "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))


def statement_counts(request_metrics: RequestMetrics) -> dict[str, Any]:
    """Return the numbers of successful reads and writes, and a histogram of write latency."""
    request_metrics.record_completed()
    written = [
        request_metrics.cells[kind][RequestOutcome.DONE]
        for kind in (RequestKind.WRITE, RequestKind.COMMIT)
    ]
    return {
        "writes": sum(durations.count for durations in written),
        "reads": request_metrics.cells[RequestKind.READ][RequestOutcome.DONE].count,
        "write_buckets": [sum(counts) for counts in zip(*(d.counts for d in written), strict=True)],
    }
