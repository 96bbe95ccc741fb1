"""The changes that are derived from a statement's text."""

import pytest

from raftsql.advisor.candidates import MAX_CANDIDATES, TableSchema, candidates

COLUMNS = {name: name for name in ("id", "a", "b", "c", "d", "e", "known")}
TABLES = {
    "t": TableSchema("T", COLUMNS, "id", {"existing": (("known", False),)}),
    "u": TableSchema("u", {"id": "id", "t_id": "t_id", "x": "X"}, "id", {}),
}


def indexes(sql: str) -> set[str]:
    changes = candidates(sql, TABLES)
    assert changes is not None
    return {each.sql.partition(" ON ")[2].replace('"', "") for each in changes if each.index_name}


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
        ("UPDATE t SET a = 1 WHERE b = 2", {"T (b)"}),
        ("UPDATE OR IGNORE t SET a = 1 WHERE b = 2", {"T (b)"}),
        ("WITH w AS (SELECT id FROM u WHERE x < 3) DELETE FROM t WHERE a IN w", {"T (a)", "u (X)"}),
        ("SELECT a = 1 FROM t WHERE id = 1", set()),
        ("SELECT * FROM t WHERE known = 1", set()),
        ("SELECT * FROM json_each(?) WHERE key = 1", set()),
    ],
)
def test_derives_indexes(sql: str, expected: set[str]) -> None:
    assert indexes(sql) == expected


def test_proposes_statistics_of_each_table_once() -> None:
    changes = candidates("SELECT * FROM t, t AS other, u", TABLES) or []
    assert [change.sql for change in changes] == ['ANALYZE "T"', 'ANALYZE "u"']


def test_limits_the_number_of_candidates() -> None:
    conditions = " OR ".join(f"{name} = 1 OR {name} > 1" for name in COLUMNS)
    assert len(indexes(f"SELECT * FROM t WHERE {conditions}")) == MAX_CANDIDATES - 1
