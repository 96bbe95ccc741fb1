"""An INSERT that is rewritten to use explicit rowids has the same effect in SQLite as the
original.
"""

from typing import Any

import apsw
import pytest

from raftsql.sql.inserts import MAX_PARAMETERS, RowidSource, RowidTable, insert_template
from raftsql_common.stored_types import Parameters

SCHEMA = """
    CREATE TABLE t (id INTEGER PRIMARY KEY, a DEFAULT 'default', b UNIQUE);
    CREATE TABLE hidden (a, "b""{}" DEFAULT 2, c AS (a || 'c'));
    CREATE TABLE shadow (rowid, a);
    INSERT INTO t VALUES (1, 'old', 'taken');
    INSERT INTO hidden VALUES (1, 1);
    INSERT INTO shadow VALUES (1, 1);
"""

TABLES = {
    "t": RowidTable(["id", "a", "b"], ["id", "ROWID", "_ROWID_", "OID"]),
    "hidden": RowidTable(["a", 'b"{}'], ["ROWID", "_ROWID_", "OID"]),
    "shadow": RowidTable(["rowid", "a"], ["_ROWID_", "OID"]),
}

FIRST_ROWID = 100

GENERATED: list[tuple[str, str, Parameters]] = [
    ("t", "INSERT INTO t (a) VALUES (?)", [5]),
    ("t", "INSERT INTO t (a) VALUES (1), (2),(3);", None),
    ("t", "INSERT INTO t (a) VALUES (1)", {}),
    ("t", "insert into main.t as x(a,b)values(?,?),(?,?)returning id, ?", [1, 2, 3, 4, 5]),
    ("t", "INSERT INTO t VALUES (NULL, ?, ?), (null, ?, 'x')", [1, 2, 3]),
    ("t", "INSERT INTO t (a, id, b) VALUES (?, ?, ?), (?, ?, ?)", [1, None, 2, 3, None, 4]),
    ("t", "INSERT INTO t ('a', [ID]) VALUES (max(1, ?), NULL)", [7]),
    ("t", "INSERT INTO t (a, oid) VALUES ((SELECT a FROM t WHERE id IN (1, ?)), ?)", [2, None]),
    ("t", "INSERT INTO t DEFAULT VALUES", None),
    ("t", "INSERT INTO t DEFAULT /* ? */ VALUES RETURNING *, ?", [3]),
    ("t", "INSERT INTO t (a) -- )\nVALUES ('?), (' /* ), (? */ ) -- end", None),
    ("t", "INSERT INTO t (a) VALUES ((VALUES (?))), (?)", [1, 2]),
    ("t", "REPLACE INTO t (a, b) VALUES (?, 'taken')", [1]),
    ("t", "INSERT OR IGNORE INTO t (b) VALUES (?)", ["taken"]),
    ("t", "INSERT INTO t (b) VALUES (?) ON CONFLICT (b) DO UPDATE SET a = ?", ["taken", 9]),
    ("t", "INSERT INTO t (a, b) VALUES (:a, @b), ($a, :c)", {"a": 1, "b": 2, "c": 3}),
    ("t", "INSERT INTO t VALUES (:id, :a, :id)", {"id": None, "a": 1}),
    ("t", "INSERT INTO t (a, b) VALUES (:a, :b), (:a, :c) RETURNING :d", [1, 2, 3, 4]),
    ("t", "INSERT INTO t VALUES (:id, :a, ?), (?, :id, :a)", [None, 1, 2, None]),
    ("t", "INSERT INTO t (a, b) VALUES (?2, ?1), (?2, ?4) RETURNING ?1", [1, 2, 3, 4]),
    ("t", "INSERT INTO t (a, b, id) VALUES (?1, ?2, ?3)", [1, 2, None]),
    ("t", "INSERT INTO t (a, b) VALUES (?1, ?2)", {"1": 1, "2": 2}),
    ("hidden", "INSERT INTO hidden VALUES (?, ?), (?, ?)", [1, 2, 3, 4]),
    ("hidden", "INSERT INTO hidden DEFAULT VALUES", None),
    ("shadow", "INSERT INTO shadow (rowid, a) VALUES (?, ?)", [7, 8]),
    ("shadow", "INSERT INTO shadow VALUES (NULL, 8)", None),
]


def outcome(table: str, sql: str, parameters: Parameters, *, filler: bool) -> tuple[Any, ...]:
    """Run an INSERT and return its outcome.

    With `filler`, an extra row is inserted first, so that SQLite chooses rowids from FIRST_ROWID.
    """
    connection = apsw.Connection(":memory:")
    connection.execute(SCHEMA)
    if filler:
        connection.execute(f"INSERT INTO {table} (oid) VALUES ({FIRST_ROWID - 1})")
    connection.set_last_insert_rowid(0)
    returned = connection.execute(sql, parameters).fetchall()
    rows = connection.execute(f"SELECT oid, * FROM {table} WHERE oid != {FIRST_ROWID - 1}")
    return returned, connection.changes(), connection.last_insert_rowid(), rows.fetchall()


@pytest.mark.parametrize(("table", "sql", "parameters"), GENERATED)
def test_rewritten_insert_behaves_like_original(
    table: str, sql: str, parameters: Parameters
) -> None:
    template = insert_template(sql, TABLES[table])
    assert template is not None
    assert template.source(parameters) is RowidSource.GENERATED
    bound = template.bind(parameters, FIRST_ROWID)
    expected = outcome(table, sql, parameters, filler=True)
    assert outcome(table, template.sql, bound, filler=False) == expected


@pytest.mark.parametrize(
    ("sql", "parameters", "source"),
    [
        ("INSERT INTO t (id) VALUES (5), (?)", [6], RowidSource.EXPLICIT),
        ("INSERT INTO t (a, id) VALUES (?2, ?1)", [6, None], RowidSource.EXPLICIT),
        ("INSERT INTO t (rowid) VALUES (:id)", {"id": 0}, RowidSource.EXPLICIT),
        ("INSERT INTO t (id) VALUES (5), (NULL)", None, RowidSource.UNKNOWN),
        ("INSERT INTO t (id) VALUES (:id)", {"other": 1}, RowidSource.UNKNOWN),
        ("INSERT INTO t (a) VALUES (?)", [], RowidSource.UNKNOWN),
        ("INSERT INTO t (a) VALUES (?)", [1, 2], RowidSource.UNKNOWN),
        ("INSERT INTO t (a) VALUES (?)", {"a": 1}, RowidSource.UNKNOWN),
    ],
)
def test_detects_explicit_rowids_and_wrong_parameters(
    sql: str, parameters: Parameters, source: RowidSource
) -> None:
    template = insert_template(sql, TABLES["t"])
    assert template is not None
    assert template.source(parameters) is source


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t (a) SELECT 1",
        "INSERT INTO t (a) VALUES (1) UNION SELECT 2",
        "WITH x AS (SELECT 1) INSERT INTO t (a) VALUES (1)",
        "INSERT INTO t (id) VALUES (nullif(1, 1))",
        "INSERT INTO t (id, rowid) VALUES (NULL, NULL)",
        "INSERT INTO t (a, b) VALUES (?, ?1)",
        "INSERT INTO t (a) VALUES (@raftsql_rowid_0)",
        f"INSERT INTO t (a) VALUES (?{MAX_PARAMETERS})",
    ],
)
def test_unsupported_forms_have_no_template(sql: str) -> None:
    assert insert_template(sql, TABLES["t"]) is None


def test_leading_semicolons_and_comments_do_not_prevent_rewriting() -> None:
    template = insert_template("; /* c */ ;INSERT INTO t (a) VALUES (1);", TABLES["t"])
    assert template is not None
    assert template.source(None) is RowidSource.GENERATED
