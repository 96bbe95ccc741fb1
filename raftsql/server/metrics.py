"""Prometheus metrics of a node.

METRICS declares every metric with its help text. The values are collected on each scrape, mostly
from the node's status. A metric that has no value is omitted. For example, a node without an
archive does not report the age of the archive.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
    Metric,
)
from prometheus_client.exposition import generate_latest
from prometheus_client.registry import Collector

from raftsql.api.status import NodeStatus
from raftsql.raft.ready import RoleName
from raftsql.session.metrics import RequestKind, RequestMetrics, RequestOutcome
from raftsql.util.histogram import Histogram

COUNTER: Final = CounterMetricFamily
GAUGE: Final = GaugeMetricFamily
HISTOGRAM: Final = HistogramMetricFamily


class Spec(NamedTuple):
    """The definition of a metric. `name` omits the prefix `raftsql_`."""

    name: str
    kind: Callable[..., Any]
    help: str
    labels: tuple[str, ...] = ()


METRICS: Final = (
    Spec("up", GAUGE, "1 if the node belongs to a cluster and has not failed"),
    Spec("ready", GAUGE, "1 if /readyz reports that the node is ready"),
    Spec(
        "impaired",
        GAUGE,
        "1 for the reason why the node cannot serve: stuck, hung_disk, vacuum, slow_disk, behind or"
        " stopping. All are 0 if it can",
        ("reason",),
    ),
    Spec("start_time_seconds", GAUGE, "Start time of the node, in seconds since the Unix epoch"),
    Spec("unplanned_restart", GAUGE, "1 if the node's previous process did not stop cleanly"),
    Spec(
        "log_lines_dropped_total",
        COUNTER,
        "Number of ordinary log lines and audit records that could not be written",
        ("kind",),
    ),
    Spec(
        "job_successes_total", COUNTER, "Number of successful runs of a background job", ("name",)
    ),
    Spec("job_failures_total", COUNTER, "Number of failed runs of a background job", ("name",)),
    Spec("job_failing", GAUGE, "1 if the latest run of a background job has failed", ("name",)),
    Spec("job_overdue", GAUGE, "1 if background work has been due for too long", ("name",)),
    Spec("raft_term", GAUGE, "Current Raft term"),
    Spec("raft_role", GAUGE, "1 for the node's current role, 0 for the other roles", ("role",)),
    Spec("raft_is_leader", GAUGE, "1 if the node is the leader"),
    Spec("raft_leader_id", GAUGE, "Node ID of the leader, or 0 if no leader is known"),
    Spec("raft_lease_valid", GAUGE, "1 if the node holds a valid leader lease"),
    Spec("raft_members", GAUGE, "Number of voters and learners in the cluster", ("kind",)),
    Spec("raft_first_index", GAUGE, "Index of the first entry in the Raft log"),
    Spec("raft_last_index", GAUGE, "Index of the last entry in the Raft log"),
    Spec("raft_stored_index", GAUGE, "Index of the last entry that is durable on this node"),
    Spec("raft_commit_index", GAUGE, "Index of the last entry that is known to be committed"),
    Spec("raft_applied_index", GAUGE, "Index of the last entry that was applied to the database"),
    Spec(
        "raft_peer_lag_entries",
        GAUGE,
        "Number of committed entries that a member has not applied (leader only)",
        ("peer",),
    ),
    Spec(
        "raft_peer_last_contact_seconds",
        GAUGE,
        "Time since the last message from a member (leader only)",
        ("peer",),
    ),
    Spec(
        "raft_peer_round_trip_seconds",
        GAUGE,
        "Time that a member took to respond to a recent heartbeat (leader only)",
        ("peer",),
    ),
    Spec(
        "raft_leader_link_slow",
        GAUGE,
        "1 if this leader's round trip to a majority stays above the election timeout",
    ),
    Spec("raft_elections_total", COUNTER, "Number of elections that this node has started"),
    Spec("raft_leader_changes_total", COUNTER, "Number of leader changes that this node has seen"),
    Spec("raft_log_compactions_total", COUNTER, "Number of Raft log compactions"),
    Spec(
        "raft_commit_duration_seconds",
        HISTOGRAM,
        "Time from proposing a batch of entries until a majority has stored it (leader only)",
    ),
    Spec("journal_sync_duration_seconds", HISTOGRAM, "Time to sync the journal to disk"),
    Spec(
        "journal_save_duration_seconds", HISTOGRAM, "Time to write and sync a batch to the journal"
    ),
    Spec("journal_size_bytes", GAUGE, "Total size of the journal files, which store the Raft log"),
    Spec(
        "database_apply_duration_seconds",
        HISTOGRAM,
        "Time to apply a batch of entries to the database",
    ),
    Spec("database_size_bytes", GAUGE, "Size of the database file"),
    Spec("database_wal_size_bytes", GAUGE, "Size of SQLite's write-ahead log"),
    Spec("database_wal_restarts_total", COUNTER, "Number of checkpoints that restarted the WAL"),
    Spec("disk_free_bytes", GAUGE, "Free space on the disk of the data directory"),
    Spec("disk_reserve_bytes", GAUGE, "Size of the disk reserve, which writes must leave free"),
    Spec("disk_full", GAUGE, "1 if this node leads, and rejects writes for lack of disk space"),
    Spec("snapshots_created_total", COUNTER, "Number of snapshots created for other nodes"),
    Spec("snapshots_sent_total", COUNTER, "Number of snapshots delivered to other nodes"),
    Spec("snapshots_failed_total", COUNTER, "Number of snapshots that could not be delivered"),
    Spec("snapshots_installed_total", COUNTER, "Number of snapshots installed on this node"),
    Spec("snapshots_in_flight", GAUGE, "Number of snapshots that are being sent"),
    Spec("repairing", GAUGE, "1 if the node has stopped applying entries to repair its database"),
    Spec("repairs_total", COUNTER, "Number of database repairs that the node has started"),
    Spec(
        "repair_blocked", GAUGE, "1 if the node's repair is waiting for a majority or an operator"
    ),
    Spec(
        "clock_offset_seconds",
        GAUGE,
        "Offset of this node's clock from the other nodes' clocks (positive if it is ahead)",
    ),
    Spec(
        "log_clock_ahead_seconds",
        GAUGE,
        "Time by which the latest write's timestamp is in the future. While this is above 0,"
        " CURRENT_TIMESTAMP in writes does not advance",
    ),
    Spec(
        "statement_duration_seconds",
        HISTOGRAM,
        "Time from receiving a request to sending its response",
        ("kind", "outcome"),
    ),
    Spec("statements_rejected_total", COUNTER, "Number of statements rejected by SQL validation"),
    Spec("statements_slow_total", COUNTER, "Number of statements that exceeded slow_statement_ms"),
    Spec("pending_writes", GAUGE, "Number of writes that have no result yet"),
    Spec("pending_reads", GAUGE, "Number of reads that are waiting to run"),
    Spec("read_workers", GAUGE, "Number of read worker processes, busy or idle"),
    Spec("read_snapshots", GAUGE, "Number of open read transactions and partly read results"),
    Spec("read_snapshots_waiting", GAUGE, "Number of reads waiting at the limit on read snapshots"),
    Spec(
        "read_worker_failures_total",
        COUNTER,
        "Number of read workers that hung, ran out of memory or crashed",
    ),
    Spec("transactions_open", GAUGE, "Number of open interactive transactions"),
    Spec("transactions_waiting", GAUGE, "Number of transactions waiting for the write lock"),
    Spec(
        "transactions_timed_out_total",
        COUNTER,
        "Number of transactions rolled back for blocking other writers too long",
    ),
    Spec("concurrent_transactions_open", GAUGE, "Number of open concurrent transactions"),
    Spec(
        "concurrent_commits_total",
        COUNTER,
        "Number of concurrent transactions whose writes were accepted at COMMIT",
    ),
    Spec(
        "concurrent_conflicts_total",
        COUNTER,
        "Number of concurrent transactions rolled back because of a conflict",
    ),
    Spec(
        "concurrent_replayed_statements_total",
        COUNTER,
        "Number of statements that the leader replayed for concurrent transactions",
    ),
    Spec(
        "concurrent_fallbacks_total",
        COUNTER,
        "Number of concurrent transactions that fell back to keeping the write lock",
    ),
    Spec(
        "write_lock_held_seconds",
        GAUGE,
        "Time since the write lock was acquired by the transaction that holds it, or 0 if no"
        " transaction holds it",
    ),
    Spec(
        "write_lock_blocked_seconds_total",
        COUNTER,
        "Time during which a write had been waiting for the write lock for more than a second",
    ),
    Spec(
        "writes_delayed_seconds_total",
        COUNTER,
        "Time for which this leader has delayed writes, so that a follower can keep up"
        " (slow_successor), catch up (catching_up) or take over (taking_over)",
        ("peer", "reason"),
    ),
    Spec("clients_connected", GAUGE, "Number of client processes connected to this node"),
    Spec("sessions", GAUGE, "Number of client sessions kept in the cluster to deduplicate retries"),
    Spec("archive_age_seconds", GAUGE, "Time since the archive was last up to date (leader only)"),
    Spec(
        "certificate_expiry_timestamp_seconds",
        GAUGE,
        "Expiry of the certificate for clients or peers, or of its CA (clients_ca, peers_ca), in"
        " seconds since the Unix epoch",
        ("side",),
    ),
    Spec(
        "verify_equal",
        GAUGE,
        "Result of the last verification: 1 if the nodes had identical data, and 0 otherwise."
        " Reported only by the node that coordinated the verification",
    ),
)
"""All metrics of a node, except for the standard process metrics."""


def render(status: NodeStatus, requests: RequestMetrics, measurements: dict[str, Any]) -> str:
    """Return a node's metrics and the standard process metrics in Prometheus's text format.

    `measurements` contains the values that the other arguments lack, by the names of their metrics.
    """
    values = _node_values(status) | _request_values(requests) | measurements
    if status.node_id is not None:
        values |= _raft_values(status)
    return (generate_latest(_NodeCollector(status, values)) + generate_latest()).decode()


class _NodeCollector(Collector):
    def __init__(self, status: NodeStatus, values: dict[str, Any]) -> None:
        self._status = status
        self._values = values

    def collect(self) -> Iterator[Metric]:
        build = {"version": self._status.version, "fingerprint": self._status.fingerprint}
        yield InfoMetricFamily("raftsql_build", "Release and SQL fingerprint", value=build)
        for spec in METRICS:
            value = self._values.get(spec.name.removesuffix("_total"))
            samples = value if isinstance(value, dict) else {(): value}
            if samples and value is not None:
                yield _family(spec, samples)


def table() -> str:
    """Return the metrics as a Markdown table for docs/reference/metrics.md."""
    kinds: dict[Any, str] = {COUNTER: "counter", GAUGE: "gauge", HISTOGRAM: "histogram"}
    rows = ["| Metric | Type | Description |", "|---|---|---|"]
    for spec in METRICS:
        labels = f" by {' and '.join(f'`{label}`' for label in spec.labels)}" if spec.labels else ""
        rows.append(f"| `raftsql_{spec.name}` | {kinds[spec.kind]}{labels} | {spec.help} |")
    return "\n".join(rows)


def _family(spec: Spec, samples: dict[Any, Any]) -> Metric:
    """Build a metric family from samples that are keyed by one label value or a tuple of them."""
    name = "raftsql_" + spec.name.removesuffix("_total")
    family: Any = spec.kind(name, spec.help, labels=spec.labels)
    for label, value in samples.items():
        labels = label if isinstance(label, tuple) else (str(label),)
        if isinstance(value, Histogram):
            buckets = [(str(bound), count) for bound, count in value.cumulative()]
            family.add_metric(labels, [*buckets, ("+Inf", value.count)], value.total_us / 1e6)
        else:
            family.add_metric(labels, float(value))
    assert isinstance(family, Metric), "every kind in METRICS must be a Prometheus metric family"
    return family


def _node_values(status: NodeStatus) -> dict[str, Any]:
    is_leader = status.leader == status.node_id
    archive = status.archive if is_leader else None
    return {
        "up": status.node_id is not None and status.alive,
        "ready": status.ready,
        "raft_log_compactions": status.compactions,
        "journal_size_bytes": status.journal_bytes,
        "database_size_bytes": status.database_bytes,
        "pending_writes": status.pending_writes,
        "pending_reads": status.pending_reads,
        "transactions_open": status.transactions_open,
        "transactions_waiting": status.transactions_waiting,
        "sessions": status.sessions,
        "archive_age_seconds": archive and archive["age_seconds"],
        "certificate_expiry_timestamp_seconds": {
            side: end.timestamp() for side, end in status.certificates_valid_until.items()
        },
        "verify_equal": status.last_verify and status.last_verify["equal"],
    }


def _raft_values(status: NodeStatus) -> dict[str, Any]:
    holder = status.write_lock_holder
    voters = sum(member.voter for member in status.members)
    peers = [m for m in status.members if m.match_index is not None and m.node_id != status.node_id]
    return {
        "raft_term": status.term,
        "raft_first_index": status.first_index,
        "raft_last_index": status.last_index,
        "raft_stored_index": status.stored_index,
        "raft_commit_index": status.commit_index,
        "raft_applied_index": status.applied_index,
        "raft_role": {role: role == status.role for role in RoleName},
        "raft_is_leader": status.role == RoleName.LEADER,
        "raft_leader_id": status.leader or 0,
        "raft_lease_valid": status.lease_valid,
        "raft_members": {"voter": voters, "learner": len(status.members) - voters},
        "raft_peer_lag_entries": {
            m.node_id: max(0, status.commit_index - (m.applied_index or 0)) for m in peers
        },
        "raft_peer_last_contact_seconds": {
            m.node_id: (m.last_contact_ms or 0) / 1000 for m in peers
        },
        "raft_peer_round_trip_seconds": {
            m.node_id: m.round_trip_ms / 1000 for m in peers if m.round_trip_ms is not None
        },
        "database_wal_size_bytes": status.wal_bytes,
        "write_lock_held_seconds": holder.held_seconds if holder else 0,
    }


def _request_values(request_metrics: RequestMetrics) -> dict[str, Any]:
    request_metrics.record_completed()
    return {
        "statement_duration_seconds": {
            (kind.name.lower(), outcome.name.lower()): request_metrics.cells[kind][outcome]
            for kind in RequestKind
            for outcome in RequestOutcome
            if request_metrics.cells[kind][outcome].count
        },
        "statements_rejected": request_metrics.rejected,
        "statements_slow": request_metrics.slow,
    }
