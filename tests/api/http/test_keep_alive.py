"""Tests for sending several requests on one HTTP connection."""

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftsql.server import web
from raftsql.session.loopback import LoopbackStream
from tests.api.http.client import execute
from tests.api.http.test_limits import basic, request_of, sql_of
from tests.support.console import PASSWORD, Served, served
from tests.support.waiting import until

COUNT = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT {}) SELECT count(*) FROM n"
)


class KeepAliveConnection:
    """A persistent HTTP connection."""

    def __init__(self, node: Served, *, headers: str = "") -> None:
        self._node, self._headers = node, headers

    async def __aenter__(self) -> KeepAliveConnection:
        address = self._node.address.split(":")
        self.reader, self.writer = await asyncio.open_connection(*address)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.transport.abort()

    def send(self, path: str, body: Any) -> None:
        text = json.dumps(body)
        head = f"POST {path} HTTP/1.1\r\nhost: {self._node.address}\r\n{self._headers}"
        self.writer.write(f"{head}content-length: {len(text)}\r\n\r\n{text}".encode())

    async def response(self) -> tuple[list[str], bytes]:
        """Read the next response, and return its header lines (except Date) and its body."""
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        length = next(line for line in head if line.startswith("content-length: "))
        content = await self.reader.readexactly(int(length.split()[1]))
        return [line for line in head if not line.startswith("date: ")], content

    async def request(self, path: str, body: Any) -> tuple[list[str], bytes]:
        self.send(path, body)
        return await self.response()

    async def is_closed(self) -> bool:
        """Wait until the node sends more or closes the connection, and return whether it closed."""
        try:
            return not await self.reader.read(1)
        except ConnectionError:
            return True


def pipeline(*requests: Any) -> Any:
    return {"requests": requests}


ROW = "SELECT 1 AS a, 2.5, 'é', NULL, x'00ff'"


async def test_responds_to_pipelined_requests_in_order(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        for _ in range(3):
            await connection.request("/query", {"sql": "SELECT 0"})
        connection.send("/query", {"sql": "SELECT 1"})
        await asyncio.sleep(0)  # The node may have read this request without responding yet.
        for number in range(2, 9):
            connection.send("/query", {"sql": f"SELECT {number}"})
        for number in range(1, 9):
            assert json.loads((await connection.response())[1])["rows"] == [[number]]


@pytest.mark.parametrize("scheme", ["basic", "bearer"])
async def test_open_connection_is_rejected_after_password_change(
    tmp_path: Path, scheme: str
) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        authorization = basic("root") if scheme == "basic" else f"Bearer root:{PASSWORD}"
        async with KeepAliveConnection(
            node, headers=f"authorization: {authorization}\r\n"
        ) as connection:
            for _ in range(3):
                assert "200" in (await connection.request("/query", {"sql": "SELECT 1"}))[0][0]
            await node.change("root", password="another word")
            head, content = await connection.request("/query", {"sql": "SELECT 1"})
            assert ("401" in head[0], b"UNAUTHORIZED" in content) == (True, True)
            assert await connection.is_closed()


async def test_body_of_rejected_request_does_not_run_as_a_request(tmp_path: Path) -> None:
    """If the body ran as a second request, a proxy would deliver that request's response to another
    client.
    """
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        for _ in range(3):
            await connection.request("/query", {"sql": "SELECT 1"})
        body = json.dumps({"sql": "SELECT 2"})
        smuggled = (
            f"POST /query HTTP/1.1\r\nhost: {node.address}\r\n"
            f"content-length: {len(body)}\r\n\r\n{body}"
        )
        connection.writer.write(
            f"POST /query HTTP/1.1\r\nhost: {node.address}\r\norigin: http://elsewhere\r\n"
            f"content-length: {len(smuggled)}\r\n\r\n".encode()
        )
        assert "403" in (await connection.response())[0][0]
        connection.writer.write(smuggled.encode())
        assert await connection.is_closed()


async def test_body_of_upgrade_request_does_not_run_as_a_request(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        smuggled = request_of(node, "/query", {"sql": "CREATE TABLE smuggled(a)"})
        connection.writer.write(
            f"POST /query HTTP/1.1\r\nhost: {node.address}\r\nconnection: upgrade\r\n"
            f"upgrade: h2c\r\ncontent-length: {len(smuggled)}\r\n\r\n".encode()
        )
        async with KeepAliveConnection(node) as other:
            await other.request("/query", {"sql": "SELECT 1"})  # The node has now read the headers.
        connection.writer.write(smuggled)
        assert "400" in (await connection.response())[0][0]
        _, content = await connection.request("/query", {"sql": "SELECT 3"})
        assert json.loads(content).get("rows") == [[3]]


async def test_client_is_authenticated_before_it_sends_the_body(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        await node.add("root", role="admin")
        connection.writer.write(b"POST /query HTTP/1.1\r\nhost: x\r\ncontent-length: 1000\r\n\r\n")
        assert "401" in (await connection.response())[0][0]


async def test_anonymous_connection_is_rejected_once_users_exist(
    tmp_path: Path,
) -> None:
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        for _ in range(3):
            assert "200" in (await connection.request("/query", {"sql": "SELECT 1"}))[0][0]
        await node.add("root", role="admin")
        assert "401" in (await connection.request("/query", {"sql": "SELECT 1"}))[0][0]
        assert await connection.is_closed()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        ("/query", {"sql": COUNT.format(1 << 40)}, "BUSY"),
        ("/query", {"sql": f"INSERT INTO t {COUNT.format(1 << 40)}"}, "OUTCOME_UNKNOWN"),
        ("/v3/pipeline", pipeline(execute(COUNT.format(1 << 40))), "BUSY"),
        ("/v3/pipeline", pipeline({"type": "sequence", "sql": ROW}), "BUSY"),
        ("/v3/pipeline", pipeline({"type": "sequence", "sql": "DELETE FROM t"}), "OUTCOME_UNKNOWN"),
    ],
)
async def test_shutdown_error_distinguishes_reads_from_possible_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, body: Any, code: str
) -> None:
    monkeypatch.setattr(web, "STOP_SECONDS", 0.1)
    async with AsyncExitStack() as after, served(tmp_path, "--http-sql") as node:
        connection = await after.enter_async_context(KeepAliveConnection(node))
        await connection.request("/query", {"sql": "CREATE TABLE t(a)"})
        after.enter_context(patch.object(LoopbackStream, "flush"))  # Nothing reaches the node.
        connection.send(path, body)
        await until(lambda: bool(sql_of(node).running))
        response = asyncio.create_task(connection.response())
    _, content = await response
    assert json.loads(content)["code"] == code


async def test_transaction_that_begins_while_the_api_closes_is_rolled_back(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, KeepAliveConnection(node) as connection:
        await sql_of(node).close()
        _, content = await connection.request("/v3/pipeline", pipeline(execute("BEGIN IMMEDIATE")))
        await until(lambda: all(stream.is_idle for stream in node.host.clients.streams))
        commit = pipeline(execute("COMMIT")) | {"baton": json.loads(content)["baton"]}
        assert "404" in (await connection.request("/v3/pipeline", commit))[0][0]
