"""Tests for schema analysis and the limit on rowids."""

import apsw
import pytest

from raftsql.engine.sqlite.definitions import generated_expressions
from raftsql.engine.sqlite.schema import (
    OBJECTS_SQL,
    Schema,
    _hidden_rowid,
    quoted,
    tables_with_prefix,
)
from raftsql.engine.statements.changed_rows import MAX_ROWID
from raftsql_common.stored_types import Done, ErrorCode, Failed
from tests.support.engine import Harness


@pytest.mark.parametrize(
    ("columns", "expected"),
    [
        ("a", "rowid"),
        ("rowid", "_rowid_"),
        ("ROWID, _rowid_", "oid"),
        ("rowid, _rowid_, oid", None),
        ("a INTEGER PRIMARY KEY", None),
        ("a integer primary key", None),
        ("a TEXT PRIMARY KEY", "rowid"),
        ("a INTEGER PRIMARY KEY DESC", "rowid"),
        ("a INTEGER PRIMARY KEY ASC", None),
        ("a INTEGER, PRIMARY KEY (a DESC)", None),
        ("a INTEGER, b, PRIMARY KEY (a, b)", "rowid"),
        ("a INT PRIMARY KEY", "rowid"),
        ("a INTEGER UNIQUE PRIMARY KEY DESC", "rowid"),
        ("rowid INTEGER PRIMARY KEY DESC", "_rowid_"),
    ],
)
def test_finds_name_of_hidden_rowid(columns: str, expected: str | None) -> None:
    connection = apsw.Connection(":memory:")
    connection.execute(f"CREATE TABLE t ({columns})")
    assert _hidden_rowid(connection, "t") == expected


def test_without_rowid_table_has_no_hidden_rowid() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t (a TEXT PRIMARY KEY) WITHOUT ROWID")
    assert _hidden_rowid(connection, "t") is None


def test_quotes_any_name() -> None:
    connection = apsw.Connection(":memory:")
    for name in ("t", "select", 'a"b', "a b", "é"):
        connection.execute(f"CREATE TABLE {quoted(name)} (a)")
    assert tables_with_prefix(connection, 'a"') == ['a"b']
    assert tables_with_prefix(connection, "a") == ['a"b', "a b"]


def test_table_kinds_match_pragma_table_list() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("""
        CREATE TABLE plain (a);
        CREATE VIEW seen AS SELECT a FROM plain;
        CREATE TABLE keyed (a INTEGER PRIMARY KEY AUTOINCREMENT);
        CREATE TABLE dense (a PRIMARY KEY) WITHOUT ROWID;
        CREATE VIRTUAL TABLE "five words" USING fts5(a);
        CREATE VIRTUAL TABLE bare USING fts5(a, content = '', columnsize = 0);
        CREATE VIRTUAL TABLE terms USING fts5vocab(bare, row);
        CREATE TABLE bare_node (a);
        CREATE TABLE bare_parent (a);
        CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
        CREATE TABLE boxes_data (a);
        CREATE TABLE plain_idx (a);
        ANALYZE;
    """)
    expected: dict[object, object] = dict(
        connection.execute("SELECT name, type FROM pragma_table_list WHERE schema = 'main'")
    )
    del expected["sqlite_schema"]
    assert Schema(connection.execute(OBJECTS_SQL).fetchall()).kinds == expected


def test_schema_analysis_does_not_compile_views() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t (a); CREATE VIEW v0 AS SELECT a FROM t")
    for level in range(1, 25):
        view = f"v{level - 1}"
        connection.execute(
            f"CREATE VIEW v{level} AS"
            f" SELECT (SELECT max(a) FROM {view}) + (SELECT max(a) FROM {view}) AS a FROM t"
        )
    assert Schema(connection.execute(OBJECTS_SQL).fetchall()).kinds["v24"] == "view"
    assert _hidden_rowid(connection, "t") == "rowid"


LAST = (1 << 63) - 1


def test_plain_sqlite_chooses_random_rowids_after_largest() -> None:
    rowids = set()
    for _ in range(3):
        plain = apsw.Connection("")
        plain.execute("CREATE TABLE t(a INTEGER PRIMARY KEY)")
        plain.execute("INSERT INTO t VALUES (?)", (LAST,))
        plain.execute("INSERT INTO t DEFAULT VALUES")
        rowids.add(plain.last_insert_rowid())
    assert len(rowids) == 3


def test_rejects_automatic_rowid_above_limit(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY)")
    assert harness.sql("INSERT INTO t VALUES (?)", [MAX_ROWID]) == Done(1, MAX_ROWID)
    for _ in range(3):
        assert harness.sql("INSERT INTO t DEFAULT VALUES").error_code is ErrorCode.NONDETERMINISTIC
    assert harness.rows("SELECT a FROM t") == [(MAX_ROWID,)]


WAYS = {
    "one row": ("INSERT INTO t(a) VALUES (?)", [LAST]),
    "several rows, one with a random rowid": (
        "INSERT INTO t(a) VALUES (?), (NULL), (5)",
        [LAST],
    ),
    "UPDATE": ("UPDATE t SET a = ? WHERE a = 1", [LAST]),
    "a trigger": ("INSERT INTO u VALUES (?)", [LAST]),
    "a copy": ("INSERT INTO t SELECT * FROM v", None),
    "rowid": ("INSERT INTO w(rowid, b) VALUES (?, 1)", [LAST]),
    "OR FAIL": ("INSERT OR FAIL INTO t(a) VALUES (?), (1)", [LAST]),
    "full text": ("INSERT INTO f(rowid, a) VALUES (?, 'x')", [LAST]),
    "upsert": ("INSERT INTO t(a) VALUES (1) ON CONFLICT(a) DO UPDATE SET a = ?", [LAST]),
}


@pytest.mark.parametrize("way", WAYS)
def test_rejects_every_way_to_write_largest_rowid(harness: Harness, way: str) -> None:
    harness.script(
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b)",
        "CREATE TABLE u(a)",
        "CREATE TABLE v(a INTEGER, b)",
        "CREATE TABLE w(b)",
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "CREATE TRIGGER x AFTER INSERT ON u BEGIN INSERT INTO t(a) VALUES (NEW.a); END",
        "INSERT INTO t(a) VALUES (1)",
        f"INSERT INTO v VALUES ({LAST}, 1)",
    )
    sql, parameters = WAYS[way]
    log = harness.log
    for _ in range(3):
        results = harness.batch(
            log.sql("INSERT INTO w VALUES (1)"),
            log.sql(sql, parameters),
            log.sql("INSERT INTO w VALUES (2)"),
        )
        assert [type(result) for result in results] == [Done, Failed, Done]
        assert results[1].error_code is ErrorCode.NONDETERMINISTIC
    many = harness.many(sql, [parameters or []] * 2)
    assert isinstance(many, Failed)
    assert harness.rows("SELECT a FROM t") == [(1,)]
    assert harness.rows("SELECT count(*), max(rowid) FROM w") == [(6, 6)]


SEVERAL = {
    "a list": "INSERT INTO t(b) VALUES (1), (2), (3)",
    "a query": "INSERT INTO t(b) SELECT b FROM u",
    "its own rows": "INSERT INTO t(b) SELECT b FROM t",
    "an upsert": "INSERT INTO t(b) VALUES (1), (2), (3) ON CONFLICT DO NOTHING",
}


@pytest.mark.parametrize("way", SEVERAL)
@pytest.mark.parametrize("below", range(3))
def test_multi_row_insert_near_limit_gets_no_random_rowids(
    harness: Harness, way: str, below: int
) -> None:
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    harness.sql("CREATE TABLE u(b)")
    harness.sql("INSERT INTO u VALUES (1), (2), (3)")
    for _ in range(3):
        harness.sql(SEVERAL[way])
    harness.sql("DELETE FROM t")
    harness.sql("INSERT INTO t VALUES (?, 1), (1, 1), (2, 1)", [MAX_ROWID - below])
    results = harness.batch(*(harness.log.sql(SEVERAL[way]) for _ in range(3)))
    assert [type(result) for result in results] == [Failed] * 3
    assert harness.rows("SELECT max(a), count(*) FROM t") == [(MAX_ROWID - below, 3)]


@pytest.mark.parametrize("below", range(4))
def test_executemany_near_limit_gets_no_random_rowids(harness: Harness, below: int) -> None:
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)")
    harness.sql("INSERT INTO t VALUES (?, -1)", [MAX_ROWID - below])
    for clause in ("", " ON CONFLICT(b) DO UPDATE SET b = -b"):
        many = harness.many("INSERT INTO t(b) VALUES (?)" + clause, [[n] for n in range(6)])
        assert isinstance(many, Failed)
    assert harness.rows("SELECT max(a), count(*) FROM t") == [(MAX_ROWID - below, 1)]


@pytest.mark.parametrize("default", ["-NULL", "CAST(NULL AS INT)"])
def test_added_column_cannot_violate_not_null(harness: Harness, default: str) -> None:
    """The integrity check of a restore would reject the table."""
    harness.script("CREATE TABLE t(a)", "INSERT INTO t VALUES (1)")
    add = "ALTER TABLE t ADD b NOT NULL DEFAULT ({})"
    assert "NOT NULL" in harness.sql(add.format(default)).message
    assert isinstance(harness.sql(add.format("-1")), Done)


def test_sqlite_sequence_gets_no_random_rowids(harness: Harness) -> None:
    """SQLite adds rows to that table without calling any hook."""
    harness.sql("CREATE TABLE t(a INTEGER PRIMARY KEY AUTOINCREMENT)")
    insert = "INSERT INTO sqlite_sequence(rowid, name, seq) VALUES (?, 'x', 1)"
    assert isinstance(harness.sql(insert, [MAX_ROWID]), Failed)
    assert isinstance(harness.sql(insert, [100]), Done)


def test_full_text_tables_are_recognized_by_their_module() -> None:
    schema = Schema(
        [
            ("table", "a", "a", "CREATE VIRTUAL TABLE a USING 'FTS5vocab'(docs, row)"),
            ("table", "b", "b", "CREATE VIRTUAL TABLE b USING rtree(id, fts5vocab, fts5)"),
        ]
    )
    assert schema.full_text == {"a"}


def test_generated_expressions_do_not_overlap() -> None:
    sql = "CREATE TABLE t(a AS (AS (AS (1))), b AS (2))"
    assert generated_expressions(sql) == ["(AS (AS (1)))", "(2)"]


def test_rejects_rename_that_would_make_backups_unrestorable(harness: Harness) -> None:
    view = "CREATE VIEW v AS SELECT a FROM t, (SELECT name FROM sqlite_schema)"
    assert isinstance(harness.script("CREATE TABLE t(a)", view), Done)
    assert "rootpage is not allowed" in harness.sql("ALTER TABLE t RENAME a TO rootpage").message
    assert isinstance(harness.sql("ALTER TABLE t RENAME a TO b"), Done)


def test_rejects_generated_definition_that_cannot_be_restored(harness: Harness) -> None:
    failed = harness.sql("CREATE TABLE t AS SELECT 1 AS 'sqlite_raftsql_ x'")
    assert "stored definition of t" in failed.message
