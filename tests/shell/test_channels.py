"""Connections of the admin client: TLS options, proxies, IPv6, interruption and error messages."""

import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftsql_driver.conninfo import parse
from raftsql_proto import admin_pb2
from raftsql_proto.admin_pb2_grpc import AdminServicer, add_AdminServicer_to_server
from raftsql_shell.admin import AdminClient, ClusterUnreachable
from tests.shell.fake import ShellServer
from tests.support.certificates import Authority
from tests.support.ports import free_port
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

Serve = Callable[..., str]


class Service(AdminServicer):
    def __init__(self) -> None:
        self.started = threading.Event()
        self.canceled = threading.Event()

    def Status(self, request: Any, context: Any) -> Any:
        return admin_pb2.StatusResponse(node_id=7)

    def Verify(self, request: Any, context: Any) -> Any:
        """Block until the client cancels the call."""
        context.add_callback(self.canceled.set)
        self.started.set()
        self.canceled.wait(WAIT_TIMEOUT_SECONDS)
        return admin_pb2.VerifyResponse()


@pytest.fixture
def service() -> Service:
    return Service()


@pytest.fixture
def serve(service: Service) -> Iterator[Serve]:
    """Yield a function that starts a gRPC server and returns its address."""
    with ThreadPoolExecutor(2) as threads:
        server = grpc.server(threads)
        add_AdminServicer_to_server(service, server)

        def start(
            identity: tuple[Path, Path] | None = None,
            client_ca: Path | None = None,
            host: str = "127.0.0.1",
        ) -> str:
            if identity is None:
                port = server.add_insecure_port(f"{host}:0")
            else:
                certificate, key = (path.read_bytes() for path in identity)
                roots = client_ca.read_bytes() if client_ca else None
                credentials = grpc.ssl_server_credentials([(key, certificate)], roots, bool(roots))
                port = server.add_secure_port(f"{host}:0", credentials)
            server.start()
            return f"{host}:{port}"

        yield start
        server.stop(None).wait()


@pytest.fixture
def ca(tmp_path: Path) -> Authority:
    return Authority(tmp_path, "ca")


def node_id(url: str) -> int:
    return int(AdminClient(parse(url)).call("Status")["node_id"])


def test_connects_over_ipv6(serve: Serve) -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6 loopback address")
    assert node_id(serve(host="[::1]")) == 7


def test_ignores_proxy_variables(serve: Serve, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("grpc_proxy", "https_proxy", "http_proxy"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{free_port()}")
    for name in ("no_grpc_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
    assert node_id(serve()) == 7


def test_uses_system_roots(serve: Serve, ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"{serve(ca.sign('node'))}/?sslmode=verify-full"
    with pytest.raises(ClusterUnreachable, match="sslrootcert"):
        node_id(url)
    monkeypatch.setenv("SSL_CERT_FILE", str(ca.certificate))
    assert node_id(url) == 7


def test_presents_client_certificate(serve: Serve, ca: Authority) -> None:
    url = f"{serve(ca.sign('node'), ca.certificate)}/?sslrootcert={ca.certificate}"
    with pytest.raises(ClusterUnreachable, match="sslcert"):
        node_id(url)
    certificate, key = ca.sign("client")
    assert node_id(f"{url}&sslcert={certificate}&sslkey={key}") == 7


def test_explains_expired_certificate(serve: Serve, ca: Authority) -> None:
    with pytest.raises(ClusterUnreachable, match="expired; renew"):
        node_id(f"{serve(ca.sign('node', days=-1))}/?sslrootcert={ca.certificate}")


def test_explains_certificate_for_other_host(serve: Serve, ca: Authority) -> None:
    with pytest.raises(ClusterUnreachable, match="other host names"):
        node_id(f"{serve(ca.sign('node'), host='127.0.0.2')}/?sslrootcert={ca.certificate}")


def test_explains_server_without_tls(serve: Serve, ca: Authority) -> None:
    with pytest.raises(ClusterUnreachable, match="does not use TLS"):
        node_id(f"{serve()}/?sslrootcert={ca.certificate}")


def test_explains_unknown_host() -> None:
    with pytest.raises(ClusterUnreachable, match="cannot resolve"):
        node_id("node.invalid:4001")


def test_honors_connect_timeout() -> None:
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        url = f"127.0.0.1:{unresponsive.getsockname()[1]}/?connect_timeout=0.2"
        with pytest.raises(ClusterUnreachable, match="connection timed out"):
            node_id(url)


def test_restore_raises_error_from_reading_file(server: ShellServer) -> None:
    def chunks() -> Iterator[bytes]:
        yield b"a copy"
        raise EOFError

    with pytest.raises(EOFError):
        list(AdminClient(parse(server.url)).restore(chunks()))
    assert not server.restored


def launch(*arguments: str) -> subprocess.Popen[str]:
    """Start the program in a new interpreter, without grpcio settings from the test process."""
    environment = {name: value for name, value in os.environ.items() if "GRPC" not in name}
    command = [sys.executable, "-m", "raftsql", *arguments]
    return subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment)


@pytest.mark.e2e
def test_failed_handshake_prints_no_grpc_log_lines(serve: Serve, ca: Authority) -> None:
    with launch("status", "--url", f"{serve()}/?sslrootcert={ca.certificate}") as program:
        _, errors = program.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    assert (program.returncode, errors.count("\n")) == (3, 1), errors


@pytest.mark.e2e
def test_ctrl_c_cancels_call(serve: Serve, service: Service) -> None:
    with launch("verify", "--url", serve()) as program:
        assert service.started.wait(WAIT_TIMEOUT_SECONDS)
        program.send_signal(signal.SIGINT)
        _, errors = program.communicate(timeout=WAIT_TIMEOUT_SECONDS)
    assert (program.returncode, errors) == (130, "")
    assert service.canceled.wait(WAIT_TIMEOUT_SECONDS)


@pytest.mark.e2e
def test_shell_imports_grpcio_only_for_admin_commands(server: ShellServer) -> None:
    program = f"""
import sys
from raftsql.cli.main import main
for command in (".tables", ".leader"):
    assert main([{server.url!r}, "-c", command]) == 0
    print("grpc" in sys.modules, file=sys.stderr)
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert result.stderr.split() == [b"False", b"True"]
