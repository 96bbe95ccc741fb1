"""The monitor's cluster state, rates, alerts and timeline."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from time import monotonic
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from raftsql.api.console import monitor
from raftsql.api.console.monitor import MAX_EVENTS, PolledMember, cluster_state, quantile_ms, rates
from raftsql.api.status import NodeStatus
from raftsql.raft.ready import RoleChange, RoleName
from raftsql.replica.database import MemberStatus
from tests.support.console import served
from tests.support.waiting import until


def local_status(leader: int = 2) -> NodeStatus:
    """Return the status of the local node, which is node 1 of three."""
    members = [
        MemberStatus(
            node, f"127.0.0.1:{node}", node != 3, 0, node == leader, None, None, None, "1", "f", 1
        )
        for node in (1, 2, 3)
    ]
    return NodeStatus(
        node_id=1,
        address="127.0.0.1:1",
        term=5,
        leader=leader,
        role="follower",
        commit_index=100,
        applied_index=98,
        members=members,
        ready=True,
        version="1",
    )


def status(**fields: Any) -> NodeStatus:
    return NodeStatus(address="somewhere", **{"pid": 1, "ready": True, "version": "1"} | fields)


def polled(seconds_ago: float = 0.0, **fields: Any) -> PolledMember:
    known = PolledMember("somewhere")
    known.update(status(**fields), 0.002)
    known.at = monotonic() - seconds_ago
    return known


def test_leader_comes_from_highest_term() -> None:
    known = {
        1: polled(term=5, leader=2, role="follower"),
        2: polled(term=5, leader=2, role="leader", commit_index=120, applied_index=120),
        3: polled(term=6, leader=3, role="leader", commit_index=130, applied_index=110),
    }
    state = cluster_state(local_status(), known)
    assert (state["leader"], state["term"]) == (3, 6)
    roles = [member["role"] for member in state["members"]]
    assert roles == ["follower", "follower", "leader"], "a deposed leader is shown as a follower"
    assert [member["lag"] for member in state["members"]] == [32, 10, 20]


def test_unresponsive_member_is_unreachable_and_raises_alert() -> None:
    known = {
        1: polled(term=5, leader=2, role="follower", version="1"),
        2: polled(
            10.0, term=5, leader=2, role="leader", applied_index=7, memory_bytes=9, version="2"
        ),
    }
    state = cluster_state(local_status(leader=0), known)
    assert state["leader"] is None
    unreachable = state["members"][1]
    assert (unreachable["reachable"], unreachable["lag"], unreachable["latency_ms"]) == (
        False,
        None,
        None,
    )
    assert (unreachable["role"], unreachable["memory_bytes"]) == ("follower", 9)
    assert state["members"][2]["role"] == "learner"
    assert state["alerts"] == [
        "no leader is known",
        "node 2 is unreachable",
        "node 3 is unreachable",
        "the nodes run different versions: 1, 2",
    ]


def test_member_problems_raise_alerts() -> None:
    known = {
        1: polled(term=5, leader=2, ready=True),
        2: polled(
            term=5,
            leader=2,
            role="leader",
            last_verify={"equal": False},
            problems=["no room"],
        ),
        3: polled(term=5, leader=2, ready=False, unready_reason="it is 5 entries behind"),
    }
    assert cluster_state(local_status(), known)["alerts"] == [
        "the replicas have diverged; run `raftsql verify` for details",
        "node 2: no room",
        "node 3 is not ready: it is 5 entries behind",
    ]
    known[3] = polled(term=5, leader=2, failure="the disk is gone")
    assert "node 3 has stopped: the disk is gone" in cluster_state(local_status(), known)["alerts"]


def with_counters(writes: int, reads: int, buckets: list[int], **fields: Any) -> NodeStatus:
    return status(statements={"writes": writes, "reads": reads, "write_buckets": buckets}, **fields)


def test_rates_sum_differences_across_nodes() -> None:
    items = []
    for _ in range(2):
        known = PolledMember("x")
        known.update(with_counters(100, 10, [0] * 28), 0.001)
        known.update(with_counters(150, 30, [0] * 10 + [50] + [0] * 17), 0.001)
        known.before_at = known.at - 2.0
        items.append(known)
    state = rates(items)
    assert (state["writes"], state["reads"]) == (50.0, 20.0)
    assert state["write_p50_ms"] is not None
    assert 0.512 <= state["write_p50_ms"] <= state["write_p99_ms"] <= 1.024  # type: ignore[operator]


@pytest.mark.parametrize("now", [{"pid": 2}, {"uptime_seconds": 3}])
def test_rates_ignore_restarted_node(now: dict[str, Any]) -> None:
    known = PolledMember("x")
    known.update(with_counters(100, 10, [0] * 28, uptime_seconds=900), 0.001)
    known.update(with_counters(5, 1, [0] * 28, **{"uptime_seconds": 901} | now), 0.001)
    assert rates([known]) == {
        "writes": None,
        "reads": None,
        "write_p50_ms": None,
        "write_p99_ms": None,
    }
    assert rates([PolledMember("y")])["writes"] is None


def test_quantile_is_interpolated_within_bucket() -> None:
    assert quantile_ms([0] * 28, 0.5) is None
    counts = [0] * 28
    counts[10] = 1
    assert quantile_ms(counts, 0.99) == 1.019
    assert quantile_ms([4] + [0] * 27, 0.75) == 0.001


@pytest.mark.slow
async def test_streams_cluster_state(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        stream = await browser.open("GET", "/api/events")
        assert stream.headers["content-type"].startswith("text/event-stream")
        states = []
        rates = None
        async with asyncio.timeout(20):
            async for name, data in stream.events():
                if name != "cluster":
                    continue
                states.append(data)
                if len(states) == 1:
                    await browser.query("INSERT INTO t VALUES (1)")
                if data["rates"]["writes"]:
                    rates = data["rates"]
                # A poll can coincide with one of the node's own writes, which then shows as lag.
                if rates and data["members"][0]["lag"] == 0:
                    break
        (member,) = states[-1]["members"]
        assert states[-1]["leader"] == 1
        assert (member["role"], member["reachable"]) == ("leader", True)
        assert member["applied"] > 0
        assert member["memory_bytes"] > 1_000_000
        assert member["disk_bytes"] > 0
        assert member["console"] == f"http://{node.address}/console/"
        assert states[-1]["alerts"] == []
        assert rates is not None
        assert rates["write_p50_ms"] > 0
        stream.abort()
        console_monitor = node.console.monitor
        await until(lambda: not console_monitor.listeners and not console_monitor._poller.members)


async def test_timeline_is_limited_and_streamed(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        stream = await browser.open("GET", "/api/events")
        console_monitor = node.console.monitor
        await until(lambda: bool(console_monitor.listeners))
        for number in range(3 * MAX_EVENTS):
            console_monitor.record(
                "alert", f"number {number} <script>\nevent: cluster " + "x" * 1000
            )
        items = (await browser.get("/api/timeline")).json["events"]
        assert len(items) == MAX_EVENTS
        assert items[-1]["text"].startswith(f"number {3 * MAX_EVENTS - 1} <script>")
        assert all(len(event["text"]) <= 500 for event in items)
        (listener,) = console_monitor.listeners
        assert len(listener.pending_events) <= MAX_EVENTS
        names = set()
        async with asyncio.timeout(20):
            async for name, data in stream.events():
                names.add(name)
                if name == "timeline" and str(3 * MAX_EVENTS - 1) in data["text"]:
                    break
        assert names <= {"cluster", "timeline"}


async def test_records_leader_changes_immediately(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        console_monitor = node.console.monitor
        console_monitor.role_changed(RoleChange(RoleName.FOLLOWER, 9, 0))
        console_monitor.role_changed(RoleChange(RoleName.CANDIDATE, 10, 0))
        console_monitor.role_changed(RoleChange(RoleName.FOLLOWER, 10, 3))
        console_monitor.role_changed(RoleChange(RoleName.FOLLOWER, 10, 3))
        assert [event["text"] for event in console_monitor.events][-3:] == [
            "node 1 is no longer the leader",
            "node 1 started an election for term 10",
            "node 3 is the leader in term 10",
        ]


async def test_records_alerts_without_listeners(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "UNWATCHED_SECONDS", 0.01)
    async with served(tmp_path) as node:
        console_monitor = node.console.monitor
        before_ms = time.time_ns() // 1_000_000
        for problems, text in (["no room"], "node 1: no room"), ([], "resolved: node 1: no room"):
            monkeypatch.setattr(node.host.health, "problems", problems.copy)
            await until(
                lambda text=text: text in [event["text"] for event in console_monitor.events]
            )
        browser = await node.browser()
        data = (await browser.get("/api/timeline")).json["events"]
        alerts = [event for event in data if event["kind"] == "alert" and "room" in event["text"]]
        assert len(alerts) == 2, "the alert and its resolution are each recorded once"
        assert before_ms <= alerts[0]["at_ms"] <= alerts[1]["at_ms"]
        assert not console_monitor.listeners


@pytest.mark.slow
async def test_poller_continues_after_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        console_monitor = node.console.monitor
        failures = 0
        poll = console_monitor._poller.poll

        def broken() -> None:
            nonlocal failures
            failures += 1
            monkeypatch.setattr(console_monitor._poller, "poll", poll)
            raise RuntimeError("once")

        monkeypatch.setattr(console_monitor._poller, "poll", broken)
        stream = await browser.open("GET", "/api/events")
        async with asyncio.timeout(20):
            async for name, _ in stream.events():
                if name == "cluster":
                    break
        assert failures == 1


async def test_member_is_not_unreachable_while_its_first_poll_is_slow(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as node:
        console_monitor, published = node.console.monitor, []
        poller = console_monitor._poller
        poll = poller.poll

        @asynccontextmanager
        async def slow_channel(address: str) -> AsyncIterator[Mock]:
            yield Mock(channel_ready=partial(asyncio.sleep, monitor.UNREACHABLE_AFTER_SECONDS / 2))

        def poll_with_slow_member() -> None:
            poll()
            member = poller.members[2] = PolledMember("somewhere")
            request = monitor._request_status(member, Mock(channel=slow_channel))
            member.request = asyncio.create_task(request)

        def state(local: NodeStatus, members: dict[int, PolledMember]) -> dict[str, Any]:
            published.append(members[2].fresh)
            return cluster_state(local, members)

        monkeypatch.setattr(monitor, "AdminStub", lambda channel: AsyncMock())
        monkeypatch.setattr(monitor, "to_dict", lambda response: msgspec.to_builtins(status()))
        monkeypatch.setattr(poller, "poll", poll_with_slow_member)
        monkeypatch.setattr(monitor, "cluster_state", state)
        await (await node.browser()).open("GET", "/api/events")
        await until(lambda: published)
        assert published[0]


async def test_alert_with_changing_numbers_is_recorded_once(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        console_monitor = node.console.monitor
        for lag in range(70, 10, -1):
            behind = f"the database is {lag} entries behind what is committed"
            console_monitor._record_alerts(
                [f"node 2 is not ready: {behind}", f"node 3 is not ready: {behind}"]
            )
        console_monitor._record_alerts([])
        data = [event["text"][:23] for event in console_monitor.events if event["kind"] == "alert"]
        assert data == [
            "node 2 is not ready: th",
            "node 3 is not ready: th",
            "resolved: node 2 is not",
            "resolved: node 3 is not",
        ]
