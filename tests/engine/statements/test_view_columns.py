"""SQLite computes a view's columns at its first use. Writes must not depend on when that was."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import patch

import apsw
import pytest

from raftsql.engine.errors import with_code
from raftsql.engine.statements import schema_rules
from raftsql.sql.admission import statement_info
from raftsql.sql.commands import Done, Failed, Settings
from tests.support.engine import Harness, dump, execute

LOG = "CREATE TABLE log(value)"
ON_INSERT = "CREATE TRIGGER i INSTEAD OF INSERT ON v BEGIN INSERT INTO log VALUES (1); END"
ON_UPDATE = "CREATE TRIGGER u INSTEAD OF UPDATE ON v BEGIN INSERT INTO log VALUES (new.a); END"


def assert_restarting_follower_agrees(leader: Harness) -> None:
    follower = Harness(leader.path.with_name("follower.db"))
    for entry in leader.log.entries:
        follower.reopen()
        follower.apply(entry)
    with closing(follower.machine):
        assert dump(follower.path) == dump(leader.path)


def run_each(leader: Harness, *texts: str) -> list[str]:
    """Run each statement as a write, check the replay, and return the errors."""
    results = [leader.sql(sql) for sql in texts]
    assert_restarting_follower_agrees(leader)
    return [result.message for result in results if isinstance(result, Failed)]


@pytest.mark.parametrize("width", [1, 1_500], ids=["affinity", "crash"])
@pytest.mark.parametrize("in_transaction", [False, True], ids=["script", "transaction"])
def test_view_forgets_columns_of_dropped_table(
    harness: Harness, width: int, in_transaction: bool
) -> None:
    columns = ", ".join(["a TEXT", *(f"c{number} TEXT" for number in range(1, width))])
    harness.script(LOG, f"CREATE TABLE t({columns})", "CREATE VIEW v AS SELECT * FROM t", ON_UPDATE)
    harness.sql("UPDATE v SET a = 1")
    texts = "DROP TABLE t", "CREATE TABLE t(a)", "INSERT INTO t VALUES (1)", "UPDATE v SET a = 2"
    if in_transaction:
        transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        for sql in texts:
            execute(transaction, sql)
        harness.commit(transaction)
    else:
        harness.script(*texts)
    assert harness.rows("SELECT * FROM log") == [(2,)]
    assert_restarting_follower_agrees(harness)


def test_savepoints_keep_the_parsed_schema_unless_it_has_changed(harness: Harness) -> None:
    """A reload for each savepoint would make this transaction take quadratic time."""
    harness.script("CREATE VIRTUAL TABLE f USING fts5(a)", "CREATE VIEW v AS SELECT 1")
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    state = harness.machine.statements.state
    with patch.object(state, "forget_views", wraps=state.forget_views) as forget_views:
        for sql in ("SAVEPOINT s", "INSERT INTO f VALUES ('a')", "RELEASE s") * 2:
            assert isinstance(execute(transaction, sql), Done)
    harness.commit(transaction)
    forget_views.assert_not_called()


def test_view_gets_its_columns_back_after_rollback_to_savepoint(harness: Harness) -> None:
    harness.script(LOG, "CREATE TABLE t(a TEXT)", "CREATE VIEW v AS SELECT * FROM t", ON_UPDATE)
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in (
        "INSERT INTO t VALUES (1)",
        "SAVEPOINT s",
        "DROP TABLE t",
        "CREATE TABLE t(b, a)",
        "UPDATE v SET a = 1",
        "ROLLBACK TO s",
        "UPDATE v SET a = 2",
    ):
        assert isinstance(execute(transaction, sql), Done)
    harness.commit(transaction)
    assert harness.rows("SELECT * FROM log") == [("2",)]
    assert_restarting_follower_agrees(harness)


def test_view_becomes_invalid_when_its_index_is_dropped(harness: Harness) -> None:
    view = "CREATE VIEW v AS SELECT a FROM t INDEXED BY named"
    harness.script(LOG, "CREATE TABLE t(a)", "CREATE INDEX named ON t(a)", view, ON_INSERT)
    harness.sql("INSERT INTO v VALUES (1)")
    assert "no such index" in harness.script("DROP INDEX named", "INSERT INTO v VALUES (1)").message
    assert isinstance(harness.sql("DROP INDEX named"), Done)
    assert_restarting_follower_agrees(harness)


def test_view_forgets_function_that_new_table_hides(harness: Harness) -> None:
    name = "pragma_optimize"
    harness.script(LOG, f"CREATE VIEW v AS SELECT * FROM {name}")
    columns = "INSERT INTO log SELECT name FROM pragma_table_info('v')"
    harness.sql("SELECT * FROM v")
    harness.script(f"CREATE TABLE {name}(a, b)", columns)
    harness.script(f"DROP TABLE {name}", columns)
    assert_restarting_follower_agrees(harness)


@pytest.mark.parametrize(
    ("table", "column"),
    [("t(a)", "a COLLATE missing"), ("t(a, b AS (a COLLATE 'missing'))", "b")],
    ids=["view", "table"],
)
def test_rejects_unknown_collation(harness: Harness, table: str, column: str) -> None:
    """The first use of such a view fails, but SQLite keeps the columns for the second."""
    view = f"CREATE VIEW v AS SELECT {column} FROM t"
    insert = "INSERT INTO v VALUES (1)"
    errors = run_each(harness, LOG, f"CREATE TABLE {table}", view, ON_INSERT, insert, insert)
    assert "no such collation sequence: missing" in errors[0]


@pytest.mark.parametrize(
    "use", ["INSERT INTO v VALUES (1)", "UPDATE OR IGNORE [V] SET a = 1", "SELECT * FROM above"]
)
@pytest.mark.parametrize("alias", ["new", '"OLD"'])
def test_rejects_trigger_that_uses_view_with_its_row_names(
    harness: Harness, use: str, alias: str
) -> None:
    """Inside the trigger, SQLite takes the column from the trigger's row."""
    errors = run_each(
        harness,
        LOG,
        "CREATE TABLE t(a TEXT)",
        "CREATE TABLE fires(a INTEGER)",
        f"CREATE VIEW v AS SELECT (SELECT {alias}.a) AS a FROM t AS {alias}",
        "CREATE VIEW above AS SELECT * FROM v",
        ON_INSERT,
        ON_UPDATE,
        f"CREATE TRIGGER f AFTER UPDATE ON fires BEGIN {use}; END",
        "UPDATE fires SET a = 1",
        "INSERT INTO log SELECT type FROM pragma_table_info('v')",
    )
    assert len(errors) == 1
    assert "trigger f" in errors[0]


def test_rejects_collation_in_order_of_compound_view(harness: Harness) -> None:
    """The column's declared type depends on whether the first statement had another compound."""
    errors = run_each(
        harness,
        LOG,
        "CREATE TABLE t(a VARCHAR(3))",
        "CREATE TABLE u(a TEXT)",
        "CREATE VIEW v AS SELECT a FROM t UNION SELECT a FROM u ORDER BY 1 COLLATE NOCASE",
        "SELECT * FROM v UNION SELECT 3",
        "INSERT INTO log SELECT type FROM pragma_table_info('v')",
    )
    assert "ORDER BY" in errors[0]


@pytest.mark.parametrize(
    "query",
    [
        "SELECT * FROM (SELECT 1 AS a UNION SELECT 2) ORDER BY a COLLATE NOCASE",
        "SELECT 1 COLLATE [rtrim] UNION SELECT 2 ORDER BY 1",
        "SELECT 1 UNION SELECT max(2 ORDER BY 3 COLLATE binary)",
        "SELECT (SELECT 1 UNION SELECT 2 ORDER BY 1), 3 COLLATE NOCASE",
        "SELECT old.value FROM log AS old JOIN log AS new ON new.value > old.value",
    ],
)
def test_accepts_similar_views(harness: Harness, query: str) -> None:
    assert run_each(harness, LOG, f"CREATE VIEW v AS {query}", "SELECT * FROM v") == []


def test_rejects_chain_that_is_too_long_only_for_unused_views(harness: Harness) -> None:
    """SQLite allows 1,000 levels, and counts a view only while it computes the view's columns."""
    chain = ", ".join(f"c{n + 1} AS (SELECT * FROM c{n})" for n in range(999))
    assert "nested too deeply" in statement_info(f"WITH {chain} SELECT * FROM c999").message
    chain = ", ".join(f"c{n + 1} AS (SELECT * FROM c{n})" for n in range(300))
    first, second = (f"CREATE VIEW {v} AS WITH {chain} SELECT * FROM c300" for v in "vw")
    assert isinstance(harness.sql(first), Done)
    assert "nested too deeply" in harness.sql(second.replace("FROM c0", "FROM v")).message


def test_error_in_schema_check_is_not_logged(harness: Harness) -> None:
    """Only the leader checks the new schema, so a replay of the statement would succeed."""
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    error = with_code(apsw.SQLError("cannot compile"), apsw.SQLITE_ERROR)
    with patch.object(schema_rules, "find_subtype_index", side_effect=error):
        failed = execute(transaction, LOG)
    if not failed.ended:
        harness.commit(transaction)
    assert_restarting_follower_agrees(harness)
    assert failed.ended


def test_writer_never_runs_pragma_that_replaces_like(harness: Harness) -> None:
    for prefix in ("", "EXPLAIN "):
        assert isinstance(harness.sql(f"{prefix}PRAGMA case_sensitive_like = ON"), Failed)
    assert harness.sql("SELECT 'a' LIKE 'A'").rows == [[1]]


@pytest.fixture
def late_insert(harness: Harness) -> str:
    """Return a write that compiles only if SQLite already knows the columns of a view.

    SQLite doesn't expand a common table expression once a trigger has 1,000 cursors.
    """
    body = "SELECT 1 FROM t, t, t, t, t;" * 200 + "INSERT INTO v VALUES (1);"
    harness.script(
        LOG,
        "CREATE TABLE t(a)",
        "CREATE VIEW v AS WITH c AS (SELECT 1 AS a) SELECT a FROM c",
        ON_INSERT,
        f"CREATE TRIGGER late AFTER INSERT ON t BEGIN {body} END",
    )
    harness.sql("INSERT INTO v VALUES (1)")
    return "INSERT INTO t VALUES (1)"


def test_replays_trigger_that_inserts_into_unused_view(harness: Harness, late_insert: str) -> None:
    assert run_each(harness, late_insert) == []


def test_cached_write_runs_after_leader_forgets_view(harness: Harness, late_insert: str) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    assert isinstance(execute(transaction, late_insert), Done)
    assert "separate query" in execute(transaction, "EXPLAIN DROP TABLE log").message
    assert isinstance(execute(transaction, late_insert), Done)
    harness.commit(transaction)
    assert_restarting_follower_agrees(harness)


@pytest.mark.parametrize(
    "windows", ["w AS (ORDER BY (SELECT a FROM v))", "w AS (), 'x' AS (PARTITION BY 1 IN v)"]
)
def test_rejects_table_in_window_clause(windows: str) -> None:
    """In an unused window, a view adds to the expression's depth only at the view's first use."""
    query = f"SELECT 1 WINDOW {windows}"
    update = f"UPDATE log SET value = ({query}){' + 1' * 600}"
    trigger = f"CREATE TRIGGER d AFTER DELETE ON log BEGIN {update}; END"
    for sql in (update, trigger, f"CREATE VIEW above AS {query}"):
        assert "WINDOW" in statement_info(sql).message
    assert not statement_info(query).message


def test_accepts_other_windows() -> None:
    sql = (
        "INSERT INTO log SELECT sum(a) OVER w + sum(a) OVER (ORDER BY (SELECT a FROM v))"
        " FROM t WINDOW w AS (ORDER BY a IN (1, 2)) ORDER BY (SELECT a FROM v)"
    )
    assert not statement_info(sql).message


def test_replays_long_insert_into_unused_view(harness: Harness) -> None:
    """SQLite compiles the rows before it looks up the view, and each IN list takes a cursor."""
    view = "CREATE VIEW v AS WITH c AS (SELECT 1 AS a) SELECT a FROM c"
    insert = "INSERT INTO v VALUES (1)"
    long_insert = insert + ", (1 IN (1, 2, 3))" * 1_100
    assert run_each(harness, LOG, view, ON_INSERT, insert, long_insert) == []


def test_names_of_views_count_toward_size_of_write(harness: Harness) -> None:
    name, insert = "v" * 200_000, "INSERT INTO log VALUES (1)"
    harness.script(
        LOG,
        f"CREATE VIEW {name} AS SELECT 1",
        f"CREATE TRIGGER a INSTEAD OF INSERT ON {name} BEGIN SELECT 1; END",
        f"CREATE TRIGGER b AFTER INSERT ON log BEGIN INSERT INTO {name} VALUES (1); END",
    )
    assert harness.script(*[insert] * 11).code == apsw.SQLITE_TOOBIG
    assert harness.rows("SELECT * FROM log") == []

    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for _ in range(11):
        assert isinstance(execute(transaction, insert), Done)
    assert transaction.logged.chunk_count > 1
    transaction.roll_back()

    for _ in range(9):
        harness.log.script(*[insert] * 10, on=harness.machine)
    assert harness.machine.pipeline.is_full
