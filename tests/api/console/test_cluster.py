"""The console's API on a cluster of three real nodes, including failures and large results."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftsql_proto import admin_pb2
from tests.support.admin_cluster import AdminCluster
from tests.support.console import Browser, abort_connections
from tests.support.nodes import STABLE_LEADER, call_admin
from tests.support.ports import free_ports
from tests.support.waiting import until

pytestmark = pytest.mark.e2e


class Consoles(AdminCluster):
    """A cluster in which each node serves the console on a separate port."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(directory, count)
        self.console_addresses = [f"127.0.0.1:{port}" for port in free_ports(count)]

    def start(self, number: int) -> None:
        self._flags = (*STABLE_LEADER, "--http", self.console_addresses[number - 1], "--console")
        super().start(number)

    async def browser(self, number: int) -> Browser:
        browser = Browser(self.console_addresses[number - 1])
        assert (await browser.get("/api/me")).status == 200
        return browser


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Consoles]:
    with Consoles(tmp_path / "nodes", 3) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
async def _close_connections() -> AsyncIterator[None]:
    yield
    abort_connections()


async def record_events(browser: Browser, seen: list[tuple[float, str, Any]]) -> None:
    """Append each server-sent event to `seen`, with its arrival time."""
    stream = await browser.open("GET", "/api/events")
    async for name, data in stream.events():
        seen.append((time.monotonic(), name, data))


def clusters(seen: list[tuple[float, str, Any]]) -> list[tuple[float, Any]]:
    return [(at, data) for at, name, data in seen if name == "cluster"]


def complete(seen: list[tuple[float, str, Any]]) -> bool:
    """Return whether the latest cluster state in `seen` has three reachable members and one
    leader.
    """
    if not clusters(seen):
        return False
    data = clusters(seen)[-1][1]
    roles = [member["role"] for member in data["members"] if member["reachable"]]
    return len(roles) == 3 and roles.count("leader") == 1


@pytest.mark.slow
async def test_streams_leader_failure_and_new_leader(
    nodes: Consoles,
) -> None:
    leader = nodes.leader()
    others = [number for number in (1, 2, 3) if number != leader]
    seen: dict[int, list[tuple[float, str, Any]]] = {number: [] for number in others}
    tasks = [
        asyncio.create_task(record_events(await nodes.browser(number), seen[number]))
        for number in others
    ]
    for number in others:
        await until(lambda n=number: complete(seen[n]), "a complete cluster state")
        assert clusters(seen[number])[-1][1]["leader"] == leader
    nodes.kill(leader)
    killed = time.monotonic()
    await until(lambda: any(nodes.status(n).get("role") == "leader" for n in others), "a leader")
    for number in others:

        def shown(number: int = number) -> list[float]:
            return [
                at for at, data in clusters(seen[number])
                if at > killed and data["leader"] in others
            ]  # fmt: skip

        await until(shown, "the new leader on the page")

        def gone(number: int = number) -> bool:
            data = clusters(seen[number])[-1][1]
            return f"node {leader} is unreachable" in data["alerts"]

        await until(gone, "the old leader to be reported as unreachable")
        events = [data for _, name, data in seen[number] if name == "timeline"]
        assert any(
            event["kind"] == "election" and "is the leader" in event["text"] for event in events
        )

        def since(number: int = number) -> list[float]:
            return [at for at, _ in clusters(seen[number]) if at > killed]

        # An unreachable member must not stop the updates.
        await until(lambda: len(since()) > 4, "more updates")
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


@pytest.mark.smoke
async def test_every_node_accepts_sql_and_admin_actions(nodes: Consoles) -> None:
    browsers = [await nodes.browser(number) for number in (1, 2, 3)]
    await browsers[0].query("CREATE TABLE t(a)")
    for number, browser in enumerate(browsers, start=1):
        assert (await browser.query(f"INSERT INTO t VALUES ({number})"))[-1]["end"]["changes"] == 1
        name = (await browser.post("/api/transactions")).json["transaction"]
        await browser.query(f"INSERT INTO t VALUES ({number * 10})", transaction=name)
        response = await browser.post(f"/api/transactions/{name}/commit")
        assert response.status == 200, response.body
    for browser in browsers:
        assert await browser.rows("SELECT sum(a) FROM t") == [[66]]
    leader = nodes.leader()
    follower = browsers[nodes.follower() - 1]
    target = next(number for number in (1, 2, 3) if number != leader)
    response = await follower.post("/api/actions/transfer", {"node_id": target})
    assert response.json["text"].endswith(f"to node {target}"), response.body
    assert "all nodes are equal" in (await follower.post("/api/actions/verify")).json["text"]
    away = next(number for number in (1, 2, 3) if number not in (target, leader))
    demotion = admin_pb2.SetMemberRoleRequest(node=away, learner=True)
    await asyncio.to_thread(call_admin, nodes.url, "SetMemberRole", demotion)
    promoted = await follower.post("/api/actions/promote", {"node_id": away})
    assert "is now a voter" in promoted.json["text"]
    removed = await browsers[target - 1].post("/api/actions/remove", {"node_id": away})
    assert removed.json["text"].startswith(f"node {away} was removed")
    events = (await browsers[target - 1].get("/api/timeline")).json["events"]
    assert any(
        event["kind"] == "membership" and f"node {away} " in event["text"] for event in events
    )


async def test_reports_transaction_lost_after_leader_failure(nodes: Consoles) -> None:
    browser = await nodes.browser(nodes.follower())
    await browser.query("CREATE TABLE t(a)")
    name = (await browser.post("/api/transactions")).json["transaction"]
    await browser.query("INSERT INTO t VALUES (1)", transaction=name)
    nodes.kill(nodes.leader())
    lines = await browser.query("INSERT INTO t VALUES (2)", transaction=name, timeout=20)
    assert lines[-1]["error"]["kind"] == "transaction_lost"
    assert lines[-1]["error"]["transaction"] is None
    assert (await browser.query("INSERT INTO t VALUES (3)"))[-1]["end"]["changes"] == 1
    assert await browser.rows("SELECT a FROM t") == [[3]]


@pytest.mark.slow
async def test_serves_state_and_stale_reads_without_majority(nodes: Consoles) -> None:
    survivor = nodes.follower()
    browser = await nodes.browser(survivor)
    await browser.query("CREATE TABLE t(a)")
    await browser.rows("SELECT * FROM t", consistency="session")
    for number in (1, 2, 3):
        if number != survivor:
            nodes.kill(number)
    seen: list[tuple[float, str, Any]] = []
    task = asyncio.create_task(record_events(browser, seen))
    await until(
        lambda: clusters(seen) and "no leader is known" in clusters(seen)[-1][1]["alerts"],
        "the alert",
    )
    data = clusters(seen)[-1][1]
    assert data["leader"] is None
    assert [m["reachable"] for m in data["members"]].count(True) == 1
    assert await browser.rows("SELECT count(*) FROM t", consistency="stale") == [[0]]
    lines = await browser.query("INSERT INTO t VALUES (1)", timeout=1)
    assert lines[-1]["error"]["kind"] in ("unavailable", "timeout")
    assert [t["name"] for t in (await browser.get("/api/schema")).json["tables"]] == ["t"]
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.mark.slow
async def test_streams_large_result_in_limited_memory(nodes: Consoles) -> None:
    leader = nodes.leader()
    browser = await nodes.browser(leader)
    sql = (
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200000)"
        " SELECT hex(zeroblob(500)) FROM n"
    )
    before = nodes.status(leader)["memory_bytes"]
    memory = [before]
    stop = threading.Event()

    def sample() -> None:
        with nodes.connect() as connection:
            while not stop.wait(0.2):
                connection.execute("SELECT 1").fetchall()
                memory.append(nodes.status(leader).get("memory_bytes", 0))

    sampler = threading.Thread(target=sample)
    sampler.start()
    try:
        term = nodes.status(leader)["term"]
        stream = await browser.open("POST", "/api/query", {"sql": sql, "timeout": 600})
        count = size = 0
        async for chunk in stream.chunks():
            size += len(chunk)
            count += chunk.count(b"],") + chunk.count(b"]]}")
    finally:
        stop.set()
        sampler.join()
    assert count == 200_000
    assert size > 128 << 20
    assert max(memory) - before < 64 << 20
    assert nodes.status(leader)["term"] == term


@pytest.mark.nightly
async def test_clients_that_never_read_use_limited_memory(nodes: Consoles) -> None:
    leader = nodes.leader()
    browser = await nodes.browser(leader)
    sql = (
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
        " SELECT hex(zeroblob(1000)) FROM n"
    )
    before = nodes.status(leader)["memory_bytes"]
    streams = [await browser.open("POST", "/api/query", {"sql": sql}) for _ in range(12)]
    first_lines = [await anext(stream.lines()) for stream in streams]
    assert all(line.startswith(b'{"columns"') for line in first_lines)
    assert await browser.rows("SELECT 1") == [[1]]
    with nodes.connect() as connection:
        connection.execute("CREATE TABLE t(a)")
        assert nodes.status(leader)["memory_bytes"] - before < 64 << 20
    for stream in streams:
        stream.abort()


async def test_truncates_long_and_binary_cells(nodes: Consoles) -> None:
    browser = await nodes.browser(nodes.leader())
    (row,) = await browser.rows("SELECT hex(zeroblob(2500000)), zeroblob(5000000), 'a' || char(0)")
    assert row[0] == {"text": "0" * 4096, "length": 5_000_000}
    assert row[1]["length"] == 5_000_000
    assert len(row[1]["blob"]) < 400
    assert row[2:] == ["a\0"]
    deep = "SELECT " + "(" * 5000 + "1" + ")" * 5000
    assert "error" in (await browser.query(deep))[-1]
    assert (await browser.post("/api/check", {"sql": deep})).status == 200
    assert "error" in (await browser.post("/api/plan", {"sql": deep})).json
    wide = "SELECT " + ", ".join(f"'{'x' * 500}' AS c{n}" for n in range(1500))
    (row,) = await browser.rows(wide)
    assert len(row) == 1500
    assert row[0]["length"] == 500


@pytest.mark.nightly
async def test_serves_hundreds_of_event_streams(nodes: Consoles) -> None:
    leader = nodes.leader()
    browser = await nodes.browser(leader)
    browsers = [await nodes.browser(leader) for _ in range(10)]
    streams = [await client.open("GET", "/api/events") for client in browsers for _ in range(30)]
    assert {stream.status for stream in streams} == {200}
    one_more = await browser.ask("GET", "/api/events")
    assert (one_more.status, one_more.kind) == (429, "busy")

    async def first(stream: Any) -> str:
        async with asyncio.timeout(30):
            async for name, _ in stream.events():
                if name != "timeline":  # These events can arrive at any time.
                    return str(name)
        return ""

    names = await asyncio.gather(*(first(stream) for stream in streams))
    assert set(names) == {"cluster"}
    assert await browser.rows("SELECT 1") == [[1]]
    assert nodes.status(leader)["role"] == "leader"
    for stream in streams:
        stream.abort()
