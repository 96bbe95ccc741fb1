"""Authentication and resource limits of SQL over HTTP, including clients that stall or leave."""

import asyncio
import base64
import json
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from uvicorn.protocols.http.h11_impl import H11Protocol

from raftsql.api.http import exchange
from raftsql.api.http.api import Api
from raftsql.limits import budget, quota
from raftsql.net import http_connections
from raftsql.replica.requests import CommandReply, Write
from raftsql.replica.session_expiry import EXPIRY_INTERVAL_MS
from raftsql.server import web
from raftsql.server.settings import SettingsError
from raftsql.session.sql.limits import PAGE_BYTES
from raftsql.sql.commands import CommandKind, encode
from raftsql.util import time_slices
from raftsql_common import tokens
from tests.api.http.client import Client, execute
from tests.security.test_attacks import ATTACKS
from tests.support.console import PASSWORD, Served, served
from tests.support.server import loop_of, parse_settings
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"


def sql_of(node: Served) -> Api:
    assert node.sql is not None
    return node.sql


async def post(client: Client, path: str, body: Any, **headers: str) -> tuple[int, Any]:
    """Send a request from a thread, because the node runs on the test's event loop."""
    return await asyncio.to_thread(client.post, path, body, **headers)


def request_of(node: Served, path: str, body: Any) -> bytes:
    """Encode a complete HTTP request, for tests that write directly to a socket."""
    text = json.dumps(body)
    head = f"POST {path} HTTP/1.1\r\nhost: {node.address}\r\ncontent-length: {len(text)}"
    return f"{head}\r\n\r\n{text}".encode()


def basic(user: str, password: str = PASSWORD) -> str:
    return "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()


async def idle_charge(node: Served) -> int:
    """Return what the quota is charged for the API's in-process client when no request runs."""
    async with node.host.sql_sessions.open(None, "http") as session:
        await session.run("SELECT 1")
    return node.charged


async def test_enforces_authentication_and_permissions(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        await node.add("rea", role="read")
        root, viewer = Client(node.address, basic("root")), Client(node.address, basic("rea"))
        create = {"sql": "CREATE TABLE t(x)"}
        assert await post(root, "/query", create) == (200, {})
        assert (await post(viewer, "/query", {"sql": "SELECT * FROM t"}))[1]["rows"] == []
        status, payload = await post(viewer, "/query", {"sql": "DROP TABLE t"})
        assert status == 400, payload
        for authorization in (
            "",
            basic("rea", "a guess"),
            "Bearer x",
            "Basic %",
            "Basic é",
            "Digest x",
            "rea",
        ):
            intruder = Client(node.address, authorization)
            status, payload = await post(intruder, "/query", create)
            assert (status, payload["code"]) == (401, "UNAUTHORIZED")
            assert (await post(intruder, "/v3/pipeline", {"requests": []}))[0] == 401
            assert (await post(intruder, "/", {"statements": ["SELECT 1"]}))[0] == 401
        by_token = Client(node.address, f"Bearer root:{PASSWORD}")
        assert (await post(by_token, "/query", {"sql": "SELECT 1"}))[0] == 200


async def test_caches_password_check_until_password_changes(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        client = Client(node.address, basic("root"))
        events: list[str] = []
        node.host.authenticator.audit.record = (  # type: ignore[method-assign]
            lambda event, **_: events.append(event)
        )
        select = {"sql": "SELECT 1"}
        responses = await asyncio.gather(*(post(client, "/query", select) for _ in range(8)))
        assert {status for status, _ in responses} == {200}
        assert events == ["login"]
        await node.change("root", password="another word")
        assert (await post(client, "/query", select))[0] == 401


async def test_rejects_baton_of_another_user(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        await node.add("ann", role="admin")
        root, ann = Client(node.address, basic("root")), Client(node.address, basic("ann"))
        _, payload = await post(root, "/v3/pipeline", {"requests": [execute("BEGIN")]})
        body = {"baton": payload["baton"], "requests": [execute("SELECT 1")]}
        assert (await post(ann, "/v3/pipeline", body))[0] == 404
        assert (await post(root, "/v3/pipeline", body))[0] == 200


async def test_disconnect_closes_cursor(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        idle = await idle_charge(node)
        store = node.host.sql_sessions.store
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        body = {"batch": {"steps": [{"stmt": {"sql": ENDLESS}}]}}
        writer.write(request_of(node, "/v3/cursor", body))
        await reader.readuntil(b'"row"')
        assert len(store) == 1
        await until(lambda: node.charged > PAGE_BYTES)
        writer.transport.abort()
        await until(lambda: node.charged == idle and not len(store))
        streams = node.host.clients.streams
        await until(lambda: not any(stream.cursors or stream.requests for stream in streams))


async def test_disconnect_cancels_statement(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        idle = await idle_charge(node)
        streams = node.host.clients.streams
        count = ENDLESS.replace("i + 1", "1").replace("SELECT i FROM", "SELECT count(*) FROM")
        for path, body in (
            ("/query", {"sql": count}),
            ("/v3/pipeline", {"requests": [execute("BEGIN"), execute(count)]}),
        ):
            _, writer = await asyncio.open_connection(*node.address.split(":"))
            writer.write(request_of(node, path, body))
            await until(lambda: any(stream.requests for stream in streams))
            writer.transport.abort()
            await until(lambda: not any(stream.requests for stream in streams))
            await until(lambda: node.charged == idle)


async def test_closes_idle_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql.session.sql.store.IDLE_SECONDS", 0.0)
    async with served(tmp_path, "--http-sql") as node:
        client = Client(node.address)
        streams = node.host.sql_sessions.store
        begin = {"requests": [execute("BEGIN IMMEDIATE")]}
        _, payload = await post(client, "/v3/pipeline", begin)
        await until(lambda: not len(streams))
        body = {"baton": payload["baton"], "requests": []}
        assert (await post(client, "/v3/pipeline", body))[1]["code"] == "STREAM_EXPIRED"
        assert (await post(client, "/query", {"sql": "CREATE TABLE t(x)"}))[0] == 200


async def test_streams_count_toward_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", quota.CONNECTION_BYTES + 1_000)
    monkeypatch.setattr(http_connections, "HTTP_BYTES", 0)
    async with served(tmp_path, "--http-sql") as node:
        client = Client(node.address)
        _, payload = await post(client, "/v3/pipeline", {"requests": [execute("BEGIN")]})
        status, error = await post(client, "/v3/pipeline", {"requests": [execute("BEGIN")]})
        assert (status, error["code"]) == (429, "BUSY")
        close = {"baton": payload["baton"], "requests": [{"type": "close"}]}
        assert (await post(client, "/v3/pipeline", close))[0] == 200
        assert (await post(client, "/v3/pipeline", {"requests": [execute("BEGIN")]}))[0] == 200


async def test_too_many_idempotency_keys_affect_only_new_keys_of_that_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql.engine.writes.sessions.MAX_SESSIONS", 4)
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        await node.add("eva", role="admin")
        root, eva = Client(node.address, basic("root")), Client(node.address, basic("eva"))
        write = {"sql": "CREATE TABLE IF NOT EXISTS t(x)"}
        statuses = [(await post(eva, "/query", write, idempotency_key=key))[0] for key in "abca"]
        assert statuses == [200, 200, 429, 200]
        assert (await post(root, "/query", write, idempotency_key="d"))[0] == 200
        assert (await post(eva, "/query", write))[0] == 200


async def test_idempotency_key_lasts_five_minutes(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:

        async def status_after(passed_ms: int) -> int:
            expiry = Write(CommandKind.EXPIRE_SESSIONS, encode(passed_ms), CommandReply())
            node.host.database.write(expiry)
            write = {"sql": "CREATE TABLE t(x)"}
            return (await post(Client(node.address), "/query", write, idempotency_key="a"))[0]

        assert await status_after(0) == 200
        # The first interval may have been almost over when the key was used.
        assert await status_after(EXPIRY_INTERVAL_MS + 299_000) == 200
        assert await status_after(EXPIRY_INTERVAL_MS + 301_000) == 400


async def test_only_the_quota_limits_the_size_of_stored_sql(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 16 << 20)
    async with served(tmp_path, "--http-sql") as node:
        baton = None
        stored = 0
        for number in range(16):
            request = {"type": "store_sql", "sql_id": number, "sql": " " * (1 << 20)}
            body = {"baton": baton, "requests": [request]}
            status, response = await post(Client(node.address), "/v3/pipeline", body)
            if status != 200 or response["results"][0]["type"] != "ok":
                break
            baton = response["baton"]
            stored += 1
        assert 1 < stored < 16


async def test_times_out_incomplete_body(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(exchange, "BODY_SECONDS", 0.1)
    async with served(tmp_path, "--http-sql") as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        head = f"POST /query HTTP/1.1\r\nhost: {node.address}\r\ncontent-length: 100\r\n\r\n"
        writer.write(head.encode() + b'{"sql": ')
        assert (await reader.readuntil(b"\r\n")).startswith(b"HTTP/1.1 408 ")
        writer.close()
        await until(lambda: not node.charged)


async def test_requests_and_results_count_toward_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 100_000)
    monkeypatch.setattr(http_connections, "HTTP_BYTES", 0)
    async with served(tmp_path, "--http-sql") as node:
        idle = await idle_charge(node)
        client = Client(node.address)
        status, payload = await post(client, "/query", {"sql": f"SELECT '{'x' * 100_000}'"})
        assert (status, payload["code"]) == (429, "BUSY")
        status, payload = await post(client, "/query", {"sql": "SELECT hex(zeroblob(40000))"})
        assert (status, payload["code"]) == (429, "BUSY")
        assert (await post(client, "/query", {"sql": "SELECT 1"}))[0] == 200
        await until(lambda: node.charged == idle)


async def test_disconnects_client_that_never_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http_connections, "SEND_TIMEOUT_SECONDS", 0.2)
    async with served(tmp_path, "--http-sql") as node:
        idle = await idle_charge(node)
        large = request_of(node, "/query", {"sql": "SELECT hex(zeroblob(6000000))"})
        reader, writer = await asyncio.open_connection(*node.address.split(":"), limit=1000)
        writer.write(large)
        await until(lambda: node.charged > 10_000_000)
        writer.write(9 * large)
        await until(lambda: node.charged == idle and not sql_of(node).running)
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await reader.readexactly(10 * 12_000_000)
        writer.close()


async def test_keeps_connection_open_until_it_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "KEEP_ALIVE_SECONDS", 0.05)
    async with served(tmp_path, "--http-sql") as node:
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(request_of(node, "/query", {"sql": "SELECT 1"}))
        response = await reader.read()
        assert response.startswith(b"HTTP/1.1 200 ")
        assert b"connection: close" not in response
        writer.close()


async def test_times_out_incomplete_headers_after_a_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "KEEP_ALIVE_SECONDS", 0.05)
    async with served(tmp_path, "--http-sql") as node:
        incomplete = b"GET /livez HTTP/1.1\r\nhost: " + b"x" * 4 * budget.SLOT_BYTES
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(request_of(node, "/query", {"sql": "SELECT 1"}) + incomplete)
        assert (await reader.read()).count(b"HTTP/1.1 200 ") == 1
        writer.close()


async def test_connections_are_charged_to_the_quota(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 2 * quota.HTTP_BYTES - 1)
    monkeypatch.setattr(quota, "OVERDRAFT_BYTES", 0)
    async with served(tmp_path, "--http-sql") as node:
        query = request_of(node, "/query", {"sql": "SELECT 1"})
        health_check = b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n"
        with ExitStack() as connections:
            for request, status in (query, b"200"), (query, b"429"), (health_check, b"200"):
                reader, writer = await asyncio.open_connection(*node.address.split(":"))
                connections.callback(writer.close)
                writer.write(request)
                assert (await reader.readline()).split()[1] == status
        await until(lambda: node.charged < quota.HTTP_BYTES)


async def test_authenticated_requests_are_not_limited_by_the_budget(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        large = request_of(node, "/query", {"sql": f"SELECT 1 -- {'x' * 2 * budget.MAX_BYTES}"})
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(2 * large + b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n")
        assert (await reader.read()).count(b"200 OK") == 3
        writer.close()


async def test_parses_tiny_chunks_over_many_loop_iterations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parsing everything that has arrived in one step would delay heartbeats."""
    monkeypatch.setattr(http_connections, "PARSE_BYTES", 100)
    monkeypatch.setattr(time_slices, "SLICE_SECONDS", 0)
    parsed = [0]
    parse = H11Protocol.data_received

    def record(protocol: H11Protocol, data: bytes) -> None:
        parsed[-1] += len(data)
        parse(protocol, data)

    monkeypatch.setattr(H11Protocol, "data_received", record)
    text = b'{"sql": "SELECT 1"}'.ljust(2_000)
    body = b"".join(b"1\r\n%c\r\n" % byte for byte in text) + b"0\r\n\r\n"
    async with served(tmp_path, "--http-sql") as node:
        head = f"POST /query HTTP/1.1\r\nhost: {node.address}\r\ntransfer-encoding: chunked"
        reader, writer = await asyncio.open_connection(*node.address.split(":"))
        writer.write(f"{head}\r\nconnection: close\r\n\r\n".encode() + body)
        response = asyncio.ensure_future(reader.read())
        while not response.done():
            await asyncio.sleep(0)
            parsed.append(0)
        assert response.result().startswith(b"HTTP/1.1 200 ")
        assert max(parsed) <= 2 * budget.SLOT_BYTES < len(body)
        writer.close()


async def test_rejects_malicious_sql(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        client = Client(node.address)
        await post(client, "/query", {"sql": "CREATE TABLE orders(id INTEGER PRIMARY KEY)"})
        for sql in ATTACKS[::4]:  # A sample suffices, because all clients share the validation.
            status, payload = await post(client, "/query", {"sql": sql})
            assert (status not in (200, 500), "message" in payload) == (True, True), sql[:99]
        assert (await post(client, "/query", {"sql": "SELECT count(*) FROM orders"}))[0] == 200


def test_http_sql_requires_loopback_address_or_tls() -> None:
    for flags in ([], ["--http", "0.0.0.0:8001"]):
        with pytest.raises(SettingsError, match="--http-sql"):
            parse_settings("--http-sql", *flags)


async def test_limits_json_values_but_not_text(tmp_path: Path) -> None:
    async with served(tmp_path, "--http-sql") as node:
        client = Client(node.address)
        nested = {"sql": "SELECT ? -- \\", "params": [[]] * 500_000}
        assert (await post(client, "/query", nested))[0] == 413
        text = '\\",[{' * 500_000
        status, payload = await post(
            client, "/query", {"sql": "SELECT length(?)", "params": [text]}
        )
        assert (status, payload["rows"]) == (200, [[len(text)]])


async def test_idempotency_key_returns_first_result_when_write_would_be_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with served(tmp_path, "--http-sql") as node:
        await node.add("root", role="admin")
        await node.add("ann", role="write")
        root, ann = Client(node.address, basic("root")), Client(node.address, basic("ann"))
        await post(root, "/query", {"sql": "CREATE TABLE t(x)"})
        insert = [{"sql": "INSERT INTO t VALUES (1)"}]
        first = await post(ann, "/query", insert, idempotency_key="a")
        assert first == (200, {"changes": 1})
        with monkeypatch.context() as patch:
            patch.setattr("raftsql.raft.node.Node.quorum_lacks_space", True)
            await until(lambda: loop_of(node.host).disk_space.cluster_is_low)
            assert await post(ann, "/query", insert, idempotency_key="a") == first
            assert (await post(ann, "/query", insert, idempotency_key="b"))[0] != 200


async def test_long_sql_is_not_tokenized_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sql = f"SELECT :a, '{'x' * 20_000};'"
    threads = set[threading.Thread]()
    iter_tokens = tokens.iter_tokens

    def recording(text: str, position: int = 0) -> Any:
        if len(text) >= len(sql):
            threads.add(threading.current_thread())
        return iter_tokens(text, position)

    monkeypatch.setattr(tokens, "iter_tokens", recording)
    query = {"sql": sql, "params": {"a": 1}}
    requests = [execute(sql, 1), {"type": "describe", "sql": sql}]
    async with served(tmp_path, "--http-sql") as node:
        client = Client(node.address)
        assert (await post(client, "/query", query))[0] == 200
        assert (await post(client, "/query", [query, query]))[0] == 200
        _, payload = await post(client, "/v3/pipeline", {"requests": requests})
        assert [result["type"] for result in payload["results"]] == ["ok", "ok"]
    assert threads
    assert threading.current_thread() not in threads
