"""The schema endpoint, table previews and live tables."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.console import Browser, served
from tests.support.server import loop_of
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def path_of(table: str) -> str:
    """Return the URL path that the page uses to preview a table."""
    return f"/api/table?name={quote(table, safe='')}"


async def test_schema_with_hostile_names(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        hostile = """</script><img src=x onerror=alert(1)>"'; DROP TABLE t; -- /?#%2e"""
        quoted = '"' + hostile.replace('"', '""') + '"'
        await browser.query(
            f"CREATE TABLE {quoted}(a INTEGER PRIMARY KEY, {quoted} TEXT NOT NULL DEFAULT 'x');"
            f"CREATE UNIQUE INDEX i ON {quoted}(a, {quoted}); CREATE VIEW v AS SELECT 1 AS one;"
            f"CREATE TRIGGER tr AFTER INSERT ON {quoted} BEGIN SELECT 1; END;"
            f"CREATE VIRTUAL TABLE words USING fts5(a); INSERT INTO {quoted} VALUES (1, '<b>')"
        )
        tables = {t["name"]: t for t in (await browser.get("/api/schema")).json["tables"]}
        assert set(tables) == {hostile, "v", "words"}
        assert [tables[name]["kind"] for name in (hostile, "v", "words")] == [
            "table", "view", "virtual",
        ]  # fmt: skip
        result = tables[hostile]
        assert result["columns"][1] == {
            "name": hostile, "type": "TEXT", "notnull": True, "default": "'x'", "pk": 0,
        }  # fmt: skip
        assert [(i["name"], i["unique"]) for i in result["indexes"]] == [("i", True)]
        assert [t["name"] for t in result["triggers"]] == ["tr"]
        preview = (await browser.get(path_of(hostile))).json
        assert preview == {"rows": 1, "columns": ["a", hostile], "first": [[1, "<b>"]]}
        assert (await browser.get(path_of("nothing"))).kind == "not_found"
        assert (await browser.get(path_of("sqlite_raftsql_position"))).json["first"] == []


@pytest.mark.parametrize("name", ["..", ".", "", "two\nlines", "a/b", "a%2Fb", "a+b c&name=d#e"])
async def test_previews_table_whose_name_is_special_in_urls(name: str, tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.rows(f'CREATE TABLE "{name}" AS SELECT 7 AS seven')
        result = (await browser.get(path_of(name))).json
        assert (result["columns"], result["first"]) == (["seven"], [[7]])


async def test_invalid_view_does_not_hide_other_columns(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(
            "CREATE TABLE gone(a); CREATE VIEW broken AS SELECT a FROM gone; DROP TABLE gone;"
            "CREATE TABLE t(b); CREATE VIEW whole AS SELECT b AS c FROM t"
        )
        response = await browser.get("/api/schema")
        assert response.status == 200, response.body
        result = {t["name"]: [c["name"] for c in t["columns"]] for t in response.json["tables"]}
        assert result == {"broken": [], "t": ["b"], "whole": ["c"]}


async def test_omits_row_count_after_timeout(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(
            "CREATE VIEW endless AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
            " SELECT i FROM n"
        )
        result = (await browser.get(path_of("endless"))).json
        assert result["rows"] is None
        assert result["first"][0] == [1]


async def test_lists_columns_of_many_tables(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(";".join(f"CREATE TABLE t{n:03}(a, b)" for n in range(100)))
        result = (await browser.get("/api/schema")).json
        assert [len(t["columns"]) for t in result["tables"]] == [2] * 100


async def live(browser: Browser, table: str) -> AsyncIterator[Any]:
    """Yield the updates that the event stream delivers for a live table."""
    stream = await browser.open("GET", f"/api/events?table={quote(table, safe='')}")
    async for name, update in stream.events():
        if name == "table":
            yield update


async def test_live_table_updates_at_most_once_per_second(tmp_path: Path) -> None:
    async with served(tmp_path) as node, asyncio.timeout(60):
        browser = await node.browser()
        await browser.query('CREATE TABLE "a&b"(x)')
        updates = live(browser, "a&b")
        assert await anext(updates) == {"rows": 0, "columns": ["x"], "first": []}
        started, count = monotonic(), 1
        for number in range(100):
            await browser.query(f'INSERT INTO "a&b" VALUES ({number})')
        while (await anext(updates))["rows"] < 100:
            count += 1
        assert count <= monotonic() - started + 1
        await browser.query('UPDATE "a&b" SET x = -1 WHERE x = 0')
        assert (await anext(updates))["first"][0] == [-1]
        await browser.query('DROP TABLE "a&b"')
        assert (await anext(updates))["error"]["message"].startswith("no such table")


async def test_disconnect_stops_live_table(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(x)")
        stream = await browser.open("GET", "/api/events?table=t")
        watches = loop_of(node.host).watches
        await until(lambda: bool(watches.waiting))
        stream.abort()
        await until(lambda: all(poll.cancelled for poll in watches.waiting))


async def test_live_table_requires_read_permission(tmp_path: Path) -> None:
    async with served(tmp_path) as node, asyncio.timeout(60):
        await (await node.browser()).query("CREATE TABLE t(x)")
        await node.add("root", role="admin")
        await node.add("eva")
        assert "rows" in await anext(live(await node.browser("root"), "t"))
        assert "error" in await anext(live(await node.browser("eva"), "t"))
