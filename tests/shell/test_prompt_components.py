"""Unit tests for the components of the prompt, which need no terminal."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.input.typeahead import clear_typeahead, get_typeahead, store_typeahead
from prompt_toolkit.key_binding import KeyPress
from prompt_toolkit.keys import Keys

from raftsql_shell import config
from raftsql_shell import output as outputs
from raftsql_shell.admin import StatusResult
from raftsql_shell.commands import sql as sql_commands
from raftsql_shell.commands.sql import parse_seconds
from raftsql_shell.formats import plan_tree
from raftsql_shell.output import CommandError, caret, find_position, fold, format_error
from raftsql_shell.prompt import changes, interrupted_in_typeahead, status_line
from raftsql_shell.statements import parse_value, quote_name


@pytest.mark.parametrize(
    ("typed", "interrupted", "left"),
    [("", False, ""), ("abc", False, "abc"), ("\x03", True, ""), ("ab\x03c\x03de", True, "de")],
)
def test_detects_ctrl_c_after_enter_and_keeps_later_keys(
    typed: str, interrupted: bool, left: str
) -> None:
    with create_pipe_input() as terminal:
        clear_typeahead(terminal)
        terminal.send_text(typed)
        assert interrupted_in_typeahead(terminal) is interrupted
        assert "".join(press.data for press in get_typeahead(terminal)) == left


def test_checks_stored_typeahead_before_new_input() -> None:
    with create_pipe_input() as terminal:
        clear_typeahead(terminal)
        store_typeahead(terminal, [KeyPress("x"), KeyPress(Keys.ControlC), KeyPress("y")])
        terminal.send_text("z")
        assert interrupted_in_typeahead(terminal)
        assert [press.key for press in get_typeahead(terminal)] == ["y", "z"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("5", 5),
        ("-5", -5),
        ("9223372036854775808", "9223372036854775808"),
        ("1.5", 1.5),
        ("1e3", 1000.0),
        ("e3", "e3"),
        ("null", None),
        ("'5'", "5"),
        ("'it''s'", "it's"),
        ("x'00ff'", b"\x00\xff"),
        ("x'0'", "x'0'"),
        ("", ""),
        ("a b", "a b"),
    ],
)
def test_parses_parameter_value_types(text: str, expected: object) -> None:
    assert parse_value(text) == expected
    assert type(parse_value(text)) is type(expected)


def test_quotes_names_only_when_necessary() -> None:
    assert [quote_name(name) for name in ("a1", "table", "two words", 'a"b', "1a")] == [
        "a1",
        '"table"',
        '"two words"',
        '"a""b"',
        '"1a"',
    ]


@pytest.mark.parametrize(
    ("message", "sql", "at"),
    [
        ("no such table: t2", "SELECT * FROM t, t2", "t2"),
        ("no such table: Books", "SELECT 'books' FROM books", "books"),
        ("no such table: main.books", "SELECT * FROM books -- text", "books"),
        ("no such column: x.y", "SELECT 'x.y', x.y FROM t", "y FROM"),
        ('no such column: "x y"', 'SELECT "x y"', None),
        ("table t has no column named z", "INSERT INTO t(y, z) VALUES (1, 2)", "z"),
        ("no such column: nope", "SELECT '日本', -- nope\n nope", "nope"),
        ("no such column: missing", "SELECT 1", None),
        ("UNIQUE constraint failed: t.a", "INSERT INTO t VALUES(1)", None),
        ("no such table: t", "SELECT * FROM t" + " " * 100_000, None),
    ],
)
def test_finds_error_position_from_message(message: str, sql: str, at: str | None) -> None:
    assert find_position(message, sql) == (sql.rindex(at) if at else -1)


def test_caret_aligns_with_token_in_long_line() -> None:
    sql = "SELECT " + ", ".join(f"column_{k}" for k in range(100)) + " FROM t"
    line, mark = caret(sql, sql.index("column_50")).split("\n")
    assert line[mark.index("^") :].startswith("column_50")
    assert mark.count("^") == len("column_50")
    assert len(line) <= 76


def test_script_error_reports_line_of_token() -> None:
    text = format_error("no such column: b", "SELECT a,\n b", -1, line=7, name="f.sql")
    assert text.startswith("f.sql:8: error: no such column: b\n")


def test_wraps_message_but_not_sql() -> None:
    text = fold("error: many words in a row\n  SELECT a statement that is long", 20)
    assert text == "error: many words in\n  a row\n  SELECT a statement that is long"


def test_formats_plan_as_tree() -> None:
    rows = [(1, 0, 0, "a"), (2, 1, 0, "b"), (3, 1, 0, "c"), (4, 0, 0, "d")]
    assert plan_tree(rows) == "├─ a\n│  ├─ b\n│  └─ c\n└─ d"
    assert "no query plan" in plan_tree([])


def test_loads_settings(tmp_path: Path) -> None:
    file = tmp_path / "shell.toml"
    file.write_text('mode = "csv"\nnull = "-"\nwidth = [10, 20]\nsuggest = false\n')
    settings = config.load(str(file))
    assert (settings.mode, settings.null, settings.width, settings.suggest) == (
        "csv",
        "-",
        [10, 20],
        False,
    )
    assert config.load() == config.ShellConfig()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('mod = "csv"', "did you mean mode"),
        ('mode = "jason"', "mode must be one of"),
        ("timer = 1", "timer must be of type bool"),
        ("= 1", "Invalid"),
    ],
)
def test_rejects_invalid_setting(tmp_path: Path, text: str, problem: str) -> None:
    file = tmp_path / "shell.toml"
    file.write_text(text)
    with pytest.raises(CommandError, match=problem):
        config.load(str(file))


def test_explicit_settings_file_must_exist(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="no such file"):
        config.load(str(tmp_path / "nothing.toml"))


def test_favorites_round_trip_any_text() -> None:
    saved = {"a b": "SELECT 'ä\n\t\"\\'", "x": "SELECT 1", "\U0001f600": "SELECT '\U0001f600\x7f'"}
    config.save_favorites(saved)
    assert config.favorites() == saved


def test_status_line_drops_least_important_fields() -> None:
    view = StatusResult("a:1", {"node_id": 1, "leader": 2, "term": 7})
    stale = SimpleNamespace(consistency="stale", in_transaction=True)
    client: Any = SimpleNamespace(
        node="a:1", connection=stale, address=SimpleNamespace(database="shop")
    )
    whole = " IN TRANSACTION │ shop │ node 1 a:1 │ leader: node 2 │ term 7 │ stale │ 0.250 s"
    assert status_line(view, client, 0.25, width=100) == whole
    assert status_line(view, client, 0.25, width=20) == " IN TRANSACTION"
    stale.in_transaction = False
    lost = status_line(StatusResult("a:1"), client, 0, width=100)
    assert lost == " DISCONNECTED │ shop │ a:1 │ stale"


NODE_1 = StatusResult("a:1", {"node_id": 1, "leader": 1, "term": 3})
NODE_2 = StatusResult("b:1", {"node_id": 2, "leader": 2, "term": 4})
NO_RESPONSE = StatusResult("a:1")


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (None, NODE_1, []),
        (NODE_1, NODE_1, []),
        (NODE_1, NO_RESPONSE, ["connection lost: no node is responding; retrying"]),
        (NO_RESPONSE, NO_RESPONSE, []),
        (
            NO_RESPONSE,
            NODE_1,
            ["reconnected to node 1 at a:1", "node 1 is now the leader (term 3)"],
        ),
        (
            NODE_1,
            NODE_2,
            [
                "a:1 is not responding; switched to node 2 at b:1",
                "node 2 is now the leader (term 4)",
            ],
        ),
        (
            NODE_1,
            StatusResult("a:1", {"node_id": 1, "leader": None, "term": 4}),
            ["the cluster has no leader"],
        ),
    ],
)
def test_reports_each_cluster_change_once(
    before: StatusResult | None, after: StatusResult, expected: list[str]
) -> None:
    assert changes(before, after, lambda _: NO_RESPONSE) == expected


def test_switch_from_a_healthy_node_reports_no_failure() -> None:
    follower = StatusResult("c:1", NODE_2.state | {"node_id": 3})
    assert changes(follower, NODE_2, lambda _: follower) == ["switched to node 2 at b:1"]


def test_ignores_missing_pager(monkeypatch: pytest.MonkeyPatch) -> None:
    assert outputs.pager_command("off") == ""
    assert outputs.pager_command("no-such-program -x") == ""
    assert outputs.pager_command("'unclosed") == ""
    monkeypatch.setenv("PAGER", "cat -A")
    assert outputs.pager_command("") == "cat -A"


def test_parses_watch_interval() -> None:
    assert parse_seconds("0.5") == 0.5
    for text in ("0", "-1", "x", "nan", "1e9"):
        with pytest.raises(CommandError):
            parse_seconds(text)


def test_watch_clears_screen_only_after_reading(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If the screen were cleared first, it would stay blank while a request to a dead node times
    out."""
    calls: list[str] = []
    output = SimpleNamespace(redirected=False, write=lambda _: calls.append("cleared"))
    shell: Any = SimpleNamespace(output=output, note=calls.append, interactive=True)

    def interrupted(_: float) -> None:
        raise KeyboardInterrupt

    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(sql_commands, "sys", SimpleNamespace(stdout=terminal))
    monkeypatch.setattr(sql_commands, "time", SimpleNamespace(sleep=interrupted))
    sql_commands.repeat(shell, 1.0, lambda: calls.append("looked"), lambda _: calls.append("drawn"))
    assert calls == ["looked", "cleared", "drawn", "every 1 s; Ctrl-C to stop", ""]
