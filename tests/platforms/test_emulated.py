"""Real nodes and clients, in interpreters that lack what macOS or Windows lacks.

These tests show that the fallbacks work on Linux. They can't detect differences between kernels.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftsql
from tests.support.nodes import PROGRAM, STABLE_LEADER, Nodes

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

HERE = Path(__file__).parent


def environment(system: str) -> dict[str, str]:
    paths = [str(HERE / system), *filter(None, [os.environ.get("PYTHONPATH")])]
    return os.environ | {"PYTHONPATH": os.pathsep.join(paths)}


def run_on_windows(*command: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, env=environment("windows"), capture_output=True, text=True)


class MacNodes(Nodes):
    def start(self, number: int) -> None:
        variables = environment("macos") | {"FULL_SYNC_LOG": str(self.directory / "syncs")}
        self.node(number).launch(self.command(number), variables)


@pytest.fixture
def mac_nodes(tmp_path: Path) -> Iterator[Nodes]:
    with MacNodes(3, *STABLE_LEADER, directory=tmp_path) as nodes:
        yield nodes


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_windows_clients_use_macos_cluster_across_crash(mac_nodes: Nodes) -> None:
    done = run_on_windows(sys.executable, HERE / "clients.py", mac_nodes.url + "?timeout=60")
    assert (done.returncode, done.stderr) == (0, ""), done.stderr

    leader = mac_nodes.wait_for_leader()
    mac_nodes.kill(leader)
    with raftsql.connect(mac_nodes.url, autocommit=True) as connection:
        connection.execute("INSERT INTO t VALUES(21)")
    index = mac_nodes.status(mac_nodes.wait_for_leader())["applied_index"]
    mac_nodes.start(leader)
    mac_nodes.wait_until(
        lambda: mac_nodes.status(leader).get("applied_index", 0) >= index, "the node to catch up"
    )

    synced = set(map(int, (mac_nodes.directory / "syncs").read_text().split()))
    assert synced >= {process.pid for process in mac_nodes.processes.values()}


def test_server_command_on_windows_suggests_alternative() -> None:
    done = run_on_windows(*PROGRAM, "up")
    assert done.returncode == 2
    assert "WSL" in done.stderr
