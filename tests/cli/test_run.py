"""Tests for `raftsql run`."""

import os
import signal
import sqlite3
import subprocess
import sys
import venv
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import raftsql
from raftsql.cli.main import main
from raftsql_driver.redirect.hook import is_placeholder
from tests.driver.fake import FakeServer
from tests.support.nodes import Cluster
from tests.support.ports import free_port

WRITE = "import sqlite3; sqlite3.connect('app.db').execute('CREATE TABLE t(a)')"

URL = "raftsql://ada:secret@127.0.0.1:1/"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTSQL_URL", raising=False)


@pytest.fixture
def server() -> Iterator[FakeServer]:
    server = FakeServer(1).start()
    yield server
    server.stop()


def command_line(redirect: str, *command: str) -> list[str]:
    return [sys.executable, "-m", "raftsql", "run", "--sqlite", redirect, "--", *command]


def run(server: FakeServer, *command: str) -> subprocess.CompletedProcess[str]:
    line = command_line(f"app.db={server.url}", *command)
    return subprocess.run(line, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("redirect", ["app.db", "app.db=", f"={URL}", URL, f"{URL}?timeout=1"])
def test_rejects_invalid_redirect(redirect: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--sqlite", redirect, "--", "touch", "ran"]) == 2
    assert "secret" not in capsys.readouterr().err
    assert os.listdir() == []


def test_does_not_start_command_if_cluster_is_unreachable(
    capsys: pytest.CaptureFixture[str],
) -> None:
    url = f"raftsql://ada:secret@127.0.0.1:{free_port()}/?connect_timeout=0.1"
    assert main(["run", "--sqlite", f"app.db={url}", "--", "touch", "ran"]) == 1
    assert "secret" not in capsys.readouterr().err
    assert os.listdir() == []


@pytest.mark.parametrize("options", ["-I", "-uE", "-X dev -S"])
def test_rejects_python_that_ignores_the_environment(options: str) -> None:
    script = Path("script")
    # A shebang can't name `sys.executable` if that path has a space.
    script.write_text(f"#!/usr/bin/python3 {options}\n{WRITE}")
    script.chmod(0o755)
    for command in ([sys.executable, *options.split(), "script"], ["./script"]):
        assert main(["run", "--sqlite", f"app.db={URL}", "--", *command]) == 2


@pytest.mark.e2e
@pytest.mark.smoke
def test_redirects_program_to_real_node(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.start_nodes(1)
    monkeypatch.setenv("RAFTSQL_URL", cluster.url)
    subprocess.run(command_line("app.db", sys.executable, "-c", WRITE), check=True)
    with closing(raftsql.connect(cluster.url)) as connection:
        assert connection.execute("SELECT * FROM t").fetchall() == []
    assert is_placeholder("app.db")


@pytest.mark.e2e
def test_redirects_grandchild_and_keeps_existing_sitecustomize(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text("NAME = 'mine'")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site"), prepend=os.pathsep)
    monkeypatch.setenv("RAFTSQL_URL", server.url)
    code = f"{WRITE}; import sitecustomize; print(sitecustomize.NAME)"
    line = command_line("app.db", "sh", "-c", '"$0" -c "$1" -I; exit 7', sys.executable, code)
    result = subprocess.run(line, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout, result.stderr) == (7, "mine\n", "")
    assert server.query("SELECT * FROM t") == []
    assert is_placeholder("app.db")


@pytest.mark.e2e
def test_python_without_raftsql_fails_only_for_redirected_path(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    venv.create("other", symlinks=True)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    code = f"import sqlite3; sqlite3.connect('other.db'); {WRITE}"
    result = run(server, "other/bin/python", "-c", code)
    assert "ImportError: cannot redirect" in result.stderr
    assert sorted(os.listdir()) == ["other", "other.db"]


@pytest.mark.e2e
@pytest.mark.parametrize("then", ["pass", "import signal; signal.pause()"])
def test_fails_if_a_process_writes_the_local_file(server: FakeServer, then: str) -> None:
    result = run(server, "env", "-u", "PYTHONPATH", sys.executable, "-c", f"{WRITE}; {then}")
    assert result.returncode == 1
    assert "app.db" in result.stderr


@pytest.mark.e2e
def test_warns_once_about_existing_database_and_leaves_it_unchanged(server: FakeServer) -> None:
    with closing(sqlite3.connect("app.db")) as connection:
        connection.execute("CREATE TABLE t(a)")
    before = Path("app.db").read_bytes()
    result = run(server, sys.executable, "-c", WRITE)
    assert (result.returncode, result.stderr.count("raftsql restore")) == (0, 1)
    assert Path("app.db").read_bytes() == before


@pytest.mark.e2e
def test_file_exists_at_start_only_if_database_has_tables(server: FakeServer) -> None:
    assert run(server, "test", "-e", "app.db").returncode == 1
    server.query("CREATE TABLE t(a)")
    assert run(server, "test", "-e", "app.db").returncode == 0
    assert is_placeholder("app.db")


@pytest.mark.e2e
def test_names_local_files_and_warns_about_deleted_placeholder(server: FakeServer) -> None:
    code = """import os, sqlite3
for name in ("app.db", "other.db", ":memory:", "", "file:other.db"):
    sqlite3.connect(name, uri=True)
os.remove("app.db")
sqlite3.connect("app.db")
"""
    result = run(server, sys.executable, "-c", code)
    warning, _, *files = result.stderr.splitlines()
    assert (result.returncode, files) == (0, [f"  {os.path.abspath('other.db')}"])
    assert "app.db was deleted" in warning


@pytest.mark.e2e
def test_exits_like_a_shell_if_command_cannot_start(server: FakeServer) -> None:
    Path("data").touch()
    assert [run(server, name).returncode for name in ("./missing", "./data")] == [127, 126]


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("handler", "expected"), [("lambda *_: os._exit(9)", 9), ("signal.SIG_DFL", -signal.SIGTERM)]
)
def test_forwards_signal_and_ends_like_the_command(
    server: FakeServer, handler: str, expected: int
) -> None:
    code = f"import os, signal, time\nsignal.signal(signal.SIGTERM, {handler})\nprint(flush=True)\n"
    code += "while True: time.sleep(0.01)"
    line = command_line(f"app.db={server.url}", sys.executable, "-c", code)
    with subprocess.Popen(line, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.terminate()
        assert process.wait() == expected
