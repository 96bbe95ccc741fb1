"""The life cycle of a node process: health checks, signals, reloading and systemd."""

import asyncio
import logging
import os
import resource
import select
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import patch

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

import raftsql
from raftsql.databases.host import HostServer
from raftsql.server import serve
from raftsql.server.serve import Systemd, reload, warn_if_name_is_local
from raftsql.server.settings import Configuration, ServeSettings, SettingsError
from raftsql.storage.datadir import DataDir
from raftsql.util.jobs import Jobs
from tests.support.archive import write_key_file
from tests.support.nodes import Node
from tests.support.server import create_server, parse_configuration, parse_settings
from tests.support.waiting import wait_until

NO_NODE = "127.0.0.1:1"
SERVING = health_pb2.HealthCheckResponse.SERVING


def health(address: str, service: str = "") -> int:
    with grpc.insecure_channel(address) as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        request = health_pb2.HealthCheckRequest(service=service)
        try:
            return int(stub.Check(request, timeout=10).status)
        except grpc.RpcError as error:
            logging.getLogger(__name__).info("health check failed: %s", error)
            return 0


@pytest.mark.parametrize(
    ("host", "addresses", "warns"),
    [
        ("db1", ["127.0.1.1", "::1"], True),
        ("db1", ["127.0.1.1", "10.0.0.1"], False),
        ("unknown", [], False),
        ("localhost", ["127.0.0.1"], False),
    ],
)
async def test_warns_if_advertised_name_resolves_only_to_loopback(
    host: str,
    addresses: list[str],
    warns: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    def resolve(_: str, port: int) -> list[tuple[object, ...]]:
        if not addresses:
            raise socket.gaierror
        return [(0, 0, 0, "", (address, port)) for address in addresses]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    await warn_if_name_is_local(f"{host}:4001")
    assert bool(caplog.records) == warns


@pytest.mark.e2e
def test_reports_all_services_as_serving(tmp_path: Path) -> None:
    node = Node(tmp_path / "node").start()
    try:
        node.wait_until_ready()
        for service in ("", *HostServer.services):
            wait_until(lambda s=service: health(node.address, s) == SERVING, "SERVING")
    finally:
        node.stop()


@pytest.mark.e2e
def test_event_loop_recognizes_grpcio(tmp_path: Path) -> None:
    node = Node(tmp_path / "node").start()
    try:
        node.wait_until_ready()
    finally:
        node.stop()
    assert "grpcio's socket" not in node.output()


@pytest.mark.e2e
def test_node_waiting_to_bootstrap_is_not_serving_and_stops_on_sigterm(tmp_path: Path) -> None:
    node = Node(tmp_path / "node", "--join", NO_NODE, "--bootstrap-expect", "2").start()
    try:
        wait_until(lambda: node.status(), "a status response")
        assert health(node.address) != SERVING
        assert node.end_with(signal.SIGTERM).wait(15) == 0
    finally:
        node.stop()


@pytest.mark.e2e
def test_stops_cleanly_on_sigint(tmp_path: Path) -> None:
    node = Node(tmp_path / "node").start()
    try:
        node.wait_until_ready()
        assert node.end_with(signal.SIGINT).wait(15) == 0
    finally:
        node.stop()


@pytest.mark.e2e
def test_survives_more_connections_than_file_limit(tmp_path: Path) -> None:
    node = Node(tmp_path / "node").start()
    try:
        node.wait_until_ready()
        assert node.process is not None
        soft, hard = resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE)
        assert soft == hard, "the node must raise its soft limit to the hard limit"
        resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (200, 200))
        with raftsql.connect(node.url, autocommit=True) as connection, ExitStack() as callers:
            connection.execute("CREATE TABLE t (x)")
            host, _, port = node.address.rpartition(":")
            for _ in range(300):
                callers.enter_context(socket.create_connection((host, int(port))))
            for _ in range(20):  # These writes force the journal to open a new segment file.
                connection.execute("INSERT INTO t VALUES (zeroblob(1000000))")
            assert connection.execute("SELECT count(*) FROM t").fetchall() == [(20,)]
    finally:
        node.stop()


@pytest.mark.e2e
def test_startup_failure_exits_with_code_1_without_traceback(tmp_path: Path) -> None:
    (tmp_path / "node").write_text("not a directory")
    node = Node(tmp_path / "node")
    result = subprocess.run(node.command(), capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 1
    last = result.stderr.strip().splitlines()[-1]
    assert last.startswith("raftsql serve: ")
    assert "Traceback" not in result.stderr


@pytest.mark.e2e
def test_notifies_systemd_when_ready_and_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as receiver:
        receiver.settimeout(30)
        receiver.bind("")
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + receiver.getsockname()[1:].decode())
        node = Node(tmp_path / "node").start()
        try:
            assert node.process is not None
            assert receiver.recv(100) == f"READY=1\nMAINPID={node.process.pid}".encode()
            node.wait_until_ready()
            node.end_with(signal.SIGTERM)
            assert receiver.recv(100) == b"STOPPING=1"
            assert node.process.wait(15) == 0
        finally:
            node.stop()


def test_reload_applies_reloadable_settings_and_logs_the_rest(
    caplog: pytest.LogCaptureFixture,
) -> None:
    applied: list[ServeSettings] = []
    configuration = parse_configuration(
        "--log-level", "debug", "--election-timeout-ms", "900", RAFTSQL_LISTNE="h:1"
    )
    with caplog.at_level(logging.INFO):
        reload(parse_settings(), lambda: configuration, applied.append)
        reload(applied[0], lambda: configuration, applied.append)
    assert [settings.log_level for settings in applied] == ["debug", "debug"]
    assert all(settings.election_timeout_ms == 750 for settings in applied)
    assert "changed: log_level" in caplog.text
    assert "changed: nothing" in caplog.text
    assert caplog.text.count("require a restart: election_timeout_ms") == 2
    assert "did you mean RAFTSQL_LISTEN?" in caplog.text


def test_reload_with_invalid_configuration_changes_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def broken() -> Configuration:
        raise SettingsError("invalid TOML in node.toml")

    applied: list[ServeSettings] = []
    reload(parse_settings(), broken, applied.append)
    assert applied == []
    assert "invalid TOML in node.toml" in caplog.text


@pytest.mark.e2e
def test_reloads_configuration_file_on_sighup(tmp_path: Path) -> None:
    file = tmp_path / "node.toml"
    archive = tmp_path / "archive"
    file.write_text("election_timeout_ms = 600\n")
    node = Node(tmp_path / "node", "--config", str(file)).start()
    try:
        node.wait_until_ready()
        assert node.process is not None
        file.write_text(
            f'election_timeout_ms = 700\narchive_to = "{archive}"\nlog_format = "json"\n'
            f'archive_key_file = "{write_key_file(tmp_path)}"\n'
        )
        os.kill(node.process.pid, signal.SIGHUP)
        wait_until(lambda: '"message": "reloaded the settings' in node.output(), "the reload")
        wait_until(lambda: "require a restart: election_timeout_ms" in node.output(), "the warning")
        wait_until(lambda: node.status()["archive"] is not None, "the archive")
        file.write_text("election_timeout_ms = 600\n")
        os.kill(node.process.pid, signal.SIGHUP)
        wait_until(lambda: node.status()["archive"] is None, "the end of archiving")
    finally:
        node.stop()


def notify_socket() -> tuple[socket.socket, str]:
    """Return a datagram socket with an abstract name, and that name in NOTIFY_SOCKET format."""
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.settimeout(20)
    receiver.bind("")
    return receiver, "@" + receiver.getsockname()[1:].decode()


def test_sends_notification_lines_in_one_datagram_without_free_descriptors() -> None:
    receiver, address = notify_socket()
    with receiver, closing(Systemd({"NOTIFY_SOCKET": address})) as systemd:
        with patch("socket.socket", side_effect=OSError("too many open files")):
            systemd.notify("READY=1", "MAINPID=7")
        assert receiver.recv(100) == b"READY=1\nMAINPID=7"


def test_notify_does_nothing_without_systemd(caplog: pytest.LogCaptureFixture) -> None:
    with closing(Systemd({})) as systemd:
        systemd.notify("READY=1")
    assert caplog.records == []


def test_logs_warning_if_notify_socket_is_missing(caplog: pytest.LogCaptureFixture) -> None:
    with closing(Systemd({"NOTIFY_SOCKET": "/nowhere/at/all"})) as systemd:
        systemd.notify("READY=1")
    assert "cannot notify systemd" in caplog.text


async def test_feeds_watchdog_repeatedly() -> None:
    receiver, address = notify_socket()
    receiver.setblocking(False)
    loop = asyncio.get_running_loop()
    systemd = Systemd({"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "20000"})
    with receiver:
        systemd.feed_watchdog(Jobs())
        for _ in range(3):
            assert await asyncio.wait_for(loop.sock_recv(receiver, 100), 20) == b"WATCHDOG=1"
        systemd.close()


async def test_feeds_watchdog_while_database_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver, address = notify_socket()
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    monkeypatch.setenv("WATCHDOG_USEC", "20000")
    server = create_server(tmp_path)
    received = []

    def open_slowly(datadir: DataDir) -> None:
        datadir.close()
        while select.select([receiver], [], [], 0)[0]:
            receiver.recv(100)
        received.extend(receiver.recv(100) for _ in range(3))
        raise OSError("the test is over")

    monkeypatch.setattr(server, "start", open_slowly)
    monkeypatch.setattr(serve.logs, "configure", lambda *_: None)  # It would outlast the test.
    with receiver:
        await serve._serve(server.settings, None, lambda _: server)
    assert received == [b"WATCHDOG=1"] * 3
    wait_until(
        lambda: all(thread.name != "watchdog" for thread in threading.enumerate()),
        "the watchdog to depend on the event loop again",
    )


async def test_starts_no_timer_without_watchdog() -> None:
    systemd = Systemd({"NOTIFY_SOCKET": "/nowhere"})
    systemd.feed_watchdog(Jobs())
    assert systemd._job is None
    systemd.close()


def test_blocked_systemd_does_not_block_node(
    caplog: pytest.LogCaptureFixture,
) -> None:
    receiver, address = notify_socket()
    with receiver, closing(Systemd({"NOTIFY_SOCKET": address})) as systemd:
        receiver.setblocking(False)
        filling = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with filling, suppress(BlockingIOError):
            filling.setblocking(False)
            filling.connect("\0" + address[1:])
            while True:
                filling.send(b"WATCHDOG=1")
        notifier = threading.Thread(target=systemd.notify, args=["WATCHDOG=1"])
        notifier.start()
        notifier.join(5)
        was_blocked = notifier.is_alive()
    notifier.join()
    assert not was_blocked
    assert "cannot notify systemd" in caplog.text
