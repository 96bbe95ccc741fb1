"""Splitting of scripts into statements and dot-commands."""

import pytest

from raftsql_shell.statements import (
    UNNAMED,
    DotCommand,
    InputStatement,
    ScriptError,
    Splitter,
    destructive_effect,
    is_complete,
    parameters,
    split,
)

TRIGGER = "CREATE TRIGGER r AFTER INSERT ON t BEGIN\n  UPDATE t SET a = 1;\n  SELECT ';';\nEND;"


def texts(source: str) -> list[str]:
    return [item.text for item in split([source])]


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("SELECT 1", ["SELECT 1"]),
        ("SELECT 1;", ["SELECT 1;"]),
        ("SELECT 1; SELECT 2;", ["SELECT 1;", "SELECT 2;"]),
        ("SELECT ';'; SELECT \";\"; SELECT [;]", ["SELECT ';';", 'SELECT ";";', "SELECT [;]"]),
        ("SELECT 1 -- ; not yet\n;", ["SELECT 1 -- ; not yet\n;"]),
        ("SELECT /* ; */ 1;", ["SELECT /* ; */ 1;"]),
        ("SELECT 'it''s;';", ["SELECT 'it''s;';"]),
        (f"{TRIGGER}\nSELECT 1;", [TRIGGER, "SELECT 1;"]),
        ("-- only a comment\n;;\n/* and another */", []),
        (".tables\nSELECT 1;\n.quit", [".tables", "SELECT 1;", ".quit"]),
        ("SELECT 1\n.tables\n;", ["SELECT 1\n.tables\n;"]),
        ("SELECT 1; /* open", ["SELECT 1;"]),
        ("", []),
        ("\ufeff.tables\nSELECT 1;", [".tables", "SELECT 1;"]),
        ("\ufeffBEGIN;\n\ufeffCOMMIT;", ["BEGIN;", "COMMIT;"]),
    ],
)
def test_splits_script_into_statements(source: str, expected: list[str]) -> None:
    assert texts(source) == expected
    by_line = Splitter()
    items = [item.text for line in source.splitlines(keepends=True) for item in by_line.feed(line)]
    last = by_line.finish()
    assert [*items, *([last.text] if last else [])] == expected


def test_only_newline_ends_comment() -> None:
    for char in "\v\f\x1c\x85\u2028":
        assert texts(f"-- it{char}isn't over\nSELECT 1;") == ["SELECT 1;"]


def test_backslash_g_selects_vertical_output() -> None:
    assert list(split(["SELECT 1 \\G\nSELECT 2 \\g"])) == [
        InputStatement("SELECT 1", 1, vertical=True),
        InputStatement("SELECT 2", 2, vertical=True),
    ]
    assert texts("SELECT '\\G'") == ["SELECT '\\G'"]


def test_items_carry_line_numbers() -> None:
    items = list(split(["\n.a\n\n  SELECT\n1;\n-- x\nSELECT 2;.b\n"]))
    assert items[0] == DotCommand(".a", 2)
    assert [item.line for item in items] == [2, 4, 7, 7]


def test_unterminated_quote_reports_line() -> None:
    with pytest.raises(ScriptError, match="' on line 2"):
        list(split(["SELECT 1;\nSELECT 'open;\n"]))
    with pytest.raises(ScriptError, match='" on line 1'):
        list(split(['SELECT "open']))


@pytest.mark.parametrize(
    ("text", "complete"),
    [
        ("", True),
        ("SELECT 1", False),
        ("SELECT 1;", True),
        ("SELECT 1; SELECT", False),
        ("SELECT ';", False),
        (".tables", True),
        ("SELECT 1 \\G", True),
        ("-- note", True),
        (TRIGGER[:-4], False),
        (TRIGGER, True),
        ("SELECT '\0", True),
        ("SELECT '\udcff';", True),
    ],
)
def test_detects_complete_input(text: str, complete: bool) -> None:
    assert is_complete(text) == complete


def test_splits_statement_with_many_lines() -> None:
    rows = ",\n".join(f"({k}, 'a;b')" for k in range(20_000))
    assert len(texts(f"INSERT INTO t VALUES {rows};\nSELECT 1;")) == 2


def test_scans_long_string_literal_once() -> None:
    """Rescanning the literal for each of its lines would take minutes."""
    text = "INSERT INTO t VALUES('" + "words; and more\n" * 60_000 + "');\n"
    splitter = Splitter()
    lines = [*text.splitlines(keepends=True), "SELECT 1;\n"]
    items = [item for line in lines for item in splitter.feed(line)]
    assert [(len(item.text), item.line) for item in items] == [(len(text) - 1, 1), (9, 60_002)]


def test_empty_block_comment_is_closed() -> None:
    assert texts("/**/ SELECT 1\n*/;") == ["/**/ SELECT 1\n*/;"]


def test_ignores_parameters_in_strings_and_comments() -> None:
    sql = "SELECT :a, @b, $c, ':d', \"@e\", -- :f\n :a /* $g */, x'00', a::b"
    assert parameters(sql)[:3] == ["a", "b", "c"]
    assert not {"d", "e", "f", "g"} & set(parameters(sql))
    assert parameters("SELECT ?, '?', ?2, :a -- ?") == [UNNAMED, "a"]


@pytest.mark.parametrize(
    ("sql", "is_destructive"),
    [
        ("delete from t;", True),
        ("/* WHERE */ DELETE FROM t -- WHERE a", True),
        ("UPDATE t SET a = 'WHERE'", True),
        ("UPDATE t SET a = (SELECT b FROM u WHERE b = a)", True),
        ("WITH old AS (SELECT 1 WHERE 1) DELETE FROM t", True),
        ("DROP INDEX i", True),
        ("ALTER TABLE t DROP COLUMN a", True),
        ("DELETE FROM t WHERE a IN (1, 2)", False),
        ("UPDATE t SET a = ')' WHERE b", False),
        ("WITH old AS (SELECT 1) SELECT * FROM old", False),
        ("INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET a = 2", False),
        ("CREATE TRIGGER r AFTER DELETE ON t BEGIN DELETE FROM u; END", False),
        ('ALTER TABLE t ADD COLUMN "drop"', False),
        ("EXPLAIN DELETE FROM t", False),
    ],
)
def test_recognizes_destructive_statements(sql: str, is_destructive: bool) -> None:
    assert bool(destructive_effect(sql)) is is_destructive
