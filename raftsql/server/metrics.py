"""A node's metrics for Prometheus, read when they are asked for.

METRICS lists each with its help. Most are fields of the node's status; a metric without a value,
such as the age of a backup where there is none, is absent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import structs
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from raftsql.net.metrics import Kind, Outcome, RequestMetrics
from raftsql.raft.ready import RoleName
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.metrics import Histogram
from raftsql.server.status import NodeStatus, describe

if TYPE_CHECKING:
    from raftsql.server.node import NodeServer

COUNTER: Final = CounterMetricFamily
GAUGE: Final = GaugeMetricFamily
HISTOGRAM: Final = HistogramMetricFamily


class Spec(NamedTuple):
    """A metric: its name without the prefix, its kind, its help and its labels."""

    name: str
    kind: Callable[..., Any]
    help: str
    labels: tuple[str, ...] = ()


METRICS: Final = (
    Spec("up", GAUGE, "1 while the node belongs to a cluster and has not failed"),
    Spec("ready", GAUGE, "1 while /readyz says that the node is ready"),
    Spec("start_time_seconds", GAUGE, "when the node's process began to serve, as Unix time"),
    Spec("raft_term", GAUGE, "the term that the node is in"),
    Spec("raft_role", GAUGE, "1 for the role that the node has now, 0 for the others", ("role",)),
    Spec("raft_is_leader", GAUGE, "1 on the node that leads"),
    Spec("raft_leader", GAUGE, "the number of the leader; 0: none is known"),
    Spec("raft_lease_valid", GAUGE, "1 while the leader may answer reads from its lease"),
    Spec("raft_members", GAUGE, "members of the cluster", ("kind",)),
    Spec("raft_first_index", GAUGE, "the first entry in the log"),
    Spec("raft_last_index", GAUGE, "the log's last entry"),
    Spec("raft_stored_index", GAUGE, "the last entry that is durable on this node"),
    Spec("raft_commit_index", GAUGE, "the last entry known to be stored by a majority"),
    Spec("raft_applied_index", GAUGE, "the last entry in the database"),
    Spec("raft_peer_lag_entries", GAUGE, "on the leader: entries that a member lacks", ("peer",)),
    Spec(
        "raft_peer_heard_seconds",
        GAUGE,
        "on the leader: time since a member's last message",
        ("peer",),
    ),
    Spec("raft_elections_total", COUNTER, "times that this node campaigned"),
    Spec("raft_leader_changes_total", COUNTER, "times that this node learnt of a new leader"),
    Spec("raft_commit_seconds", HISTOGRAM, "on the leader: a batch, until a majority has it"),
    Spec("journal_sync_seconds", HISTOGRAM, "one sync of the journal"),
    Spec("journal_save_seconds", HISTOGRAM, "one batch written to the journal and synced"),
    Spec("journal_bytes", GAUGE, "size of the journal's files"),
    Spec("database_apply_seconds", HISTOGRAM, "one batch of entries applied to the database"),
    Spec("database_bytes", GAUGE, "size of the database's file"),
    Spec("database_wal_bytes", GAUGE, "size of SQLite's WAL"),
    Spec("compactions_total", COUNTER, "times that the log was shortened"),
    Spec("snapshots_taken_total", COUNTER, "snapshots taken for other nodes"),
    Spec("snapshots_shipped_total", COUNTER, "snapshots that reached another node"),
    Spec("snapshots_failed_total", COUNTER, "snapshots that failed to reach another node"),
    Spec("snapshots_installed_total", COUNTER, "snapshots that this node installed"),
    Spec("snapshots_shipping", GAUGE, "snapshots that are being sent"),
    Spec("repairing", GAUGE, "1 while the node repairs its database, and answers nothing"),
    Spec("repairs_total", COUNTER, "times that the node has begun to repair its database"),
    Spec(
        "repair_awaits_majority",
        GAUGE,
        "1 while the node has diverged and no majority of voters agrees on a checksum",
    ),
    Spec("clock_off_seconds", GAUGE, "how far this machine's clock is ahead of the other nodes'"),
    Spec(
        "log_clock_ahead_seconds",
        GAUGE,
        "how long CURRENT_TIMESTAMP will stand still, since a clock was ahead",
    ),
    Spec("statement_seconds", HISTOGRAM, "from a request to its answer", ("kind", "outcome")),
    Spec("statements_rejected_total", COUNTER, "statements refused by their text"),
    Spec("statements_slow_total", COUNTER, "statements over slow_statement_ms"),
    Spec("writes_waiting", GAUGE, "writes without an answer yet"),
    Spec("reads_waiting", GAUGE, "reads that wait until they may run"),
    Spec("read_workers", GAUGE, "worker processes for reads, busy or idle"),
    Spec("read_workers_lost_total", COUNTER, "workers that hung, ran out of memory or crashed"),
    Spec("transactions_open", GAUGE, "open interactive transactions"),
    Spec("transactions_waiting", GAUGE, "open transactions that wait for the writer"),
    Spec(
        "transactions_timed_out_total",
        COUNTER,
        "transactions rolled back because others waited for the writer",
    ),
    Spec("writer_held_seconds", GAUGE, "how long one transaction has had the writer; 0: none has"),
    Spec("clients_connected", GAUGE, "client processes with a stream to this node"),
    Spec("sessions", GAUGE, "clients whose answers are kept for a retry, in the whole cluster"),
    Spec("archive_age_seconds", GAUGE, "on the leader: age of the newest moment in the archive"),
    Spec("archive_failed", GAUGE, "on the leader: 1 if the archive did not get the log or a copy"),
    Spec(
        "certificate_expires_time_seconds",
        GAUGE,
        "expiry of the certificate for this side, as Unix time",
        ("side",),
    ),
    Spec("verify_equal", GAUGE, "0 when the last `verify` that this node led found a difference"),
)
"""The metrics of a node, apart from those of its process; each name begins with `raftsql_`."""


def render(host: NodeServer) -> str:
    """Return the metrics of a node, and those that Prometheus' library has of the process."""
    return (generate_latest(_NodeCollector(host)) + generate_latest()).decode()


class _NodeCollector(Collector):
    def __init__(self, host: NodeServer) -> None:
        self._host = host

    def collect(self) -> Iterator[Metric]:
        host, status = self._host, describe(self._host)
        build = {"version": status.version, "fingerprint": status.fingerprint}
        yield InfoMetricFamily("raftsql_build", "what runs here", value=build)
        # A metric that is named as a field of the status, or of the node's metrics, has its value.
        values = structs.asdict(status) | _of_node(host, status)
        values |= _of_requests(host.clients.request_metrics)
        if host.replica_loop is not None:
            values |= vars(host.replica_loop.node_metrics) | _of_replica(host.replica_loop, status)
        for spec in METRICS:
            value = values.get(spec.name.removesuffix("_total"))
            samples = value if isinstance(value, dict) else {(): value}
            if samples and value is not None:
                yield _family(spec, samples)


def table() -> str:
    """Return the metrics as a Markdown table for docs/operations/monitoring.md."""
    kinds: dict[Any, str] = {COUNTER: "counter", GAUGE: "gauge", HISTOGRAM: "histogram"}
    rows = ["| metric | kind | what it is |", "|---|---|---|"]
    for spec in METRICS:
        labels = f" by {' and '.join(f'`{label}`' for label in spec.labels)}" if spec.labels else ""
        rows.append(f"| `raftsql_{spec.name}` | {kinds[spec.kind]}{labels} | {spec.help} |")
    return "\n".join(rows)


def _family(spec: Spec, samples: dict[Any, Any]) -> Metric:
    """Make a metric of its values by label, or by a tuple of labels."""
    name = "raftsql_" + spec.name.removesuffix("_total")
    family: Any = spec.kind(name, spec.help, labels=spec.labels)
    for label, value in samples.items():
        labels = label if isinstance(label, tuple) else (str(label),)
        if isinstance(value, Histogram):
            buckets = [(str(bound), count) for bound, count in value.cumulated()]
            family.add_metric(labels, [*buckets, ("+Inf", value.count)], value.total_us / 1e6)
        else:
            family.add_metric(labels, float(value))
    assert isinstance(family, Metric), "the kinds of METRICS are Prometheus' own"
    return family


def _of_node(host: NodeServer, status: NodeStatus) -> dict[str, Any]:
    leads = status.leader == status.node_id
    archive = status.archive if leads else None
    return {
        "up": status.node_id is not None and status.alive,
        "start_time_seconds": host.started_at,
        "clients_connected": len(host.clients.streams),
        "snapshots_shipping": host.file_transfer and host.file_transfer.snapshots_sending,
        "archive_age_seconds": archive and archive["age_seconds"],
        "archive_failed": archive and bool(archive["failure"]),
        "certificate_expires_time_seconds": {
            side: end.timestamp() for side, end in status.certificates_valid_until.items()
        },
        "verify_equal": status.verified and status.verified["equal"],
    }


def _of_replica(replica_loop: ReplicaLoop, status: NodeStatus) -> dict[str, Any]:
    node_metrics, held = replica_loop.node_metrics, status.writer_held_by
    last = status.last_index
    voters = sum(member.voter for member in status.members)
    peers = [m for m in status.members if m.match is not None and m.node_id != status.node_id]
    return {
        **{f"raft_{name}": value for name, value in structs.asdict(status).items()},
        "raft_role": {role: role == status.role for role in RoleName},
        "raft_is_leader": status.role == RoleName.LEADER,
        "raft_leader": status.leader or 0,
        "raft_lease_valid": status.lease,
        "raft_members": {"voter": voters, "learner": len(status.members) - voters},
        "raft_peer_lag_entries": {m.node_id: max(0, last - (m.match or 0)) for m in peers},
        "raft_peer_heard_seconds": {m.node_id: (m.heard_ms_ago or 0) / 1000 for m in peers},
        "read_workers": replica_loop.read_executor.pool.workers,
        "read_workers_lost": replica_loop.read_executor.pool.kills,
        "raft_elections": node_metrics.elections,
        "raft_leader_changes": node_metrics.leader_changes,
        "raft_commit_seconds": node_metrics.commit,
        "journal_sync_seconds": node_metrics.sync,
        "journal_save_seconds": node_metrics.save,
        "database_apply_seconds": node_metrics.apply,
        "database_wal_bytes": status.wal_bytes,
        "repairing": replica_loop.repair.fault is not None,
        "repairs": replica_loop.repair.count,
        "clock_off_seconds": replica_loop.clock.off_ms / 1000,
        "log_clock_ahead_seconds": max(
            0, (replica_loop.machine.clock_ms - replica_loop.clock.now_ms()) / 1000
        ),
        "repair_awaits_majority": replica_loop.repair.awaits_majority,
        "transactions_timed_out": replica_loop.replica.scheduler.timed_out,
        "writer_held_seconds": held.held_seconds if held else 0,
    }


def _of_requests(request_metrics: RequestMetrics) -> dict[str, Any]:
    request_metrics.settle()
    return {
        "statement_seconds": {
            (kind.name.lower(), outcome.name.lower()): request_metrics.cells[kind][outcome]
            for kind in Kind
            for outcome in Outcome
            if request_metrics.cells[kind][outcome].count
        },
        "statements_rejected": request_metrics.rejected,
        "statements_slow": request_metrics.slow,
    }
