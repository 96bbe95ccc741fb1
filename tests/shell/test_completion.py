"""Tab completion. In each test input, `|` marks the position of the cursor."""

import pytest
from prompt_toolkit.completion import CompleteEvent
from prompt_toolkit.document import Document

from raftsql_shell.completion import Expected, KnownNames, ShellCompleter, analyze

SCHEMA = KnownNames(
    {
        "author": ["id", "name", "born"],
        "book": ["isbn", "title", "author_id"],
        "Odd Table": ["two words"],
        "recent": ["isbn"],
    },
    {"recent"},
    ["count", "max", "upper"],
)


def suggestions(text: str, *, requested: bool = True) -> list[str]:
    cursor = text.index("|")
    document = Document(text.replace("|", ""), cursor)
    completer = ShellCompleter(lambda: SCHEMA, lambda: ["mine"], lambda: ["1", "2"])
    candidates = completer.get_completions(document, CompleteEvent(completion_requested=requested))
    return [completion.text for completion in candidates]


def expected(text: str) -> Expected:
    return analyze(text.replace("|", ""), text.index("|"), SCHEMA).expected


@pytest.mark.parametrize(
    ("text", "first"),
    [
        ("SELECT * FROM |", ["author", "book", '"Odd Table"', "recent"]),
        ("SELECT * FROM bo|", ["book"]),
        ("SELECT * FROM book, |", ["author", "book"]),
        ("SELECT * FROM book JOIN aut|", ["author"]),
        ("INSERT INTO |", ["author", "book"]),
        ("UPDATE b|", ["book"]),
        ("DROP TABLE IF EXISTS b|", ["book"]),
        ("SELECT t| FROM book", ["title"]),
        ("SELECT b.| FROM book AS b", ["isbn", "title", "author_id"]),
        ("SELECT b.ti| FROM book b JOIN author a", ["title"]),
        ("SELECT a.| FROM book b JOIN author a ON b.author_id = a.id", ["id", "name", "born"]),
        ("SELECT author.na| FROM author", ["name"]),
        ('SELECT o.| FROM "Odd Table" o', ['"two words"']),
        ("SELECT * FROM book b WHERE b.| ORDER BY 1", ["isbn", "title", "author_id"]),
        ("SELECT * FROM author WHERE bo|", ["born"]),
        ("SELECT * FROM author WHERE id = 1 AND na|", ["name"]),
        ("SELECT * FROM author ORDER BY id, bo|", ["born"]),
        ("SELECT id, na| FROM author", ["name"]),
        ("SELECT max(bo|) FROM author", ["born"]),
        ("INSERT INTO author(id, na|", ["name"]),
        ("INSERT INTO author(|", ["id", "name", "born"]),
        ("UPDATE author SET na|", ["name"]),
        ("CREATE INDEX i ON book(ti|", ["title"]),
        ("SELECT 1; SELECT * FROM au| ; SELECT * FROM book", ["author"]),
        ("WITH x AS (SELECT name AS full FROM author) SELECT fu| FROM x", ["full"]),
        ("WITH x AS (SELECT * FROM book) SELECT x.| FROM x", ["isbn", "title", "author_id"]),
        ("WITH x(one, two) AS (VALUES(1, 2)) SELECT x.| FROM x", ["one", "two"]),
        ("WITH numbers AS (SELECT 1) SELECT * FROM num|", ["numbers"]),
        ("SELECT s.| FROM (SELECT b.title, count(*) AS n FROM book b) AS s", ["title", "n"]),
        ("SELECT * FROM author a WHERE EXISTS (SELECT 1 FROM book WHERE a.|)", ["id", "name"]),
        ("SELECT * FROM author a WHERE id IN (SELECT au| FROM book)", ["author_id"]),
        ("sel|", ["SELECT"]),
        ("SELECT upp|", ["upper("]),
        ("SELECT * FROM author WHE|", ["WHERE"]),
        ("select * from author whe|", ["where"]),
    ],
)
def test_best_suggestions_match_context(text: str, first: list[str]) -> None:
    candidates = suggestions(text)
    if first == ["SELECT"]:
        candidates = [word.upper() for word in candidates]
    assert candidates[: len(first)] == first


@pytest.mark.parametrize(
    "text", ["SELECT 'FROM |'", "SELECT 'it''s FROM |", "SELECT * FROM author WHERE name = '|"]
)
def test_no_suggestions_inside_string_literal(text: str) -> None:
    assert suggestions(text) == []


def test_does_not_suggest_columns_outside_scope() -> None:
    assert "born" not in suggestions("SELECT * FROM (SELECT id FROM author) AS s WHERE s.|")
    assert "title" not in suggestions(
        "SELECT | FROM author WHERE id IN (SELECT author_id FROM book)"
    )


def test_suggests_statement_keywords_only_on_request() -> None:
    assert suggestions("SELECT 1; |", requested=False) == []
    assert "SELECT" in suggestions("SELECT 1; |")


def test_fuzzy_matching() -> None:
    assert "author_id" in suggestions("SELECT atid| FROM book")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (".tab|", [".tables"]),
        (".schema bo|", ["book"]),
        (".mode js|", ["json", "jsonl"]),
        (".consistency li|", ["linearizable"]),
        (".timer o|", ["on", "off"]),
        (".help des|", ["describe"]),
        (".transfer |", ["1", "2"]),
        (".favorite run m|", ["mine"]),
        (".explain SELECT * FROM bo|", ["book"]),
        (".watch 2 SELECT * FROM bo|", ["book"]),
        (".quit |", []),
        (".nothing |", []),
    ],
)
def test_completes_commands_and_arguments(text: str, expected: list[str]) -> None:
    candidates = suggestions(text)
    assert candidates[: len(expected)] == expected
    assert bool(candidates) == bool(expected)


@pytest.mark.parametrize(
    "text", ["SELECT (((|", "SELECT * FROM (|", ")|", '"|', "WITH x AS (|", ".|"]
)
def test_handles_incomplete_sql(text: str) -> None:
    suggestions(text)


def test_comma_expects_table_in_from_clause_and_column_elsewhere() -> None:
    assert expected("SELECT a FROM t, |") is Expected.TABLE
    assert expected("SELECT a, |") is Expected.COLUMN
    assert expected("SELECT f(a, |") is Expected.COLUMN
    assert expected("SELECT (SELECT 1), | FROM t") is Expected.COLUMN
