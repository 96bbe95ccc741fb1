"""`executemany` in a transaction has the same effect as in plain SQLite."""

import shutil
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.engine.apply import StateMachine
from raftsql.engine.transactions.ordinary import ABORTED, OrdinaryTransaction
from raftsql.sql import commands
from raftsql.sql.commands import ExecuteMany
from raftsql_common.stored_types import Done, ErrorCode, Failed, Many, Settings
from tests.support.engine import TIMED_OUT, Harness, dump, execute

ON = Settings.FOREIGN_KEYS
TABLE = "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c DEFAULT (random()))"
INSERT = "INSERT INTO t(a, b) VALUES (?, ?)"
HEAVY = (
    "INSERT INTO t(b) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000)"
    " SELECT ? || max(i) FROM n"
)


def batch(sql: str, rows: Sequence[Any]) -> ExecuteMany:
    many = Many(sql, [row if isinstance(row, dict) else list(row) for row in rows])
    return ExecuteMany(many, commands.encode(many))


def run(transaction: OrdinaryTransaction, statement: ExecuteMany | str, **options: Any) -> Any:
    """Execute a statement with a unique clock and seed."""
    number = len(transaction.logged) + 1
    return execute(
        transaction, statement, clock_ms=1_800_000_000_000 + number, seed=number, **options
    )


def commit_and_compare(harness: Harness, transaction: OrdinaryTransaction) -> None:
    """Commit, replay the log on two replicas, and check that both match the leader.

    One replica applies the log as a single batch. The other replica restarts after every entry.
    """
    harness.commit(transaction)
    for name, batch_size in (("follower", len(harness.log.entries)), ("restarted", 1)):
        path = harness.path.with_name(f"{name}.db")
        for start in range(0, len(harness.log.entries), batch_size):
            machine = StateMachine.open(path)
            machine.apply(harness.log.entries[start : start + batch_size])
            machine.close()
        assert dump(path) == dump(harness.path)


def test_batch_is_logged_once_in_original_encoding(harness: Any) -> None:
    harness.script(TABLE)
    transaction = harness.machine.begin_transaction(ON)
    sent = batch(INSERT, [(n, f"b{n}") for n in range(1, 1001)])
    assert run(transaction, sent) == Done(1000, 1000, counted=(1, 1000))
    assert run(transaction, "SELECT count(*), count(DISTINCT c) FROM t").rows == [[1000, 1000]]
    (logged,) = transaction.logged
    assert bytes(logged.body) == sent.body
    commit_and_compare(harness, transaction)
    assert len(harness.log.entries[-1].payload) < len(sent.body) + 100


class Case:
    """An `executemany` call whose effect is compared with the same call in plain sqlite3."""

    def __init__(
        self, schema: str | Sequence[str], sql: str, rows: Sequence[Any], *, fails_at: int = -1
    ) -> None:
        self.schema = [schema] if isinstance(schema, str) else list(schema)
        self.sql = sql
        self.rows = rows
        self.fails_at = fails_at


PLAIN = "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE, c)"
TRIGGER = (
    PLAIN,
    "CREATE TABLE log(x, y)",
    "CREATE TRIGGER tr AFTER INSERT ON t BEGIN"
    " INSERT INTO log VALUES (NEW.a, last_insert_rowid()), (NEW.b, changes()); END",
)
THREE = (PLAIN, "INSERT INTO t(a, b) VALUES (1, 1), (2, 2), (3, 3)")
CASES = {
    "no rows": Case(PLAIN, INSERT, []),
    "one row": Case(PLAIN, INSERT, [(1, 2)]),
    "plain": Case(PLAIN, INSERT, [(n, n) for n in range(50)]),
    "the first fails": Case(PLAIN, INSERT, [("x", 1), (2, 2)], fails_at=0),
    "the second fails": Case(PLAIN, INSERT, [(1, 1), (1, 2), (3, 3)], fails_at=1),
    "the last fails": Case(PLAIN, INSERT, [(1, 1), (2, 2), (3, 2)], fails_at=2),
    "a type": Case(PLAIN, INSERT, [(1, 1), (2, 2), ("x", 3), (4, 4)], fails_at=2),
    "too few": Case(PLAIN, INSERT, [(1, 1), (2, 2), (3,), (4, 4)], fails_at=2),
    "strict": Case(
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b INT) STRICT",
        INSERT,
        [(1, 1), (2, "x")],
        fails_at=1,
    ),
    "or ignore": Case(PLAIN, INSERT.replace("INTO", "OR IGNORE INTO"), [(1, 1), (1, 2), (3, 3)]),
    "or replace": Case(PLAIN, INSERT.replace("INTO", "OR REPLACE INTO"), [(1, 1), (1, 2), (3, 2)]),
    "or fail": Case(
        PLAIN,
        "INSERT OR FAIL INTO t(a, b) SELECT ?1 + i, ?2 || i FROM (SELECT 0 AS i UNION SELECT 1)",
        [(1, "x"), (3, "y"), (4, "z")],
        fails_at=2,
    ),
    "upsert": Case(
        PLAIN,
        f"{INSERT} ON CONFLICT(a) DO UPDATE SET c = coalesce(c, 0) + excluded.b",
        [(1, 10), (1, 20), (2, 30), (1, 40)],
    ),
    "names": Case(
        PLAIN, "INSERT INTO t(a, b) VALUES (:a, :b)", [{"a": 1, "b": 2}, {"a": 2, "b": 3}]
    ),
    "returning": Case(PLAIN, f"{INSERT} RETURNING a, b", [(1, 1), (2, 2), (2, 3)], fails_at=2),
    "update": Case(
        THREE,
        "UPDATE t SET b = ?2 WHERE a >= ?1",
        [(3, 7), (9, 8), (2, 9), (1, 1)],
        fails_at=2,
    ),
    "delete": Case(
        THREE,
        "DELETE FROM t WHERE a > ?1 AND a <= ?2",
        [(0, 1), (1, 1), (1, 3)],
    ),
    "trigger": Case(TRIGGER, INSERT, [(5, 1), (7, 2), (8, 3), (7, 4)], fails_at=3),
    "raise": Case(
        (
            PLAIN,
            "CREATE TRIGGER tr AFTER INSERT ON t WHEN NEW.b > 2 BEGIN"
            " SELECT RAISE(FAIL, 'too much'); END",
        ),
        INSERT,
        [(1, 1), (2, 2), (3, 3), (4, 4)],
        fails_at=2,
    ),
    "foreign key": Case(
        (PLAIN, "CREATE TABLE child(a REFERENCES t(a))", "INSERT INTO t(a) VALUES (1)"),
        "INSERT INTO child VALUES (?)",
        [(1,), (2,), (1,)],
        fails_at=1,
    ),
    "full text": Case(
        "CREATE VIRTUAL TABLE t USING fts5(a, b)", INSERT, [(f"a {n}", f"b {n}") for n in range(20)]
    ),
    "beside full text": Case(
        (
            "CREATE VIRTUAL TABLE f USING fts5(x)",
            PLAIN,
            "CREATE TRIGGER tr AFTER INSERT ON t BEGIN INSERT INTO f VALUES (NEW.b); END",
        ),
        INSERT,
        [(1, "x"), (2, "y"), (3, "y")],
        fails_at=2,
    ),
    "schema": Case(PLAIN, "CREATE TABLE IF NOT EXISTS u(a)", [(), ()]),
}


def execute_each(connection: sqlite3.Connection, sql: str, rows: Sequence[Any]) -> None:
    if "RETURNING" in sql:  # In Python 3.15.1, executemany fails after one row.
        for row in rows:
            connection.execute(sql, row).fetchall()
    else:
        connection.executemany(sql, rows)


def run_in_sqlite3(case: Case, times: int) -> tuple[dict[str, list[Any]], bool]:
    """Run `case` in plain sqlite3. Return the rows of all tables, and whether the case failed."""
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.execute("PRAGMA foreign_keys = ON")
    for sql in case.schema:
        connection.execute(sql)
    connection.execute("BEGIN")
    failed = False
    for _ in range(times):
        try:
            if case.sql.startswith("CREATE"):
                connection.execute(case.sql)
            else:
                execute_each(connection, case.sql, case.rows)
        except sqlite3.Error:
            failed = True
    assert connection.in_transaction
    names = (
        "SELECT name FROM sqlite_schema WHERE type = 'table' AND name NOT LIKE 'f\\_%' ESCAPE '\\'"
    )
    tables = [name for (name,) in connection.execute(names)]
    contents = {n: connection.execute(f'SELECT * FROM "{n}"').fetchall() for n in tables}
    connection.close()
    return contents, failed


@pytest.mark.parametrize("times", [1, 2], ids=["once", "known"])
@pytest.mark.parametrize("name", CASES)
def test_batch_in_transaction_matches_sqlite3(harness: Any, name: str, times: int) -> None:
    case = CASES[name]
    contents, failed = run_in_sqlite3(case, times)
    for sql in case.schema:
        assert isinstance(harness.sql(sql), Done)
    transaction = harness.machine.begin_transaction(ON)
    results = [run(transaction, batch(case.sql, case.rows)) for _ in range(times)]
    assert any(isinstance(result, Failed) for result in results) is failed
    if case.fails_at >= 0:
        assert (results[0].error_code, results[0].row) == (ErrorCode.SQL, case.fails_at)
    commit_and_compare(harness, transaction)
    for table, rows in contents.items():
        if "_" not in table:
            assert [tuple(row) for row in harness.rows(f'SELECT * FROM "{table}"')] == rows


def test_or_rollback_aborts_transaction_in_middle_of_batch(harness: Any) -> None:
    harness.script(TABLE)
    transaction = harness.machine.begin_transaction(ON)
    run(transaction, INSERT.replace("?, ?", "1, 1"))
    result = run(
        transaction, batch(INSERT.replace("INTO", "OR ROLLBACK INTO"), [(2, 2), (1, 3), (4, 4)])
    )
    assert result.row == 1
    assert transaction.aborted
    assert run(transaction, "SELECT 1") == ABORTED
    transaction.roll_back()
    assert harness.rows("SELECT * FROM t") == []


def test_batch_timeout_aborts_transaction(harness: Any) -> None:
    harness.script(TABLE)
    transaction = harness.machine.begin_transaction(ON)
    result = run(transaction, batch(HEAVY, [(n,) for n in range(50)]), checks=2_000)
    assert result.code == TIMED_OUT.code
    assert transaction.aborted
    transaction.roll_back()
    assert harness.rows("SELECT * FROM t") == []


def test_rejects_largest_rowid_in_batch(harness: Any) -> None:
    harness.script(TABLE)
    for _ in range(2):
        transaction = harness.machine.begin_transaction(ON)
        result = run(transaction, batch(INSERT, [(1, 1), (2, 2), ((1 << 63) - 1, 3), (4, 4)]))
        assert result.error_code is ErrorCode.NONDETERMINISTIC
        assert transaction.aborted
        transaction.roll_back()


LAST_ROWID = (1 << 63) - 1


@pytest.mark.parametrize(
    ("schema", "rows"),
    [
        ("CREATE TABLE w(k PRIMARY KEY) WITHOUT ROWID", [(3,), (4,)]),
        ("CREATE TABLE w(k INTEGER PRIMARY KEY)", [(3,), (4,), (5,)]),
        ("CREATE TABLE w(k INTEGER PRIMARY KEY)", [(3,), (LAST_ROWID,), (3,)]),
    ],
)
def test_rowid_check_does_not_depend_on_statement_cache(
    harness: Any, schema: str, rows: list[Any]
) -> None:
    """The rowid limit gives the same result whether or not the statement is cached.

    An earlier insert into a full-text table can set last_insert_rowid() to the largest possible
    rowid before the batch starts.
    """
    harness.script(schema, "CREATE VIRTUAL TABLE f USING fts5(a, content='', columnsize=0)")
    insert, results = "INSERT INTO w VALUES (?)", []
    for warmup_keys in ([], [1, 2]):
        for key in warmup_keys:
            harness.sql(insert, [key])
        transaction = harness.machine.begin_transaction(ON)
        assert run(transaction, f"INSERT INTO f(rowid, a) VALUES ({LAST_ROWID}, 'x')").changes == 1
        results.append(run(transaction, batch(insert, rows)))
        transaction.roll_back()
    assert results[0] == results[1]
    assert isinstance(results[0], Failed) is ((LAST_ROWID,) in rows)


def test_rollback_to_savepoint_undoes_batch(harness: Any) -> None:
    harness.script(TABLE)
    transaction = harness.machine.begin_transaction(ON)
    run(transaction, batch(INSERT, [(1, 1), (2, 2)]))
    run(transaction, "SAVEPOINT s")
    assert run(transaction, batch(INSERT, [(3, 3), (4, 4), (1, 5)])).row == 2
    assert run(transaction, "SELECT count(*) FROM t").rows == [[4]]
    run(transaction, "ROLLBACK TO s")
    assert run(transaction, batch(INSERT, [(3, 30), (5, 50)])) == Done(2, 5, counted=(1, 2))
    commit_and_compare(harness, transaction)
    assert harness.rows("SELECT a, b FROM t") == [(1, 1), (2, 2), (3, 30), (5, 50)]


def test_rollback_undoes_all_batches(harness: Any) -> None:
    harness.script(TABLE)
    before = dump(harness.path)
    transaction = harness.machine.begin_transaction(ON)
    run(transaction, batch(INSERT, [(n, n) for n in range(5_000)]))
    transaction.roll_back()
    assert dump(harness.path) == before


def test_crash_during_batch_leaves_no_rows(harness: Any) -> None:
    harness.script(TABLE)
    before, applied = dump(harness.path), harness.machine.applied
    # A small cache makes SQLite spill uncommitted pages to the WAL.
    harness.machine.statements.execute_internal("PRAGMA cache_size = 10")
    transaction = harness.machine.begin_transaction(ON)
    run(transaction, batch(INSERT, [(n, "x" * 1000 + str(n)) for n in range(3_000)]))
    dead = harness.path.with_name("dead.db")
    for suffix in ("", "-wal"):
        shutil.copy(f"{harness.path}{suffix}", f"{dead}{suffix}")
    assert Path(f"{dead}-wal").stat().st_size > 1_000_000
    transaction.roll_back()
    again = StateMachine.open(dead)
    assert dump(dead) == before
    assert again.applied == applied
    again.apply([harness.log.sql(INSERT, [1, 1])])
    again.close()


def test_returning_rows_are_discarded(harness: Any) -> None:
    harness.script(TABLE)
    transaction = harness.machine.begin_transaction(ON)
    sql = "INSERT INTO t(b) VALUES (?) RETURNING b || zeroblob(1000000)"
    assert run(transaction, batch(sql, [(n,) for n in range(30)])) == Done(30, 30, counted=(1, 30))
    commit_and_compare(harness, transaction)


# Any mix of batches and savepoints has the same effect on all replicas and in sqlite3.

TABLES = (
    "CREATE TABLE t(a INTEGER PRIMARY KEY, b UNIQUE)",
    "CREATE TABLE log(n INTEGER PRIMARY KEY, x)",
    "CREATE TRIGGER tr AFTER INSERT ON t WHEN NEW.b % 3 = 0 BEGIN"
    " INSERT INTO log(x) VALUES (NEW.b * 100 + changes()); END",
)
TEXTS = (
    "INSERT INTO t(a, b) VALUES (?, ?)",
    "INSERT OR REPLACE INTO t(a, b) VALUES (?, ?)",
    "INSERT OR IGNORE INTO t(a, b) VALUES (?, ?)",
    "UPDATE t SET b = ?2 WHERE a = ?1",
    "DELETE FROM t WHERE a = ? OR b = ?",
    "INSERT INTO log(n, x) VALUES (?, ?) RETURNING n",
)
VALUES = st.integers(1, 12)
BATCHES = st.tuples(
    st.sampled_from(TEXTS), st.lists(st.tuples(VALUES, st.one_of(VALUES, VALUES, st.just("x"))))
)
STEPS = st.lists(
    st.one_of(BATCHES, st.sampled_from(("SAVEPOINT s", "ROLLBACK TO s", "RELEASE s"))), max_size=12
)


def expected_rows(steps: Sequence[Any]) -> Iterator[list[Any]]:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    for sql in TABLES:
        connection.execute(sql)
    connection.execute("BEGIN")
    for step in steps:
        try:
            if isinstance(step, str):
                connection.execute(step)
            else:
                execute_each(connection, *step)
        except sqlite3.Error:
            pass
    yield connection.execute("SELECT * FROM t").fetchall()
    yield connection.execute("SELECT * FROM log").fetchall()
    connection.close()


@pytest.mark.slow
@settings(max_examples=60, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=STEPS, virtual=st.booleans())
def test_generated_batches_and_savepoints_match_sqlite3(
    tmp_path_factory: pytest.TempPathFactory, steps: list[Any], virtual: bool
) -> None:
    harness = Harness(Path(tmp_path_factory.mktemp("mix")) / "leader.db")
    harness.script(*TABLES)
    if virtual:
        harness.sql("CREATE VIRTUAL TABLE f USING fts5(x)")
    transaction = harness.machine.begin_transaction(ON)
    for step in steps:
        run(transaction, step if isinstance(step, str) else batch(*step))
    commit_and_compare(harness, transaction)
    t, log = expected_rows(steps)
    assert harness.rows("SELECT * FROM t") == t
    assert harness.rows("SELECT * FROM log") == log
    harness.machine.close()


def test_changes_in_trigger_does_not_depend_on_statement_cache(harness: Any) -> None:
    """The engine analyzes a statement when it is used for the second time.

    The analysis must not affect the result of changes().
    """
    harness.script(*TABLES)
    delete = "DELETE FROM t WHERE a = ? OR b = ?"
    for _ in range(3):
        transaction = harness.machine.begin_transaction(ON)
        for rows in ([(1, 3)], [(1, 3), (2,)], [(8, 8), (1, 3)]):  # One lacks a parameter.
            run(transaction, batch(TEXTS[0], [(1, 3)]))
            run(transaction, batch(delete, rows))
        run(transaction, batch(TEXTS[0], [(1, 3)]))
        run(transaction, batch(delete, [(1, 3)]))
        commit_and_compare(harness, transaction)
    assert harness.rows("SELECT x FROM log") == 3 * [(300,), (301,), (301,), (301,)]


@pytest.mark.parametrize("count", [1, 2, 3])
def test_row_count_with_virtual_table_does_not_depend_on_statement_cache(
    harness: Any, count: int
) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE VIRTUAL TABLE f USING fts5(a)")
    for _ in range(3):
        transaction = harness.machine.begin_transaction(ON)
        assert (
            run(
                transaction, batch("INSERT INTO t VALUES (?)", [(n,) for n in range(count)])
            ).changes
            == count
        )
        commit_and_compare(harness, transaction)
