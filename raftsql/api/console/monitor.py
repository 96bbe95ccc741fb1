"""Collects the cluster's state and events, and streams them to browsers.

One poller per node serves all browser tabs. The poller requests the status of each member once per
second. The requests are independent, so an unresponsive member doesn't delay the others. Rates are
computed from the difference between a node's last two responses.

While no tab is open, the monitor polls less often, only to record alerts, and keeps no connections
open. A tab that reads slowly receives only the latest state.
"""

import asyncio
import re
import time
from collections import deque
from collections.abc import AsyncGenerator, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

import grpc
import grpc.aio
import msgspec

from raftsql.api.common.errors import as_http_error
from raftsql.api.console.logins import BrowserLogin, Logins
from raftsql.api.console.preview import live_table
from raftsql.api.host import Host
from raftsql.api.redaction import redact_status
from raftsql.api.status import DatabaseSummary, NodeStatus
from raftsql.auth.authenticator import Caller
from raftsql.net.dialer import Dialer
from raftsql.raft.flow_control import describe_delay
from raftsql.raft.messages import NO_NODE
from raftsql.raft.ready import RoleChange, RoleName
from raftsql.replica.database import MemberStatus
from raftsql.sql.access import Role
from raftsql.util.histogram import BUCKETS
from raftsql.util.jobs import spawn
from raftsql_proto import admin_pb2
from raftsql_proto.admin_pb2_grpc import AdminStub
from raftsql_shell.messages import to_dict

UNREACHABLE_AFTER_SECONDS: Final = 2.6
"""Time without a response after which a member is shown as unreachable."""


@dataclass(slots=True)
class PolledMember:
    address: str
    status: NodeStatus | None = None
    before: NodeStatus | None = None
    """The previous status, which is needed to compute rates."""
    at: float = -1e9
    before_at: float = -1e9
    latency_ms: float | None = None
    request: asyncio.Task[None] | None = None
    has_failed: bool = False
    """Whether a request has ever failed."""

    def update(self, status: NodeStatus, seconds: float | None) -> None:
        self.before = self.status
        self.before_at = self.at
        self.status = status
        self.at = monotonic()
        self.latency_ms = None if seconds is None else round(seconds * 1000, 2)

    @property
    def fresh(self) -> bool:
        return monotonic() - self.at < UNREACHABLE_AFTER_SECONDS

    def close(self) -> None:
        if self.request is not None:
            self.request.cancel()


class StatusPoller:
    def __init__(self, host: Host) -> None:
        self._host = host
        self.members: dict[int, PolledMember] = {}

    def poll(self) -> None:
        """Start a status request to each member, unless a request to that member is already in
        flight.

        Don't wait for the responses.
        """
        database = self._host.database
        if database is None:
            return
        members = database.group.membership.members
        for node, polled in list(self.members.items()):
            if node not in members or members[node].address != polled.address:
                self.members.pop(node).close()
        for node, member in members.items():
            polled = self.members.setdefault(node, PolledMember(member.address))
            if node == database.group.node_id:
                polled.update(self._host.status(), None)
            elif polled.request is None or polled.request.done():
                polled.request = spawn(_request_status(polled, self._host.bootstrap.me.dialer))

    @property
    def knows_all(self) -> bool:
        """Whether each member's first request has ended. Before that, silence means nothing."""
        return bool(self.members) and all(m.status or m.has_failed for m in self.members.values())

    async def wait(self, seconds: float | None) -> None:
        running = [m.request for m in self.members.values() if m.request and not m.request.done()]
        if running:
            await asyncio.wait(running, timeout=seconds)

    def disconnect(self) -> None:
        while self.members:
            self.members.popitem()[1].close()


async def _request_status(polled: PolledMember, dialer: Dialer) -> None:
    """Request a member's status. The measured latency excludes the time to connect."""
    loop = asyncio.get_running_loop()
    try:
        async with (
            dialer.channel(polled.address) as channel,
            asyncio.timeout(UNREACHABLE_AFTER_SECONDS),
        ):
            await channel.channel_ready()
            started = loop.time()
            request = admin_pb2.StatusRequest()
            response = await AdminStub(channel).Status(request, metadata=dialer.metadata)
            seconds = loop.time() - started
        status = msgspec.convert(to_dict(response), NodeStatus)
    except TimeoutError, grpc.aio.AioRpcError, msgspec.DecodeError:
        polled.has_failed = True
        return
    polled.update(status, seconds)


def rates(members: Iterable[PolledMember]) -> dict[str, float | None]:
    """Return cluster-wide rates and write latencies from each member's last two responses."""
    writes = reads = 0.0
    buckets = [0] * BUCKETS
    is_known = False
    for member in members:
        new = member.status
        old = member.before
        seconds = member.at - member.before_at
        if not (member.fresh and new and old and 0 < seconds < 60):
            continue
        # Check the uptime too, because a process in a container may keep its PID after a restart.
        has_restarted = new.pid != old.pid or new.uptime_seconds < old.uptime_seconds
        now, before = new.statements, old.statements
        if has_restarted or not (now and before):
            continue
        is_known = True
        writes += (now["writes"] - before["writes"]) / seconds
        reads += (now["reads"] - before["reads"]) / seconds
        pairs = zip(now["write_buckets"], before["write_buckets"], strict=False)
        for bits, (count, previous_count) in enumerate(pairs):
            buckets[bits] += count - previous_count
    return {
        "writes": round(writes, 1) if is_known else None,
        "reads": round(reads, 1) if is_known else None,
        "write_p50_ms": quantile_ms(buckets, 0.5),
        "write_p99_ms": quantile_ms(buckets, 0.99),
    }


def quantile_ms(counts: list[int], fraction: float) -> float | None:
    """Return a quantile in milliseconds. Bucket i counts durations below 2**i microseconds."""
    total = sum(counts)
    if total <= 0:
        return None
    rank = fraction * total
    cumulative = 0
    for bits, count in enumerate(counts):
        if count and cumulative + count >= rank:
            low = float(1 << bits) / 2 if bits else 0.0
            within = (rank - cumulative) / count
            return round((low + (float(1 << bits) - low) * within) / 1000, 3)
        cumulative += count
    return None


def cluster_state(local: NodeStatus, polled: Mapping[int, PolledMember]) -> dict[str, Any]:
    fresh = {
        node: member.status for node, member in polled.items() if member.fresh and member.status
    }
    fresh[local.node_id or NO_NODE] = local  # This is more recent than the last poll.
    # Take the leader from the highest term that any member reports.
    term, leader = max((status.term, status.leader or NO_NODE) for status in fresh.values())
    committed = max(status.commit_index for status in fresh.values())
    members = [
        _member(m, polled.get(m.node_id), fresh.get(m.node_id), leader, committed)
        for m in local.members
    ]
    holder = fresh[leader].write_lock_holder if leader in fresh else None
    return {
        "leader": leader or None,
        "term": term,
        "members": members,
        "write_lock_holder": msgspec.to_builtins(holder),
        "rates": rates(polled.values()),
        "alerts": alerts(leader, members, fresh),
        "databases": _databases(local, fresh),
    }


def _databases(local: NodeStatus, fresh: Mapping[int, NodeStatus]) -> list[dict[str, Any]]:
    """Describe the other databases, with the problems that any reachable member reports."""
    reports = {node: {d.id: d for d in status.databases} for node, status in sorted(fresh.items())}

    def describe(own: DatabaseSummary) -> dict[str, Any]:
        by_node = {node: report[own.id] for node, report in reports.items() if own.id in report}
        latest = max(by_node.values(), key=lambda d: (d.term, not d.problem))
        problems = [f"node {node}: {d.problem}" for node, d in by_node.items() if d.problem]
        blocked = ["writes are blocked"] if any(d.blocked_writes for d in by_node.values()) else []
        delayed = [text for d in by_node.values() for text in _delayed(d)]
        return {
            "name": own.name,
            "leader": latest.leader,
            "ready_nodes": len(by_node) - len(problems),
            "size_bytes": latest.size_bytes,
            "problem": "; ".join(problems + blocked + delayed) or None,
        }

    return list(map(describe, local.databases))


def _delayed(status: NodeStatus | DatabaseSummary) -> Iterator[str]:
    if follower := status.writes_delayed_for:
        yield f"writes are delayed {describe_delay(follower, status.writes_delayed_reason)}"


def _member(
    member: MemberStatus,
    polled: PolledMember | None,
    fresh: NodeStatus | None,
    leader: int,
    committed: int,
) -> dict[str, Any]:
    """Describe a member for the browser.

    `fresh` is the member's current status. If `fresh` is None, the member is unreachable and its
    last known status is shown.
    """
    last = fresh or (polled.status if polled else None)
    if fresh and member.node_id == leader:
        role = str(RoleName.LEADER)
    elif fresh and not (fresh.role == RoleName.LEADER and leader):
        role = fresh.role
    else:
        role = str(RoleName.FOLLOWER if member.voter else RoleName.LEARNER)
    return {
        "node_id": member.node_id,
        "address": member.address,
        "role": role,
        "term": last and last.term,
        "applied": last and last.applied_index,
        "lag": fresh and max(0, committed - fresh.applied_index),
        "latency_ms": polled.latency_ms if polled and fresh else None,
        "disk_bytes": last and last.database_bytes + last.wal_bytes + last.journal_bytes,
        "memory_bytes": last and last.memory_bytes,
        "version": last and last.version,
        "reachable": fresh is not None,
        "console": last and last.console,
    }


def alerts(
    leader: int, members: list[dict[str, Any]], fresh: Mapping[int, NodeStatus]
) -> list[str]:
    messages = [] if leader else ["no leader is known"]
    messages += [f"node {m['node_id']} is unreachable" for m in members if not m["reachable"]]
    for node, status in sorted(fresh.items()):
        if status.failure:
            messages.append(f"node {node} has stopped: {status.failure}")
        elif not status.ready and leader:
            messages.append(f"node {node} is not ready: {status.unready_reason}")
        if status.blocked_writes:
            messages.append("writes are blocked; the Statements view shows what is running")
        messages += _delayed(status)
        if (status.last_verify or {}).get("equal") is False:
            messages.append("the replicas have diverged; run `raftsql verify` for details")
        messages += [f"node {node}: {problem}" for problem in status.problems]
    versions = sorted({str(m["version"]) for m in members if m["version"]})
    if len(versions) > 1:
        messages.append(f"the nodes run different versions: {', '.join(versions)}")
    return messages


POLL_INTERVAL_SECONDS: Final = 1.0
SETTLE_SECONDS: Final = 0.15
"""Time to wait for status responses before publishing the cluster state. Most responses arrive
within a few milliseconds."""
UNWATCHED_SECONDS: Final = 10.0
"""Polling interval while no browser is connected."""
HEARTBEAT_SECONDS: Final = 15.0
MAX_EVENTS: Final = 200
MAX_EVENT_LENGTH: Final = 500


class Subscriber:
    """The pending updates for one event stream: the latest cluster state and any unsent timeline
    events."""

    def __init__(self, caller: Caller | None) -> None:
        self.caller = caller
        self.cluster = b""
        self.table = b""
        """The latest rows of the table that the browser is watching."""
        self.pending_events: deque[bytes] = deque(maxlen=MAX_EVENTS)
        self.changed = asyncio.Event()


class Monitor:
    """Polls the cluster, keeps a timeline of recent events, and publishes both to listeners."""

    def __init__(self, host: Host, logins: Logins) -> None:
        self._host = host
        self._logins = logins
        self._poller = StatusPoller(host)
        self.events: deque[dict[str, Any]] = deque(maxlen=MAX_EVENTS)
        self.listeners: set[Subscriber] = set()
        self._has_listener = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._leader = (NO_NODE, 0)
        """The last known leader, and its term."""
        self._alerts: dict[str, str] = {}
        """The active alerts, keyed by `_alert_key`, which ignores changing numbers in an alert's
        text."""
        self._knows_members = False
        self._counts: dict[str, int] = {}

    def start(self) -> None:
        self._host.peers.observers.append(self)
        self._tasks = [
            self._host.jobs.repeat("console_poll", self._poll, 0).task,
            self._host.jobs.repeat(
                "console_events", self._watch_counters, POLL_INTERVAL_SECONDS
            ).task,
        ]

    async def close(self) -> None:
        if self in self._host.peers.observers:
            self._host.peers.observers.remove(self)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._poller.disconnect()

    def role_changed(self, change: RoleChange) -> None:
        me = self._host.bootstrap.me.node
        if change.role is RoleName.CANDIDATE:
            self.record("election", f"node {me} started an election for term {change.term}")
        elif change.leader != NO_NODE and (change.leader, change.term) != self._leader:
            self._leader = (change.leader, change.term)
            self.record("election", f"node {change.leader} is the leader in term {change.term}")
        elif change.leader == NO_NODE and self._leader[0] != NO_NODE:
            self.record("election", f"node {self._leader[0]} is no longer the leader")
            self._leader = (NO_NODE, change.term)
        self._publish()

    def membership_changed(self, texts: list[str]) -> None:
        """Record membership changes. The first call reports the initial members and is ignored."""
        if self._knows_members:
            for text in texts:
                self.record("membership", text)
        self._knows_members = True

    def record(self, kind: str, text: str) -> None:
        """Add an event to the timeline and send it to all listeners."""
        event = {"at_ms": int(time.time() * 1000), "kind": kind, "text": text[:MAX_EVENT_LENGTH]}
        self.events.append(event)
        for listener in self.listeners:
            listener.pending_events.append(_event("timeline", event))
            listener.changed.set()

    def _watch_counters(self) -> None:
        """Record an event whenever a snapshot or compaction counter increases."""
        database = self._host.database
        if database is None:
            return
        counts = database.metrics()
        now = {
            "installed a snapshot from the leader": counts["snapshots_installed"],
            "sent a snapshot": counts["snapshots_sent"],
            "failed to send a snapshot": counts["snapshots_failed"],
            "compacted its log": counts["raft_log_compactions"],
        }
        for text, count in now.items():
            if count > self._counts.get(text, count):
                self.record("snapshot", f"node {database.group.node_id} {text}")
        self._counts = now

    async def _poll(self) -> None:
        """Poll the members once, at a pace that depends on whether a browser is connected."""
        loop = asyncio.get_running_loop()
        if not self.listeners:
            self._has_listener.clear()
            self._poller.disconnect()
            with suppress(TimeoutError):
                async with asyncio.timeout(UNWATCHED_SECONDS):
                    await self._has_listener.wait()
        started = loop.time()
        self._poller.poll()
        await self._poller.wait(SETTLE_SECONDS if self._poller.knows_all else None)
        self._publish()
        if self.listeners:
            await asyncio.sleep(
                max(POLL_INTERVAL_SECONDS / 10, POLL_INTERVAL_SECONDS - (loop.time() - started))
            )

    def _publish(self) -> None:
        """Send the cluster state to all listeners, once all members have been polled."""
        if not self._poller.knows_all or self._host.database is None:
            return
        state = cluster_state(self._host.status(), self._poller.members)
        self._record_alerts(state["alerts"])
        for_admins = _event("cluster", state)
        for_users = _event("cluster", redact_status(state))
        for listener in self.listeners:
            is_admin = self._host.authenticator.has_role(listener.caller, Role.ADMIN)
            listener.cluster = for_admins if is_admin else for_users
            listener.changed.set()

    def _record_alerts(self, alerts: list[str]) -> None:
        active = {_alert_key(text): text for text in alerts}
        for key, text in active.items():
            if key not in self._alerts:
                self.record("alert", text)
        for key, text in self._alerts.items():
            if key not in active:
                self.record("alert", f"resolved: {text}")
        self._alerts = active

    async def _follow_table(self, listener: Subscriber, login: BrowserLogin, table: str) -> None:
        """Send a table's first rows to a listener whenever the table changes."""

        def send(content: dict[str, Any]) -> None:
            listener.table = _event("table", content)
            listener.changed.set()

        try:
            async for rows in live_table(login, table):
                send(rows)
        except Exception as error:
            send({"error": as_http_error(error).as_json()})

    async def listen(self, login: BrowserLogin, table: str = "") -> AsyncGenerator[bytes]:
        """Yield server-sent events until the login closes, including rows of `table` if given."""
        listener = Subscriber(login.caller)
        self.listeners.add(listener)
        self._has_listener.set()
        login.listeners.add(listener.changed)
        table_task = None
        if table:
            table_task = spawn(self._follow_table(listener, login, table))
        try:
            yield b": connected\nretry: 1000\n\n"
            while not login.ended.is_set():
                try:
                    async with asyncio.timeout(HEARTBEAT_SECONDS):
                        await listener.changed.wait()
                except TimeoutError:
                    yield b": keepalive\n\n"
                    continue
                listener.changed.clear()
                if login.ended.is_set() or not self._logins.has_user(login):
                    break
                payload = b"".join(listener.pending_events) + listener.cluster + listener.table
                listener.pending_events.clear()
                listener.cluster = listener.table = b""
                yield payload
            yield _event("expired", {})
        finally:
            if table_task is not None:
                table_task.cancel()
            self.listeners.discard(listener)
            login.listeners.discard(listener.changed)


def _alert_key(alert: str) -> str:
    """Return a key that identifies an alert even when the numbers in its text change."""
    subject, _, reason = alert.partition(": ")
    return subject + re.sub(r"\d+", "", reason)


def _event(name: str, content: Any) -> bytes:
    """Encode a server-sent event. Compact JSON has no line breaks, so it fits one data line."""
    return b"event: " + name.encode() + b"\ndata: " + msgspec.json.encode(content) + b"\n\n"
