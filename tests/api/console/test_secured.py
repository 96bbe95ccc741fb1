"""The console on a cluster with TLS and users."""

import asyncio
import json
import ssl
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.support.console import Browser, abort_connections
from tests.support.nodes import NO_ELECTIONS
from tests.support.ports import free_ports
from tests.support.secure_cluster import PASSWORDS, Secured

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


class Consoles(Secured):
    """A secured three-node cluster in which every node serves the console."""

    def __init__(self, directory: Path) -> None:
        self.console_addresses = [f"127.0.0.1:{port}" for port in free_ports(3)]
        super().__init__(directory, 3, *NO_ELECTIONS)

    def flags(self, number: int) -> list[str]:
        return [*super().flags(number), "--console", "--http", self.console_addresses[number - 1]]

    def browser(self, number: int) -> Browser:
        trusted = ssl.create_default_context(cafile=str(self.clients.certificate))
        return Browser(self.console_addresses[number - 1], tls=trusted)


@pytest.fixture(scope="module")
def consoles(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Consoles]:
    cluster = Consoles(tmp_path_factory.mktemp("consoles"))
    try:
        yield cluster.start().with_users()
    finally:
        cluster.stop()


@pytest.fixture(autouse=True)
async def _close_connections() -> AsyncIterator[None]:
    yield
    abort_connections()


async def test_every_node_reaches_every_member(consoles: Consoles) -> None:
    for number in (1, 2, 3):
        browser = consoles.browser(number)
        await browser.login("eva", PASSWORDS["eva"])
        stream = await browser.open("GET", "/api/events")
        async with asyncio.timeout(30):
            async for name, state in stream.events():
                if name == "cluster" and all(m["reachable"] for m in state["members"]):
                    break
        assert [member["node_id"] for member in state["members"]] == [1, 2, 3]
        assert all(member["memory_bytes"] for member in state["members"])
        assert state["members"][0]["console"] == f"https://{consoles.console_addresses[0]}/console/"
        stream.abort()


async def test_every_node_shows_write_lock_holder(consoles: Consoles) -> None:
    ann = await consoles.browser(1).login("ann", PASSWORDS["ann"])
    lines = await ann.query("BEGIN; INSERT INTO orders(what) VALUES ('held')")
    for number in (1, 2, 3):
        root = await consoles.browser(number).login("root", PASSWORDS["root"])
        stream = await root.open("GET", "/api/events")
        async with asyncio.timeout(30):
            async for name, state in stream.events():
                if name == "cluster" and state["write_lock_holder"]:
                    break
        assert state["write_lock_holder"]["user"] == "ann"
        stream.abort()
    await ann.post(f"/api/transactions/{lines[-1]['end']['transaction']}/rollback")


async def test_every_node_enforces_same_permissions(consoles: Consoles) -> None:
    for number in (1, 2, 3):
        ann = consoles.browser(number)
        await ann.login("ann", PASSWORDS["ann"])
        assert await ann.rows("SELECT price FROM prices") == [[7]]
        assert (await ann.query("INSERT INTO orders(what) VALUES ('x')"))[-1]["end"]["changes"] == 1
        for sql in (
            "SELECT * FROM secrets",
            "INSERT INTO prices VALUES (1, 1)",
            "DROP TABLE orders",
        ):
            assert "error" in (await ann.query(sql))[-1], sql
        for path, body in (
            ("verify", {}),
            ("remove", {"node_id": 3}),
            ("transfer", {"node_id": 1}),
        ):
            response = await ann.post(f"/api/actions/{path}", body)
            assert (response.status, response.kind) == (403, "forbidden")
        root = consoles.browser(number)
        await root.login("root", PASSWORDS["root"])
        verified = await root.post("/api/actions/verify")
        assert "all nodes are equal" in verified.json["text"]
        assert await root.rows("SELECT * FROM secrets") == [["hidden"]]
        assert (await root.get("/api/backup")).body.startswith(b"SQLite format 3\0")


async def test_admin_actions_are_audited_with_client_address(consoles: Consoles) -> None:
    root = consoles.browser(1)
    await root.login("root", PASSWORDS["root"])
    assert (await root.post("/api/actions/compact")).status == 200
    ann = consoles.browser(1)
    await ann.login("ann", PASSWORDS["ann"])
    lines = [json.loads(line) for line in consoles.audit(1).read_text().splitlines()]
    compacted = [line for line in lines if line["event"] == "compact"]
    assert compacted[-1]["user"] == "root"
    assert compacted[-1]["peer"].startswith("ipv4:127.0.0.1:")
    text = consoles.audit(1).read_text()
    assert not any(word in text for word in PASSWORDS.values())
    assert not any(cookie in text for cookie in root.cookies.values())
