"""Non-interactive use of the shell: arguments, files, pipes, output streams and exit codes."""

import json
import os
import signal
import socket
import subprocess
import sys
from io import BytesIO, TextIOWrapper
from pathlib import Path

import pytest

from raftsql.cli.main import main
from tests.shell.fake import ShellServer
from tests.support.nodes import shell_command

pytestmark = pytest.mark.e2e

MANY = (
    "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c LIMIT 300000) SELECT x FROM c"
)


def run(
    *arguments: str, stdin_data: str | bytes = "", environment: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run the shell's command line in this process."""
    stdin = BytesIO(stdin_data if isinstance(stdin_data, bytes) else stdin_data.encode())
    stdout, stderr = BytesIO(), BytesIO()
    streams = {"stdin": stdin, "stdout": stdout, "stderr": stderr}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (environment or {}).items():
            patch.setenv(name, value)
        for name, stream in streams.items():
            wrapper = TextIOWrapper(stream, encoding="utf-8", newline="\n", write_through=True)
            patch.setattr(sys, name, wrapper)
        code = main(arguments)
        output, messages = stdout.getvalue().decode(), stderr.getvalue().decode()
    return subprocess.CompletedProcess(arguments, code, output, messages)


def test_runs_c_and_f_options_in_order(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "some.sql"
    script.write_text("INSERT INTO t VALUES(2);\nINSERT INTO t VALUES(3)")
    result = run(
        *(server.url, "-c", "CREATE TABLE t(a); INSERT INTO t VALUES(1)", "-f", str(script)),
        *("-c", "SELECT group_concat(a) AS all_of_them FROM t"),
    )
    assert (result.returncode, result.stdout, result.stderr) == (0, 'all_of_them\n"1,2,3"\n', "")


def test_warns_about_uncommitted_transaction(server: ShellServer) -> None:
    run(server.url, "-c", "CREATE TABLE t(a)")
    result = run(server.url, stdin_data="BEGIN;\nINSERT INTO t VALUES(1);\n")
    expected = "rolled back: the script ended with an open transaction\n"
    assert (result.returncode, result.stdout, result.stderr) == (0, "", expected)
    result = run(
        server.url, stdin_data="BEGIN;\nINSERT INTO t VALUES(2);\nCOMMIT;\nSELECT a FROM t"
    )
    assert (result.stdout, result.stderr) == ("a\n2\n", "")


def test_sqlite3_style_arguments_get_hint(tmp_path: Path) -> None:
    file = tmp_path / "my.db"
    file.touch()
    for words, hint in (
        (["SELECT 1"], "raftsql -c 'SELECT 1'\n"),
        (["127.0.0.1:1", "SELECT 1"], "raftsql -c 'SELECT 1'\n"),
        ([str(file)], f"`raftsql restore {file}` to load it into a cluster\n"),
        (["127.0.0.1:1", "more"], "unrecognized arguments: more\n"),
    ):
        result = run(*words)
        assert result.returncode == 2
        assert result.stderr.endswith(hint)


def test_reads_stdin_if_not_terminal(server: ShellServer) -> None:
    result = run(server.url, stdin_data="SELECT 1 AS a;\nSELECT 2\nAS b")
    assert (result.returncode, result.stdout, result.stderr) == (0, "a\n1\nb\n2\n", "")


def test_only_results_go_to_stdout(server: ShellServer) -> None:
    script = ".timer on\nCREATE TABLE t(a);\n.parameter set x 1\nINSERT INTO t VALUES(:x);\n"
    result = run(server.url, "--format", "json", stdin_data=script + "SELECT a FROM t;\n")
    assert json.loads(result.stdout) == [{"a": 1}]
    assert result.stderr.count("time: ") == 3


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("-c", "SELECT 1"), 0),
        (("-c", "SELECT nothing_such"), 1),
        (("-c", ".nothing"), 1),
        (("-f", "/no/such/file"), 1),
        (("--format", "jason"), 2),
        (("-v", "no-sign"), 2),
        (("--consistency", "eventual"), 2),
        (("--frobnicate",), 2),
    ],
)
def test_exit_codes(server: ShellServer, arguments: tuple[str, ...], code: int) -> None:
    result = run(server.url, *arguments)
    assert result.returncode == code
    assert bool(result.stderr) == bool(code)


def test_invalid_url_exits_with_2() -> None:
    result = run("postgres://somewhere/", "-c", "SELECT 1")
    assert (result.returncode, result.stdout) == (2, "")
    assert "raftsql://" in result.stderr


def test_unreachable_cluster_exits_with_3() -> None:
    result = run("raftsql://127.0.0.1:9/?connect_timeout=2", "-c", "SELECT 1")
    assert (result.returncode, result.stdout) == (3, "")
    assert result.stderr.count("cannot connect") == 1


def test_reads_url_from_environment(server: ShellServer) -> None:
    result = run("-c", "SELECT 1 AS a", environment={"RAFTSQL_URL": server.url})
    assert (result.returncode, result.stdout) == (0, "a\n1\n")


def test_script_stops_at_first_error_unless_bail_is_off(server: ShellServer) -> None:
    script = "SELECT 1 AS a;\nSELECT wrong;\nSELECT 2 AS b;\n"
    result = run(server.url, stdin_data=script)
    assert (result.returncode, result.stdout) == (1, "a\n1\n")
    result = run(server.url, stdin_data=".bail off\n" + script)
    assert (result.returncode, result.stdout) == (1, "a\n1\nb\n2\n")


def test_error_shows_file_line_and_position(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "wrong.sql"
    script.write_text("SELECT 1;\n\n-- a comment\nSELECT 1,\n       wrong\n  FROM sqlite_schema;\n")
    result = run(server.url, "-f", str(script))
    assert result.stderr.splitlines() == [
        f"{script}:5: error: no such column: wrong",
        "         wrong",
        "         ^^^^^",
    ]


def test_error_in_nested_script_names_file_and_stops_caller(
    server: ShellServer, tmp_path: Path
) -> None:
    inner, outer = tmp_path / "inner.sql", tmp_path / "outer.sql"
    inner.write_text("SELECT 1 AS a;\nSELEKT 2;\n")
    outer.write_text(f".read '{inner}'\nSELECT 3 AS c;\n")
    result = run(server.url, "-f", str(outer))
    assert (result.returncode, result.stdout) == (1, "a\n1\n")
    assert f"{inner}:2: error" in result.stderr


def test_detects_recursive_read(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "snake.sql"
    script.write_text(f".read '{script}'\n")
    result = run(server.url, "-f", str(script))
    assert result.returncode == 1
    assert "reads itself" in result.stderr


def test_reports_line_of_unterminated_quote(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "open.sql"
    script.write_text("SELECT 1 AS a;\nSELECT 2,\n  'never\nclosed;\nSELECT 3;\n")
    result = run(server.url, "-f", str(script))
    assert (result.returncode, result.stdout) == (1, "a\n1\n")
    assert "unterminated ' on line 3" in result.stderr


def test_rejects_binary_script(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "binary.sql"
    script.write_bytes(b"SELECT 1 AS a;\n\xff\xfe\x00\n")
    result = run(server.url, "-f", str(script))
    assert result.returncode == 1
    assert "invalid UTF-8" in result.stderr


def test_v_option_infers_value_types(server: ShellServer) -> None:
    result = run(
        *(server.url, "--format", "quote", "--no-headers", "-v", "n=5", "-v", "t=five"),
        *("-v", "q='5'", "-v", "x=NULL", "-v", "b=x'00ff'", "-v", "s=a=b"),
        *("-c", "SELECT :n, :t, :q, :x, :b, :s"),
    )
    assert (result.stdout, result.stderr) == ("5,'five','5',NULL,x'00ff','a=b'\n", "")


def test_preserves_unicode_and_line_endings(server: ShellServer) -> None:
    result = run(
        server.url,
        "--format",
        "quote",
        "--no-headers",
        stdin_data="SELECT '日本 é\r\nmit Umlaut ü', hex('\r\n');\r\n".encode(),
    )
    assert result.stdout == "'日本 é\r\nmit Umlaut ü','0D0A'\n"


def test_closed_pipe_prints_no_traceback(server: ShellServer) -> None:
    command = [*shell_command("raftsql"), server.url, "--format", "csv", "-c", MANY]
    shell = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    assert shell.stdout is not None
    assert shell.stderr is not None
    assert shell.stdout.readline() == b"x\n"
    shell.stdout.close()
    assert shell.stderr.read() == b""
    assert shell.wait(30) == 1
    shell.stderr.close()


def test_interrupted_script_exits_with_130(server: ShellServer) -> None:
    server.faults.slow_s = 60.0
    command = [*shell_command("raftsql"), server.url, "-c", "SELECT 'slow'"]
    shell = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
    server.wait_for_sql("'slow'")
    shell.send_signal(signal.SIGINT)
    output, errors = shell.communicate(timeout=30)
    assert (shell.returncode, output, errors) == (130, b"", b"")
    server.faults.slow_s = 0.0


def test_scripts_ignore_user_settings(server: ShellServer, home: Path) -> None:
    directory = home / ".config" / "raftsql"
    directory.mkdir(parents=True)
    (directory / "shell.toml").write_text('mode = "json"\n')
    assert run(server.url, "-c", "SELECT 1 AS a").stdout == "a\n1\n"


def test_pipes_output_to_program(server: ShellServer, tmp_path: Path) -> None:
    path = tmp_path / "sorted.txt"
    script = (
        f".headers off\n.once |sort > '{path}'\nSELECT 'b' UNION ALL SELECT 'a';\nSELECT 'c';\n"
    )
    result = run(server.url, stdin_data=script)
    assert (result.stdout, result.stderr) == ("c\n", "")
    assert path.read_text() == "a\nb\n"


def test_partially_read_pipe_ends_only_current_result(server: ShellServer) -> None:
    command = [*shell_command("raftsql"), server.url]
    script = f".once |head -1\n{MANY};\n.headers off\nSELECT 'after';\n"
    result = subprocess.run(command, input=script.encode(), capture_output=True, check=False)
    assert (result.returncode, result.stdout) == (0, b"x\nafter\n")


PROMPT_ONLY = (
    *("prompt_toolkit", "pygments", "sqlglot", "apsw", "wcwidth", "tomllib", "shlex"),
    *("raftsql_shell.prompt", "raftsql_shell.admin", "raftsql_shell.commands.cluster"),
    *(
        "raftsql.server.serve",
        "raftsql.replica",
        "raftsql_driver.connection.aio",
        "raftsql_driver.pool",
    ),
)
"""Modules that `raftsql -c` must not import, because every import adds to the startup time."""
MAX_MODULES = 330
"""Maximum number of modules that `raftsql -c` may load, including the interpreter's own."""


def test_single_statement_imports_few_modules(server: ShellServer) -> None:
    """The test counts modules instead of measuring time, because the count doesn't depend on the
    machine.
    """
    program = (
        "import sys; from raftsql.cli.main import main; "
        f"main([{server.url!r}, '-c', 'SELECT 1']); print(*sys.modules)"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    loaded = result.stdout.decode().splitlines()[-1].split()
    assert [name for name in PROMPT_ONLY if name in loaded] == []
    assert len(loaded) <= MAX_MODULES


def test_rejects_invalid_utf8_in_c_option(server: ShellServer) -> None:
    result = run(server.url, "-c", os.fsdecode(b"SELECT '\xff';"))
    expected = "error: invalid UTF-8 on line 1; the input is not SQL text\n"
    assert (result.returncode, result.stdout, result.stderr) == (1, "", expected)


def test_handles_closed_standard_streams(server: ShellServer) -> None:
    shell = f"{sys.executable} -m raftsql '{server.url}'"
    for script, expected in (
        (f"{shell} -c 'SELECT 1 AS a' <&-", b"a\n1\n"),
        (f"{shell} <&-", b""),
        (f"{shell} -c 'SELECT 1 AS a' >&-", b""),
    ):
        result = subprocess.run(["sh", "-c", script], capture_output=True, check=False)
        assert (result.returncode, result.stdout, result.stderr) == (0, expected, b"")


def test_rejects_script_with_nul_character(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "nul.sql"
    script.write_bytes(b"SELECT 1 AS a;\nSELECT 'x\0y';\n")
    result = run(server.url, "-f", str(script))
    assert (result.returncode, result.stdout) == (1, "a\n1\n")
    assert "NUL character on line 2" in result.stderr


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="needs /dev/full")
def test_full_disk_prints_error_without_traceback(server: ShellServer) -> None:
    with open("/dev/full", "w") as full:
        result = subprocess.run(
            [*shell_command("raftsql"), server.url, "-c", "SELECT 1"],
            stdout=full,
            stderr=subprocess.PIPE,
            check=False,
        )
    assert result.returncode == 1
    assert result.stderr == b"error: cannot write the result: No space left on device\n"


def test_carriage_return_does_not_end_comment(server: ShellServer, tmp_path: Path) -> None:
    script = tmp_path / "old.sql"
    script.write_bytes(b"SELECT 1 AS a; -- once:\rSELECT 2 AS b;\n")
    for result in (
        run(server.url, "-f", str(script)),
        run(server.url, "-c", f".read '{script}'"),
        run(server.url, stdin_data=script.read_bytes()),
    ):
        assert (result.returncode, result.stdout) == (0, "a\n1\n")


def test_interrupt_while_connecting_prints_no_traceback() -> None:
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        url = f"raftsql://127.0.0.1:{unresponsive.getsockname()[1]}/"
        command = [*shell_command("raftsql"), url, "-c", "SELECT 1"]
        shell = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        connection, _ = unresponsive.accept()
        shell.send_signal(signal.SIGINT)
        output, errors = shell.communicate(timeout=30)
        connection.close()
    assert (shell.returncode, output, errors) == (130, b"", b"")
