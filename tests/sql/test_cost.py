"""Tests for deciding from a query's text whether the query is quick to prepare."""

import pytest

from raftsql.sql.cost import MAX_INLINE_CHARACTERS, MAX_INLINE_TOKENS, is_quick_to_prepare

CASES = {
    "SELECT * FROM t WHERE id = ?": True,
    "select t.a, 'select' FROM t JOIN u ON u.id = t.u ORDER BY 1 LIMIT 5;": True,
    "SELECT count(*) FROM t WHERE a = 1": True,
    "": False,
    "PRAGMA integrity_check": False,
    "WITH a AS (SELECT 1) SELECT * FROM a": False,
    "SELECT x + x FROM (SELECT 1 AS x)": False,
    "SELECT 1 FROM dbstat JOIN dbstat USING (name)": False,
    "SELECT * FROM main.[computed]": False,
    "SELECT 1 FROM 'Computed'": False,
    "SELECT 1 IN t": False,
    "SELECT 1 FROM t, (t AS a, t AS b)": False,
    "SELECT 1 FROM t JOIN u ON (t.a = u.a) WHERE (a, (b)) = (1, 2)": True,
    "SELECT a IN (1, 2) FROM t": True,
    "SELECT 1 FROM t, t, t, t, t, t, t, t JOIN t": False,
    "SELECT *, *, *, *, * FROM t": False,
    "SELECT a, t.b, 1 + c FROM t WHERE a = b OR c": True,
    'SELECT t.a AS "a", count(*) n FROM t WHERE t.a = 1 ORDER BY 2': True,
    "SELECT a = 1 AND a = 1 AS x FROM t WHERE x AND x": False,
    "SELECT abs(a) 'x', b FROM t ORDER BY [X] + 1": False,
    "SELECT a IS DISTINCT FROM 1 x FROM t GROUP BY x + x": False,
    "SELECT 1 + ? key WHERE key + key": False,
    "SELECT a + a FROM t WHERE b GROUP BY 1, 1, 1, 1, 1 ORDER BY 1, 1, 1, 1": False,
    "SELECT a" + " BETWEEN 1 AND 2" * 9: False,
}


@pytest.mark.parametrize("sql", CASES)
def test_classifies_text(sql: str) -> None:
    assert is_quick_to_prepare(sql, {"COMPUTED"}) is CASES[sql]


def test_long_text_is_not_inline() -> None:
    assert is_quick_to_prepare("SELECT 1" + " " * MAX_INLINE_CHARACTERS, set()) is False
    assert is_quick_to_prepare("SELECT 1" + ",1" * (MAX_INLINE_TOKENS // 2), set()) is False


def test_long_condition_with_or_is_not_inline() -> None:
    terms = " AND ".join(["a = 1"] * 100)
    assert is_quick_to_prepare(f"SELECT 1 FROM t WHERE {terms} AND {terms}", set()) is True
    assert is_quick_to_prepare(f"SELECT 1 FROM t WHERE {terms} OR {terms}", set()) is False
