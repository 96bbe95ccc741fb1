"""SQLite keeps a view's estimated row count from its last use. Nodes must agree anyway."""

import pytest

from raftsql_common.stored_types import Done
from tests.engine.statements.test_view_columns import (
    RUNS,
    assert_nodes_agree,
    assert_restarting_follower_agrees,
)
from tests.support.engine import Harness, is_inline, rows

LOWERS_ESTIMATE = "SELECT DISTINCT * FROM u LEFT JOIN v ON v.id = 1"

FIRST_ROW = "(SELECT b FROM (SELECT DISTINCT a, b FROM u) WHERE a = v.a)"
"""If the view seems large, the subquery uses an automatic index, and has another first row."""

DEPENDS_ON_PLAN = f"WHERE b = {FIRST_ROW}"


@pytest.fixture(autouse=True)
def schema(harness: Harness) -> None:
    body = "BEGIN INSERT INTO log VALUES (old.b); END"
    harness.script(
        "CREATE TABLE log(value)",
        "CREATE TABLE t(id INTEGER PRIMARY KEY, a, b)",
        "INSERT INTO t VALUES (1, 1, 2), (2, 1, 1)",
        "CREATE TABLE u AS SELECT a, b FROM t",
        "CREATE VIEW v AS SELECT a, b, id FROM t",
        f"CREATE TRIGGER on_delete INSTEAD OF DELETE ON v {body}",
        f"CREATE TRIGGER on_update INSTEAD OF UPDATE ON v {body}",
        f"CREATE TRIGGER indirect AFTER UPDATE ON u BEGIN DELETE FROM v {DEPENDS_ON_PLAN}; END",
    )


@pytest.mark.parametrize(
    "write",
    [
        f"DELETE FROM v {DEPENDS_ON_PLAN}",
        f"UPDATE v SET a = '(' {DEPENDS_ON_PLAN}",
        "WITH c AS (SELECT a FROM u LIMIT 1) DELETE FROM main.V WHERE a IN 'c'",
        "UPDATE u SET a = 1",
        f"UPDATE v SET a = {FIRST_ROW} WHERE id > 0 RETURNING {FIRST_ROW}",
    ],
    ids=["delete", "update", "in table", "trigger", "returning"],
)
def test_nodes_agree_on_write_with_subquery(harness: Harness, write: str) -> None:
    assert_nodes_agree(harness, LOWERS_ESTIMATE, write)
    assert len(harness.rows("SELECT * FROM log")) >= RUNS


def test_replays_executemany_on_view_that_fills_full_text_table(harness: Harness) -> None:
    harness.script(
        "CREATE VIRTUAL TABLE f USING fts5(a, content='', contentless_delete=1)",
        "CREATE TRIGGER fills INSTEAD OF UPDATE ON v BEGIN INSERT INTO f VALUES (new.a); END",
    )
    assert isinstance(harness.many("UPDATE v SET a = ?", [[""]] * 20 + [["word"]]), Done)
    harness.sql("DELETE FROM f WHERE rowid = 42")
    assert_restarting_follower_agrees(harness)
    segments = "SELECT * FROM f_data"
    assert rows(harness.path.with_name("follower.db"), segments) == harness.rows(segments)


def test_drops_view_that_cannot_be_compiled(harness: Harness) -> None:
    for sql in ("DROP TABLE t", "DROP VIEW v"):
        assert isinstance(harness.sql(sql), Done)
    assert_restarting_follower_agrees(harness)


def test_insert_into_view_is_never_inline(harness: Harness) -> None:
    """With RETURNING, SQLite accepts a write to a view even if no trigger fires."""
    sql = "INSERT INTO v(id) VALUES (1) RETURNING 1"
    for _ in range(2):
        assert isinstance(harness.sql(sql), Done)
    assert not is_inline(harness.machine, sql)


@pytest.mark.parametrize("write", ["DELETE FROM v", "UPDATE v SET a = 2"])
def test_nodes_agree_on_trigger_that_scans_view(harness: Harness, write: str) -> None:
    """After two cascades, a view that seems large is scanned in the order of an automatic index."""
    harness.script(
        "CREATE TABLE p0(id INTEGER PRIMARY KEY)",
        "CREATE TABLE p1(id INTEGER PRIMARY KEY REFERENCES p0 ON DELETE CASCADE)",
        "CREATE TABLE p2(id INTEGER PRIMARY KEY REFERENCES p1 ON DELETE CASCADE)",
        *(f"INSERT INTO p{level} VALUES (1)" for level in range(3)),
        *(f"INSERT INTO t(a, b) VALUES (1, {b})" for b in range(60, 0, -1)),
        f"CREATE TRIGGER g AFTER DELETE ON p2 BEGIN {write} WHERE a = 1 AND random() % 99 < b; END",
    )
    refill = " ".join(f"INSERT INTO p{level} VALUES (1);" for level in range(3))
    harness.sql(f"CREATE TRIGGER refill AFTER DELETE ON p0 BEGIN {refill} END")
    assert_nodes_agree(harness, LOWERS_ESTIMATE, "DELETE FROM p0 WHERE id = 1")
    assert len(harness.rows("SELECT * FROM log")) >= RUNS
