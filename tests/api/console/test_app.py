"""Validation, query plans, exports, routing and shutdown of the console."""

import asyncio
import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftsql.limits import quota
from raftsql.server.web import HttpServer
from raftsql.session.sql.limits import PAGE_BYTES
from raftsql.sql import classify
from raftsql_common import tokens as sql_tokens
from raftsql_common.tokens import Token, iter_tokens
from tests.support.console import Browser, served
from tests.support.ports import free_port
from tests.support.server import create_server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_validation_reports_relevant_spans(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        sql = "SELECT 1; INSERT INTO t VALUES (random()); CREATE TABLE a(b); ATTACH 'x' AS y; BEGIN"
        statements = (await browser.post("/api/check", {"sql": sql})).json["statements"]
        assert [(statement["kind"], statement["status"]) for statement in statements] == [
            ("read", "deterministic"), ("write", "pinned"), ("ddl", "deterministic"),
            ("rejected", "rejected"), ("transaction", "deterministic"),
        ]  # fmt: skip
        (span,) = statements[1]["spans"]
        assert sql[span["start"] : span["end"]] == span["text"] == "random"
        (span,) = statements[3]["spans"]
        assert sql[span["start"] : span["end"]] == "ATTACH"
        assert span["reason"]
        assert span["hint"]


async def test_plan_needs_no_parameter_values(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        for sql in (
            "SELECT * FROM t WHERE a = ?1 OR b = ?3 ORDER BY b",
            "DELETE FROM t WHERE a = :name",
            "SELECT * FROM t, t AS u WHERE t.a = ? AND u.a = ?",
        ):
            nodes = (await browser.post("/api/plan", {"sql": sql})).json["nodes"]
            assert nodes
            assert {"id", "parent", "detail"} == set(nodes[0])
        wrong = (await browser.post("/api/plan", {"sql": " SELECT * FRM t"})).json["error"]
        assert (wrong["start"], wrong["end"]) == (10, 13)
        two = await browser.post("/api/plan", {"sql": "SELECT 1; SELECT 2"})
        assert two.kind == "bad_request"
        rejected = (await browser.post("/api/plan", {"sql": "PRAGMA foo"})).json["error"]
        assert rejected["message"].startswith("PRAGMA foo is not allowed (line 1, column 8)")
        assert (rejected["start"], rejected["end"]) == (7, 10)


@pytest.mark.parametrize("path", ["/api/plan", "/api/check", "/api/query", "/api/export"])
async def test_parses_long_sql_off_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """Parsing can take seconds.

    A leader that blocked its event loop for that long would lose leadership.
    """
    on_main_thread = set()

    def tokens(text: str) -> Iterator[Token]:
        for number, token in enumerate(iter_tokens(text)):
            if number == 10:  # Ignore the driver, which reads only the first token.
                on_main_thread.add(threading.current_thread() is threading.main_thread())
            yield token

    async with served(tmp_path) as node:
        browser = await node.browser()
        for module in (sql_tokens, classify):
            monkeypatch.setattr(module, "iter_tokens", tokens)
        sql = f"SELECT 1 IN (0{', 1' * 10_000})"
        await browser.post(path, {"sql": sql, "format": "csv"})
        assert on_main_thread == {False}


async def test_export_is_not_truncated(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        sql = (
            "SELECT 1 AS a, NULL AS a, 'x,\"y' AS t, x'00ff' AS b,"
            " replace(hex(zeroblob(2500000)), '0', 'é') AS l"
        )
        csv = await browser.post("/api/export", {"sql": sql, "format": "csv"})
        assert csv.headers["content-disposition"] == 'attachment; filename="result.csv"'
        text = csv.body.decode()
        assert text.startswith('a,a,t,b,l\n1,,"x,""y",00ff,')
        assert text.count("é") == 5_000_000
        response = await browser.post("/api/export", {"sql": sql, "format": "json"})
        ((row),) = json.loads(response.body)
        assert row["l"] == "é" * 5_000_000
        assert (row["a"], row["a_2"], row["t"], row["b"]) == (1, None, 'x,"y', "00ff")
        empty = await browser.post("/api/export", {"sql": "SELECT 1 WHERE 0", "format": "json"})
        assert empty.json == []
        for sql, kind in (
            ("CREATE TABLE t(a)", "bad_request"),
            ("SELECT x", "sql"),
            ("", "bad_request"),
        ):
            response = await browser.post("/api/export", {"sql": sql, "format": "csv"})
            assert (response.status, response.kind) == (400, kind)
        assert node.queries == 0


async def test_rejected_export_does_not_run_statement(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        name = (await browser.post("/api/transactions")).json["transaction"]
        for sql, more in (("INSERT INTO t VALUES (1)", {}), ("COMMIT", {"transaction": name})):
            response = await browser.post("/api/export", {"sql": sql, "format": "csv", **more})
            assert (response.status, response.kind) == (400, "bad_request")
        assert await browser.rows("SELECT * FROM t") == []
        assert (await browser.post(f"/api/transactions/{name}/commit")).status == 200
        returning = {"sql": "INSERT INTO t VALUES (1), (2) RETURNING a", "format": "csv"}
        assert (await browser.post("/api/export", returning)).body == b"a\n1\n2\n"


async def test_export_over_quota_returns_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error must be sent before the download starts, because an aborted download can't show
    an error message."""
    monkeypatch.setattr(quota, "NODE_BYTES", PAGE_BYTES)
    monkeypatch.setattr("raftsql.net.http_connections.HTTP_BYTES", 0)
    async with served(tmp_path) as node:
        browser = await node.browser()
        sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
        response = await browser.post("/api/export", {"sql": sql, "format": "csv"})
        assert (response.status, response.kind) == (429, "busy")
        (stream,) = node.host.clients.streams
        await until(lambda: not stream.cursors and not node.queries)


@pytest.mark.parametrize(
    "path", ["/api/nothing", "/nothing", "/static/../app.py", "/static/app.py", "/static/.x.js"]
)
async def test_not_found_is_json_with_security_headers(tmp_path: Path, path: str) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        response = await browser.get(path)
        assert (response.status, response.kind) == (404, "not_found")
        assert "default-src 'none'" in response.headers["content-security-policy"]
        wrong = await browser.ask("PUT", "/api/me")
        assert wrong.status == 405
        assert wrong.headers["x-frame-options"] == "DENY"


async def test_console_is_disabled_by_default(tmp_path: Path) -> None:
    host = create_server(tmp_path)
    address = f"127.0.0.1:{free_port()}"
    web = HttpServer(host, address)
    web.start()
    try:
        assert web.console is None
        browser = Browser(address)
        for path in ("", "/", "/api/me"):
            assert (await browser.get(path)).status == 404
    finally:
        await web.close()
        await host.close()


async def test_canceled_export_aborts_response(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
        body = {"sql": sql, "format": "csv", "id": "mine"}
        stream = await browser.open("POST", "/api/export", body)

        async def read() -> None:
            async for chunk in stream.chunks():
                if len(chunk) > 1000:
                    await browser.ask("DELETE", "/api/query/mine")

        with pytest.raises((asyncio.IncompleteReadError, ValueError)):
            await read()
        await until(lambda: not node.queries)


async def test_redirects_to_trailing_slash(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        response = await Browser(node.address).get("")
        assert response.status == 307
        assert response.headers["location"].endswith("/console/")


async def test_charges_request_body_to_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 20_000)
    monkeypatch.setattr("raftsql.net.http_connections.HTTP_BYTES", 0)
    async with served(tmp_path) as node:
        browser = await node.browser()
        response = await browser.post("/api/check", {"sql": f"SELECT '{'x' * 20_000}'"})
        assert (response.status, response.kind) == (429, "busy")
        assert (await browser.post("/api/check", {"sql": "SELECT 1"})).status == 200
        await until(lambda: not node.charged)
