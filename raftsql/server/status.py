"""The status of a node, and its liveness and readiness checks.

`NodeStatus` is the single source for `raftsql status`, the console and most metrics.

A node is alive (/livez) unless its replica has failed. A node is ready (/readyz) if it belongs to a
cluster with a known leader, its database is nearly up to date and is not waiting for a file, and it
is not shutting down.
"""

from __future__ import annotations

import os
import time
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

import raftsql
from raftsql.engine.sqlite.fingerprint import fingerprint
from raftsql.replica.database import DatabaseStatus
from raftsql.server.settings import ALL_INTERFACES, host_of
from raftsql.session.metrics import Kind, Outcome, RequestMetrics, shortened
from raftsql_common import platform

if TYPE_CHECKING:
    from raftsql.server.node import NodeServer

MAX_STATUS_CHARACTERS: Final = 500
"""Maximum number of characters of a statement that the status shows."""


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
    uptime_seconds: int = 0
    http: str | None = None
    console: str | None = None
    memory_bytes: int | None = None
    statements: dict[str, Any] = msgspec.field(default_factory=dict)
    certificates_valid_until: dict[str, datetime] = msgspec.field(default_factory=dict)
    archive: dict[str, Any] | None = None
    last_verify: dict[str, Any] | None = None
    passwords_to_reencrypt: int = 0


def describe(server: NodeServer) -> NodeStatus:
    """Return a node's status. No leader or quorum is required."""
    address = server.settings.advertise
    if server.database is None:
        status = NodeStatus(address=address, waiting_for=server.bootstrap.waiting_for)
    else:
        status = node_status(server.database.status(), address)
    status.alive = not failure(server)
    status.unready_reason = unready_reason(server) or None
    status.ready = status.unready_reason is None
    status.uptime_seconds = round(time.time() - server.started_at)
    status.http = server.settings.http or None
    status.console = console_url(server) or None
    status.memory_bytes = platform.resident_bytes()
    status.statements = _statements(server.clients.request_metrics)
    status.certificates_valid_until = server.tls.valid_until()
    status.archive = server.archiver.status() if server.archiver is not None else None
    status.last_verify = server.admin.verified
    status.passwords_to_reencrypt = len(server.authenticator.users_to_reencrypt())
    return status


def node_status(status: DatabaseStatus, address: str) -> NodeStatus:
    """Return a node's status with the fields that its database provides."""
    if holder := status.write_lock_holder:
        holder.statement = printable_line(shortened(holder.statement, MAX_STATUS_CHARACTERS))
    return NodeStatus(address=address, **msgspec.structs.asdict(status))


def printable_line(text: str) -> str:
    """Convert text from a client to one line without control characters, for terminal output."""
    return "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))


def failure(server: NodeServer) -> str:
    """Return the reason why the node has failed, or an empty string if it is alive."""
    error = server.database.failure if server.database is not None else None
    return "" if error is None else f"the node has stopped: {error}"


def unready_reason(server: NodeServer) -> str:
    """Return the reason why the node is not ready for requests, or an empty string."""
    database = server.database
    if database is None:
        return f"the node has not joined a cluster yet: waiting for {server.bootstrap.waiting_for}"
    if database.failure is not None:
        return failure(server)
    reason = server.peer_service.foreign_cluster_warning
    return reason or database.unready_reason(server.settings.max_ready_lag_entries)


def console_url(server: NodeServer) -> str:
    """Return the URL of the node's console, or an empty string if the console is disabled.

    If the console listens on a wildcard address, the URL uses the advertised host.
    """
    settings = server.settings
    if not settings.console:
        return ""
    name, _, port = settings.http.rpartition(":")
    if name in ALL_INTERFACES:
        name = host_of(settings.advertise)
    return f"{'https' if settings.tls_cert else 'http'}://{name}:{port}/console/"


def _statements(request_metrics: RequestMetrics) -> dict[str, Any]:
    """Return the numbers of successful reads and writes, and a histogram of write latency."""
    request_metrics.settle()
    written = [request_metrics.cells[kind][Outcome.DONE] for kind in (Kind.WRITE, Kind.COMMIT)]
    return {
        "writes": sum(durations.count for durations in written),
        "reads": request_metrics.cells[Kind.READ][Outcome.DONE].count,
        "write_buckets": [sum(counts) for counts in zip(*(d.counts for d in written), strict=True)],
    }
