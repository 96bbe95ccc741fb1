"""A write can't depend on the column names that SQLite chooses at random."""

from random import Random

import pytest

from raftsql.sql.classify import DeterminismMode, StatementRejected
from raftsql.sql.random_names import find_dependency, random_columns
from raftsql.sql.validator import validate
from raftsql_common.tokens import tokenize

WIDE = "(SELECT a, a, a, a, a, a FROM t)"

DEPENDENT = [
    f'SELECT "a:123456" FROM {WIDE}',
    f"SELECT [a:0] FROM {WIDE}",
    f"SELECT s.'a:5' FROM {WIDE} s",
    f"SELECT 1 FROM {WIDE} JOIN u USING (a, 'a:77')",
    'SELECT "a:5" FROM (SELECT [a:1], [a:2], [a:3], [a:4], [a:1] FROM u)',
    'SELECT "a:5" FROM (VALUES ("a", "a", "a", "a", "a", "a"))',
    "SELECT * FROM t, u UNION SELECT * FROM t, u ORDER BY [a:5] COLLATE NOCASE",
    f"SELECT 1 FROM {WIDE} NATURAL JOIN {WIDE}",
    f"SELECT 1 FROM ({WIDE}) JOIN t ON 1 IS DISTINCT FROM 2 LEFT NATURAL JOIN u",
    "SELECT 1 FROM (SELECT t.*, u.* FROM t, u) NATURAL JOIN u",
    "SELECT 1 FROM u NATURAL JOIN (t JOIN v)",
    "SELECT 1 FROM (t JOIN v) j NATURAL JOIN u",
    f"WITH c AS NOT MATERIALIZED {WIDE} SELECT 1 FROM u NATURAL JOIN 'c'",
    "WITH c(a, a, a, a, a, a) AS (VALUES (1, 2, 3, 4, 5, 6)) SELECT 1 FROM c NATURAL JOIN u",
    f"SELECT * FROM {WIDE} s, (SELECT * FROM u) AS 'S'",
    f"SELECT * FROM {WIDE}, (SELECT * FROM u) [(subquery-1)]",
    f"SELECT * FROM t JOIN ({WIDE} s, v), (SELECT * FROM u) s",
    f"WITH c AS {WIDE} SELECT * FROM (SELECT * FROM u) c, (c ignored)",
    f"WITH c AS {WIDE} SELECT * FROM (SELECT * FROM u) c, c WINDOW w AS ()",
]


@pytest.mark.parametrize("query", DEPENDENT)
def test_rejects_dependency_only_in_writes(query: str) -> None:
    validate(query, DeterminismMode.PINNED)
    for prefix in ("INSERT INTO log", "CREATE TABLE log AS"):
        with pytest.raises(StatementRejected):
            validate(f"{prefix} {query}", DeterminismMode.PINNED)


def test_rejects_numbered_name_in_update_from() -> None:
    with pytest.raises(StatementRejected):
        validate('UPDATE log SET a = "a:5" FROM t, u', DeterminismMode.PINNED)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM t NATURAL JOIN u WHERE EXISTS (SELECT * FROM v)",
        "SELECT * FROM ((t NATURAL JOIN u) NATURAL JOIN v)",
        "SELECT * FROM (SELECT * FROM t NATURAL JOIN u)",
        "SELECT * FROM t NATURAL JOIN (SELECT a, b, count(*), 2 * c FROM u GROUP BY a,b,c,d,e)",
        "WITH c(a, b) AS (VALUES (1, 2)) SELECT * FROM c NATURAL JOIN t",
        "SELECT * FROM t LEFT JOIN (t x JOIN t y ON x.a = y.a) ON 1",
        f"WITH c AS {WIDE} SELECT * FROM c JOIN c d USING (a) UNION SELECT * FROM c, c AS d",
        f"SELECT * FROM {WIDE}, {WIDE}, main.t, main.u, json_each(a) x, json_each(a) y",
        f"SELECT [a:4], '10:30', a AS [10:30] FROM {WIDE}",
        'SELECT "host:8080" FROM t',
    ],
)
def test_accepts_ordinary_write(query: str) -> None:
    validate(f"INSERT INTO log(a, b, c, d, e, f) {query}", DeterminismMode.PINNED)


def test_finds_random_name_with_short_number() -> None:
    columns = ["a", "a:1", "A:2", "a:3", "a:4", "a:77", "host:8080"]
    assert list(random_columns("CREATE TABLE c AS SELECT * FROM t, u", columns)) == ["a:77"]
    assert list(random_columns("CREATE TABLE c AS SELECT v.* FROM t, (u, v)", ["a:7"])) == ["a:7"]


def test_malformed_statement_raises_no_exception() -> None:
    random = Random(1)
    parts = ["FROM", "(", "(", ")", "AS", "NOT", ".", ",", "*", "t", "VALUES", "USING", "SELECT"]
    for _ in range(3_000):
        find_dependency(tokenize(" ".join(random.choices(parts, k=random.randrange(12)))))
