"""Work that only the leader does must not change what a later write does."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raftsql.engine.transactions.concurrent import ConcurrencyStats, ConcurrentTransaction
from raftsql.sql.commands import ZERO_COUNTERS, Done, Failed, Settings, Statement
from tests.support.engine import Harness, dump, execute

ANALYZED = (
    "CREATE TABLE small(a)",
    "CREATE TABLE large(a)",
    "CREATE TABLE pairs(a, b)",
    "INSERT INTO small VALUES (1), (2)",
    "INSERT INTO large VALUES (1), (2), (3), (4), (5), (6), (7), (8)",
    "ANALYZE",
)
JOIN = "INSERT INTO pairs SELECT * FROM small, large"
INDEX = "CREATE INDEX by_a ON small(a)"
NEVER_RUN = [Statement(INDEX, ["surplus"]), Statement(f"EXPLAIN {INDEX}")]


def assert_follower_agrees(leader: Harness, directory: Path) -> None:
    follower = Harness(directory / "follower.db")
    with closing(follower.machine):
        follower.batch(*leader.log.entries)
    assert dump(follower.path) == dump(leader.path)


@pytest.mark.parametrize("target", ["small", "shown"])
def test_delete_without_where_fires_trigger_that_clears_another_table(
    harness: Harness, tmp_path: Path, target: str
) -> None:
    harness.script(
        *ANALYZED,
        "CREATE VIEW shown AS SELECT 1",
        "CREATE TRIGGER on_table AFTER DELETE ON small BEGIN DELETE FROM large; END",
        "CREATE TRIGGER on_view INSTEAD OF DELETE ON shown BEGIN DELETE FROM large; END",
    )
    harness.sql(f"DELETE FROM {target}")
    assert harness.rows("SELECT * FROM large") == []
    assert_follower_agrees(harness, tmp_path)


@pytest.mark.parametrize("statement", NEVER_RUN, ids=["failed", "explained"])
def test_index_that_is_only_compiled_leaves_query_plans_alone(
    harness: Harness, tmp_path: Path, statement: Statement
) -> None:
    harness.script(*ANALYZED)
    assert isinstance(harness.write([statement, Statement(JOIN)]), Failed)
    assert harness.sql(JOIN).changes == 16
    assert_follower_agrees(harness, tmp_path)


@pytest.mark.parametrize("statement", NEVER_RUN, ids=["failed", "explained"])
def test_transaction_continues_after_index_that_is_only_compiled(
    harness: Harness, tmp_path: Path, statement: Statement
) -> None:
    harness.script(*ANALYZED)
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, JOIN)
    assert not execute(transaction, statement).ended
    execute(transaction, JOIN)
    harness.commit(transaction)
    assert harness.rows("SELECT count(*) FROM pairs") == [(32,)]
    assert_follower_agrees(harness, tmp_path)


@pytest.mark.parametrize("statement", NEVER_RUN, ids=["failed", "explained"])
def test_concurrent_transaction_continues_after_index_that_is_only_compiled(
    harness: Harness, statement: Statement
) -> None:
    harness.script(*ANALYZED)
    transaction = ConcurrentTransaction(
        harness.machine.pipeline, Settings.FOREIGN_KEYS, ZERO_COUNTERS, None, ConcurrencyStats()
    )
    execute(transaction, "INSERT INTO pairs VALUES (1, 1)")
    assert not execute(transaction, statement).ended
    assert execute(transaction, "SELECT count(*) FROM pairs").rows == [[1]]


def test_failed_index_changes_cached_plans_too(harness: Harness, tmp_path: Path) -> None:
    harness.script(*ANALYZED)
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, JOIN)
    assert isinstance(execute(transaction, "CREATE UNIQUE INDEX i ON small(a > 0)"), Failed)
    execute(transaction, JOIN)
    harness.commit(transaction)
    assert_follower_agrees(harness, tmp_path)


@pytest.mark.parametrize("name", ["pragma_page_size", "json_each", "JSONB_TREE"])
def test_table_cannot_hide_function_whose_columns_a_view_has_cached(
    harness: Harness, name: str
) -> None:
    failed = harness.script(
        f"CREATE VIEW shown AS SELECT * FROM {name}",
        "SELECT * FROM shown",
        f"CREATE TABLE {name}(other)",
    )
    assert isinstance(failed, Failed)
    assert "is reserved" in failed.message


def test_unusable_full_text_table_does_not_block_other_writes(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE VIRTUAL TABLE docs USING fts5(body)")
    harness.sql("ALTER TABLE docs RENAME TO body")
    assert isinstance(harness.sql("INSERT INTO body VALUES ('text')"), Failed)
    assert isinstance(harness.sql("INSERT INTO t SELECT value FROM json_each('[1]')"), Done)
