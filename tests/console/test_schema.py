"""What is in the database, as the page shows it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from time import monotonic
from typing import Any
from urllib.parse import quote

import pytest

from tests.console.browsing import Browser, served, until


def path_of(table: str) -> str:
    """What the page asks for of one table, as it writes it."""
    return f"/api/table?name={quote(table, safe='')}"


async def test_the_schema_with_hostile_names(tmp_path: Path) -> None:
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
        found = tables[hostile]
        assert found["columns"][1] == {
            "name": hostile, "type": "TEXT", "notnull": True, "default": "'x'", "pk": 0,
        }  # fmt: skip
        assert [(i["name"], i["unique"]) for i in found["indexes"]] == [("i", True)]
        assert [t["name"] for t in found["triggers"]] == ["tr"]
        one = (await browser.get(path_of(hostile))).json
        assert one == {"rows": 1, "columns": ["a", hostile], "first": [[1, "<b>"]]}
        assert (await browser.get(path_of("nothing"))).kind == "not_found"
        assert (await browser.get(path_of("sqlite_raftsql_position"))).json["first"] == []


@pytest.mark.parametrize("name", ["..", ".", "", "two\nlines", "a/b", "a%2Fb", "a+b c&name=d#e"])
async def test_a_table_is_found_whatever_its_name_would_mean_in_an_address(
    name: str, tmp_path: Path
) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.rows(f'CREATE TABLE "{name}" AS SELECT 7 AS seven')
        found = (await browser.get(path_of(name))).json
        assert (found["columns"], found["first"]) == (["seven"], [[7]])


async def test_a_view_whose_table_was_dropped_hides_none_of_the_others(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(
            "CREATE TABLE gone(a); CREATE VIEW broken AS SELECT a FROM gone; DROP TABLE gone;"
            "CREATE TABLE t(b); CREATE VIEW whole AS SELECT b AS c FROM t"
        )
        reply = await browser.get("/api/schema")
        assert reply.status == 200, reply.body
        found = {t["name"]: [c["name"] for c in t["columns"]] for t in reply.json["tables"]}
        assert found == {"broken": [], "t": ["b"], "whole": ["c"]}


@pytest.mark.long
async def test_a_table_that_is_long_to_count_is_not_counted(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(
            "CREATE VIEW endless AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
            " SELECT i FROM n"
        )
        found = (await browser.get(path_of("endless"))).json
        assert found["rows"] is None
        assert found["first"][0] == [1]


@pytest.mark.long
async def test_a_schema_of_many_tables_has_all_their_columns(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query(";".join(f"CREATE TABLE t{n:03}(a, b)" for n in range(100)))
        found = (await browser.get("/api/schema")).json
        assert [len(t["columns"]) for t in found["tables"]] == [2] * 100


async def live(browser: Browser, table: str) -> AsyncIterator[Any]:
    """What a page is told of the table that is live there."""
    stream = await browser.open("GET", f"/api/events?table={quote(table, safe='')}")
    async for name, told in stream.events():
        if name == "table":
            yield told


@pytest.mark.long
async def test_a_live_table_is_told_after_changes_and_at_most_once_a_second(tmp_path: Path) -> None:
    async with served(tmp_path) as node, asyncio.timeout(60):
        browser = await node.browser()
        await browser.query('CREATE TABLE "a&b"(x)')
        told = live(browser, "a&b")
        assert await anext(told) == {"rows": 0, "columns": ["x"], "first": []}
        began, times = monotonic(), 1
        for number in range(100):
            await browser.query(f'INSERT INTO "a&b" VALUES ({number})')
        while (await anext(told))["rows"] < 100:
            times += 1
        assert times <= monotonic() - began + 1
        await browser.query('UPDATE "a&b" SET x = -1 WHERE x = 0')
        assert (await anext(told))["first"][0] == [-1]
        await browser.query('DROP TABLE "a&b"')
        assert (await anext(told))["error"]["message"].startswith("no such table")


async def test_a_page_that_leaves_ends_its_live_table(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(x)")
        stream = await browser.open("GET", "/api/events?table=t")
        assert node.host.replica_loop is not None
        watches = node.host.replica_loop.watches
        await until(lambda: bool(watches.waiting))
        stream.leave()
        await until(lambda: all(poll.cancelled for poll in watches.waiting))


async def test_a_table_that_a_user_may_not_read_is_not_live(tmp_path: Path) -> None:
    async with served(tmp_path) as node, asyncio.timeout(60):
        await (await node.browser()).query("CREATE TABLE t(x)")
        await node.add("root", role="admin")
        await node.add("eva")
        assert "rows" in await anext(live(await node.browser("root"), "t"))
        assert "error" in await anext(live(await node.browser("eva"), "t"))
