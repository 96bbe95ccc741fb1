"""Commands whose URL reaches both sides of a `raftsql recover`, tested against a fake cluster."""

import json
from contextlib import closing
from pathlib import Path

import pytest

from raftsql.cli.main import main
from tests.shell.conftest import CapturingShell
from tests.shell.fake import COPY, ShellServer


@pytest.fixture
def split(cluster: ShellServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ShellServer:
    """A cluster whose last node was recovered. The working directory has the backup `old.db`."""
    cluster.recoveries = {3: 7}
    monkeypatch.chdir(tmp_path)
    Path("old.db").write_bytes(COPY)
    return cluster


def assert_refused(cluster: ShellServer, output: str) -> None:
    assert "raftsql recover" in output
    assert all(node.address in output for node in cluster.nodes)
    assert (cluster.restored, cluster.leader, cluster.removed) == (b"", 1, set())
    assert [path.name for path in Path().iterdir()] == ["old.db"]


def test_status_reports_split(split: ShellServer, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", "--url", split.url]) == 0
    summary = capsys.readouterr().out
    assert summary.startswith("split")
    assert all(node.address in summary for node in split.nodes)
    assert main(["status", "--json", "--url", split.url]) == 0
    assert json.loads(capsys.readouterr().out)["problems"] == [summary.strip()]


@pytest.mark.parametrize(
    "command",
    [
        "backup new.db",
        "backup new.db --node 1",
        "backup --all new",
        "restore old.db",
        "restore old.db --yes --foreign",
        "restore --all . --yes",
        "restore --at now --yes",
        "database drop orders --yes",
        "transfer 2",
        "remove 2 --yes",
    ],
)
def test_command_refuses_url(
    split: ShellServer, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    assert main([*command.split(), "--url", split.url]) == 1
    assert_refused(split, capsys.readouterr().err)


@pytest.mark.parametrize("command", [".backup new.db", ".restore old.db", ".transfer 2", ".status"])
def test_shell_refuses_url(split: ShellServer, command: str) -> None:
    shell = CapturingShell(split.url)
    with closing(shell.client.connection):
        assert_refused(split, shell.type(command))


def test_removed_node_is_no_side(split: ShellServer) -> None:
    split.removed.add(3)
    assert main(["transfer", "2", "--url", split.url]) == 0
