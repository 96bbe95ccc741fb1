"""What an administrator does from the page: the same calls as from the command line."""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from collections.abc import AsyncGenerator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftsql.console import admin
from raftsql.server.archive import Archive, Content, Piece
from tests.console.browsing import SECONDS, Browser, leave_all, served, until


async def test_a_backup_is_the_database(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a); INSERT INTO t VALUES ('kept')")
        reply = await browser.get("/api/backup")
        assert reply.status == 200
        assert ".db" in reply.headers["content-disposition"]
        file = tmp_path / "backup.db"
        file.write_bytes(reply.body)
        connection = sqlite3.connect(file)
        assert connection.execute("SELECT a FROM t").fetchall() == [("kept",)]
        connection.close()
        cross = await browser.ask("GET", "/api/backup", None, {"sec-fetch-site": "cross-site"})
        assert (cross.status, cross.kind) == (403, "csrf")


async def test_a_login_is_used_while_its_backup_is_loaded() -> None:
    session: Any = SimpleNamespace(touched=0.0)

    async def parts() -> AsyncGenerator[Any, None]:
        yield SimpleNamespace(data=b"and the rest")

    file = admin._file(SimpleNamespace(data=b"the beginning "), parts(), session)
    assert b"".join([piece async for piece in file]) == b"the beginning and the rest"
    assert session.touched > 0


async def test_actions_answer_as_the_command_line_does(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        assert "durable up to" in (await browser.post("/api/actions/snapshot")).json["text"]
        verified = (await browser.post("/api/actions/verify")).json
        assert "all nodes are equal" in verified["text"]
        for name, body in (
            ("transfer", {"node_id": 9}),
            ("promote", {"node_id": 9}), ("remove", {"node_id": 9}), ("remove", {"node_id": 1}),
        ):  # fmt: skip
            reply = await browser.post(f"/api/actions/{name}", body)
            assert (reply.status, reply.kind) == (409, "conflict"), (name, body)
        assert (await browser.post("/api/actions/remove", {"node_id": -1})).kind == "bad_request"
        after_weeks = await browser.post("/api/actions/unlock", {"transaction": 1 << 32})
        assert "already ended" in after_weeks.json["text"]
        happened = (await browser.get("/api/timeline")).json["happened"]
        assert any(one["kind"] == "snapshot" for one in happened)
        assert any(one["kind"] == "election" and "leads" in one["text"] for one in happened)


@pytest.mark.long
async def test_only_administrators_see_whose_transaction_has_the_writer(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        root, ann = await node.browser("root"), await node.browser("ann")
        await ann.query("CREATE TABLE t(a)")
        lines = await ann.query("BEGIN; INSERT INTO t VALUES (1)")
        name = lines[-1]["end"]["transaction"]
        seen = await _held(root)
        assert (seen["user"], seen["statement"]) == ("ann", "INSERT INTO t VALUES (1)")
        assert seen["client"].startswith("raftsql-console at ")
        assert (await _held(ann)).keys() == seen.keys() - {"user", "client", "statement"}
        this = {"transaction": seen["transaction"]}
        refused = await ann.post("/api/actions/unlock", this)
        assert refused.status == 403
        assert "rolled back" in (await root.post("/api/actions/unlock", this)).json["text"]
        assert "already ended" in (await root.post("/api/actions/unlock", this)).json["text"]
        (end,) = await ann.query("INSERT INTO t VALUES (2)", transaction=name)
        assert "an administrator has ended it" in end["error"]["message"]


async def _held(browser: Browser) -> Any:
    """The transaction that has the writer, as a page is told."""
    stream = await browser.open("GET", "/api/events")
    async with asyncio.timeout(SECONDS):
        async for name, told in stream.events():
            if name == "cluster" and told["writer_held_by"]:
                stream.leave()
                break
        return told["writer_held_by"]


async def _written(browser: Browser, table: str, lines: int) -> Any:
    """What a page is told of a table, once so many lines are in the archive."""
    async with asyncio.timeout(SECONDS):
        while True:
            reply = await browser.get(f"/api/archive?table={table}")
            if reply.status == 200 and len(reply.json["writes"]) == lines:
                return reply.json
            await asyncio.sleep(0.05)


@pytest.mark.long
async def test_the_archive_tells_who_wrote_what_and_since_when(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = "--archive-to", str(tmp_path / "archive"), "--archive-every-seconds", "1"
    async with served(tmp_path / "node", *flags) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        root, ann = await node.browser("root"), await node.browser("ann")
        assert (await root.get("/api/me")).json["archive"]
        await ann.query("CREATE TABLE t(a); CREATE TABLE other(a)")
        await _written(root, "", 2)
        for sql in ("INSERT INTO t VALUES ('?')", "INSERT INTO t VALUES ('?')", "DELETE\nFROM t"):
            await ann.query(sql)
        told = await _written(root, "T", 3)
        deleted, inserted, _ = told["writes"]
        assert (deleted["user"], deleted["times"], deleted["text"]) == ("ann", 1, "DELETE FROM t")
        assert (inserted["times"], inserted["text"]) == (2, "INSERT INTO t VALUES ('?')")
        assert inserted["entry"] < deleted["entry"]
        assert told["moments"].startswith("moments from entry ")
        assert told["since"] is None
        monkeypatch.setattr(admin, "HISTORY_SECONDS", 0.0)
        partly = (await root.get("/api/archive?table=other")).json
        assert partly["writes"] == []
        assert partly["since"].endswith(" UTC")


@pytest.mark.long
async def test_a_slow_archive_delays_no_other_request_and_is_left_with_its_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = "--archive-to", str(tmp_path / "archive"), "--archive-every-seconds", "1"
    async with served(tmp_path / "node", *flags) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        await _written(browser, "t", 1)
        reads, answer = [], threading.Event()
        read = Archive.read

        def slow(archive: Archive, piece: Piece) -> Content:
            reads.append(piece)
            answer.wait(SECONDS)
            return read(archive, piece)

        monkeypatch.setattr(Archive, "read", slow)
        asking = asyncio.create_task(browser.open("GET", "/api/archive"))
        await until(lambda: bool(reads))
        assert await browser.rows("SELECT count(*) FROM t") == [[0]]
        assert node.console.admin.running == 1
        asking.cancel()
        leave_all()
        await until(lambda: node.console.admin.running == 0)
        answer.set()


async def test_a_cluster_without_an_archive_says_so(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        assert not (await browser.get("/api/me")).json["archive"]
        reply = await browser.get("/api/archive")
        assert (reply.status, reply.kind) == (409, "conflict")
        assert "archive_to" in reply.json["error"]["message"]
