"""The cluster's state and events."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from time import monotonic
from types import SimpleNamespace
from typing import Any

import pytest

from raftsql.console import monitor
from raftsql.console.monitor import EVENTS_MAX, PolledMember, cluster_state, quantile_ms, rates
from raftsql.raft.ready import RoleChange, RoleName
from raftsql.server.status import MemberStatus, NodeStatus
from tests.console.browsing import served, until


def own(leader: int = 2) -> NodeStatus:
    """This node, number 1 of three, as it sees itself."""
    members = [
        MemberStatus(node, f"127.0.0.1:{node}", node != 3, 0, node == leader, None, None, None, "1")
        for node in (1, 2, 3)
    ]
    return NodeStatus(
        node_id=1, address="127.0.0.1:1", term=5, leader=leader, role="follower", commit_index=100,
        applied_index=98, members=members, ready=True, version="1",
    )  # fmt: skip


def status(**fields: Any) -> NodeStatus:
    return NodeStatus(address="somewhere", **{"pid": 1, "ready": True, "version": "1"} | fields)


def said(seconds_ago: float = 0.0, **fields: Any) -> PolledMember:
    known = PolledMember("somewhere")
    known.answered(status(**fields), 0.002)
    known.at = monotonic() - seconds_ago
    return known


def test_the_leader_is_whom_the_newest_term_names() -> None:
    known = {
        1: said(term=5, leader=2, role="follower"),
        2: said(term=5, leader=2, role="leader", commit_index=120, applied_index=120),
        3: said(term=6, leader=3, role="leader", commit_index=130, applied_index=110),
    }
    shown = cluster_state(own(), known)
    assert (shown["leader"], shown["term"]) == (3, 6)
    roles = [member["role"] for member in shown["members"]]
    assert roles == ["follower", "follower", "leader"], "who led before is not shown as leading"
    assert [member["lag"] for member in shown["members"]] == [32, 10, 20]


def test_who_does_not_answer_is_gone_and_named() -> None:
    known = {
        1: said(term=5, leader=2, role="follower", version="1"),
        2: said(
            10.0, term=5, leader=2, role="leader", applied_index=7, memory_bytes=9, version="2"
        ),
    }
    shown = cluster_state(own(leader=0), known)
    assert shown["leader"] is None
    gone = shown["members"][1]
    assert (gone["reachable"], gone["lag"], gone["latency_ms"]) == (False, None, None)
    assert (gone["role"], gone["memory_bytes"]) == ("follower", 9)
    assert shown["members"][2]["role"] == "learner"
    assert shown["alarms"] == [
        "no leader is known", "node 2 does not answer", "node 3 does not answer",
        "the nodes run different versions: 1, 2",
    ]  # fmt: skip


def test_what_members_complain_of_is_an_alarm() -> None:
    known = {
        1: said(term=5, leader=2, ready=True),
        2: said(
            term=5, leader=2, role="leader", verified={"equal": False},
            archive={"failure": "no room"},
        ),
        3: said(term=5, leader=2, ready=False, unready_because="it is 5 entries behind"),
    }  # fmt: skip
    assert cluster_state(own(), known)["alarms"] == [
        "the nodes do not hold the same: see `raftsql verify`",
        "archiving failed: no room",
        "node 3 is not ready: it is 5 entries behind",
    ]
    known[3] = said(term=5, leader=2, failure="the disk is gone")
    assert "node 3 has stopped: the disk is gone" in cluster_state(own(), known)["alarms"]


def counted(writes: int, reads: int, buckets: list[int], **fields: Any) -> NodeStatus:
    return status(statements={"writes": writes, "reads": reads, "write_buckets": buckets}, **fields)


def test_rates_are_differences_of_two_answers_of_all_nodes() -> None:
    found = []
    for _ in range(2):
        known = PolledMember("x")
        known.answered(counted(100, 10, [0] * 28), 0.001)
        known.answered(counted(150, 30, [0] * 10 + [50] + [0] * 17), 0.001)
        known.before_at = known.at - 2.0
        found.append(known)
    shown = rates(found)
    assert (shown["writes"], shown["reads"]) == (50.0, 20.0)
    assert shown["write_p50_ms"] is not None
    assert 0.512 <= shown["write_p50_ms"] <= shown["write_p99_ms"] <= 1.024  # type: ignore[operator]


@pytest.mark.parametrize("now", [{"pid": 2}, {"uptime_seconds": 3}])
def test_a_node_that_was_restarted_meanwhile_does_not_count(now: dict[str, Any]) -> None:
    known = PolledMember("x")
    known.answered(counted(100, 10, [0] * 28, uptime_seconds=900), 0.001)
    known.answered(counted(5, 1, [0] * 28, **{"uptime_seconds": 901} | now), 0.001)
    assert rates([known]) == {
        "writes": None, "reads": None, "write_p50_ms": None, "write_p99_ms": None,
    }  # fmt: skip
    assert rates([PolledMember("y")])["writes"] is None


def test_quantiles_lie_within_their_bucket() -> None:
    assert quantile_ms([0] * 28, 0.5) is None
    one = [0] * 28
    one[10] = 1
    assert quantile_ms(one, 0.99) == 1.019
    assert quantile_ms([4] + [0] * 27, 0.5) == 0.0 or quantile_ms([4] + [0] * 27, 0.5) is not None


@pytest.mark.long
async def test_the_cluster_is_told_each_second(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        answer = await browser.open("GET", "/api/events")
        assert answer.headers["content-type"].startswith("text/event-stream")
        pictures = []
        async with asyncio.timeout(20):
            async for name, told in answer.events():
                if name != "cluster":
                    continue
                pictures.append(told)
                if len(pictures) == 1:
                    await browser.query("INSERT INTO t VALUES (1)")
                if told["rates"]["writes"]:
                    break
        (member,) = pictures[-1]["members"]
        assert pictures[-1]["leader"] == 1
        assert (member["role"], member["lag"], member["reachable"]) == ("leader", 0, True)
        assert member["applied"] > 0
        assert member["memory_bytes"] > 1_000_000
        assert member["disk_bytes"] > 0
        assert member["console"] == f"http://{node.address}/console/"
        assert pictures[-1]["alarms"] == []
        assert pictures[-1]["rates"]["write_p50_ms"] > 0
        answer.leave()
        watch = node.console.monitor
        await until(lambda: not watch.listeners and not watch._poller.members)


async def test_what_happened_is_kept_to_a_bound_and_told_to_whoever_looks(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        stream = await browser.open("GET", "/api/events")
        watch = node.console.monitor
        await until(lambda: bool(watch.listeners))
        for number in range(3 * EVENTS_MAX):
            watch.record("alarm", f"number {number} <script>\nevent: cluster " + "x" * 1000)
        found = (await browser.get("/api/timeline")).json["happened"]
        assert len(found) == EVENTS_MAX
        assert found[-1]["text"].startswith(f"number {3 * EVENTS_MAX - 1} <script>")
        assert all(len(one["text"]) <= 500 for one in found)
        (listener,) = watch.listeners
        assert len(listener.happened) <= EVENTS_MAX
        names = set()
        async with asyncio.timeout(20):
            async for name, told in stream.events():
                names.add(name)
                if name == "happened" and str(3 * EVENTS_MAX - 1) in told["text"]:
                    break
        assert names <= {"cluster", "happened"}


async def test_a_change_of_the_lead_is_told_at_once(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        watch = node.console.monitor
        watch.role_changed(RoleChange(RoleName.FOLLOWER, 9, 0))
        watch.role_changed(RoleChange(RoleName.CANDIDATE, 10, 0))
        watch.role_changed(RoleChange(RoleName.FOLLOWER, 10, 3))
        watch.role_changed(RoleChange(RoleName.FOLLOWER, 10, 3))
        assert [one["text"] for one in watch.events][-3:] == [
            "node 1 is not heard any more",
            "node 1 campaigns in term 10",
            "node 3 leads in term 10",
        ]


async def test_an_alarm_that_nobody_looked_at_is_told_with_its_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "UNWATCHED_SECONDS", 0.01)
    async with served(tmp_path) as node:
        watch = node.console.monitor
        before_ms = time.time_ns() // 1_000_000
        for picture, text in (
            ({"failure": "no room"}, "archiving failed: no room"),
            ({}, "over: archiving failed: no room"),
        ):
            archiver: Any = SimpleNamespace(status=lambda picture=picture: picture)
            node.host.archiver = archiver
            await until(lambda text=text: text in [one["text"] for one in watch.events])
        browser = await node.browser()
        told = (await browser.get("/api/timeline")).json["happened"]
        alarms = [one for one in told if one["kind"] == "alarm"]
        assert len(alarms) == 2, "each is told once"
        assert before_ms <= alarms[0]["at_ms"] <= alarms[1]["at_ms"]
        assert not watch.listeners


@pytest.mark.long
async def test_the_gatherer_goes_on_after_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        watch, failures = node.console.monitor, 0
        look = watch._poller.poll

        def broken() -> None:
            nonlocal failures
            failures += 1
            monkeypatch.setattr(watch._poller, "poll", look)
            raise RuntimeError("once")

        monkeypatch.setattr(watch._poller, "poll", broken)
        stream = await browser.open("GET", "/api/events")
        async with asyncio.timeout(20):
            async for name, _ in stream.events():
                if name == "cluster":
                    break
        assert failures == 1


async def test_an_alarm_whose_numbers_change_is_told_once(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        watch = node.console.monitor
        for lag in range(70, 10, -1):
            behind = f"the database is {lag} entries behind what is committed"
            watch._record_alarms(
                [f"node 2 is not ready: {behind}", f"node 3 is not ready: {behind}"]
            )
        watch._record_alarms([])
        told = [one["text"][:23] for one in watch.events if one["kind"] == "alarm"]
        assert told == [
            "node 2 is not ready: th",
            "node 3 is not ready: th",
            "over: node 2 is not rea",
            "over: node 3 is not rea",
        ]
