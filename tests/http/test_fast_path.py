"""Requests that follow each other on a connection: the fast path answers as the normal one does."""

from __future__ import annotations

import asyncio
import json
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from raftsql.http import exchange
from raftsql.http import pipeline as pipelines
from raftsql.http.loopback import LoopbackStream
from raftsql.server import web
from tests.console.browsing import PASSWORD, Served, served, until
from tests.http.client import execute
from tests.http.test_limits import basic, sql_of

COUNT = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT {}) SELECT count(*) FROM n"
)


class Kept:
    """A connection that is used again."""

    def __init__(self, node: Served, *, headers: str = "") -> None:
        self._node, self._headers = node, headers

    async def __aenter__(self) -> Kept:
        address = self._node.address.split(":")
        self.reader, self.writer = await asyncio.open_connection(*address)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.transport.abort()

    def send(self, path: str, body: Any, length: int = 0) -> None:
        """Send a request; blanks make its body as long as another one."""
        text = json.dumps(body).ljust(length)
        head = f"POST {path} HTTP/1.1\r\nhost: {self._node.address}\r\n{self._headers}"
        self.writer.write(f"{head}content-length: {len(text)}\r\n\r\n{text}".encode())

    async def answer(self) -> tuple[list[str], bytes]:
        """The next answer, without its date."""
        head = (await self.reader.readuntil(b"\r\n\r\n")).decode().split("\r\n")
        length = next(line for line in head if line.startswith("content-length: "))
        content = await self.reader.readexactly(int(length.split()[1]))
        return [line for line in head if not line.startswith("date: ")], content

    async def ask(self, path: str, body: Any, length: int = 0) -> tuple[list[str], bytes]:
        self.send(path, body, length)
        return await self.answer()


def pipeline(*requests: Any) -> Any:
    return {"requests": requests}


ROW = "SELECT 1 AS a, 2.5, 'é', NULL, x'00ff'"
ALIKE: Any = [
    ("/query", {"sql": ROW}),
    ("/query", {"sql": "SELECT :a, @b", "params": {"a": {"blob": "AAE="}, "b": True}}),
    ("/query", {"sql": "SELECT ?", "params": [1 << 64]}),
    ("/query", {"sql": "SELECT foo"}),
    ("/query", {"sql": "SELECT 1; SELECT 2"}),
    ("/query", {"sql": ""}),
    ("/query", {"sql": "SELECT a FROM t", "level": "stale"}),
    ("/query", {"sql": "UPDATE t SET a = 1 RETURNING a"}),
    ("/query", {"sql": "INSERT INTO t VALUES (1)"}),
    ("/query", {"sql": COUNT.format(1000).replace("count(*)", "hex(zeroblob(100))")}),
    ("/query", {"sql": "SELECT hex(zeroblob(50000))"}),
    ("/query", {"sql": COUNT.format(20_000).replace("count(*)", "i")}),
    ("/query", [{"sql": "SELECT 1"}]),
    ("/query", {"sequel": ""}),
    ("/v3/pipeline", pipeline(execute(ROW))),
    ("/v3/pipeline", pipeline(execute(ROW), {"type": "close"})),
    ("/v3/pipeline", pipeline(execute("SELECT ?, ?", "a", 1))),
    ("/v3/pipeline", pipeline(execute(ROW, want_rows=False))),
    ("/v3/pipeline", pipeline(execute("SELECT foo"), {"type": "close"})),
    ("/v2/pipeline", pipeline(execute("UPDATE t SET a = 1"))),
    ("/v2/pipeline", pipeline(execute("INSERT INTO t VALUES (1)"))),
    ("/v2/pipeline", pipeline()),
]


@pytest.mark.long
async def test_a_request_has_the_same_answer_each_time(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        await kept.ask("/query", {"sql": "CREATE TABLE t(a UNIQUE)"})
        await kept.ask("/query", {"sql": "INSERT INTO t VALUES (1)"})
        for path, body in ALIKE:
            first, *others = [await kept.ask(path, body) for _ in range(4)]
            assert others == 3 * [first], body


async def test_the_fast_path_needs_no_other(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        await kept.ask("/query", {"sql": "CREATE TABLE t(a)"})
        insert = {"sql": "INSERT INTO t VALUES (?)", "params": [7]}
        read = pipeline(execute("SELECT count(*) FROM t"), {"type": "close"})
        for _ in range(2):
            await kept.ask("/query", insert)
            await kept.ask("/v2/pipeline", read)
        sql_of(node).endpoints.clear()
        for number in range(3, 6):
            _, content = await kept.ask("/query", insert)
            assert json.loads(content) == {"changes": 1, "last_insert_rowid": number}
        assert b'"value":"5"' in (await kept.ask("/v2/pipeline", read))[1]


async def test_requests_sent_at_once_are_answered_in_order(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        for _ in range(3):
            await kept.ask("/query", {"sql": "SELECT 0"})
        kept.send("/query", {"sql": "SELECT 1"})
        await asyncio.sleep(0)  # The node may have read it, and not have answered.
        for number in range(2, 9):
            kept.send("/query", {"sql": f"SELECT {number}"})
        for number in range(1, 9):
            assert json.loads((await kept.answer())[1])["rows"] == [[number]]


async def test_a_busy_node_refuses_also_who_went_both_ways_before(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "PAGES_MAX", 2)
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        for _ in range(3):
            assert "400" in (await kept.ask("/query", {"sql": "SELECT foo"}))[0][0]
        async with Kept(node), Kept(node) as third:
            for each in (third, kept):
                assert "503" in (await each.ask("/query", {"sql": "SELECT 1"}))[0][0]


async def test_a_client_that_leaves_ends_its_statement_on_the_fast_path(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        streams, long = node.host.clients.streams, {"sql": COUNT.format(10**9)}
        async with Kept(node) as kept:
            for _ in range(3):
                await kept.ask("/query", {"sql": "SELECT 1"}, len(json.dumps(long)))
            kept.send("/query", long)
            await until(lambda: any(stream._open for stream in streams))
            assert not sql_of(node).running
        await until(lambda: not any(stream._open for stream in streams))


@pytest.mark.parametrize("scheme", ["basic", "bearer"])
async def test_a_known_head_is_worth_nothing_after_a_new_password(
    tmp_path: Path, scheme: str
) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        shown = basic("root") if scheme == "basic" else f"Bearer root:{PASSWORD}"
        async with Kept(node, headers=f"authorization: {shown}\r\n") as kept:
            for _ in range(3):
                assert "200" in (await kept.ask("/query", {"sql": "SELECT 1"}))[0][0]
            assert PASSWORD not in repr(sql_of(node).heads)
            await node.change("root", password="another word")
            for _ in range(3):
                head, content = await kept.ask("/query", {"sql": "SELECT 1"})
                assert ("401" in head[0], b"UNAUTHORIZED" in content) == (True, True)


async def test_the_body_of_a_refused_request_is_no_request(tmp_path: Path) -> None:
    """A proxy would send its answer to another client."""
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        for _ in range(3):
            await kept.ask("/query", {"sql": "SELECT 1"})
        body = json.dumps({"sql": "SELECT 2"})
        hidden = (
            f"POST /query HTTP/1.1\r\nhost: {node.address}\r\n"
            f"content-length: {len(body)}\r\n\r\n{body}"
        )
        kept.writer.write(
            f"POST /query HTTP/1.1\r\nhost: {node.address}\r\norigin: http://elsewhere\r\n"
            f"content-length: {len(hidden)}\r\n\r\n".encode()
        )
        assert "403" in (await kept.answer())[0][0]
        kept.writer.write(hidden.encode())
        async with Kept(node) as other:
            await other.ask("/query", {"sql": "SELECT 1"})  # The node has read both after this.
        _, content = await kept.ask("/query", {"sql": "SELECT 3"})
        assert json.loads(content)["rows"] == [[3]]


async def test_a_known_head_without_a_user_is_worth_nothing_once_there_are_users(
    tmp_path: Path,
) -> None:
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        for _ in range(3):
            assert "200" in (await kept.ask("/query", {"sql": "SELECT 1"}))[0][0]
        await node.add("root", role="admin")
        for _ in range(3):
            assert "401" in (await kept.ask("/query", {"sql": "SELECT 1"}))[0][0]


@pytest.mark.parametrize("path", ["/query", "/v2/pipeline"])
async def test_a_write_that_has_happened_is_not_refused_because_the_node_is_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """Its client would send it again."""
    async with served(tmp_path, "--http-sql") as node, Kept(node) as kept:
        await kept.ask("/query", {"sql": "CREATE TABLE t(a)"})
        numbers = COUNT.format(5_000).replace("count(*)", "i")
        insert = f"INSERT INTO t {numbers} RETURNING a"
        body = {"sql": insert} if path == "/query" else pipeline(execute(insert))
        for _ in range(2):
            await kept.ask(path, body)
        with monkeypatch.context() as busy:
            busy.setattr(exchange, "MEMORY_BYTES_MAX", 0)
            busy.setattr(pipelines, "STREAMS_MAX", 0)
            head, content = await kept.ask(path, body)
        assert "200" in head[0], content
        _, content = await kept.ask("/query", {"sql": "SELECT count(*) FROM t"})
        assert json.loads(content)["rows"] == [[15_000]]


@pytest.mark.long
@pytest.mark.parametrize(
    ("path", "body", "code"),
    [
        ("/query", {"sql": COUNT.format(1 << 40)}, "BUSY"),
        ("/query", {"sql": f"INSERT INTO t {COUNT.format(1 << 40)}"}, "OUTCOME_UNKNOWN"),
        ("/v3/pipeline", pipeline(execute(COUNT.format(1 << 40))), "BUSY"),
        ("/v3/pipeline", pipeline({"type": "sequence", "sql": ROW}), "OUTCOME_UNKNOWN"),
    ],
)
async def test_a_stopping_node_tells_those_who_wait_whether_it_may_have_happened(
    tmp_path: Path, path: str, body: Any, code: str
) -> None:
    async with AsyncExitStack() as after, served(tmp_path, "--http-sql") as node:
        kept = await after.enter_async_context(Kept(node))
        await kept.ask("/query", {"sql": "CREATE TABLE t(a)"})
        after.enter_context(patch.object(LoopbackStream, "flush"))  # Nothing reaches the node.
        kept.send(path, body)
        await until(lambda: bool(sql_of(node).running))
        answer = asyncio.create_task(kept.answer())
    _, content = await answer
    assert json.loads(content)["code"] == code
