"""Run the Docker and Kubernetes configuration with local processes on loopback ports.

The tests use the environment of the compose file, the image's health check, and the pod's preStop
hook, without needing Docker or Kubernetes.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

import raftsql
from tests.operations.page import environment
from tests.support.nodes import Cluster, install_launcher, shell_command, status_of, wait_until
from tests.support.ports import free_ports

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
            "RAFTSQL_HTTP": f"127.0.0.1:{self.http[name]}",
        }

    def start(self, name: str) -> subprocess.Popen[bytes]:
        with (self._directory / f"{name}.log").open("ab") as log:
            return subprocess.Popen(
                [*PROGRAM, "serve"], env=self.environment(name), stdout=log, stderr=log
            )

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
            process = cluster.start(name)
            cleanup.callback(process.wait, 15)
            cleanup.callback(process.kill)
        for name in cluster.sql:
            wait_until(lambda n=name: cluster.status(n).get("ready"), f"{name} to be ready")  # type: ignore[misc]
        yield cluster


def test_compose_nodes_form_one_cluster(composed: ComposeCluster) -> None:
    clusters = {composed.status(name)["cluster"] for name in composed.sql}
    assert len(clusters) == 1
    members = composed.status("n1")["members"]
    assert {member["address"] for member in members} == set(composed.sql.values())
    with raftsql.connect(f"raftsql://{','.join(composed.sql.values())}/") as connection:
        connection.execute("CREATE TABLE t(v)")
        connection.commit()


def test_health_check_passes_only_for_running_node(composed: ComposeCluster) -> None:
    text = (DEPLOY / "Dockerfile").read_text().replace("\\\n", " ")
    (line,) = [line for line in text.splitlines() if line.startswith("HEALTHCHECK")]
    command = json.loads(line.partition("CMD")[2])
    for port, code in ((composed.http["n1"], 0), (1, 1)):
        words = [word.replace(":4080", f":{port}") for word in command]
        assert words[0] == "python"
        result = subprocess.run(
            [sys.executable, *words[1:]], capture_output=True, timeout=30, check=False
        )
        assert result.returncode == code


class Pod:
    """The preStop hook of the Kubernetes pod, adapted to run against a local node."""

    def __init__(self, directory: Path) -> None:
        documents = yaml.safe_load_all((DEPLOY / "kubernetes" / "raftsql.yaml").read_text())
        (stateful,) = [document for document in documents if document["kind"] == "StatefulSet"]
        (container,) = stateful["spec"]["template"]["spec"]["containers"]
        self._command = container["lifecycle"]["preStop"]["exec"]["command"]
        self.secret = directory / "url"
        programs = directory / "bin"
        install_launcher(programs)
        self._environment = {**environment(), "PATH": f"{programs}:{os.environ['PATH']}"}

    def run_prestop(self, address: str) -> subprocess.CompletedProcess[str]:
        script = [
            word.replace("/etc/raftsql/operator/url", str(self.secret))
            .replace("127.0.0.1:4001", address)
            for word in self._command
        ]  # fmt: skip
        return subprocess.run(
            script, env=self._environment, capture_output=True, text=True, timeout=30, check=False
        )


def test_prestop_hook_transfers_leadership(composed: ComposeCluster, tmp_path: Path) -> None:
    pod = Pod(tmp_path)

    def leader() -> str:
        return wait_until(
            lambda: next((n for n in composed.sql if composed.status(n)["role"] == "leader"), ""),
            "a leader",
        )

    before = leader()
    result = pod.run_prestop(composed.sql[before])
    assert result.returncode == 0, result.stderr
    assert leader() != before
    again = pod.run_prestop(composed.sql[before])
    assert again.returncode == 0, "the hook must succeed on a follower"


def test_prestop_hook_logs_in_with_mounted_url(tmp_path: Path) -> None:
    pod, cluster = Pod(tmp_path), Cluster(tmp_path)
    try:
        nodes = cluster.start_nodes(3)
        added = subprocess.run(
            [*shell_command(), "user", "add", "operator", "--role", "admin", "--url", cluster.url],
            input="an admin password\n", capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        assert added.returncode == 0, added.stderr
        login = f"raftsql://operator:an%20admin%20password@{cluster.nodes[0].address}/"

        def leads(number: int) -> bool:
            url = login.replace(nodes[0].address, nodes[number].address)
            return status_of(url).get("role") == "leader"

        wait_until(lambda: any(leads(number) for number in range(3)), "a leader")
        (before,) = [number for number in range(3) if leads(number)]
        rejected = pod.run_prestop(nodes[before].address)
        assert rejected.returncode == 1
        assert "authentication required" in rejected.stderr
        pod.secret.write_text(login.replace(nodes[0].address, nodes[before].address) + "\n")
        result = pod.run_prestop(nodes[before].address)
        assert result.returncode == 0, result.stderr
        wait_until(lambda: any(leads(n) for n in range(3) if n != before), "another leader")
        assert "an admin password" not in result.stdout + result.stderr
    finally:
        cluster.close()
