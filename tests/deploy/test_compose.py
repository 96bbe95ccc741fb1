"""Runs the Compose file's settings and the image's health check with local processes."""

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
import yaml

import raftsql
from tests.support.nodes import Node, status_of
from tests.support.ports import free_ports
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

DEPLOY = Path(__file__).parent.parent.parent / "deploy"
PROGRAM = [sys.executable, "-m", "raftsql"]


class ComposeCluster:
    """Three processes with the environment of the compose file."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        services = yaml.safe_load((DEPLOY / "docker-compose.yml").read_text())["services"]
        ports = free_ports(2 * len(services))
        self.sql = {name: f"127.0.0.1:{port}" for name, port in zip(services, ports, strict=False)}
        self.http = dict(zip(services, ports[len(services) :], strict=True))
        self._environments = {
            name: {**image_environment(), **service["environment"]}
            for name, service in services.items()
        }

    def _localize(self, text: str) -> str:
        for name, address in self.sql.items():
            text = text.replace(f"{name}:4001", address)
        return text

    def environment(self, name: str) -> dict[str, str]:
        """Return the container's environment, with local paths and addresses substituted."""
        variables = {key: self._localize(value) for key, value in self._environments[name].items()}
        plain = {k: v for k, v in os.environ.items() if not k.startswith("RAFTSQL_")}
        return {
            **plain,
            **variables,
            "RAFTSQL_DATA_DIR": str(self._directory / name),
            "RAFTSQL_LISTEN": self.sql[name],
            "RAFTSQL_MONITORING_HTTP": f"127.0.0.1:{self.http[name]}",
        }

    def start(self, name: str) -> Node:
        node = Node(self._directory / name, address=self.sql[name])
        node.launch([*PROGRAM, "serve"], self.environment(name))
        return node

    def status(self, name: str) -> dict[str, Any]:
        return status_of(self.sql[name])


def image_environment() -> dict[str, str]:
    """Return the environment variables that the Dockerfile sets, except for PATH."""
    lines = (DEPLOY / "Dockerfile").read_text().replace("\\\n", " ").splitlines()
    (line,) = [line for line in lines if line.startswith("ENV ")]
    pairs = dict(pair.split("=", 1) for pair in shlex.split(line)[1:])
    return {name: value for name, value in pairs.items() if name != "PATH"}


@pytest.fixture(scope="module")
def composed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ComposeCluster]:
    cluster = ComposeCluster(tmp_path_factory.mktemp("composed"))
    with ExitStack() as cleanup:
        for name in cluster.sql:
            cleanup.callback(cluster.start(name).close)
        for name in cluster.sql:
            wait_until(lambda n=name: cluster.status(n).get("ready"), f"{name} to be ready")  # type: ignore[misc]
        yield cluster


@pytest.mark.slow
def test_compose_nodes_form_one_cluster(composed: ComposeCluster) -> None:
    clusters = {composed.status(name)["cluster"] for name in composed.sql}
    assert len(clusters) == 1
    wait_until(lambda: len(composed.status("n1")["members"]) == 3, "all members")
    members = composed.status("n1")["members"]
    assert {member["address"] for member in members} == set(composed.sql.values())
    with raftsql.connect(f"raftsql://{','.join(composed.sql.values())}/") as connection:
        connection.execute("CREATE TABLE t(v)")
        connection.commit()


def health_check(port: int) -> int:
    """Run the image's health check against a port, and return its exit code."""
    text = (DEPLOY / "Dockerfile").read_text().replace("\\\n", " ")
    (line,) = [line for line in text.splitlines() if line.startswith("HEALTHCHECK")]
    documented = image_environment()["RAFTSQL_MONITORING_HTTP"].rpartition(":")[2]
    program, *arguments = json.loads(line.partition("CMD")[2].replace(documented, str(port)))
    assert program == "python"
    command = [sys.executable, *arguments]
    return subprocess.run(command, capture_output=True, timeout=30, check=False).returncode


def test_health_check_passes_only_for_running_node(composed: ComposeCluster) -> None:
    assert health_check(composed.http["n1"]) == 0
    assert health_check(1) == 1


def test_health_check_works_with_console_and_client_certificates(tmp_path: Path) -> None:
    secured = Secured(tmp_path)
    (console, monitoring) = free_ports(2)
    (node,) = secured.nodes
    node.flags += [
        "--console", "--http", f"127.0.0.1:{console}",
        "--monitoring-http", f"127.0.0.1:{monitoring}",
        "--tls-client-ca", str(secured.clients.certificate),
    ]  # fmt: skip
    try:
        node.start()
        wait_until(lambda: health_check(monitoring) == 0, "the health check to pass")
        assert health_check(console) == 1
        with closing(HTTPConnection("127.0.0.1", monitoring, timeout=30)) as connection:
            connection.request("GET", "/")
            assert connection.getresponse().status == 404, "the console must require TLS"
        assert node.stop() == 0
    finally:
        secured.stop()
