"""Running, canceling and validating SQL through the console, including transactions."""

import asyncio
from pathlib import Path

import pytest

from raftsql.api.console.sql import (
    MAX_VALIDATED_STATEMENTS,
    TIMEOUT_SECONDS,
    locate_error,
    validate_script,
)
from raftsql.limits import quota
from raftsql.sql.classify import DeterminismMode
from raftsql_common.tokens import ScriptStatement
from raftsql_driver.errors import OperationalError
from tests.support.console import abort_connections, served
from tests.support.waiting import until


async def test_streams_rows_and_summary_of_each_statement(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        lines = await browser.query(
            "CREATE TABLE t(a INTEGER PRIMARY KEY, b); -- a table\n"
            "INSERT INTO t(b) VALUES (1), (NULL), (x'00ff'), (1e999), (9007199254740993), ('é');"
            "SELECT * FROM t"
        )
        assert [line["statement"] for line in lines if "statement" in line] == [0, 1, 2]
        ends = [line["end"] for line in lines if "end" in line]
        assert [(end["rows"], end["changes"]) for end in ends] == [(0, None), (0, 6), (6, None)]
        assert {"columns": ["a", "b"]} in lines
        assert [row for line in lines for row in line.get("rows", [])] == [
            [1, 1], [2, None], [3, {"blob": "AP8=", "length": 2}], [4, {"real": "inf"}],
            [5, {"int": "9007199254740993"}], [6, "é"],
        ]  # fmt: skip


async def test_error_position_is_relative_to_whole_script(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        text = "SELECT 'é';\nSELECT * FRM t; SELECT 3"
        lines = await browser.query(text)
        error = lines[-1]["error"]
        assert text[error["start"] : error["end"]] == "FRM"
        assert error["kind"] == "sql"
        assert not any("SELECT 3" in line.get("sql", "") for line in lines)
        named = (await browser.query("SELECT 1, x FROM y"))[-1]["error"]
        assert "SELECT 1, x FROM y"[named["start"] : named["end"]] == "y"
        rejected = (await browser.query("SELECT 1; ATTACH 'x' AS y"))[-1]["error"]
        assert (rejected["kind"], rejected["start"]) == ("rejected", 10)
        unplaced = (await browser.query("SELECT json('{')"))[-1]["error"]
        assert (unplaced["start"], unplaced["end"]) == (None, None)


def test_error_range_covers_token() -> None:
    def error_range(position: int, sql: str, start: int = 0) -> tuple[int | None, int | None]:
        error = OperationalError("syntax error")
        error.position = position
        http_error = locate_error(ScriptStatement(sql, start, start + len(sql)), error)
        return http_error.start, http_error.end

    assert error_range(9, "SELECT * FRM t", start=100) == (109, 112)
    assert error_range(-1, "x") == error_range(50, "x") == (None, None)
    assert error_range(1, "x") == (1, 1)
    assert error_range(0, "'open") == (0, 5)


async def test_accepts_every_parameter_type(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        values = [1, None, "x", {"int": "9223372036854775807"}, {"real": "-inf"}, {"blob": "AAE="}]
        (row,) = await browser.rows("SELECT ?, ?, ?, ?, ?, typeof(?)", parameters=values)
        assert row == [1, None, "x", {"int": "9223372036854775807"}, {"real": "-inf"}, "blob"]
        assert await browser.rows("SELECT :a + @b", parameters={"a": 1, "b": 2}) == [[3]]
        for wrong in ([[1]], [{"blob": "%"}], [{"int": "x"}], [{"other": 1}], {"a": {"text": 1}}):
            response = await browser.post("/api/query", {"sql": "SELECT ?", "parameters": wrong})
            assert (response.status, response.kind) == (400, "bad_request")
        response = await browser.post(
            "/api/query", {"sql": "SELECT ?; SELECT 1", "parameters": [1]}
        )
        assert response.kind == "bad_request"


async def test_empty_script_succeeds(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        for text in ("", "  ", "-- nothing", ";;"):
            (line,) = await browser.query(text)
            assert line["end"]["rows"] == 0


async def test_cancel_stops_query_on_node(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        endless = (
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
        )
        request = asyncio.create_task(browser.query(endless, id="mine"))
        streams = node.host.clients.streams
        await until(lambda: any(stream.requests for stream in streams))
        twice = await browser.post("/api/query", {"sql": "SELECT 1", "id": "mine"})
        assert (twice.status, twice.kind) == (409, "conflict")
        stranger = await node.browser()
        assert (await stranger.ask("DELETE", "/api/query/mine")).status == 404
        assert (await browser.ask("DELETE", "/api/query/mine")).status == 200
        lines = await request
        assert lines[-1]["error"]["kind"] == "cancelled"
        await until(lambda: not any(stream.requests for stream in streams))
        assert (await browser.ask("DELETE", "/api/query/mine")).status == 404
        assert await browser.rows("SELECT 1") == [[1]]


async def test_disconnect_cancels_query(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        sql = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
        response = await browser.open("POST", "/api/query", {"sql": sql})
        read = 0
        async for line in response.lines():
            read += len(line)
            if read > 1_000_000:
                break
        assert node.queries == 1
        response.abort()
        await until(lambda: not node.queries)
        (stream,) = node.host.clients.streams
        await until(lambda: not stream.cursors and not stream.requests)


async def test_disconnect_cancels_export_before_first_row(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        endless = (
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
        )
        body = {"sql": endless, "format": "csv", "timeout": 3600}
        request = asyncio.create_task(browser.open("POST", "/api/export", body))
        streams = node.host.clients.streams
        await until(lambda: any(stream.requests for stream in streams))
        request.cancel()
        abort_connections()
        await until(lambda: not node.queries)
        await until(lambda: not any(stream.requests for stream in streams))


def test_validation_spans_are_relative_to_whole_script() -> None:
    sql = "SELECT 'é'; INSERT INTO t VALUES (random(), datetime('now')); VACUUM INTO 'x'"
    statements = validate_script(sql, DeterminismMode.PINNED)
    assert [statement["status"] for statement in statements] == [
        "deterministic",
        "pinned",
        "rejected",
    ]
    for statement in statements:
        assert sql[statement["start"] : statement["end"]].startswith(("SELECT", "INSERT", "VACUUM"))
        for span in statement["spans"]:
            assert sql[span["start"] : span["end"]] == span["text"]
    assert [span["text"] for span in statements[1]["spans"]] == ["random", "datetime"]


def test_validation_does_not_call_a_query_replicated() -> None:
    (query,) = validate_script("SELECT random()", DeterminismMode.PINNED)
    assert (query["status"], query["spans"]) == ("deterministic", [])


def test_validation_honors_strict_mode() -> None:
    sql = "INSERT INTO t VALUES (random())"
    assert validate_script(sql, DeterminismMode.PINNED)[0]["status"] == "pinned"
    assert validate_script(sql, DeterminismMode.STRICT)[0]["status"] == "rejected"


def test_validates_malformed_and_incomplete_sql() -> None:
    for sql in ("", ";;;", "'open", "SELECT \0", "(" * 10_000, "/*", "\ufeff", "x" * 5000):
        assert isinstance(validate_script(sql, DeterminismMode.PINNED), list)
    assert (
        len(validate_script("SELECT 1;" * 1000, DeterminismMode.PINNED)) == MAX_VALIDATED_STATEMENTS
    )


async def test_transaction_is_visible_to_others_only_after_commit(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        name = (await browser.post("/api/transactions")).json["transaction"]
        (end,) = await browser.query("INSERT INTO t VALUES (1)", transaction=name)
        assert end["end"]["transaction"] == name
        assert await browser.rows("SELECT * FROM t", transaction=name) == [[1]]
        assert await browser.rows("SELECT * FROM t", consistency="stale") == []
        response = await browser.post(f"/api/transactions/{name}/commit")
        assert (response.status, response.json) == (200, {"transaction": None})
        assert await browser.rows("SELECT * FROM t") == [[1]]
        gone = await browser.post(f"/api/transactions/{name}/commit")
        assert (gone.status, gone.kind) == (404, "transaction_lost")
        other = (await browser.post("/api/transactions")).json["transaction"]
        await browser.query("DELETE FROM t", transaction=other)
        assert (await browser.post(f"/api/transactions/{other}/rollback")).status == 200
        assert await browser.rows("SELECT * FROM t") == [[1]]


async def test_transaction_can_be_controlled_with_sql(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        lines = await browser.query("BEGIN; INSERT INTO t VALUES (1)")
        name = lines[-1]["end"]["transaction"]
        assert name
        lines = await browser.query("INSERT INTO t VALUES (2); COMMIT", transaction=name)
        assert lines[-1]["end"]["transaction"] is None
        assert await browser.rows("SELECT * FROM t") == [[1], [2]]
        lines = await browser.query("BEGIN; INSERT INTO t VALUES (3); ROLLBACK; SELECT 1")
        assert lines[-1]["end"]["transaction"] is None
        assert await browser.rows("SELECT count(*) FROM t") == [[2]]
        assert node.queries == 0


async def test_commit_does_not_inherit_statement_timeout(tmp_path: Path) -> None:
    """If COMMIT inherited the statement's long timeout, losing the majority would block the login
    for an hour.
    """
    async with served(tmp_path) as node:
        browser = await node.browser()
        name = (await browser.post("/api/transactions")).json["transaction"]
        await browser.query("SELECT 1", transaction=name, timeout=3600)
        (login,) = node.console.logins._logins.values()
        connection = login.borrow(name)._connection
        await browser.post(f"/api/transactions/{name}/commit")
        assert connection.timeout == TIMEOUT_SECONDS


async def test_constraint_violation_leaves_transaction_open(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a UNIQUE)")
        name = (await browser.post("/api/transactions")).json["transaction"]
        await browser.query("INSERT INTO t VALUES (1)", transaction=name)
        (line,) = await browser.query("INSERT INTO t VALUES (1)", transaction=name)
        assert line["error"]["kind"] == "constraint"
        assert line["error"]["transaction"] == name
        await browser.post(f"/api/transactions/{name}/commit")
        assert await browser.rows("SELECT * FROM t") == [[1]]


async def test_transactions_count_toward_quota_and_are_private_to_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 4 * quota.CONNECTION_BYTES + 1_000)
    monkeypatch.setattr("raftsql.net.http_connections.HTTP_BYTES", 0)
    async with served(tmp_path) as node:
        browser = await node.browser()
        replies = [await browser.post("/api/transactions") for _ in range(5)]
        assert [response.status for response in replies] == [200] * 4 + [429]
        stranger = await node.browser()
        name = replies[0].json["transaction"]
        response = await stranger.post(f"/api/transactions/{name}/commit")
        assert (response.status, response.kind) == (404, "transaction_lost")
        assert (await browser.post(f"/api/transactions/{name}/commit")).status == 200
        await browser.post("/api/logout")
        await until(lambda: not node.charged)


async def test_plan_sees_schema_changes_in_open_transaction(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        name = (await browser.post("/api/transactions")).json["transaction"]
        await browser.query("CREATE TABLE fresh(a)", transaction=name)
        body = {"sql": "SELECT * FROM fresh"}
        (step,) = (await browser.post("/api/plan", body | {"transaction": name})).json["nodes"]
        assert step["detail"] == "SCAN fresh"
        assert "no such table" in (await browser.post("/api/plan", body)).json["error"]["message"]
        assert await browser.rows("SELECT * FROM fresh", transaction=name) == []
