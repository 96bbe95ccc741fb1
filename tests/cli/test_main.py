"""The `raftsql` entry point: help, dispatch, shared options and process-level errors."""

import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftsql.cli.main import COMMANDS, main
from raftsql_driver.conninfo import ConnInfo, parse
from raftsql_driver.errors import Unavailable
from raftsql_shell.admin import AdminClient, ClusterUnreachable
from tests.support.admin_cluster import AdminCluster


def test_help_lists_every_command_with_description(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    listed = dict(re.findall(r"(?m)^  ([a-z]+) +(.+)$", capsys.readouterr().out))
    assert listed.items() >= COMMANDS.items()


@pytest.fixture
def logins(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str, str]]:
    """Make every connection attempt fail, and record the node, user and password of each
    attempt.
    """
    attempts: list[tuple[str, str, str]] = []

    def admin_client(_: AdminClient, address: ConnInfo) -> None:
        attempts.append((address.nodes[0], address.user, address.password))
        raise ClusterUnreachable("unreachable")

    def connect(url: str, **options: Any) -> None:
        address = parse(url, options)
        attempts.append((address.nodes[0], address.user, address.password))
        raise Unavailable("unreachable")

    monkeypatch.setattr(AdminClient, "__init__", admin_client)
    monkeypatch.setattr("raftsql.connect", connect)
    monkeypatch.setattr("raftsql_shell.shell.connect", connect)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # Keep pytest's signal handlers.
    return attempts


CLIENT_COMMANDS = [
    "", "status", "members", "promote 2", "demote 2", "remove 2", "transfer", "unlock", "clock",
    "compact", "backup b.db", "restore b.db", "history", "branch d --at now", "verify", "watch",
    "user list", "statements", "advise",
]  # fmt: skip
"""A command line for the shell and for each command that connects to a cluster."""


@pytest.mark.parametrize("command", CLIENT_COMMANDS)
def test_accepts_url_option_before_and_after_command(
    command: str, logins: list[tuple[str, str, str]]
) -> None:
    words = command.split()
    for arguments in ([*words, "--url", "h:1"], ["--url", "h:1", *words], ["--url=h:1", *words]):
        assert main(arguments) == 3
    assert logins == [("h:1", "", "")] * 3


def test_shell_rejects_two_urls() -> None:
    assert main(["a:1", "--url", "b:1"]) == 2


@pytest.mark.parametrize("command", ["", "status", "verify", "watch", "user list"])
@pytest.mark.parametrize(
    ("login", "is_terminal", "expected"),
    [
        ("ann@", True, ("ann", "prompted")),
        ("ann@", False, ("ann", "")),
        ("ann:secret@", True, ("ann", "secret")),
        ("", True, ("", "")),
    ],
)
def test_prompts_for_missing_password_only_on_terminal(
    command: str,
    login: str,
    is_terminal: bool,
    expected: tuple[str, str],
    logins: list[tuple[str, str, str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: is_terminal, raising=False)
    monkeypatch.setattr("getpass.getpass", lambda _: "prompted")
    assert main([*command.split(), "--url", f"raftsql://{login}h:1/"]) == 3
    assert logins == [("h:1", *expected)]


@pytest.mark.parametrize("command", [[], ["status"]])
def test_does_not_connect_after_eof_at_password_prompt(
    command: list[str], logins: list[tuple[str, str, str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("getpass.getpass", press_ctrl_d)
    assert main([*command, "--url", "raftsql://ann@h:1/"]) == 2
    assert logins == []


def press_ctrl_d(_prompt: str) -> str:
    raise EOFError


@pytest.mark.parametrize(
    ("typo", "command"), [("stat", "status"), ("stauts", "status"), ("server", "serve")]
)
def test_suggests_command_for_typo(
    typo: str, command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([typo]) == 2
    (stderr,) = capsys.readouterr().err.splitlines()
    assert f"did you mean {command}?" in stderr
    assert f"raftsql://{typo}/" in stderr


@pytest.mark.parametrize("command", ["user", "database", "cert"])
def test_mistyped_action_gets_one_line(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="2"):
        main([command, "lsit"])
    (stderr,) = capsys.readouterr().err.splitlines()
    assert f"raftsql {command} --help" in stderr


@pytest.mark.parametrize(
    ("word", "hint"),
    [
        ("dump", "backup --sql"),
        ("init", "raftsql up"),
        ("add-node", "--help"),
        ("snapshot", "raftsql backup"),
        ("snapshot", "raftsql compact"),
    ],
)
def test_word_that_is_neither_command_nor_host_gets_hint(
    word: str, hint: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("socket.getaddrinfo", Mock(side_effect=socket.gaierror))
    assert main([word, "argument"]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert f"unknown command or host {word!r}" in error
    assert hint in error


def test_backup_checks_every_extension(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["backup", "dump.sql.gz", "--gzip"]) == 1
    assert "--sql" in capsys.readouterr().err


def test_shell_connects_to_bare_host_name(logins: list[tuple[str, str, str]]) -> None:
    assert main(["localhost"]) == 3
    assert logins == [("localhost:4001", "", "")]


@pytest.mark.parametrize("number", ["three", "0", "-3", str(1 << 64)])
@pytest.mark.parametrize("command", ["promote", "demote", "remove", "transfer"])
def test_rejects_invalid_node_id(
    command: str, number: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main([command, "--", number])
    assert caught.value.code == 2
    assert number in capsys.readouterr().err


def test_help_command_prints_usage(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["help"]) == 0
    assert "usage: raftsql" in capsys.readouterr().out
    with pytest.raises(SystemExit):
        main(["help", "transfer"])
    assert "usage: raftsql transfer" in capsys.readouterr().out


def test_prints_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out.startswith("raftsql ")


@pytest.mark.parametrize("command", ["status", "verify"])
def test_rejects_invalid_url(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--url", "http://127.0.0.1:4001/"]) == 2
    assert "raftsql://" in capsys.readouterr().err


def test_user_subcommand_prints_its_own_usage(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit):
        main(["user", "passwd", "--help"])
    usage = capsys.readouterr().out
    assert usage.startswith("usage: raftsql user passwd [-h] [--url URL] name\n")
    assert "grant" not in usage


def test_user_add_fails_on_eof_at_password_prompt(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("getpass.getpass", press_ctrl_d)
    assert main(["user", "add", "ann"]) == 1
    assert "nothing was changed" in capsys.readouterr().err


def test_rejects_user_name_with_invalid_utf8(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["user", "remove", "j\udcfcrgen"]) == 2
    assert "UTF-8" in capsys.readouterr().err


def launch(*words: str, output: int, unbuffered: str = "") -> subprocess.Popen[str]:
    """Start `raftsql` in a subprocess. `unbuffered` is the value of PYTHONUNBUFFERED."""
    return subprocess.Popen(
        [sys.executable, "-m", "raftsql", *words],
        stdout=output, stderr=subprocess.PIPE, text=True,
        env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
    )  # fmt: skip


@pytest.mark.e2e
@pytest.mark.parametrize("unbuffered", ["", "1"])
@pytest.mark.parametrize("words", [("version",), ("serve", "--print-config")])
def test_exits_quietly_on_closed_pipe(words: tuple[str, ...], unbuffered: str) -> None:
    read, write = os.pipe()
    os.close(read)
    program = launch(*words, output=write, unbuffered=unbuffered)
    os.close(write)
    assert program.communicate(timeout=60)[1] == ""
    assert program.returncode == 1


@pytest.mark.e2e
def test_reports_full_disk_without_traceback() -> None:
    with open("/dev/full", "w") as full:
        program = launch("version", output=full.fileno())
    stderr = program.communicate(timeout=60)[1]
    assert stderr == "raftsql version: cannot write output: No space left on device\n"
    assert program.returncode == 1


@pytest.mark.e2e
@pytest.mark.parametrize("words", [("status",), ("user", "list"), ("verify",)])
def test_exits_quietly_on_interrupt(words: tuple[str, ...]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        program = launch(*words, "--url", address, output=subprocess.DEVNULL)
        listener.settimeout(60)
        connection, _ = listener.accept()  # The command is now waiting for a response.
        program.send_signal(signal.SIGINT)
        stderr = program.communicate(timeout=60)[1]
        connection.close()
    assert (program.returncode, stderr) == (130, "")


INTERRUPTED_BACKUP = """
import signal, sys, threading
from grpc import _channel
from raftsql.cli.main import main

number, method, *arguments = sys.argv[1:]
start_thread = _channel._run_channel_spin_thread

def interrupt_and_start_thread(state):
    is_chosen = sys._getframe(1).f_locals["method"].endswith(method.encode())
    if is_chosen and threading.current_thread() is threading.main_thread():
        signal.raise_signal(int(number))
    start_thread(state)

_channel._run_channel_spin_thread = interrupt_and_start_thread
sys.exit(main(["backup", *arguments]))
"""


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("number", "method"), [(signal.SIGINT, "Check"), (signal.SIGTERM, "Backup")]
)
def test_exits_if_interrupted_while_grpcio_starts_a_call(
    nodes: AdminCluster, tmp_path: Path, number: int, method: str
) -> None:
    program = [sys.executable, "-c", INTERRUPTED_BACKUP, f"{number:d}", method]
    command = [*program, str(tmp_path / "backup.db"), "--url", nodes.url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
    assert (result.returncode, result.stderr) == (130, "")
    assert not any(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.e2e
@pytest.mark.parametrize("closed", [">&-", "2>&-", "<&-"])
def test_runs_with_closed_standard_stream(closed: str) -> None:
    """Commands exit normally if a standard stream is closed.

    Some launchers close the standard streams of background processes.
    """
    nowhere = "RAFTSQL_URL=127.0.0.1:1"
    for words, code in (("version", 0), ("backup /dev/null/b.db", 1), ("verify", 3)):
        script = f"{nowhere} {sys.executable} -m raftsql {words} {closed}"
        result = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False)
        assert (result.returncode, "Traceback" in result.stderr) == (code, False), result.stderr


@pytest.mark.e2e
def test_exits_cleanly_on_sighup() -> None:
    """SIGHUP must cause a clean exit.

    Otherwise, an interrupted backup would leave its temporary file behind.
    """
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        program = launch("verify", "--url", address, output=subprocess.DEVNULL)
        listener.settimeout(60)
        connection, _ = listener.accept()
        program.send_signal(signal.SIGHUP)
        stderr = program.communicate(timeout=60)[1]
        connection.close()
    assert (program.returncode, stderr) == (130, "")


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("command", "missing", "extra"),
    [
        ("serve", "apsw", "server"),
        ("version", "apsw", "server"),
        ("status", "google", "shell"),
    ],
)
def test_missing_package_error_names_the_extra(command: str, missing: str, extra: str) -> None:
    program = f"""
import sys
sys.modules[{missing!r}] = None
from raftsql.cli.main import main
sys.exit(main({command.split()!r}))
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.returncode == 1
    assert (
        f"the package {missing} is not installed: pip install 'raftsql[{extra}]'" in result.stderr
    )


@pytest.mark.e2e
def test_driver_needs_only_msgspec() -> None:
    """The driver works when every third-party package except msgspec is blocked."""
    program = """
import sys
allowed = {"msgspec", "raftsql", "raftsql_driver", "raftsql_common"}
class Others:
    def find_spec(self, name, path=None, target=None):
        if name.partition(".")[0] not in allowed | sys.stdlib_module_names:
            raise ModuleNotFoundError(name)
sys.meta_path.insert(0, Others())
import raftsql
for name in raftsql.__all__:
    getattr(raftsql, name)
try:
    raftsql.connect("raftsql://127.0.0.1:1/")
except raftsql.Unavailable:
    print("unavailable")
"""
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert result.stdout == "unavailable\n", result.stderr


@pytest.mark.e2e
def test_first_process_of_container_handles_sigterm_while_it_starts(tmp_path: Path) -> None:
    """The kernel would drop the signal unless there is a handler. The node waits for its file."""
    os.mkfifo(file := tmp_path / "node.toml")
    program = "import os; os.getpid = lambda: 1; import raftsql.__main__"
    command = [sys.executable, "-c", program, "serve", "--config", str(file)]
    with subprocess.Popen(command) as process, file.open("w"):
        process.terminate()
        assert process.wait() == 128 + signal.SIGTERM


@pytest.mark.parametrize("method", ["parser", "tokenize"])
def test_node_does_not_start_with_broken_parser(
    method: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(f"sqlglot.Dialect.{method}", None)
    monkeypatch.setattr("gc.disable", lambda: None)
    monkeypatch.setattr("raftsql.server.serve.run", lambda *_: pytest.fail("the node started"))
    assert main(["serve"]) == 1
    assert "sqlglot" in capsys.readouterr().err
