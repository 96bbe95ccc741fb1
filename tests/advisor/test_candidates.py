"""The changes that are derived from a statement's text."""

import pytest

from raftsql.advisor.candidates import Key, TableSchema, text_indexes


def table(name: str, columns: str, *indexes: Key) -> TableSchema:
    quoted = {each.lower(): f'"{each}"' for each in columns.split()}
    return TableSchema(name, quoted, '"id"', ['"id"'], list(quoted.values()), list(indexes), ())


TABLES = {
    "t": table("T", "id a b c d e known", (('"known"', False), ('"a"', False))),
    "u": table("u", "id t_id X"),
}


def indexes(sql: str) -> set[str]:
    found = text_indexes(sql, TABLES, lambda *_: True)
    return {each.sql.partition(" ON ")[2].replace('"', "") for each in found}


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("SELECT * FROM t WHERE a = ?1 AND (:b = B AND c IS NULL)", {"T (a, b, c)"}),
        ("SELECT * FROM t WHERE a = 1 AND b BETWEEN 1 AND 2", {"T (a)", "T (a, b)"}),
        ("SELECT * FROM t WHERE a = 1 ORDER BY b DESC, id DESC", {"T (a, b)"}),
        ("SELECT * FROM t ORDER BY b DESC, id", {"T (b DESC)"}),
        ("SELECT * FROM t ORDER BY a, b + 1, c", {"T (a)"}),
        ('SELECT t.b AS "x", t.c AS y FROM t ORDER BY 2, x', {"T (c, b)"}),
        ("SELECT * FROM t WHERE a = 1 OR b IN (1, 2)", {"T (a)", "T (b)"}),
        (
            "SELECT * FROM t WHERE a = 1 AND b = 2 AND c = 3 AND d = 4 ORDER BY e",
            {"T (a, b, c, e)"},
        ),
        ("SELECT * FROM t JOIN u v ON v.t_id = t.id WHERE x = 1", {"u (X)", "u (t_id, X)"}),
        ("SELECT * FROM t WHERE EXISTS (SELECT 1 FROM u WHERE t_id = t.id)", {"u (t_id)"}),
        ("SELECT sum(b) FROM t WHERE a = 1", {"T (a)", "T (a, b)"}),
        ("SELECT b, c, d, e FROM t WHERE a = 1", {"T (a)"}),
        ("SELECT * FROM t WHERE a = 1 AND upper(t.b) = 'x'", {"T (a, UPPER(b))"}),
        ("SELECT * FROM t WHERE json_extract(a, '$.k') = 1", {"T (JSON_EXTRACT(a, '$.k'))"}),
        ("SELECT * FROM t WHERE a ->> 'k' > 1", {"T (a ->> 'k')"}),
        ("SELECT CAST(a AS UNSIGNED BIG INT) FROM t WHERE a = 1", set()),
        ("UPDATE t SET b = 1 WHERE b = 2", {"T (b)"}),
        ("UPDATE OR IGNORE t SET b = 1 WHERE b = 2", {"T (b)"}),
        ("WITH w AS (SELECT id FROM u WHERE x < 3) DELETE FROM t WHERE a IN w", {"T (a)", "u (X)"}),
        ("SELECT a = 1 FROM t WHERE id = 1", set()),
        ("SELECT * FROM t WHERE known = 1", set()),
        ("SELECT * FROM json_each(?) WHERE key = 1", set()),
    ],
)
def test_derives_indexes(sql: str, expected: set[str]) -> None:
    assert indexes(sql) == expected


@pytest.mark.parametrize(
    "expression",
    [
        "instr(a, 'secret')",
        'instr(a, "secret")',
        "instr(a, x'5ec2e7')",
        "instr(a, ?)",
        "abs(a - 1234)",
        "a & 0x1234",
        "a ->> 1234",
        "a ->> 'secret@example.org'",
        "'secret' ->> a",
        'CAST(a AS "x)); DELETE FROM u; --")',
        "hex(hex(hex(a)))",
        "julianday(a)",
        "json_set(a, '$.k', 'secret')",
        "strftime('secret', a)",
        "a + (SELECT max(x) FROM u)",
    ],
)
def test_proposes_no_expression_that_could_show_a_value_or_do_harm(expression: str) -> None:
    assert indexes(f"SELECT * FROM t WHERE {expression} = 1") == set()


def test_expression_loses_its_comments() -> None:
    assert indexes("SELECT * FROM t WHERE lower(a /* secret */) /* secret */ = 1") == {
        "T (LOWER(a))"
    }
