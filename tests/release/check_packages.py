"""Installs the packages in dist/ into a clean environment.

`make release` runs these tests. `make test` skips them, because they download dependencies.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.release.test_dependencies import PYPROJECT, ROOT, requirements
from tests.support.nodes import Nodes
from tests.support.ports import free_port
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

DIST = ROOT / "dist"
CLIENT = {"msgspec", "raftsql"}
PROGRAM = """
import sys, raftsql
with raftsql.connect(sys.argv[1], autocommit=True) as connection:
    connection.execute("CREATE TABLE tried(python TEXT)")
    connection.execute("INSERT INTO tried VALUES(?)", [sys.version])
    print(connection.execute("SELECT count(*) FROM tried").fetchone())
"""


class Environment:
    """A virtual environment that initially contains only pip."""

    def __init__(self, directory: Path) -> None:
        subprocess.run([sys.executable, "-m", "venv", str(directory)], check=True)
        self.directory = directory

    def run(self, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a program from the environment, without inherited Python or raftsql variables."""
        return subprocess.run(
            [self.directory / "bin" / program, *arguments],
            cwd=self.directory, env=self.variables(), capture_output=True, text=True, check=False,
        )  # fmt: skip

    def variables(self) -> dict[str, str]:
        selected = {
            name: v for name, v in os.environ.items() if not name.startswith(("PYTHON", "RAFT"))
        }
        return selected | {"HOME": str(self.directory)}

    def install(self, package: str, extra: str = "", *others: str) -> set[str]:
        """Install a file from dist/, and return the names of all installed packages."""
        (file,) = DIST.glob(package)
        result = self.run("pip", "install", "--quiet", f"{file}{extra}", *others)
        assert result.returncode == 0, result.stderr
        listed = self.run("pip", "list", "--format", "freeze").stdout
        return set(re.findall(r"^([\w.-]+)(?:==| @)", listed, re.MULTILINE)) - {"pip", "setuptools"}

    @contextmanager
    def cluster(self) -> Iterator[str]:
        """Start a three-node cluster from this environment, and yield its URL."""
        command = [self.directory / "bin" / "raftsql", "up", "--port", "0"]
        with subprocess.Popen(
            command, cwd=self.directory, env=self.variables(), stdout=subprocess.PIPE, text=True,
            start_new_session=True,
        ) as up:  # fmt: skip
            try:
                assert up.stdout is not None
                yield up.stdout.readline().strip()
            finally:
                up.send_signal(signal.SIGTERM)
                assert up.wait(WAIT_TIMEOUT_SECONDS) == 0


@pytest.fixture
def venv(tmp_path: Path) -> Environment:
    return Environment(tmp_path / "environment")


def test_base_package_installs_only_driver(venv: Environment, nodes: Nodes) -> None:
    assert venv.install("raftsql-*.tar.gz") == CLIENT
    result = venv.run("python", "-W", "error", "-c", PROGRAM, nodes.url)
    assert (result.stdout, result.stderr) == ("(1,)\n", "")
    failed = venv.run("raftsql", "members", "--url", nodes.url)
    assert failed.returncode == 1
    assert "pip install 'raftsql[shell]'" in failed.stderr

    assert "apsw" not in venv.install("raftsql-*.whl", "[shell]")
    result = venv.run("raftsql", "members", "--url", nodes.url)
    assert (result.returncode, result.stdout.count("127.0.0.1:")) == (0, 3)


def test_server_and_all_extras_run_cluster_and_shell(venv: Environment) -> None:
    assert "prompt_toolkit" not in venv.install("raftsql-*.whl", "[server]")
    with venv.cluster() as url:
        result = venv.run("python", "-W", "error", "-c", PROGRAM, url)
        assert (result.stdout, result.stderr) == ("(1,)\n", "")
        assert venv.install("raftsql-*.whl", "[all]") >= {"apsw", "prompt_toolkit", "raftsql"}
        result = venv.run("raftsql", url, "-c", "SELECT count(*) AS n FROM tried")
        assert (result.stdout, result.stderr) == ("n\n1\n", "")


def lowest_versions() -> list[str]:
    """Pin each dependency of the driver, the server and the shell to its lower bound."""
    project = PYPROJECT["project"]
    extras = project["optional-dependencies"]
    return [
        f"{requirement.name}=={bound.version}"
        for requirement in requirements(project["dependencies"], extras["server"], extras["shell"])
        for bound in requirement.specifier
        if bound.operator == ">="
    ]


def test_lowest_versions_run_node_and_validator(venv: Environment) -> None:
    venv.install("raftsql-*.whl", "[all]", *lowest_versions())
    address, http = (f"127.0.0.1:{free_port()}" for _ in range(2))
    command = [venv.directory / "bin" / "raftsql", "serve", "--listen", address, "--http", http]
    with subprocess.Popen(command, cwd=venv.directory, env=venv.variables()) as node:
        try:
            url = f"raftsql://{address}/"
            wait_until(lambda: venv.run("raftsql", url, "-c", "SELECT 1").stdout, "the node")
            result = venv.run("python", "-W", "error", "-c", PROGRAM, url)
            assert (result.stdout, result.stderr) == ("(1,)\n", "")
            with urlopen(f"http://{http}/metrics") as metrics:
                assert b"raftsql_" in metrics.read()
        finally:
            node.terminate()
    assert node.returncode == 0

    # The test tools come last, because their dependencies could hide a missing one.
    tools = "hypothesis", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist"
    venv.install("raftsql-*.whl", "[all]", *lowest_versions(), *tools)
    tests = ROOT / "tests/sql", ROOT / "tests/driver/network/test_protocol.py"
    result = venv.run("pytest", "-q", *map(str, tests), "--tier=fast")
    assert result.returncode == 0, result.stdout + result.stderr
