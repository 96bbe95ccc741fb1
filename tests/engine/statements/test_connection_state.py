"""Work that only the leader does must not change what a later write does."""

from contextlib import closing
from pathlib import Path

import pytest

from raftsql.engine.errors import NeedsWriterThread
from raftsql.engine.transactions.concurrent import ConcurrencyStats, ConcurrentTransaction
from raftsql.sql.commands import ZERO_COUNTERS, CommandKind, ExecuteMany, encode
from raftsql_common.stored_types import Done, Failed, Many, Settings, Statement
from tests.engine.statements.test_view_columns import run_each
from tests.support.engine import Harness, dump, execute, inline_path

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
        harness.machine.uncommitted, Settings.FOREIGN_KEYS, ZERO_COUNTERS, None, ConcurrencyStats()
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


def test_new_connection_plans_like_one_that_has_reloaded_its_schema(harness: Harness) -> None:
    errors = run_each(
        harness,
        "CREATE TABLE t(a TEXT, b, c, d)",
        "CREATE INDEX covering ON t(b, c) WHERE a = reverse('x')",
        "CREATE INDEX other ON t(b, d) WHERE a = reverse('x')",
        "INSERT INTO t VALUES ('x', 1, 1, 2), ('x', 1, 2, 1)",
        "CREATE TABLE copy(c)",
        "INSERT INTO copy SELECT c FROM t WHERE a = reverse('x') AND b = 1",
    )
    assert errors == []


@pytest.mark.parametrize(
    "call",
    [
        "json('(')",
        "'a' REGEXP '('",
        "vec_length('(')",
        "var_pop('a') OVER ()",
        "md5(CAST(x'ff' AS TEXT))",
        "any_value(CAST(x'ff' AS TEXT))",
        "name FROM pragma_table_info(CAST(x'ff' AS TEXT))",
    ],
)
def test_error_in_function_leaves_no_rows_or_recorded_changes(
    harness: Harness, tmp_path: Path, call: str
) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.apply(harness.log.append(CommandKind.WATCH, None))
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    execute(transaction, "INSERT INTO t VALUES ('kept')")
    assert not execute(transaction, f"INSERT INTO t SELECT 'undone' UNION ALL SELECT {call}").ended
    harness.commit(transaction)
    assert harness.rows("SELECT * FROM t") == [("kept",)]
    history = str(harness.rows("SELECT content FROM sqlite_raftsql_history"))
    assert "kept" in history
    assert "undone" not in history
    assert_follower_agrees(harness, tmp_path)


def test_error_in_function_does_not_depend_on_progress_handler(
    harness: Harness, tmp_path: Path
) -> None:
    harness.script(
        "CREATE TABLE t(id INTEGER PRIMARY KEY, x)",
        "INSERT INTO t VALUES (1, '(')",
        "CREATE VIEW v AS SELECT id, 'a' REGEXP x AS a FROM t",
        "CREATE VIRTUAL TABLE f USING fts5(a, content=v, content_rowid=id)",
    )
    query = "SELECT a FROM f WHERE rowid = 1"
    write = f"INSERT INTO t(x) {query}"
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    # FTS5's cached query calls the handler in its 100th run, which would be a write in a replay.
    for sql in [write] * 96 + [query] * 8 + [write] * 20:
        assert not execute(transaction, sql).ended
    execute(transaction, "UPDATE t SET x = 'a'")  # Makes the view readable for the comparison.
    harness.commit(transaction)
    assert_follower_agrees(harness, tmp_path)


def test_error_in_function_aborts_transaction_that_cannot_omit_it(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    many = Many("INSERT INTO t VALUES ('a' REGEXP ?)", [["a"], ["("]])
    assert execute(transaction, ExecuteMany(many, encode(many))).ended


def test_commits_after_savepoint_restores_negative_count_of_violations(
    harness: Harness, tmp_path: Path
) -> None:
    harness.script("CREATE TABLE p(id INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)")
    harness.sql("INSERT INTO c VALUES (1)", settings=Settings(0))
    deferred = Settings.FOREIGN_KEYS | Settings.DEFER_FOREIGN_KEYS
    transaction = harness.machine.begin_transaction(deferred)
    for sql in ("INSERT INTO c VALUES (1)", "INSERT INTO p VALUES (1)", "SAVEPOINT s"):
        execute(transaction, sql)
    transaction.change_settings(Settings.FOREIGN_KEYS)
    execute(transaction, "ROLLBACK TO s")
    assert isinstance(harness.commit(transaction), Done)
    assert_follower_agrees(harness, tmp_path)


def test_case_sensitive_like_never_takes_inline_path(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)", settings=Settings.CASE_SENSITIVE_LIKE)
    with pytest.raises(NeedsWriterThread):
        inline_path(harness.machine, Settings.CASE_SENSITIVE_LIKE)


def test_check_of_external_content_uses_no_random_numbers(harness: Harness, tmp_path: Path) -> None:
    harness.script(
        "ANALYZE",
        "CREATE VIEW v AS WITH c AS MATERIALIZED (SELECT random() a) SELECT c.a FROM c, c d",
        "CREATE VIRTUAL TABLE f USING fts5(a, content=v, content_rowid=a)",
    )
    insert = "INSERT INTO sqlite_stat1 VALUES ('x', ?, random())"
    assert harness.many(insert, [[1], [2]]).changes == 2
    assert isinstance(harness.sql("DROP TABLE f"), Done)
    assert_follower_agrees(harness, tmp_path)
