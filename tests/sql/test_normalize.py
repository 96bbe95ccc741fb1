"""Removing the values from statements."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.sql import normalize as module
from raftsql.sql.normalize import hide_quoted_strings, normalize, with_null_parameters
from raftsql_common.tokens import literal


@pytest.mark.parametrize(
    ("normalized", "texts"),
    [
        (
            "SELECT * FROM t WHERE a = ?",
            [f"SELECT * FROM t WHERE a = {value}" for value in
             ("1", "-1.5e-3", "'it''s'", "x'00'", "NULL", "true", "?", ":a", "0x1F;", "'cut")],
        ),
        (
            "SELECT a FROM t WHERE a IN (...) LIMIT ?",
            [f"SELECT a FROM t WHERE a IN {values} LIMIT 1" for values in
             ("()", "(?)", "(1, -2, 3e+4)", "(:a,:b)", "('a)', NULL)", f"({'?, ' * 30_000}?)")],
        ),
        (
            "INSERT INTO t VALUES (...) RETURNING id",
            [f"INSERT INTO t {rows} RETURNING id" for rows in
             ("VALUES(1, 'a')", "values (?, ?), (?, ?)", "VALUES (:a, :b)", "VALUES (1 /* c */)")],
        ),
        ("SELECT key - ?, f(?) - ? FROM t", ["SELECT key - 1, f(-2) - 3\n  FROM t -- secret"]),
        ("SELECT ? IS NOT NULL", ["/* secret */ SELECT 1 IS NOT NULL"]),
        ("SELECT a IN (SELECT ?), a IN (b, ?)", ["SELECT a IN (SELECT 1), a IN (b, 'c')"]),
        ("RELEASE SAVEPOINT ?", ['RELEASE SAVEPOINT "s140_x1"', "RELEASE SAVEPOINT sa_2"]),
    ],
)  # fmt: skip
def test_similar_statements_have_one_text(normalized: str, texts: list[str]) -> None:
    assert {normalize(text) for text in texts} == {normalized}


@given(st.lists(st.text() | st.binary() | st.integers() | st.floats(allow_nan=False), min_size=1))
def test_text_is_independent_of_values(values: list[object]) -> None:
    literals = [literal(value) for value in values if "\0" not in str(value)] or ["0"]
    sql = f"UPDATE t SET a = {literals[0]} WHERE b IN ({', '.join(literals)})"
    assert normalize(sql) == "UPDATE t SET a = ? WHERE b IN (...)"


def test_long_statement_is_cut_without_showing_a_value() -> None:
    assert normalize(f"SELECT '{'secret ' * 100_000}', a") == "SELECT ?…"
    assert len(normalize("SELECT " + "a, " * 100_000)) == module.MAX_CHARACTERS + 1


def test_hides_double_quoted_strings_but_not_names() -> None:
    sql = 'SELECT "u"."x" AS "y" FROM "t" "u" WHERE "a" = "secret" OR a IN ("b", "c")'
    shown = 'SELECT "u"."x" AS "y" FROM "t" "u" WHERE "a" = ? OR a IN (...)'
    assert hide_quoted_strings(normalize(sql), {"T", "A"}) == shown


def test_replaces_only_parameters_with_null() -> None:
    sql = "SELECT ?, :a, '?', 1 FROM (VALUES (?, '?'))"
    assert (
        with_null_parameters(sql).replace(" ", "")
        == "SELECT+NULL,+NULL,'?',1FROM(VALUES(+NULL,'?'))"
    )
