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
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Struct

import raftsql
from raftsql.engine.sqlite.fingerprint import fingerprint
from raftsql.raft.messages import NO_NODE
from raftsql.raft.ready import RoleName, Status
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.writes.scheduler import Holder
from raftsql.server.settings import ALL_INTERFACES, host_of
from raftsql.session.metrics import Kind, Outcome, RequestMetrics, shortened
from raftsql.sql.commands import USER_SHIFT
from raftsql_common import platform

if TYPE_CHECKING:
    from raftsql.server.node import NodeServer

MAX_STATUS_CHARACTERS: Final = 500
"""Maximum number of characters of a statement that the status shows."""


class MemberStatus(Struct):
    """The status of a cluster member. Only the leader reports replication progress."""

    node_id: int
    address: str
    voter: bool
    priority: int
    leader: bool
    match_index: int | None
    replication_state: str | None
    last_contact_ms: int | None
    version: str | None
    fingerprint: str | None
    max_cluster_version: int | None
    stuck: bool | None = None


class WriteLockHolder(Struct):
    """The transaction that holds the write lock."""

    transaction: int
    user: str | None
    client: str
    held_seconds: float
    blocked_writers: int
    blocked_seconds: float
    statement: str


class NodeStatus(Struct, kw_only=True):
    """The state of a node. The defaults describe a node that has not joined a cluster yet.

    The fields match `StatusResponse` in admin.proto, where they are documented.
    """

    node_id: int | None = None
    address: str
    cluster: str | None = None
    version: str = raftsql.__version__
    fingerprint: str = msgspec.field(default_factory=fingerprint)
    pid: int = msgspec.field(default_factory=os.getpid)
    role: str = str(RoleName.LEARNER)
    term: int = 0
    leader: int | None = None
    leader_address: str | None = None
    first_index: int = 0
    last_index: int = 0
    stored_index: int = 0
    commit_index: int = 0
    applied_index: int = 0
    applying_seconds: float = 0.0
    lease_valid: bool = False
    transferring_to: int | None = None
    age_ms: int | None = None
    pending_writes: int = 0
    pending_reads: int = 0
    transactions_open: int = 0
    transactions_waiting: int = 0
    write_lock_holder: WriteLockHolder | None = None
    database_bytes: int = 0
    wal_bytes: int = 0
    journal_bytes: int = 0
    sessions: int = 0
    compactions: int = 0
    waiting_for: str | None = None
    repair_reason: str | None = None
    failure: str | None = None
    members: list[MemberStatus] = []
    removed: list[int] = []

    alive: bool = True
    ready: bool = False
    unready_reason: str | None = None
    uptime_seconds: int = 0
    http: str | None = None
    console: str | None = None
    memory_bytes: int | None = None
    statements: dict[str, Any] = {}
    certificates_valid_until: dict[str, datetime] = {}
    archive: dict[str, Any] | None = None
    last_verify: dict[str, Any] | None = None
    cluster_version: int = 0
    passwords_to_reencrypt: int = 0


def describe(server: NodeServer) -> NodeStatus:
    """Return a node's status. No leader or quorum is required."""
    address = server.settings.advertise
    if server.replica_loop is None:
        status = NodeStatus(address=address, waiting_for=server.bootstrap.waiting_for)
    else:
        status = replica_status(server.replica_loop, address)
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


def replica_status(replica_loop: ReplicaLoop, address: str) -> NodeStatus:
    """Return the part of the status that describes the replica, without querying the database."""
    status, replica, stores = replica_loop.node.status(), replica_loop.replica, replica_loop.stores
    leader = status.membership.members.get(status.leader)
    holder = replica.scheduler.holder
    return NodeStatus(
        node_id=status.node,
        address=address,
        cluster=f"{replica_loop.config.cluster:016x}",
        role=str(status.role),
        term=status.term,
        leader=status.leader or None,
        leader_address=leader.address if leader else None,
        first_index=status.base.index + 1,
        last_index=status.last.index,
        stored_index=status.stored,
        commit_index=status.committed,
        applied_index=status.applied,
        applying_seconds=round(replica_loop.applier.running_seconds, 1),
        lease_valid=status.lease_valid,
        transferring_to=status.transferring_to or None,
        age_ms=replica.reads.age_ms(),
        pending_writes=len(replica.writes),
        pending_reads=len(replica.reads),
        transactions_open=len(replica.scheduler.transactions),
        transactions_waiting=len(replica.scheduler.waiting),
        write_lock_holder=holder_status(replica_loop, holder) if holder else None,
        database_bytes=_size(stores.database),
        wal_bytes=stores.machine.wal_bytes,
        journal_bytes=sum(_size(path) for path in stores.datadir.journal.iterdir()),
        sessions=len(stores.machine.sessions.clients),
        compactions=replica_loop.log_compaction.compactions,
        waiting_for=replica_loop.installer.waiting_for or None,
        repair_reason=replica_loop.repair.reason or None,
        failure=str(replica_loop.failure) if replica_loop.failure else None,
        members=member_statuses(replica_loop, status),
        removed=list(status.membership.removed),
        cluster_version=stores.machine.cluster.version,
    )


def member_statuses(replica_loop: ReplicaLoop, status: Status) -> list[MemberStatus]:
    """Return the members and their versions. On the leader, include their replication progress."""
    members = []
    for node, member in sorted(status.membership.members.items()):
        peer, is_self = status.peers.get(node), node == status.node
        release = replica_loop.transport.releases.get(node)
        members.append(
            MemberStatus(
                node_id=node,
                address=member.address,
                voter=member.voter,
                priority=member.priority,
                leader=node == status.leader,
                match_index=status.last.index if is_self else peer and peer.match,
                replication_state=peer and str(peer.state),
                last_contact_ms=0 if is_self else peer and peer.last_contact_ms,
                version=release and release.version,
                fingerprint=release and release.fingerprint,
                max_cluster_version=release and release.max_cluster_version,
                stuck=replica_loop.node.is_stuck if is_self else peer and peer.is_stuck,
            )
        )
    return members


def holder_status(replica_loop: ReplicaLoop, holder: Holder) -> WriteLockHolder:
    transaction, hold = holder
    held_ms = replica_loop.node.now - hold.since_ms
    user = replica_loop.machine.access.user_by_number(transaction.settings >> USER_SHIFT)
    return WriteLockHolder(
        transaction=hold.number,
        user=user.name if user else None,
        client=transaction.client,
        held_seconds=round(held_ms / 1000, 1),
        blocked_writers=replica_loop.replica.scheduler.blocked_writers,
        blocked_seconds=round(hold.waited_ms / 1000, 1),
        statement=printable_line(shortened(transaction.statement, MAX_STATUS_CHARACTERS)),
    )


def printable_line(text: str) -> str:
    """Convert text from a client to one line without control characters, for terminal output."""
    return "".join(char if char.isprintable() else "?" for char in " ".join(text.split()))


def _size(path: Path) -> int:
    """Return a file's size in bytes, or 0 if the file has been removed."""
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0


def failure(server: NodeServer) -> str:
    """Return the reason why the node has failed, or an empty string if it is alive."""
    error = server.replica_loop.failure if server.replica_loop is not None else None
    return "" if error is None else f"the node has stopped: {error}"


def unready_reason(server: NodeServer) -> str:
    """Return the reason why the node is not ready for requests, or an empty string."""
    replica_loop = server.replica_loop
    if replica_loop is None:
        return f"the node has not joined a cluster yet: waiting for {server.bootstrap.waiting_for}"
    if replica_loop.failure is not None:
        return failure(server)
    node = replica_loop.node
    if node.is_leaving:
        return "the node is stopping"
    if node.removed:
        return "the node was removed from the cluster"
    if replica_loop.repair.reason:
        return replica_loop.repair.reason
    if server.peer_service.foreign_cluster_warning:
        return server.peer_service.foreign_cluster_warning
    if node.leader == NO_NODE:
        return "no leader is known"
    lag = node.log.committed - node.log.applied
    if lag > server.settings.max_ready_lag_entries:
        return f"the database is {lag} entries behind the commit index"
    if node.installing is not None:
        return "a snapshot is being installed"
    if replica_loop.installer.waiting_for:
        return f"the database is waiting for {replica_loop.installer.waiting_for}"
    return ""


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
