"""SQLite computes a view's columns at its first use. Nodes must agree, whenever that was."""

from contextlib import closing
from unittest.mock import patch

import apsw
import pytest

from raftsql.engine.errors import with_code
from raftsql.engine.statements import schema_rules
from raftsql.sql.request_checks import statement_info
from raftsql_common.stored_types import Done, Failed, Settings
from tests.support.engine import Harness, dump, execute

LOG = "CREATE TABLE log(value)"
ON_INSERT = "CREATE TRIGGER i INSTEAD OF INSERT ON v BEGIN INSERT INTO log VALUES (1); END"
ON_UPDATE = "CREATE TRIGGER u INSTEAD OF UPDATE ON v BEGIN INSERT INTO log VALUES (new.a); END"

FAILS_ONCE = "CREATE VIEW v AS SELECT a COLLATE missing AS a, 1 AS rowid FROM t"
"""The first use of this view fails, but SQLite keeps the columns for the second."""

RUNS = 13
"""The number of times that `assert_nodes_agree` runs its write."""


def assert_restarting_follower_agrees(leader: Harness) -> None:
    follower = Harness(leader.path.with_name("follower.db"))
    for entry in leader.log.entries:
        follower.reopen()
        follower.apply(entry)
    with closing(follower.machine):
        assert dump(follower.path) == dump(leader.path)


def assert_nodes_agree(leader: Harness, earlier: str, write: str) -> None:
    """Run a write in every way, each time after a statement that only the leader compiles.

    The write runs new and cached, alone, for several rows, in a transaction, and after a restart.
    One follower never restarts, and another restarts before each entry.
    """
    for _ in range(3):
        leader.sql(earlier)
        leader.sql(write)
    for _ in range(2):
        leader.reopen()
        leader.sql(earlier)
        leader.many(write, [[]] * 3)
    transaction = leader.machine.begin_transaction(Settings.FOREIGN_KEYS)
    for sql in (earlier, write) * 3:
        execute(transaction, sql)
    assert isinstance(leader.commit(transaction), Done)
    leader.reopen()
    leader.sql(write)

    assert_restarting_follower_agrees(leader)
    follower = Harness(leader.path.with_name("running.db"))
    with closing(follower.machine):
        while rest := leader.log.entries[follower.machine.applied.index :]:
            follower.batch(*rest)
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


def test_rejects_table_with_unknown_collation(harness: Harness) -> None:
    failed = harness.sql("CREATE TABLE t(a, b AS (a COLLATE 'missing'))")
    assert "no such collation sequence: missing" in failed.message


@pytest.mark.parametrize(
    "write",
    [
        "INSERT INTO v(a) VALUES (1)",
        "INSERT INTO log SELECT name FROM pragma_table_info('v')",
        "CREATE TABLE IF NOT EXISTS copy AS SELECT name FROM pragma_table_info('v')",
    ],
    ids=["insert", "pragma", "new table"],
)
def test_nodes_agree_on_view_with_unknown_collation(harness: Harness, write: str) -> None:
    assert isinstance(harness.script(LOG, "CREATE TABLE t(a)", FAILS_ONCE, ON_INSERT), Done)
    assert_nodes_agree(harness, "SELECT * FROM v", write)
    assert "no such collation sequence: missing" in harness.sql(write).message


def test_nodes_agree_on_view_that_is_content_of_full_text_table(harness: Harness) -> None:
    view = FAILS_ONCE.replace(" AS a,", " AS unused, a,")
    harness.script(LOG, "CREATE TABLE t(a)", "INSERT INTO t VALUES (1)", view)
    harness.sql("CREATE VIRTUAL TABLE f USING fts5(a, content=v)")
    write = "INSERT INTO log SELECT a FROM f"
    run_each(harness, "SELECT a FROM v", write, write, "DROP TABLE f")


@pytest.mark.parametrize("alias", ["new", '"OLD"'])
def test_nodes_agree_on_view_with_alias_of_trigger_row(harness: Harness, alias: str) -> None:
    """If a trigger is the first to use the view, SQLite takes the column from the trigger's row."""
    harness.script(
        LOG,
        "CREATE TABLE t(a TEXT)",
        "CREATE TABLE fires(a INTEGER)",
        "INSERT INTO fires VALUES (1)",
        "INSERT INTO t VALUES (1)",
        f"CREATE VIEW v AS SELECT (SELECT {alias}.a) AS a FROM t AS {alias}",
        ON_UPDATE,
        "CREATE TRIGGER f AFTER UPDATE ON fires BEGIN UPDATE v SET a = 1; END",
    )
    assert_nodes_agree(harness, "SELECT * FROM v", "UPDATE fires SET a = 1")
    assert len(harness.rows("SELECT * FROM log")) == RUNS


def test_nodes_agree_on_compound_view_with_collation(harness: Harness) -> None:
    """The column's declared type depends on whether the first statement had another compound."""
    harness.script(
        LOG,
        "CREATE TABLE t(a VARCHAR(3))",
        "CREATE TABLE u(a TEXT)",
        "CREATE VIEW v AS SELECT a FROM t UNION SELECT a FROM u ORDER BY 1 COLLATE NOCASE",
    )
    write = "INSERT INTO log SELECT type FROM pragma_table_info('v')"
    assert_nodes_agree(harness, "SELECT * FROM v UNION SELECT 3", write)
    assert len(harness.rows("SELECT * FROM log")) == RUNS


def test_rejects_long_chain_of_views_and_common_table_expressions(harness: Harness) -> None:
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


def test_nodes_agree_on_trigger_with_many_cursors(harness: Harness) -> None:
    """Once a trigger had 1,000 cursors, SQLite 3.54 couldn't compute the columns of this view."""
    body = "SELECT 1 FROM t, t, t, t, t LIMIT 1;" * 200 + "INSERT INTO v VALUES (1);"
    harness.script(
        LOG,
        "CREATE TABLE t(a)",
        "CREATE VIEW v AS WITH c AS (SELECT 1 AS a) SELECT a FROM c",
        ON_INSERT,
        f"CREATE TRIGGER late AFTER INSERT ON t BEGIN {body} END",
    )
    assert_nodes_agree(harness, "SELECT * FROM v", "INSERT INTO t VALUES (1)")


def test_nodes_agree_on_view_in_unused_window(harness: Harness) -> None:
    """Such a view adds to the expression's depth only at the view's first use."""
    harness.script(LOG, f"CREATE VIEW v AS SELECT 1{' + 1' * 600} AS a")
    query = "SELECT 1 WINDOW w AS (ORDER BY (SELECT a FROM v))"
    write = f"UPDATE log SET value = ({query}){' + 1' * 600}"
    assert_nodes_agree(harness, "SELECT * FROM v", write)


def test_only_writes_that_use_views_parse_the_schema(harness: Harness) -> None:
    harness.script(LOG, "CREATE TABLE t(v)", "CREATE VIEW v AS SELECT 1 AS a", ON_INSERT)
    state = harness.machine.statements.state
    with patch.object(state, "forget_views", wraps=state.forget_views) as forget_views:
        assert harness.sql("INSERT INTO t(v) VALUES ('v')").changes == 1
        assert forget_views.call_count == 0
        for sql in ("INSERT INTO v VALUES (?)", "INSERT INTO v VALUES (?) RETURNING a"):
            assert isinstance(harness.many(sql, [[1]] * 10), Done)
        assert forget_views.call_count == 2


@pytest.mark.parametrize("view", ["SELECT 1", "CREATE VIEW v AS SELECT 1"])
def test_nodes_agree_on_key_of_vocabulary_table(harness: Harness, view: str) -> None:
    """As with a view's columns, SQLite learns of this key only at the table's first use."""
    harness.script(LOG, "CREATE VIRTUAL TABLE f USING fts5(a)")
    harness.script("CREATE VIRTUAL TABLE terms USING fts5vocab(f, row)")
    harness.sql(view)
    write = "INSERT INTO log SELECT count(*) FROM pragma_index_list('terms')"
    assert_nodes_agree(harness, "UPDATE log SET value = (SELECT 1 FROM terms) WHERE 0", write)
    assert harness.sql("DELETE FROM log WHERE value = 1").changes == RUNS
