"""Authentication, authorization, CSRF protection and request limits on the console's routes."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from starlette.routing import Route

from raftsql.api.console import app
from raftsql.api.console.app import ROUTES
from raftsql.net import http_connections
from raftsql.session.sql.limits import MAX_REQUEST_BYTES
from raftsql.sql.access import Role
from raftsql_proto import users_pb2
from tests.support.console import PASSWORD, Browser, Served, served
from tests.support.server import loop_of
from tests.support.waiting import until

pytestmark = pytest.mark.slow

BODIES: dict[str, Any] = {
    "/api/query": {"sql": "SELECT 1"},
    "/api/export": {"sql": "SELECT 1", "format": "csv"},
    "/api/check": {"sql": "SELECT 1"},
    "/api/plan": {"sql": "SELECT 1"},
    "/api/actions/remove": {"node_id": 9},
    "/api/actions/promote": {"node_id": 9},
    "/api/login": {"user": "eva", "password": "a guess"},
}


@asynccontextmanager
async def with_users(directory: Path, *flags: str) -> AsyncIterator[Served]:
    """Start a node with one user per role: root (admin), ann (write), rea (read), eva (none)."""
    async with served(directory, *flags) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        await node.add("rea", role="read")
        await node.add("eva")
        yield node


def path_of(path: str) -> str:
    return path.replace("{id}", "1").replace("{name}", "x.js")


async def test_every_route_declares_required_role(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        served_app: Any = app.mount(node.console).app
        routes = served_app.inner.routes
        assert all(isinstance(route, Route) for route in routes)
        declared = [getattr(route.endpoint, "route", None) for route in routes]
        assert declared == list(ROUTES)
        open_to_all = {entry.path for entry in ROUTES if entry.role is None}
        assert open_to_all == {"/", "/static/{name}", "/api/login", "/api/me"}
        actions = {entry for entry in ROUTES if "/actions/" in entry.path or "backup" in entry.path}
        assert {entry.role for entry in actions} == {Role.ADMIN}


async def test_every_api_route_requires_login(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        stranger = Browser(node.address)
        forged = Browser(node.address, {node.console.cookie_name: "A" * 43})
        for entry in ROUTES:
            path = path_of(entry.path)
            if path in ("/", "/static/x.js"):
                continue
            body = BODIES.get(entry.path)
            response = await stranger.ask(entry.method, path, body)
            assert (response.status, response.kind) == (401, "login"), entry.path
            if entry.path != "/api/login":
                response = await forged.ask(entry.method, path, body)
                assert (response.status, response.kind) == (401, "expired"), entry.path


async def test_admin_routes_reject_other_roles(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        before = node.host.peers.membership()
        for name in ("ann", "rea", "eva"):
            browser = await node.browser(name)
            for entry in ROUTES:
                if entry.role is Role.ADMIN:
                    body = BODIES.get(entry.path)
                    response = await browser.ask(entry.method, path_of(entry.path), body)
                    assert (response.status, response.kind) == (403, "forbidden"), entry.path
        assert node.host.peers.membership() == before
        root = await node.browser("root")
        assert (await root.post("/api/actions/compact")).status == 200
        assert (await root.get("/api/backup")).status == 200


async def test_sql_runs_with_permissions_of_user(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        root = await node.browser("root")
        await root.query("CREATE TABLE t(a); INSERT INTO t VALUES (1)")
        ann, rea, eva = [await node.browser(name) for name in ("ann", "rea", "eva")]
        assert (await ann.query("INSERT INTO t VALUES (2)"))[-1]["end"]["changes"] == 1
        assert await rea.rows("SELECT count(*) FROM t") == [[2]]
        rejected = (await rea.query("INSERT INTO t VALUES (3)"))[-1]["error"]
        assert rejected["kind"] == "sql"
        assert "rea" in rejected["message"]
        for browser in (rea, eva):
            name = (await browser.post("/api/transactions")).json["transaction"]
            lines = await browser.query("INSERT INTO t VALUES (3)", transaction=name)
            assert "error" in lines[-1]
        assert "error" in (await eva.query("SELECT * FROM t"))[-1]
        export = await eva.post("/api/export", {"sql": "SELECT * FROM t", "format": "csv"})
        assert export.status == 400
        assert (await eva.get("/api/table?name=t")).status == 400
        assert [t["name"] for t in (await eva.get("/api/schema")).json["tables"]] == ["t"]
        assert await root.rows("SELECT count(*) FROM t") == [[2]]


async def test_me_returns_user_and_role(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        for name, role in (("root", "admin"), ("ann", "write"), ("rea", "read"), ("eva", "none")):
            me = (await (await node.browser(name)).get("/api/me")).json
            assert (me["user"], me["role"], me["users"]) == (name, role, True)


async def test_wrong_password_is_audited_and_throttled(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    audit = tmp_path / "audit.log"
    async with with_users(tmp_path, "--audit-log", str(audit)) as node:
        node.host.authenticator._monotonic = lambda: 0.0  # Keep the throttle from expiring.
        stranger = Browser(node.address)
        statuses = []
        for _ in range(6):
            guess = {"user": "root", "password": "hunter2 is no word"}
            response = await stranger.post("/api/login", guess)
            statuses.append(response.status)
            assert response.kind == "login"
            assert "hunter2" not in response.body.decode()
        assert statuses[:5] == [401] * 5
        assert statuses[5] == 429
        audit_text = audit.read_text()
        assert '"event": "login"' in audit_text
        assert "rejected" in audit_text
        assert "127.0.0.1" in audit_text
        browser = await node.browser("ann")
        secret = browser.cookies[node.console.cookie_name]
        await browser.post("/api/logout")
        everything = audit.read_text() + caplog.text
        assert '"event": "logout"' in everything
        for word in ("hunter2", PASSWORD, secret, "rt1."):
            assert word not in everything


async def test_login_expires_when_user_is_removed_or_password_changes(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        ann, rea = await node.browser("ann"), await node.browser("rea")
        root = await node.browser("root")
        await root.query("CREATE TABLE t(a)")
        name = (await ann.post("/api/transactions")).json["transaction"]
        await ann.query("SELECT * FROM t", transaction=name)
        assert len(loop_of(node.host).replica.scheduler.transactions) == 1
        stream = await rea.open("GET", "/api/events")
        last = asyncio.create_task(last_event(stream))
        await node.change("ann", password="another long word")
        await node.change("rea", remove=True)
        for browser in (ann, rea):
            response = await browser.post("/api/query", {"sql": "SELECT 1"})
            assert (response.status, response.kind) == (401, "expired")
        assert await last == "expired"
        await until(lambda: len(node.console.logins) == 1)
        writer = loop_of(node.host).replica.scheduler
        await until(lambda: not writer.transactions)
        assert await root.rows("SELECT 1") == [[1]]


async def last_event(stream: Any) -> str:
    async with asyncio.timeout(20):
        return [name async for name, _ in stream.events()][-1]


async def test_login_as_other_user_closes_previous_login(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        browser = await node.browser("ann")
        earlier = Browser(node.address, dict(browser.cookies))
        stream = await browser.open("GET", "/api/events")
        last = asyncio.create_task(last_event(stream))
        await browser.login("rea")
        assert await last == "expired"
        assert len(node.console.logins) == 1
        assert (await browser.get("/api/me")).json["user"] == "rea"
        assert (await earlier.get("/api/me")).kind == "expired"


async def test_second_login_as_same_user_keeps_login(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        browser = await node.browser("ann")
        name = (await browser.post("/api/transactions")).json["transaction"]
        await browser.login("ann")
        assert await browser.rows("SELECT 1", transaction=name) == [[1]]
        assert len(node.console.logins) == 1
        wrong = await browser.post("/api/login", {"user": "ann", "password": "a guess"})
        assert (wrong.status, wrong.kind) == (401, "login")


async def test_cookie_is_secure_behind_tls_proxy(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        credentials = {"user": "ann", "password": PASSWORD}
        for scheme, is_secure in (("http", False), ("https", True)):
            origin = f"{scheme}://{node.address}"
            response = await Browser(node.address).post("/api/login", credentials, origin=origin)
            assert ("secure" in response.headers["set-cookie"].lower()) is is_secure


async def test_idle_login_expires_and_rolls_back(tmp_path: Path) -> None:
    async with with_users(tmp_path, "--console-idle-timeout-seconds", "600") as node:
        root = await node.browser("root")
        await root.query("CREATE TABLE t(a)")
        name = (await root.post("/api/transactions")).json["transaction"]
        await root.query("INSERT INTO t VALUES (1)", transaction=name)
        node.console.logins._clock = lambda: time.monotonic() + 601
        await until(lambda: not len(node.console.logins))
        response = await root.post("/api/query", {"sql": "SELECT 1"})
        assert (response.status, response.kind) == (401, "expired")
        await root.login("root")
        assert await root.rows("SELECT * FROM t") == []
        assert (await root.query("INSERT INTO t VALUES (2)"))[-1]["end"]["changes"] == 1


async def test_first_user_expires_anonymous_logins(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        anonymous = await node.browser()
        assert await anonymous.rows("SELECT 1") == [[1]]
        await node.change("root", add=users_pb2.AddUser(password=PASSWORD, role="ROLE_ADMIN"))
        response = await anonymous.post("/api/query", {"sql": "SELECT 1"})
        assert (response.status, response.kind) == (401, "expired")


async def test_rejects_forged_mutating_requests(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        here = f"http://{node.address}"
        for headers, status in (
            ({"x-raftsql-console": ""}, 403),
            ({"origin": "http://evil.example"}, 403),
            ({"origin": "null"}, 403),
            ({"origin": f"http://{node.address}.evil.example"}, 403),
            ({"content-type": "text/plain"}, 403),
            ({"content-type": "application/x-www-form-urlencoded"}, 403),
            ({"origin": here}, 200),
            ({"origin": f"https://{node.address}"}, 200),
            ({"content-type": "application/json; charset=utf-8"}, 200),
        ):
            response = await browser.post("/api/query", {"sql": "SELECT 1"}, **headers)
            assert response.status == status, headers
            if status == 403:
                assert response.kind == "csrf"
        for entry in ROUTES:
            if entry.method != "GET":
                path = path_of(entry.path)
                response = await browser.ask(entry.method, path, None, {"x-raftsql-console": "0"})
                assert (response.status, response.kind) == (403, "csrf")


async def test_rejects_cross_site_fetches(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        stranger = Browser(node.address)
        for site in ("cross-site", "same-site"):
            headers = {"sec-fetch-site": site}
            assert (await stranger.ask("GET", "/", None, headers)).status == 200, "links must work"
            for entry in ROUTES:
                if "/api/" in entry.path:
                    path, body = path_of(entry.path), BODIES.get(entry.path)
                    response = await stranger.ask(entry.method, path, body, headers)
                    assert (response.status, response.kind) == (403, "csrf"), entry.path
        assert not node.console.logins, "a cross-site request created a login"


async def test_rejects_dns_rebinding_while_authentication_is_disabled(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        evil = {"host": "evil.example:80", "origin": "http://evil.example:80"}
        response = await browser.ask("POST", "/api/query", {"sql": "SELECT 1"}, evil)
        assert (response.status, response.kind) == (403, "host")
        assert (await browser.ask("GET", "/api/me", None, {"host": "evil.example"})).status == 403
        for name in ("localhost:1", "127.0.0.1", "[::1]:4080", "10.1.2.3:80"):
            assert (await browser.ask("GET", "/api/me", None, {"host": name})).status == 200
        await node.add("root", role="admin")
        proxied = await browser.ask("GET", "/api/me", None, {"host": "console.example"})
        assert (proxied.status, proxied.kind) == (401, "expired")


@pytest.mark.parametrize(
    "body",
    [b"", b"{", b"[]", b'{"sql": 1}', b'{"sql": "x", "timeout": 0}', b"\xff\xfe", b"[" * 100_000,
     b'{"sql": "SELECT 1", "timeout": 1e400}', b'{"sql": "SELECT 1", "id": ' + b'"x"' * 2 + b"}",
     b'{"sql":"SELECT 1","id":"' + b"x" * 200 + b'"}'],
)  # fmt: skip
async def test_rejects_malformed_body(tmp_path: Path, body: bytes) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        response = await browser.post("/api/query", body)
        assert (response.status, response.kind) == (400, "bad_request")


async def test_rejects_oversized_body(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        browser = await node.browser("root")
        long = {"user": "x" * 20_000, "password": ""}
        assert (await browser.post("/api/login", long)).kind == "too_large"
        text = {"sql": "SELECT '" + "x" * MAX_REQUEST_BYTES + "'"}
        response = await browser.post("/api/query", text)
        assert (response.status, response.kind) == (413, "too_large")
        # An unauthenticated request is rejected before its body is read.
        assert (await Browser(node.address).post("/api/query", text)).kind == "login"


async def test_times_out_waiting_for_body(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app, "BODY_SECONDS", 0.05)
    async with with_users(tmp_path) as node:
        host, _, port = node.address.rpartition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        head = (
            "POST /console/api/login HTTP/1.1",
            f"Host: {node.address}",
            "X-Raftsql-Console: 1",
            "Content-Type: application/json",
            "Content-Length: 5",
            "Connection: close",
        )
        writer.write("\r\n".join([*head, "", ""]).encode())
        response = await asyncio.wait_for(reader.read(), 30)
        assert b" 408 " in response.partition(b"\r\n")[0]
        writer.close()


async def test_every_response_has_security_headers(tmp_path: Path) -> None:
    async with with_users(tmp_path) as node:
        stranger = Browser(node.address)
        for path in ("/", "/static/none.js", "/api/me", "/api/nothing", "/api/schema"):
            headers = (await stranger.get(path)).headers
            policy = headers["content-security-policy"]
            assert "default-src 'none'" in policy
            assert "script-src 'self'" in policy
            assert "unsafe" not in policy
            assert "frame-ancestors 'none'" in policy
            assert headers["x-frame-options"] == "DENY"
            assert headers["x-content-type-options"] == "nosniff"
            assert headers["referrer-policy"] == "no-referrer"
            assert "server" not in headers
            if path.startswith("/api"):
                assert headers["cache-control"] == "no-store"


async def test_internal_error_reveals_no_details(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()

        def broken() -> Any:
            raise RuntimeError(f"secret of {tmp_path}")
            yield  # Make this function a generator.

        monkeypatch.setattr(node.console.monitor, "events", (broken() for _ in "x"))
        response = await browser.get("/api/timeline")
        assert (response.status, response.kind) == (500, "failed")
        assert "secret" not in response.body.decode()
        assert "default-src" in response.headers["content-security-policy"]


async def test_disconnects_client_that_never_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_connections, "SEND_TIMEOUT_SECONDS", 0.2)
    async with served(tmp_path) as node:
        browser = await node.browser()
        many = "WITH RECURSIVE c(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM c)"
        response = await browser.open(
            "POST", "/api/query", {"sql": f"{many} SELECT printf('%.4000c', 'x') FROM c"}
        )
        response.writer.transport.pause_reading()  # type: ignore[attr-defined]
        assert node.queries == 1
        await until(lambda: not node.queries)
