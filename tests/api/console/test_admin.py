"""The console's admin actions, backups and archive history."""

import asyncio
import sqlite3
import threading
from collections.abc import AsyncGenerator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pyrage.x25519 import Identity

from raftsql.api.console import admin
from raftsql.backup.archive import Archive
from raftsql.backup.archive_format import ArchiveSegment, SegmentContent
from tests.support.archive import archive_flags
from tests.support.console import SECONDS, Browser, abort_connections, served
from tests.support.waiting import until


async def test_backup_downloads_database(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a); INSERT INTO t VALUES ('kept')")
        response = await browser.get("/api/backup")
        assert response.status == 200
        assert ".db" in response.headers["content-disposition"]
        file = tmp_path / "backup.db"
        file.write_bytes(response.body)
        connection = sqlite3.connect(file)
        assert connection.execute("SELECT a FROM t").fetchall() == [("kept",)]
        connection.close()
        cross = await browser.ask("GET", "/api/backup", None, {"sec-fetch-site": "cross-site"})
        assert (cross.status, cross.kind) == (403, "csrf")


async def test_backup_download_keeps_login_alive() -> None:
    login: Any = SimpleNamespace(touched=0.0)

    async def parts() -> AsyncGenerator[Any]:
        yield SimpleNamespace(data=b"and the rest")

    file = admin._file(SimpleNamespace(data=b"the beginning "), parts(), login)
    assert b"".join([chunk async for chunk in file]) == b"the beginning and the rest"
    assert login.touched > 0


async def test_actions_report_results_and_errors(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        assert "compacted" in (await browser.post("/api/actions/compact")).json["text"]
        verified = (await browser.post("/api/actions/verify")).json
        assert "all nodes are equal" in verified["text"]
        for name, body in (
            ("transfer", {"node_id": 9}),
            ("promote", {"node_id": 9}), ("remove", {"node_id": 9}), ("remove", {"node_id": 1}),
        ):  # fmt: skip
            response = await browser.post(f"/api/actions/{name}", body)
            assert (response.status, response.kind) == (409, "conflict"), (name, body)
        assert (await browser.post("/api/actions/remove", {"node_id": -1})).kind == "bad_request"
        large_id = await browser.post("/api/actions/unlock", {"id": 1 << 32})
        assert "already finished" in large_id.json["text"]
        events = (await browser.get("/api/timeline")).json["events"]
        assert any(event["kind"] == "snapshot" for event in events)
        assert any(
            event["kind"] == "election" and "is the leader" in event["text"] for event in events
        )


@pytest.mark.slow
async def test_only_admins_see_details_of_write_lock_holder(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        root, ann = await node.browser("root"), await node.browser("ann")
        await ann.query("CREATE TABLE t(a)")
        lines = await ann.query("BEGIN; INSERT INTO t VALUES (1)")
        name = lines[-1]["end"]["transaction"]
        holder = await _lock_holder(root)
        assert (holder["user"], holder["statement"]) == ("ann", "INSERT INTO t VALUES (1)")
        assert holder["client"].startswith("raftsql-console at ")
        assert (await _lock_holder(ann)).keys() == holder.keys() - {"user", "client", "statement"}
        body = {"id": holder["transaction"]}
        rejected = await ann.post("/api/actions/unlock", body)
        assert rejected.status == 403
        for path in ("/api/statements", "/api/activity"):
            assert (await ann.get(path)).status == 403
            assert "INSERT INTO t VALUES (...)" in str((await root.get(path)).json)
        assert "rolled back" in (await root.post("/api/actions/unlock", body)).json["text"]
        assert "already finished" in (await root.post("/api/actions/unlock", body)).json["text"]
        (end,) = await ann.query("INSERT INTO t VALUES (2)", transaction=name)
        assert "administrator" in end["error"]["message"]


@pytest.mark.slow
async def test_statements_leave_out_schema_queries(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        root = await node.browser("root")
        await root.query("CREATE TABLE t(a)")
        assert (await root.get("/api/schema")).status == 200
        listed = str((await root.get("/api/statements")).json)
        assert "CREATE TABLE" in listed
        assert "SELECT" not in listed


async def _lock_holder(browser: Browser) -> Any:
    """Return the write lock holder as reported on the browser's event stream."""
    stream = await browser.open("GET", "/api/events")
    async with asyncio.timeout(SECONDS):
        async for name, data in stream.events():
            if name == "cluster" and data["write_lock_holder"]:
                stream.abort()
                break
        return data["write_lock_holder"]


async def _written(browser: Browser, table: str, lines: int) -> Any:
    """Wait until the archive history lists exactly `lines` writes to `table`, and return the
    response.
    """
    async with asyncio.timeout(SECONDS):
        while True:
            response = await browser.get(f"/api/archive?table={table}")
            if response.status == 200 and len(response.json["writes"]) == lines:
                return response.json
            await asyncio.sleep(0.05)


@pytest.mark.slow
async def test_archive_lists_writes_with_user_and_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = archive_flags(tmp_path)
    async with served(tmp_path / "node", *flags) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        root, ann = await node.browser("root"), await node.browser("ann")
        assert (await root.get("/api/me")).json["archive"]
        await ann.query("CREATE TABLE t(a); CREATE TABLE other(a)")
        await _written(root, "", 2)
        for sql in ("INSERT INTO t VALUES ('?')", "INSERT INTO t VALUES ('?')", "DELETE\nFROM t"):
            await ann.query(sql)
        data = await _written(root, "T", 3)
        deleted, inserted, _ = data["writes"]
        assert (deleted["user"], deleted["executions"], deleted["text"]) == (
            "ann",
            1,
            "DELETE FROM t",
        )
        assert (inserted["executions"], inserted["text"]) == (2, "INSERT INTO t VALUES ('?')")
        assert inserted["entry"] < deleted["entry"]
        assert data["range"].startswith("restorable from ")
        assert data["since"] is None
        monkeypatch.setattr(admin, "HISTORY_SECONDS", 0.0)
        partly = (await root.get("/api/archive?table=other")).json
        assert partly["writes"] == []
        assert partly["since"].endswith(" UTC")


@pytest.mark.slow
async def test_slow_archive_blocks_no_requests_and_stops_on_disconnect(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = archive_flags(tmp_path)
    async with served(tmp_path / "node", *flags) as node:
        browser = await node.browser()
        await browser.query("CREATE TABLE t(a)")
        await _written(browser, "t", 1)
        reads = []
        release = threading.Event()
        read = Archive.read

        def slow(archive: Archive, segment: ArchiveSegment) -> SegmentContent:
            reads.append(segment)
            release.wait(SECONDS)
            return read(archive, segment)

        monkeypatch.setattr(Archive, "read", slow)
        request = asyncio.create_task(browser.open("GET", "/api/archive"))
        await until(lambda: bool(reads))
        assert await browser.rows("SELECT count(*) FROM t") == [[0]]
        assert node.console.admin.running == 1
        request.cancel()
        abort_connections()
        await until(lambda: node.console.admin.running == 0)
        release.set()


@pytest.mark.slow
async def test_encrypted_archive_refers_to_command_line(tmp_path: Path) -> None:
    flags = *archive_flags(tmp_path), "--archive-recipients", str(Identity.generate().to_public())
    async with served(tmp_path / "node", *flags) as node:
        browser = await node.browser()
        await until(lambda: any(tmp_path.glob("archive/*.base.age")))
        await browser.query("CREATE TABLE t(a)")
        await until(lambda: any(tmp_path.glob("archive/**/*.log.age")))
        response = await browser.get("/api/archive")
        assert (response.status, response.kind) == (409, "conflict")
        assert "--identity" in response.json["error"]["message"]


async def test_archive_endpoint_reports_missing_archive(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = await node.browser()
        assert not (await browser.get("/api/me")).json["archive"]
        response = await browser.get("/api/archive")
        assert (response.status, response.kind) == (409, "conflict")
        assert "archive_to" in response.json["error"]["message"]
