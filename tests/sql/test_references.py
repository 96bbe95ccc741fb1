"""Table references that SQLite's authorizer does not report."""

import pytest

from raftsql.sql.references import joined_tables, tables_read


@pytest.mark.parametrize(
    ("text", "tables"),
    [
        ("SELECT a, f(1) FROM t WHERE a IS DISTINCT FROM g(1) ORDER BY a, b", "T"),
        ("SELECT a FROM t LEFT JOIN u ON a IN (b, f(c, d)), g(e)", "T U G"),
        ("SELECT a FROM t JOIN u USING (a, b), f(1)", "T U F"),
        ("SELECT a FROM ((t), u) AS x, (SELECT b, c FROM v), w", "T U V W"),
        ("SELECT a FROM t AS window, \"as\", 'f'", "T AS F"),
        ("SELECT a AS 'DISTINCT' FROM 'f'", "F"),
        ("SELECT a IN main.t, b IN f(c)", "MAIN T F"),
        ("UPDATE t SET a = 1, b = 2 FROM u RETURNING a, b", "U"),
        ("CREATE TRIGGER g DELETE ON t BEGIN SELECT 1 FROM u; UPDATE v SET a = 1, b = 2; END", "U"),
    ],
)
def test_finds_tables(text: str, tables: str) -> None:
    assert tables_read(text) == set(tables.split())


@pytest.mark.parametrize(
    ("text", "tables"),
    [
        ("SELECT a FROM t FULL JOIN 'u' USING (a)", {"T", "U"}),
        ("SELECT a FROM t natural JOIN u WHERE b IN v", {"T", "U", "V"}),
        ("SELECT a FROM t JOIN u ON t.a = u.a", set()),
    ],
)
def test_reports_tables_only_for_joins_by_column_name(text: str, tables: set[str]) -> None:
    assert joined_tables(text) == tables
