"""Tests that a redirected connection can take the place of a sqlite3 connection."""

import sqlite3
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from fractions import Fraction
from functools import partial
from typing import Any

import apsw
import pytest

import raftsql
from raftsql_common.request_options import Timeouts
from raftsql_common.sqlite_config import DB_CONFIG
from raftsql_driver.redirect import connection as redirected
from tests.driver.fake import FakeServer
from tests.support.nodes import Cluster, Nodes

Connect = Callable[..., Any]


@pytest.fixture(params=["sqlite3", "redirected"])
def connect(request: pytest.FixtureRequest, server: FakeServer) -> Iterator[Connect]:
    """A function that takes the arguments of `sqlite3.connect`, except for the database."""
    function: Connect = partial(redirected.connect, redirected.RedirectTarget(server.url), "app.db")
    if request.param == "sqlite3":
        function = partial(sqlite3.connect, ":memory:")
    with ExitStack() as stack:
        yield lambda *args, **kwargs: stack.enter_context(closing(function(*args, **kwargs)))


def test_objects_are_instances_of_sqlite3_classes(connect: Connect) -> None:
    connection = connect()
    connection.row_factory = sqlite3.Row
    cursor = connection.execute("SELECT 1 AS one")
    assert isinstance(connection, sqlite3.Connection)
    assert isinstance(cursor, sqlite3.Cursor)
    assert cursor.connection is connection
    assert dict(cursor.fetchone()) == {"one": 1}


def test_raises_sqlite3_exceptions(connect: Connect) -> None:
    connection = connect()
    connection.executescript("CREATE TABLE t(a UNIQUE); INSERT INTO t VALUES (1)")
    with pytest.raises(sqlite3.IntegrityError):
        connection.execute("INSERT INTO t VALUES (1)")
    for parameters in ({}, 1, {"a": object()}):
        with pytest.raises(sqlite3.ProgrammingError):
            connection.execute("SELECT :a", parameters)


def test_uses_adapters_and_converters_of_sqlite3(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Point:
        def __conform__(self, protocol: object) -> str | None:
            return "1/5" if protocol is sqlite3.PrepareProtocol else None

    connection = connect(detect_types=sqlite3.PARSE_DECLTYPES | sqlite3.PARSE_COLNAMES)
    monkeypatch.setitem(sqlite3.adapters, (Fraction, sqlite3.PrepareProtocol), str)
    monkeypatch.setitem(sqlite3.converters, "RATIO", lambda value: Fraction(value.decode()))
    connection.execute("CREATE TABLE t(a ratio)")
    connection.execute("INSERT INTO t VALUES (?), (?)", (Fraction(1, 2), Point()))
    connection.execute("INSERT INTO t VALUES (:a)", defaultdict(Fraction, unused=object()))
    connection.executemany("INSERT INTO t VALUES (?)", iter([[Fraction(1, 3)]]))
    values = [Fraction(1, 2), Fraction(1, 5), Fraction(0), Fraction(1, 3)]
    assert [a for (a,) in connection.execute("SELECT a FROM t")] == values
    assert connection.execute("SELECT '2/3' AS \"a [ratio]\"").fetchone() == (Fraction(2, 3),)


def test_foreign_keys_are_off_until_enabled(connect: Connect) -> None:
    connection = connect()
    assert connection.execute("PRAGMA foreign_keys").fetchone() == (0,)
    connection.execute("PRAGMA foreign_keys = ON")
    assert connection.execute("PRAGMA foreign_keys").fetchone() == (1,)


def test_subclasses_work_as_factories(connect: Connect) -> None:
    class Cursor(sqlite3.Cursor):
        def execute(self, sql: str, parameters: Any = ()) -> Any:
            return super().execute(sql.replace("%s", "?"), parameters)

    class Connection(sqlite3.Connection):
        def __init__(self, *args: Any, label: str, **kwargs: Any) -> None:
            super().__init__(*args, **kwargs)
            self.label = label

        def cursor(self) -> Any:
            return super().cursor(Cursor)

    connection = connect(factory=Connection, label="mine")
    assert isinstance(connection, Connection)
    assert connection.label == "mine"
    assert connection.cursor().execute("SELECT %s", [7]).fetchall() == [(7,)]
    assert connection.execute("SELECT '%s'").fetchall() == [("%s",)]


def test_calls_that_bypass_the_driver_fail(server: FakeServer) -> None:
    target = redirected.RedirectTarget(server.url)
    with closing(redirected.connect(target, "app.db")) as connection:
        with pytest.raises(sqlite3.ProgrammingError):
            sqlite3.Connection.commit(connection)
        with pytest.raises(sqlite3.ProgrammingError):
            sqlite3.Cursor.execute(connection.cursor(), "SELECT 1")
        with pytest.raises(sqlite3.ProgrammingError):
            sqlite3.Cursor(connection).execute("SELECT 1")
    with pytest.raises(raftsql.InvalidType):
        redirected.connect(target, "app.db", factory=lambda *_, **__: None)


def test_busy_timeout_cannot_reduce_timeout_of_url(server: FakeServer) -> None:
    target = redirected.RedirectTarget(f"{server.url}?timeout=30")
    with closing(redirected.connect(target, "app.db", timeout=0.1)) as connection:
        assert connection.timeout == 30
        connection.execute("PRAGMA busy_timeout = 40000")
        assert connection.timeout == 40
        connection.execute("PRAGMA busy_timeout = 0")
        assert connection.timeout == 30


def test_read_only_connection_rejects_writes(server: FakeServer, table: Any) -> None:
    target = redirected.RedirectTarget(server.url, is_read_only=True)
    with closing(redirected.connect(target, "app.db")) as connection:
        for write in (
            lambda: connection.execute("WITH x AS (SELECT 1) DELETE FROM t"),
            lambda: connection.execute("PRAGMA user_version = 1"),
            lambda: connection.executemany("INSERT INTO t(a) VALUES (?)", [[1]]),
            lambda: connection.executescript("SELECT 1; DROP TABLE t"),
        ):
            with pytest.raises(sqlite3.OperationalError) as caught:
                write()
            assert caught.value.sqlite_errorcode == sqlite3.SQLITE_READONLY
        connection.executescript("BEGIN; SELECT 1; COMMIT")
        assert connection.execute("SELECT * FROM t").fetchall() == []


def test_query_only_rejects_writes_until_turned_off(connect: Connect) -> None:
    connection = connect(isolation_level=None)
    connection.executescript("CREATE TABLE t(a); PRAGMA query_only = ON")
    assert connection.execute("pragma QUERY_ONLY;").fetchall() == [(1,)]
    for sql in ("INSERT INTO t VALUES (1)", "DROP TABLE t", "BEGIN IMMEDIATE"):
        for run in (connection.execute, connection.executescript):
            with pytest.raises(sqlite3.OperationalError) as caught:
                run(sql)
            assert caught.value.sqlite_errorcode == sqlite3.SQLITE_READONLY
    assert connection.execute("SELECT * FROM t").fetchall() == []
    assert connection.execute("PRAGMA query_only(0)").fetchall() == []
    connection.execute("INSERT INTO t VALUES ('query_only')")
    assert connection.execute("PRAGMA query_only").fetchall() == [(0,)]


def test_extends_only_the_timeout_that_blocks_no_one(server: FakeServer, program: Any) -> None:
    program.execute("SELECT 1")
    assert server.frames[-1].options.timeouts == Timeouts(uncontended_ms=3_600_000)


@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_only_exclusive_transaction_keeps_its_lock_while_others_wait(
    server: FakeServer, program: Any, end: str
) -> None:
    hour = 3_600_000
    program.execute("BEGIN EXCLUSIVE")
    assert server.frames[-1].options.timeouts == Timeouts(0, hour, hour, hour)
    program.execute(end)
    program.execute("BEGIN IMMEDIATE")
    assert server.frames[-1].options.timeouts == Timeouts(uncontended_ms=hour)


def test_data_version_is_rejected(program: Any) -> None:
    with pytest.raises(sqlite3.NotSupportedError):
        program.execute("PRAGMA main.data_version")


def test_setconfig_applies_ignores_or_rejects_an_option(server: FakeServer) -> None:
    foreign_keys = 1002
    triggers = 1003
    double_quotes = 1013
    with closing(redirected.connect(redirected.RedirectTarget(server.url), "app.db")) as connection:
        assert not connection.getconfig(foreign_keys)
        connection.setconfig(foreign_keys)
        assert connection.execute("PRAGMA foreign_keys").fetchone() == (1,)
        connection.setconfig(double_quotes, False)
        connection.setconfig(triggers, True)
        with pytest.raises(sqlite3.NotSupportedError):
            connection.setconfig(triggers, False)
        with pytest.raises(ValueError, match="7"):
            connection.getconfig(7)


def test_getconfig_returns_configuration_of_nodes(server: FakeServer) -> None:
    with closing(redirected.connect(redirected.RedirectTarget(server.url), "app.db")) as connection:
        for op in range(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, apsw.SQLITE_DBCONFIG_STMT_SCANSTATUS):
            assert connection.getconfig(op) == DB_CONFIG.get(op, 0), op


def test_write_that_starts_with_with_begins_no_transaction(connect: Connect) -> None:
    connection = connect()
    connection.execute("CREATE TABLE t(a)")
    write = "WITH new(a) AS (VALUES (?)) INSERT INTO t SELECT a FROM new"
    connection.execute(write, [1])
    connection.executemany(write, [[2]])
    connection.rollback()
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,), (2,)]


@pytest.mark.parametrize("level", ["", None])
@pytest.mark.parametrize("bad", [[2], [object()], None], ids=["duplicate", "invalid", "raises"])
def test_executemany_keeps_rows_before_error(connect: Connect, level: Any, bad: Any) -> None:
    connection = connect(isolation_level=level)
    connection.execute("CREATE TABLE t(a UNIQUE)")
    with pytest.raises((sqlite3.DatabaseError, TypeError)):
        connection.executemany("INSERT INTO t VALUES (?)", map(list, [[1], [2], [3], bad, [5]]))
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,), (2,), (3,)]


@pytest.mark.parametrize("begin", ["", "BEGIN;"])
def test_script_keeps_statements_before_error(connect: Connect, begin: str) -> None:
    connection = connect()
    inserts = "".join(f"INSERT INTO t VALUES ({a});" for a in (1, 2, 3, 2, 5))
    with pytest.raises(sqlite3.IntegrityError):
        connection.executescript(f"{begin} CREATE TABLE t(a UNIQUE); {inserts}")
    connection.commit()
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,), (2,), (3,)]


def test_script_commits_explicit_transaction_and_can_vacuum(connect: Connect) -> None:
    connection = connect(isolation_level=None)
    connection.execute("BEGIN")
    connection.execute("CREATE TABLE t AS SELECT 1 AS a")
    connection.executescript("DELETE FROM t; VACUUM; INSERT INTO t VALUES (2)")
    assert not connection.in_transaction
    assert connection.execute("SELECT a FROM t").fetchall() == [(2,)]


@pytest.mark.parametrize("script", ["COMMIT", "ROLLBACK", "RELEASE a", "BEGIN; BEGIN"])
def test_transaction_errors_have_error_code(connect: Connect, script: str) -> None:
    with pytest.raises(sqlite3.OperationalError) as caught:
        connect().executescript(script)
    assert caught.value.sqlite_errorname == "SQLITE_ERROR"


def test_explicit_autocommit_follows_rules_of_sqlite3(server: FakeServer, table: Any) -> None:
    target = redirected.RedirectTarget(server.url)
    with closing(redirected.connect(target, "app.db", autocommit=False)) as connection:
        connection.execute("INSERT INTO t(a) VALUES (1)")
        connection.rollback()
        assert (connection.in_transaction, connection.autocommit) == (True, False)
        connection.execute("INSERT INTO t(a) VALUES (2)")
        connection.autocommit = True
        connection.isolation_level = "IMMEDIATE"
        connection.execute("BEGIN")
        with connection:
            connection.execute("INSERT INTO t(a) VALUES (3)")
        connection.execute("ROLLBACK")
        assert connection.execute("SELECT a FROM t").fetchall() == [(2,)]
        assert not connection.in_transaction


@pytest.mark.parametrize("options", [{}, {"autocommit": False}])
@pytest.mark.parametrize(
    "later", [[], ["SELECT 1", "INSERT INTO t(a) VALUES (2)"], ["DROP TABLE t"]]
)
def test_failed_commit_ends_lost_transaction(
    server: FakeServer, table: Any, options: Any, later: list[str]
) -> None:
    target = redirected.RedirectTarget(f"{server.url}?replay_transactions=false")
    with closing(redirected.connect(target, "", **options)) as connection:
        connection.execute("INSERT INTO t(a) VALUES (1)")
        server.faults.break_before = 1
        with pytest.raises(raftsql.TransactionLost):
            connection.execute("INSERT INTO t(a) VALUES (2)")
        for sql in later:
            connection.execute(sql)
        for _ in range(2):  # A program that repeats the commit must not see it succeed.
            with pytest.raises(raftsql.TransactionLost):
                connection.commit()
        connection.execute("INSERT INTO t(a) VALUES (3)")
        connection.commit()
    assert server.query("SELECT a FROM t") == [(3,)]


@pytest.fixture
def program(server: FakeServer, table: Any) -> Iterator[Any]:
    """A redirected connection in autocommit mode, to a database with the table `t`."""
    target = redirected.RedirectTarget(server.url)
    with closing(redirected.connect(target, "app.db", isolation_level=None)) as connection:
        yield connection


def lose_transaction(server: FakeServer, connection: Any, begin: str = "BEGIN") -> None:
    connection.execute(begin)
    connection.execute("INSERT INTO t(a) VALUES (1)")
    connection.execute("SELECT random()")  # A replay gets another result.
    server.faults.break_before = 1
    with pytest.raises(raftsql.TransactionLost):
        connection.execute("INSERT INTO t(a) VALUES (2)")


def test_reads_after_lost_transaction_hold_no_lock(server: FakeServer, program: Any) -> None:
    lose_transaction(server, program)
    assert program.execute("SELECT a FROM t").fetchall() == []
    assert server.database.writer is None


def test_begin_does_not_let_half_a_job_commit(server: FakeServer, program: Any) -> None:
    lose_transaction(server, program)
    program.execute("BEGIN")
    program.execute("INSERT INTO t(a) VALUES (3)")
    with pytest.raises(raftsql.TransactionLost):
        program.execute("COMMIT")
    program.executescript("BEGIN; INSERT INTO t(a) VALUES (4); COMMIT")
    assert server.query("SELECT a FROM t") == [(4,)]


def test_lost_transaction_with_savepoint_stays_failed(server: FakeServer, program: Any) -> None:
    lose_transaction(server, program, "SAVEPOINT job")
    with pytest.raises(raftsql.TransactionLost):
        program.execute("SAVEPOINT job")


@pytest.mark.e2e
@pytest.mark.slow
def test_short_busy_timeout_reports_locked_database(nodes: Nodes) -> None:
    connect = partial(redirected.connect, redirected.RedirectTarget(nodes.url), "app.db")
    with closing(connect()) as holder, closing(connect(timeout=0.01)) as waiter:
        timeouts = [each.execute("PRAGMA busy_timeout").fetchone() for each in (holder, waiter)]
        assert timeouts == [(5000,), (10,)]
        holder.execute("BEGIN EXCLUSIVE")
        with pytest.raises(sqlite3.OperationalError) as caught:
            waiter.execute("BEGIN IMMEDIATE")
        assert caught.value.sqlite_errorcode == sqlite3.SQLITE_BUSY
        holder.execute("CREATE TABLE t(a)")
        holder.commit()
        waiter.execute("PRAGMA busy_timeout = 5000")
        waiter.execute("BEGIN IMMEDIATE")


SCHEMA_QUERIES = [
    "SELECT count(*) FROM sqlite_master",
    "SELECT m.name FROM main.sqlite_schema AS m JOIN [sqlite_master] USING (name) ORDER BY 1",
    "SELECT name FROM sqlite_master ORDER BY rowid;",
    "/* first */ WITH RECURSIVE n(i) AS (SELECT count(*) FROM sqlite_master) SELECT * FROM n",
    "WITH n AS (SELECT * FROM SQLITE_MASTER) SELECT type, name, 'main.sqlite_master' FROM n",
    "SELECT * FROM sqlite_master WHERE type = 'view' ORDER BY rowid",
]


@pytest.mark.e2e
def test_schema_table_omits_system_tables(cluster: Cluster) -> None:
    target = redirected.RedirectTarget(cluster.bootstrap().url)
    with (
        closing(redirected.connect(target, "app.db")) as ours,
        closing(sqlite3.connect(":memory:")) as theirs,
    ):
        for script in ("", "CREATE TABLE t(a UNIQUE); CREATE VIEW a AS SELECT 1"):
            ours.executescript(script)
            theirs.executescript(script)
            for sql in SCHEMA_QUERIES:
                assert ours.execute(sql).fetchall() == theirs.execute(sql).fetchall(), sql


def test_rejects_template_strings_like_sqlite3(connect: Connect) -> None:
    connection = connect()
    connection.execute("CREATE TABLE t(a)")
    sql = t"DELETE FROM t"
    with pytest.raises(TypeError):
        connection.execute(sql)
    with pytest.raises(TypeError):
        connection.executemany(sql, [()])
    with pytest.raises(TypeError):
        connection.executescript(sql)
