"""Statements and dot-commands, run in-process without a prompt."""

import errno
from pathlib import Path

import pytest
from pygments.token import Comment, Keyword, Name, Number, String

from raftsql_shell import commands
from raftsql_shell.completion import SchemaCache
from raftsql_shell.config import ShellConfig
from raftsql_shell.output import CommandError
from raftsql_shell.program import parse
from raftsql_shell.prompt import SqliteLexer, _history
from raftsql_shell.shell import FAILED, UNREACHABLE
from tests.shell.conftest import CapturingShell
from tests.shell.fake import ShellServer


def test_lexer_recognizes_sqlite_tokens() -> None:
    text = "pragma x; SELECT 'it''s', 0x1f -- end"
    tokens = {word: kind for kind, word in SqliteLexer().get_tokens(text)}
    assert tokens["pragma"] in Keyword
    assert tokens["x"] in Name
    assert tokens["'it''s'"] in String
    assert tokens["0x1f"] in Number
    assert tokens["-- end"] in Comment


def test_history_falls_back_to_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not hasattr(_history(ShellConfig(history="off")), "filename")
    assert not hasattr(_history(ShellConfig(history="/proc/no/such/place")), "filename")


def test_history_ignores_write_errors(tmp_path: Path) -> None:
    history = _history(ShellConfig(history=str(tmp_path / "history")))
    history.append_string("SELECT '\udcff';")
    (tmp_path / "history").unlink()
    (tmp_path / "history").mkdir()
    history.append_string("SELECT 1;")
    assert history.get_strings() == ["SELECT '\udcff';", "SELECT 1;"]


def test_parser_preserves_order_of_c_and_f() -> None:
    options = parse(["-c", "a", "-f", "b", "raftsql://x/", "-c", "c", "-v", ":n=1"])
    assert options.work == [("c", "a"), ("f", "b"), ("c", "c")]
    assert (options.url, options.parameters) == ("raftsql://x/", [("n", 1)])


def test_keeps_highest_exit_code(server: ShellServer, shell: CapturingShell) -> None:
    shell.type("SELECT wrong;")
    assert shell.exit_code == FAILED
    server.kill(1)
    shell.client.connection.timeout = 0.2
    shell.type("SELECT 1;")
    assert shell.exit_code == UNREACHABLE
    server.revive(1)


def test_failed_connect_keeps_current_connection(
    server: ShellServer, shell: CapturingShell
) -> None:
    assert "127.0.0.1:9" in shell.type(".connect raftsql://127.0.0.1:9/")
    assert "│ 1 │" not in shell.type("SELECT 1;")
    assert "| 1 |" in shell.type("SELECT 1;")


def test_connect_keeps_settings_unless_url_overrides_them(
    server: ShellServer, shell: CapturingShell
) -> None:
    shell.type(".consistency quorum\n")
    shell.client.connection.timeout = 77
    shell.type(f".connect {server.url}")
    assert (shell.type(".consistency"), shell.client.connection.timeout) == ("quorum\n", 77)
    shell.type(f".connect {server.url}?consistency=stale&timeout=5")
    assert (shell.type(".consistency"), shell.client.connection.timeout) == ("stale\n", 5)


def test_rejects_oversized_node_id(shell: CapturingShell) -> None:
    for command in (".transfer", ".promote", ".demote", ".remove"):
        assert "no such node: 99999999999999999999" in shell.type(f"{command} {'9' * 20}")


def test_strips_trailing_semicolon_from_command(shell: CapturingShell) -> None:
    shell.type(".parameter set x 5;\n.parameter set y ';'\n")
    assert shell.client.parameters == {"x": 5, "y": ";"}


def test_rejects_connect_inside_transaction(shell: CapturingShell) -> None:
    output = shell.type("BEGIN; SELECT 1;\n.connect raftsql://127.0.0.1:9/\n")
    assert "a transaction is open" in output


def test_schema_cache_tolerates_invalid_view(shell: CapturingShell) -> None:
    shell.type("CREATE TABLE a(b); CREATE TABLE gone(c); CREATE VIEW v AS SELECT * FROM gone;")
    shell.type("DROP TABLE gone;")
    schema = SchemaCache(shell.client).current()
    assert (schema.tables, schema.views) == ({"a": ["b"], "v": []}, {"v"})


@pytest.mark.parametrize("name", ["~no-such-user/file", "a" * 300])
def test_invalid_path_prints_error_without_traceback(shell: CapturingShell, name: str) -> None:
    for command in (".read {}", ".import {} t --csv", ".backup {}", ".restore {} --yes"):
        assert shell.type(command.format(name)).startswith("error: ")
    assert "error: " in shell.type(f".output {name}/file")


def test_edit_reports_full_disk(shell: CapturingShell, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("sys.stdin.isatty", lambda: True, raising=False)
    monkeypatch.setattr("tempfile.NamedTemporaryFile", full)
    assert "No space left on device" in shell.type(".edit SELECT 1")


@pytest.mark.parametrize(
    ("text", "command"),
    [
        ("help", ".help"),
        ("Exit;", ".quit"),
        ("\\q", ".quit"),
        (" show tables ;", ".tables"),
        ("\\d", ".tables"),
        ("\\d book", ".describe book"),
        ("describe book;", ".describe book"),
        ("SHOW CREATE TABLE book;", ".schema book"),
        ("\\i some.sql", ".read some.sql"),
        ("SHOW DATABASES;", ".databases"),
        ("USE shop;", ".use shop"),
        ("\\c shop", ".use shop"),
        ("\\c db:4001", ".connect db:4001"),
        ("SELECT 1;", ""),
        ("explain select 1;", ""),
        ("help me", ""),
        ("", ""),
    ],
)
def test_translates_aliases(text: str, command: str) -> None:
    assert commands.command_for_alias(text) == command


def test_every_alias_targets_existing_command() -> None:
    targets = {command.split()[0] for _, command in commands.dispatch.ALIASES}
    assert targets <= set(commands.registry())


@pytest.mark.parametrize("name", sorted(commands.dispatch.HINTS))
def test_sqlite3_command_hints_name_existing_commands(name: str) -> None:
    assert name not in commands.registry()
    with pytest.raises(CommandError) as raised:
        commands.dispatch.find(name)
    hint = str(raised.value).partition("; ")[2]
    mentioned = {word.strip(",") for word in hint.split() if word.startswith(".")}
    assert mentioned <= set(commands.registry())


def test_error_in_unterminated_last_statement_names_file(
    shell: CapturingShell, tmp_path: Path
) -> None:
    script = tmp_path / "script.sql"
    script.write_text("SELECT 1;\nSELEKT 2\n")
    assert f"{script}:2: error" in shell.type(f".read '{script}'")


def test_explain_command_skips_leading_semicolons(shell: CapturingShell) -> None:
    assert "SCAN CONSTANT ROW" in shell.type(".explain ; /* a */ SELECT 1")
