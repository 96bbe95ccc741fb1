"""Tests of the in-process client that the console, HTTP and the Database service use."""

import asyncio
from pathlib import Path

import grpc
import pytest
from msgspec import Raw

from raftsql.api.console.admin_calls import AdminCalls
from raftsql.auth.authenticator import AuthError, Caller, CallRejected
from raftsql.session.client_stream import ClientStream
from raftsql.session.loopback import NODE, LoopbackCluster
from raftsql_common.frames import Page
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.errors import AuthenticationFailed, Unavailable
from raftsql_proto import admin_pb2
from tests.support.console import served
from tests.support.server import create_server, loop_of
from tests.support.waiting import until


async def test_runs_statements_and_transactions(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        connection = cluster.connection()
        await connection.execute("CREATE TABLE t(a)")
        cursor = await connection.executemany("INSERT INTO t VALUES (?)", [(n,) for n in range(9)])
        assert cursor.rowcount == 9
        async with connection.transaction():
            await connection.execute("DELETE FROM t WHERE a > 4")
        assert await (await connection.execute("SELECT count(*) FROM t")).fetchall() == [(5,)]
        assert len(node.host.clients.streams) == 1
        await connection.close()
        await cluster.close()
        await until(lambda: not node.host.clients.streams)


async def test_long_waits_do_not_time_out_the_stream(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        holder, *others = (AsyncConnection(cluster.address, cluster) for _ in range(200))
        await holder.execute("CREATE TABLE t(a)")
        await holder.execute("BEGIN IMMEDIATE")
        proposals = loop_of(node.host).replica.writes
        waiting = [
            asyncio.create_task(other.execute("INSERT INTO t VALUES (1)")) for other in others
        ]
        await until(lambda: len(proposals.queued) == len(others))
        for _ in range(3):  # Simulate several seconds without a response.
            cluster.streams[NODE]._check_liveness()
        await holder.execute("COMMIT")
        await asyncio.gather(*waiting)
        for connection in (holder, *others):
            await connection.close()
        await cluster.close()


async def test_releases_cursor_of_abandoned_request(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        connection = cluster.connection()
        endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
        cursor = await connection.execute(endless)
        (stream,) = node.host.clients.streams
        (number,) = stream.cursors._cursors
        late = Page(1 << 40, None, Raw(b""), number, 0)  # No request with this number is open.
        cluster.streams[NODE].dispatch([late])
        await until(lambda: not stream.cursors)
        await cursor.close()
        await connection.close()
        await cluster.close()


async def test_rejects_anonymous_and_outdated_callers(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        user = node.host.authenticator.access().users["root"]
        stale = Caller("root", user.number, user.since - 1)
        for caller in (None, stale):
            cluster = LoopbackCluster(node.host.clients, caller, "test")
            connection = cluster.connection()
            with pytest.raises(AuthenticationFailed):
                await connection.execute("SELECT 1")
            await connection.close()
            await cluster.close()


async def test_password_change_rejects_open_stream(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        user = node.host.authenticator.access().users["root"]
        caller = Caller("root", user.number, user.since)
        cluster = LoopbackCluster(node.host.clients, caller, "test")
        connection = cluster.connection()
        assert await (await connection.execute("SELECT 1")).fetchall() == [(1,)]
        await node.change("root", password="another word")
        with pytest.raises(AuthenticationFailed):
            await connection.execute("SELECT 1")
        await connection.close()
        await cluster.close()


async def test_long_request_keeps_its_order(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        connection = cluster.connection()
        await connection.execute("CREATE TABLE t(a)")
        async with connection.pipeline():
            await connection.execute("INSERT INTO t VALUES (?)", ("x" * 100_000,))
            cursor = await connection.execute("SELECT length(a) FROM t")
        assert await cursor.fetchall() == [(100_000,)]
        await connection.close()
        await cluster.close()


@pytest.mark.slow
async def test_reports_internal_error_without_its_details(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(stream: ClientStream, batch: object) -> None:
        raise KeyError("secret")

    async with served(tmp_path) as node:
        cluster = LoopbackCluster(node.host.clients, None, "test")
        connection = cluster.connection()
        await connection.execute("SELECT 1")
        monkeypatch.setattr(ClientStream, "receive", fail)
        with pytest.raises(Unavailable, match="internal error in the node: KeyError"):
            await connection.execute("SELECT 1", timeout=1.0)
        assert "internal error" in caplog.text
        await connection.close()
        await cluster.close()


async def test_starting_node_is_unavailable(tmp_path: Path) -> None:
    host = create_server(tmp_path)
    cluster = LoopbackCluster(host.clients, None, "test")
    connection = cluster.connection()
    connection.timeout = 0.2
    with pytest.raises(Unavailable):
        await connection.execute("SELECT 1")
    await connection.close()
    await cluster.close()
    await host.close()


async def test_in_process_admin_calls_are_authorized(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        users = node.host.authenticator.access().users
        administration = AdminCalls(node.host.admin, node.host.authenticator)
        callers = {n: Caller(n, users[n].number, users[n].since) for n in ("root", "ann")}
        request = admin_pb2.CompactRequest()
        reply = await administration.call("Compact", request, callers["root"], "here")
        assert reply.durable_index > 0
        with pytest.raises(CallRejected) as caught:
            await administration.call("Compact", request, callers["ann"], "here")
        assert caught.value.status is grpc.StatusCode.PERMISSION_DENIED
        with pytest.raises(AuthError):
            await administration.call("Compact", request, None, "here")
        backup = admin_pb2.BackupRequest()
        with pytest.raises(CallRejected):
            await anext(administration.stream("Backup", backup, callers["ann"], "here"))
