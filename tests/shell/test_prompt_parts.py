"""Parts of the prompt, without a terminal."""

from __future__ import annotations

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
from raftsql_shell.admin import NodeStatus
from raftsql_shell.commands import sql as sql_commands
from raftsql_shell.commands.sql import parse_seconds, plan_tree
from raftsql_shell.output import CommandError, caret, find_position, fold, format_error
from raftsql_shell.prompt import changes, interrupted_in_typeahead, status_line
from raftsql_shell.statements import parse_value, quote_name


@pytest.mark.parametrize(
    ("typed", "interrupted", "left"),
    [("", False, ""), ("abc", False, "abc"), ("\x03", True, ""), ("ab\x03c\x03de", True, "de")],
)
def test_a_press_behind_enter_is_heard_and_the_rest_is_kept(
    typed: str, interrupted: bool, left: str
) -> None:
    with create_pipe_input() as terminal:
        clear_typeahead(terminal)
        terminal.send_text(typed)
        assert interrupted_in_typeahead(terminal) is interrupted
        assert "".join(press.data for press in get_typeahead(terminal)) == left


def test_what_the_prompt_has_read_too_far_is_looked_at_first() -> None:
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
def test_a_parameter_is_what_it_looks_like(text: str, expected: object) -> None:
    assert parse_value(text) == expected
    assert type(parse_value(text)) is type(expected)


def test_names_are_quoted_where_they_must_be() -> None:
    assert [quote_name(each) for each in ("a1", "table", "two words", 'a"b', "1a")] == [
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
def test_the_place_of_an_error_is_found_by_its_message(
    message: str, sql: str, at: str | None
) -> None:
    assert find_position(message, sql) == (sql.rindex(at) if at else -1)


def test_a_mark_stands_under_its_token_in_a_long_line() -> None:
    sql = "SELECT " + ", ".join(f"column_{k}" for k in range(100)) + " FROM t"
    line, mark = caret(sql, sql.index("column_50")).split("\n")
    assert line[mark.index("^") :].startswith("column_50")
    assert mark.count("^") == len("column_50")
    assert len(line) <= 76


def test_an_error_in_a_file_names_its_own_line() -> None:
    text = format_error("no such column: b", "SELECT a,\n b", -1, line=7, name="f.sql")
    assert text.startswith("f.sql:8: error: no such column: b\n")


def test_only_the_message_is_folded_and_not_the_place() -> None:
    text = fold("error: many words in a row\n  SELECT a statement that is long", 20)
    assert text == "error: many words in\n  a row\n  SELECT a statement that is long"


def test_a_plan_is_a_tree() -> None:
    rows = [(1, 0, 0, "a"), (2, 1, 0, "b"), (3, 1, 0, "c"), (4, 0, 0, "d")]
    assert plan_tree(rows) == "├─ a\n│  ├─ b\n│  └─ c\n└─ d"
    assert "reads no table" in plan_tree([])


def test_settings_are_read_and_checked(tmp_path: Path) -> None:
    file = tmp_path / "shell.toml"
    file.write_text('mode = "csv"\nnull = "-"\nwidth = [10, 20]\nsuggest = false\n')
    found = config.load(str(file))
    assert (found.mode, found.null, found.width, found.suggest) == ("csv", "-", [10, 20], False)
    assert config.load() == config.Config()


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ('mod = "csv"', "did you mean mode"),
        ('mode = "jason"', "mode is one of"),
        ("timer = 1", "timer is a bool"),
        ("= 1", "Invalid"),
    ],
)
def test_a_wrong_setting_is_named(tmp_path: Path, text: str, problem: str) -> None:
    file = tmp_path / "shell.toml"
    file.write_text(text)
    with pytest.raises(CommandError, match=problem):
        config.load(str(file))


def test_a_settings_file_that_was_named_must_be_there(tmp_path: Path) -> None:
    with pytest.raises(CommandError, match="no such file"):
        config.load(str(tmp_path / "nothing.toml"))


def test_favorites_keep_any_text() -> None:
    kept = {"a b": "SELECT 'ä\n\t\"\\'", "x": "SELECT 1", "\U0001f600": "SELECT '\U0001f600\x7f'"}
    config.save_favorites(kept)
    assert config.favorites() == kept


def test_the_toolbar_says_the_urgent_first_and_only_what_fits() -> None:
    view = NodeStatus("a:1", {"node_id": 1, "leader": 2, "term": 7})
    stale = SimpleNamespace(consistency="stale", in_transaction=True)
    session: Any = SimpleNamespace(node="a:1", connection=stale)
    whole = " IN TRANSACTION │ node 1 a:1 │ leader 2 │ term 7 │ stale │ 0.250 s"
    assert status_line(view, session, 0.25, width=100) == whole
    assert status_line(view, session, 0.25, width=20) == " IN TRANSACTION"
    stale.in_transaction = False
    lost = status_line(NodeStatus("a:1"), session, 0, width=100)
    assert lost == " NO NODE ANSWERS │ a:1 │ stale"


HERE = NodeStatus("a:1", {"node_id": 1, "leader": 1, "term": 3})
THERE = NodeStatus("b:1", {"node_id": 2, "leader": 2, "term": 4})
NOWHERE = NodeStatus("a:1")


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (None, HERE, []),
        (HERE, HERE, []),
        (HERE, NOWHERE, ["connection lost: no node answers; trying again"]),
        (NOWHERE, NOWHERE, []),
        (NOWHERE, HERE, ["connected again: node 1 at a:1", "node 1 leads, term 3"]),
        (
            HERE,
            THERE,
            ["a:1 does not answer; now at node 2, b:1", "node 2 leads, term 4"],
        ),
        (
            HERE,
            NodeStatus("a:1", {"node_id": 1, "leader": None, "term": 4}),
            ["the cluster has no leader"],
        ),
    ],
)
def test_a_change_of_the_cluster_is_reported_once(
    before: NodeStatus | None, after: NodeStatus, told: list[str]
) -> None:
    assert changes(before, after) == told


def test_a_pager_that_is_not_there_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    assert outputs.pager_command("off") == ""
    assert outputs.pager_command("no-such-program -x") == ""
    assert outputs.pager_command("'unclosed") == ""
    monkeypatch.setenv("PAGER", "cat -A")
    assert outputs.pager_command("") == "cat -A"


def test_a_pause_is_a_number_of_seconds() -> None:
    assert parse_seconds("0.5") == 0.5
    for text in ("0", "-1", "x", "nan", "1e9"):
        with pytest.raises(CommandError):
            parse_seconds(text)


def test_the_screen_is_not_cleared_before_there_is_something_to_draw(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the screen would be empty while a dead node is asked."""
    done: list[str] = []
    output = SimpleNamespace(redirected=False, write=lambda _: done.append("cleared"))
    shell: Any = SimpleNamespace(output=output, note=done.append, interactive=True)

    def interrupted(_: float) -> None:
        raise KeyboardInterrupt

    terminal = SimpleNamespace(isatty=lambda: True)
    monkeypatch.setattr(sql_commands, "sys", SimpleNamespace(stdout=terminal))
    monkeypatch.setattr(sql_commands, "time", SimpleNamespace(sleep=interrupted))
    sql_commands.repeat(shell, 1.0, lambda: done.append("looked"), lambda _: done.append("drawn"))
    assert done == ["looked", "cleared", "drawn", "every 1 s; Ctrl-C to stop", ""]
