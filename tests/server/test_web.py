"""A node's health and metrics endpoints, and the limits on slow or malformed HTTP clients."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest
from prometheus_client.parser import text_string_to_metric_families

from raftsql.auth.authenticator import WRONG_SECRET
from raftsql.auth.secret import new_secret
from raftsql.limits import budget
from raftsql.raft.ready import RoleChange, RoleName
from raftsql.server import web
from raftsql.server.metrics import METRICS
from raftsql.server.node import NodeServer
from raftsql.server.web import HttpServer
from raftsql.sql.commands import CommandKind
from raftsql_proto import admin_pb2
from tests.support.archive import archive_flags
from tests.support.grpc_calls import call_method
from tests.support.ports import free_port
from tests.support.server import (
    create_server,
    join_request,
    loop_of,
    running,
    wait_until_leader,
)


async def fetch(address: str, path: str) -> tuple[int, str]:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(f"GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n".encode())
    response = (await asyncio.wait_for(reader.read(), 20)).decode()
    writer.close()
    await writer.wait_closed()
    head, _, body = response.partition("\r\n\r\n")
    return int(head.split()[1]), body


@asynccontextmanager
async def served(host: NodeServer) -> AsyncIterator[str]:
    address = f"127.0.0.1:{free_port()}"
    web = HttpServer(host, address)
    web.start()
    try:
        yield address
    finally:
        await web.close()


async def test_node_with_leader_is_alive_and_ready(tmp_path: Path) -> None:
    async with running(tmp_path) as host, served(host) as address:
        await wait_until_leader(host)
        assert await fetch(address, "/livez") == (200, "alive\n")
        assert await fetch(address, "/readyz") == (200, "ready\n")
        assert (await fetch(address, "/"))[0] == 404


async def test_node_without_cluster_is_alive_but_not_ready(tmp_path: Path) -> None:
    host = create_server(tmp_path)
    async with served(host) as address:
        assert (await fetch(address, "/livez"))[0] == 200
        code, text = await fetch(address, "/readyz")
        assert code == 503
        assert "not joined a cluster" in text
        assert "raftsql_up 0.0" in (await fetch(address, "/metrics"))[1]
    await host.close()


async def test_failed_node_is_not_alive(tmp_path: Path) -> None:
    async with running(tmp_path) as host, served(host) as address:
        await wait_until_leader(host)
        loop_of(host).fail(OSError("disk failure"))
        for path in ("/livez", "/readyz"):
            assert await fetch(address, path) == (503, f"{web.STOPPED}\n")
        assert "raftsql_up 0.0" in (await fetch(address, "/metrics"))[1]


async def test_readiness_does_not_quote_sql(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running(tmp_path) as host, served(host) as address:
        await wait_until_leader(host)
        reason = "a statement has a different result: INSERT INTO t VALUES ('confidential')"
        monkeypatch.setattr(type(loop_of(host).repair), "reason", reason)
        code, text = await fetch(address, "/readyz")
        assert code == 503
        assert "confidential" not in text
        assert "confidential" in host.unready_reason()


async def test_not_ready_with_secret_that_decrypts_no_password(tmp_path: Path) -> None:
    async with running(tmp_path) as host, served(host) as address:
        await wait_until_leader(host)
        await host.users.create_first_admin("a long password")
        assert (await fetch(address, "/readyz"))[0] == 200
        host.authenticator.secret = new_secret()
        assert await fetch(address, "/readyz") == (503, f"{WRONG_SECRET}\n")


async def test_not_ready_while_leaderless_impaired_or_stopping(tmp_path: Path) -> None:
    async with running(tmp_path) as host:
        if not loop_of(host).replica.leads:
            assert host.unready_reason() == "no leader is known"
        await wait_until_leader(host)
        assert host.unready_reason() == host.failure() == ""
        node = loop_of(host).node
        node.disk.is_slow = True
        assert host.unready_reason() == "", "a leader that is serving is ready"
        assert 'raftsql_impaired{reason="slow_disk"} 1.0' in host.metrics()
        node.disk.is_slow, node.disk.is_hung = False, True
        assert "disk" in host.unready_reason()
        node.disk.is_hung = False
        await host.transfer_leadership()
        assert host.unready_reason() == "the node is stopping"


async def test_leader_reports_every_declared_metric(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    flags = archive_flags(tmp_path)
    async with running(tmp_path, *flags) as host, served(host) as at:
        await wait_until_leader(host)
        await call_method(host.authenticator, host.admin.Verify, admin_pb2.VerifyRequest())
        monkeypatch.setattr(host.archiver, "status", lambda: {"age_seconds": 3, "failure": None})
        expiries = {"clients": datetime(2026, 11, 21, tzinfo=UTC)}
        host.tls = SimpleNamespace(valid_until=lambda: expiries)  # type: ignore[assignment]
        host.clients.request_metrics.cells[0][0].add(250e-6)
        code, text = await fetch(at, "/metrics")
        assert code == 200
        families = {family.name: family for family in text_string_to_metric_families(text)}
        absent = [
            spec.name
            for spec in METRICS
            if "raftsql_" + spec.name.removesuffix("_total") not in families
        ]
        # These need a second member.
        assert absent == [
            "raft_peer_lag_entries",
            "raft_peer_last_contact_seconds",
            "raft_peer_round_trip_seconds",
            "writes_delayed_seconds_total",
        ]
        assert families["raftsql_raft_is_leader"].samples[0].value == 1
        assert families["raftsql_journal_sync_duration_seconds"].type == "histogram"
        assert families["raftsql_archive_age_seconds"].samples[0].value == 3
        assert "raftsql_raft_members" in families
        (end,) = families["raftsql_certificate_expiry_timestamp_seconds"].samples
        assert (end.labels, end.value) == ({"side": "clients"}, 1795219200.0)
        assert "process_resident_memory_bytes" in families


async def test_verify_metric_is_cleared_by_later_verification(tmp_path: Path) -> None:
    """The metric must be cleared even if another leader ran the later verification.

    Otherwise, the alert for this node would fire forever.
    """
    async with running(tmp_path) as host:
        await wait_until_leader(host)
        await call_method(host.authenticator, host.admin.Verify, admin_pb2.VerifyRequest())
        assert "raftsql_verify_equal 1.0" in host.metrics()
        index, _ = await host.database.propose(CommandKind.VERIFY, b"", 10)
        await host.database.repair.checksum(index)
        assert "raftsql_verify_equal " not in host.metrics()


async def test_leader_reports_member_lag(tmp_path: Path) -> None:
    async with running(tmp_path) as host:
        await wait_until_leader(host)
        await host.peers.join(join_request())
        text = host.metrics()
        (line,) = [x for x in text.splitlines() if x.startswith("raftsql_raft_peer_lag_entries{")]
        assert 'peer="2"' in line
        assert float(line.split()[-1]) > 0


def test_metric_names_are_unique_and_have_help() -> None:
    names = [spec.name for spec in METRICS]
    assert len(set(names)) == len(names)
    assert all(spec.help for spec in METRICS)


async def test_counts_elections(tmp_path: Path) -> None:
    async with running(tmp_path) as host:
        await wait_until_leader(host)
        before = loop_of(host).node_metrics.elections
        assert before >= 1
        loop_of(host).node_metrics.role_changed(RoleChange(RoleName.CANDIDATE, 99, 0))
        assert f"raftsql_raft_elections_total {before + 1}.0" in host.metrics()


async def test_reports_port_in_use(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        host = create_server(tmp_path)
        with pytest.raises(OSError, match=f"cannot listen on {address}"):
            HttpServer(host, address)


PARTIAL_REQUEST = b"GET /livez HTTP/1.1\r\nHost: x\r\n"
TIMEOUT_SECONDS = 20.0


@asynccontextmanager
async def http_client(
    directory: Path,
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Yield a new connection to a node's HTTP port."""
    host = create_server(directory)
    async with served(host) as address:
        hostname, _, port = address.rpartition(":")
        reader, writer = await asyncio.open_connection(hostname, int(port))
        yield reader, writer
        writer.close()
    await host.close()


async def read_until_closed(reader: asyncio.StreamReader) -> bytes:
    received = b""
    with suppress(ConnectionError):
        while chunk := await asyncio.wait_for(reader.read(1 << 16), TIMEOUT_SECONDS):
            received += chunk
    return received


@pytest.mark.parametrize("sent", [b"", PARTIAL_REQUEST])
async def test_times_out_incomplete_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 0.01)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 0.05)
    async with http_client(tmp_path) as (reader, writer):
        writer.write(sent)
        assert await read_until_closed(reader) == b""


async def test_unauthenticated_request_is_the_last_on_its_connection(tmp_path: Path) -> None:
    """Otherwise, one turn from the budget could render the metrics many times."""
    async with http_client(tmp_path) as (reader, writer):
        writer.write(b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n" * 50)
        response = await read_until_closed(reader)
        assert response.count(b"200 OK") == 1
        assert b"connection: close" in response


async def test_budget_is_charged_for_rendering_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cpu_seconds, charged = [0.0], list[float]()

    def render() -> str:
        cpu_seconds[0] += 7
        return ""

    host = create_server(tmp_path)
    monkeypatch.setattr(host, "metrics", render)
    monkeypatch.setattr(host.budget, "charge", lambda _, seconds: charged.append(seconds))
    monkeypatch.setattr(budget, "thread_time", lambda: cpu_seconds[0])
    async with served(host) as address:
        await fetch(address, "/metrics")
    assert sum(charged) == 7
    await host.close()


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_responds_to_probe_that_half_closes(tmp_path: Path, loop: str) -> None:
    async def probe() -> bytes:
        async with http_client(tmp_path) as (reader, writer):
            writer.write(PARTIAL_REQUEST + b"\r\n")
            writer.write_eof()
            return await read_until_closed(reader)

    with asyncio.Runner(loop_factory=pytest.importorskip(loop).new_event_loop) as runner:
        assert runner.run(probe()).endswith(b"alive\n")


async def test_rejects_oversized_headers(tmp_path: Path) -> None:
    async with http_client(tmp_path) as (reader, writer):
        writer.write(PARTIAL_REQUEST + b"X: " + b"y" * (web.MAX_HEADER_BYTES + 4_096) + b"\r\n\r\n")
        assert b"200 OK" not in await read_until_closed(reader)


async def test_rejects_content_length_with_transfer_encoding(tmp_path: Path) -> None:
    async with http_client(tmp_path) as (reader, writer):
        writer.write(
            PARTIAL_REQUEST + b"Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n"
        )
        assert (await read_until_closed(reader)).startswith(b"HTTP/1.1 400 ")


async def test_idle_connections_do_not_lock_out_a_probe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "MAX_ADMITTED", 1)
    monkeypatch.setattr(budget, "EVICTION_AGE_SECONDS", 0.01)
    monkeypatch.setattr(budget, "TIMEOUT_SECONDS", 10 * TIMEOUT_SECONDS)
    async with http_client(tmp_path) as (idle, writer):
        host, port = writer.get_extra_info("peername")
        assert (await fetch(f"{host}:{port}", "/livez"))[0] == 200
        assert await read_until_closed(idle) == b""


async def test_http_server_leaves_signal_handlers_to_the_node(tmp_path: Path) -> None:
    before = signal.getsignal(signal.SIGTERM)
    async with http_client(tmp_path) as (reader, writer):
        writer.write(PARTIAL_REQUEST + b"\r\n")
        await reader.readline()
        assert signal.getsignal(signal.SIGTERM) is before


async def test_malformed_requests_are_not_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node must not log malformed requests.

    The test sends malformed bytes at the start of a connection, and a malformed body after the
    response.
    """
    chunked = b"POST /livez HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
    for before in (b"", chunked):
        async with http_client(tmp_path) as (reader, writer):
            if before:
                writer.write(before)
                await asyncio.wait_for(reader.readuntil(b"Method Not Allowed"), TIMEOUT_SECONDS)
            writer.write(b"no HTTP\r\n\r\n")
            await read_until_closed(reader)
    async with http_client(tmp_path) as (reader, writer):
        writer.write(chunked + b"no HTTP\r\n\r\n")
        await read_until_closed(reader)
    # asyncio may log about objects that earlier tests left behind.
    assert [record.getMessage() for record in caplog.records if record.name != "asyncio"] == []
