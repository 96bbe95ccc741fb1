"""Blocking connections, tested against the fake cluster."""

import gc
import sys
from contextlib import closing, suppress
from typing import Any

import pytest

import raftsql
from raftsql_common import frames as f
from raftsql_common.request_options import Consistency
from raftsql_common.stored_types import Done, ErrorCode, Settings
from raftsql_driver import errors, rows
from raftsql_driver import state as connection_module
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import Connection, Cursor, connect
from raftsql_driver.failover.retries import StatementResult
from raftsql_driver.sql.statements import StatementTraits, statement_traits
from raftsql_driver.transactions.retries import MAX_RETRIES, backoff
from tests.driver.fake import FakeServer


def test_committed_rows_are_visible_to_other_connections(
    server: FakeServer, table: Connection
) -> None:
    table.execute("INSERT INTO t(b) VALUES(?)", ("x",))
    table.commit()
    with_other = connect(server.url, autocommit=True)
    assert with_other.execute("SELECT * FROM t").fetchall() == [(1, "x")]
    with_other.close()


def test_uncommitted_rows_are_not_stored(server: FakeServer, table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    assert table.in_transaction
    table.rollback()
    assert not table.in_transaction
    assert server.query("SELECT * FROM t") == []


def test_close_rolls_back(server: FakeServer, table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    table.close()
    other = connect(server.url, autocommit=True)
    assert other.execute("SELECT count(*) FROM t").fetchone() == (0,)
    other.close()


def test_with_block_commits_or_rolls_back_without_closing(
    server: FakeServer, table: Connection
) -> None:
    with table:
        table.execute("INSERT INTO t(b) VALUES('kept')")
    with suppress(ZeroDivisionError), table:
        table.execute("INSERT INTO t(b) VALUES('lost')")
        raise ZeroDivisionError
    assert table.execute("SELECT b FROM t").fetchall() == [("kept",)]


def test_with_block_ends_explicit_transaction_in_autocommit(
    server: FakeServer, table: Connection
) -> None:
    table.autocommit = True
    with table:
        table.execute("BEGIN IMMEDIATE")
        table.execute("INSERT INTO t(b) VALUES('kept')")
    assert not table.in_transaction
    with suppress(ZeroDivisionError), table:
        table.execute("BEGIN")
        table.execute("INSERT INTO t(b) VALUES('lost')")
        raise ZeroDivisionError
    assert not table.in_transaction
    assert server.query("SELECT b FROM t") == [("kept",)]


def test_autocommit_commits_each_statement(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")
    connection.execute("INSERT INTO t VALUES(1)")
    assert not connection.in_transaction
    connection.rollback()
    assert server.query("SELECT a FROM t") == [(1,)]
    connection.close()


def test_enabling_autocommit_commits_open_transaction(
    server: FakeServer, table: Connection
) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    table.autocommit = True
    assert server.query("SELECT b FROM t") == [("x",)]
    assert (table.autocommit, table.isolation_level) == (True, None)
    table.set_autocommit(False)
    assert table.isolation_level == "SERIALIZABLE"


def test_isolation_level_selects_begin_mode(server: FakeServer, table: Connection) -> None:
    for level in ("", "deferred", "immediate", "EXCLUSIVE"):
        table.isolation_level = level
        table.execute("SELECT 1")
        assert not table.in_transaction
        table.execute("INSERT INTO t(b) VALUES('x')")
        assert server.frames[-1].begin == f.Begin.IMMEDIATE
        table.rollback()
    table.isolation_level = "serializable"
    table.execute("SELECT 1")
    assert server.frames[-1].begin == f.Begin.DEFERRED
    table.isolation_level = None
    assert table.autocommit
    with pytest.raises(errors.ProgrammingError, match=r"EXCLUSIVE.*SERIALIZABLE"):
        table.isolation_level = "DIRTY"


def test_transaction_statements_work_in_autocommit(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")
    connection.execute("BEGIN")
    connection.execute("INSERT INTO t VALUES(1)")
    connection.execute("SAVEPOINT s")
    connection.execute("INSERT INTO t VALUES(2)")
    connection.execute("ROLLBACK TO s")
    connection.execute("RELEASE s")
    connection.execute("COMMIT")
    connection.execute("BEGIN IMMEDIATE")
    connection.execute("INSERT INTO t VALUES(3)")
    connection.execute("ROLLBACK")
    assert connection.execute("SELECT a FROM t").fetchall() == [(1,)]
    connection.close()


def test_begin_immediate_acquires_write_lock(server: FakeServer) -> None:
    one = connect(server.url, autocommit=True)
    two = connect(server.url, autocommit=True)
    one.execute("BEGIN IMMEDIATE")
    with pytest.raises(errors.TimedOut):
        two.cursor().execute("BEGIN IMMEDIATE", timeout=0.3)
    assert not two.in_transaction
    one.execute("COMMIT")
    two.execute("BEGIN IMMEDIATE")
    two.close()
    one.close()


def test_outermost_savepoint_begins_transaction(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    connection.execute("CREATE TABLE t(a)")
    connection.execute("SAVEPOINT a")
    connection.execute("INSERT INTO t VALUES(1)")
    connection.execute("SAVEPOINT b")
    connection.execute("RELEASE b")
    assert connection.in_transaction
    connection.execute("RELEASE a")
    assert not connection.in_transaction
    assert server.query("SELECT a FROM t") == [(1,)]
    with pytest.raises(errors.OperationalError, match="no such savepoint"):
        connection.execute("RELEASE a")
    connection.close()


@pytest.mark.parametrize("name", ["savepoint1", "savepoint"])
def test_releasing_outermost_savepoint_ends_transaction_for_any_name(
    server: FakeServer, name: str
) -> None:
    with connect(server.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.execute(f"SAVEPOINT {name}")
        connection.execute("INSERT INTO t VALUES(1)")
        connection.execute(f"RELEASE {name}")
        assert not connection.in_transaction
    connection.close()
    assert server.query("SELECT a FROM t") == [(1,)]


def test_savepoint_counts_as_write(server: FakeServer, connection: Connection) -> None:
    """A savepoint must count as a write, because it acquires the write lock.

    The driver must open its session before the transaction acquires the write lock. The driver must
    also commit the transaction through the Raft log, to confirm that the transaction's reads were
    current.
    """
    connection.execute("SAVEPOINT a")
    assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.commit()
    assert [type(frame) for frame in server.frames] == [f.OpenWriteSession, f.Run, f.Run, f.Commit]


def test_failed_first_savepoint_does_not_begin_transaction(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    server.faults.reject = [f.ErrorResponse(0, ErrorCode.PERMISSION_DENIED, "permission denied")]
    with pytest.raises(errors.ProgrammingError, match="permission denied"):
        connection.execute("SAVEPOINT a")
    assert not connection.in_transaction
    connection.close()


def test_framework_transaction_survives_failed_first_savepoint(
    server: FakeServer, table: Connection
) -> None:
    """If the failed savepoint ended the transaction, the next savepoint would begin a new
    transaction. Releasing that savepoint would then commit.
    """
    table._set_managed(True)
    server.faults.reject = [f.ErrorResponse(0, ErrorCode.CANCELLED, "interrupt()")]
    with pytest.raises(errors.QueryCancelled):
        table.execute("SAVEPOINT a")
    for sql in ("SAVEPOINT b", "INSERT INTO t(b) VALUES('x')", "RELEASE b"):
        table.execute(sql)
    table.rollback()
    assert server.query("SELECT * FROM t") == []


@pytest.mark.parametrize(
    ("sql", "pattern"),
    [
        ("COMMIT", "cannot commit - no transaction is active"),
        ("ROLLBACK", "cannot rollback - no transaction is active"),
    ],
)
def test_commit_or_rollback_statement_without_transaction_fails(
    server: FakeServer, sql: str, pattern: str
) -> None:
    connection = connect(server.url, autocommit=True)
    with pytest.raises(errors.OperationalError, match=pattern):
        connection.execute(sql)
    connection.close()


def test_nested_begin_fails(table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    with pytest.raises(errors.OperationalError, match="within a transaction"):
        table.execute("BEGIN")


def test_transaction_blocks_nest_as_savepoints(server: FakeServer, table: Connection) -> None:
    with table.transaction():
        table.execute("INSERT INTO t(b) VALUES('outer')")
        with suppress(ZeroDivisionError), table.transaction():
            table.execute("INSERT INTO t(b) VALUES('inner')")
            raise ZeroDivisionError
        with table.transaction("IMMEDIATE"):
            table.execute("INSERT INTO t(b) VALUES('second')")
    assert server.query("SELECT b FROM t") == [("outer",), ("second",)]
    with suppress(ZeroDivisionError), table.transaction():
        table.execute("DELETE FROM t")
        raise ZeroDivisionError
    assert server.query("SELECT count(*) FROM t") == [(2,)]


@pytest.mark.parametrize("autocommit", [None, False])
def test_read_committed_begins_at_any_write(
    server: FakeServer, table: Connection, autocommit: bool | None
) -> None:
    connection = connect(server.url, isolation_level="read committed", autocommit=autocommit)
    assert connection.isolation_level == "READ COMMITTED"
    connection.execute("SELECT * FROM t")
    assert not connection.in_transaction
    connection.execute("WITH unused AS (SELECT 1) DELETE FROM t")
    assert connection.in_transaction
    connection.close()


def test_rejects_unknown_transaction_mode(table: Connection) -> None:
    with pytest.raises(errors.ProgrammingError, match="SERIALIZABLE"):
        table.transaction("CHAOTIC")


def test_rowcount_and_lastrowid_match_sqlite(table: Connection) -> None:
    cursor = table.cursor()
    assert (cursor.rowcount, cursor.lastrowid, cursor.description) == (-1, None, None)
    cursor.execute("INSERT INTO t(b) VALUES('x'), ('y')")
    assert (cursor.rowcount, cursor.lastrowid) == (2, 2)
    cursor.execute("UPDATE t SET b='z'")
    assert (cursor.rowcount, cursor.lastrowid) == (2, 2)
    cursor.execute("SELECT * FROM t")
    assert cursor.rowcount == -1
    cursor.execute("CREATE TABLE u(a)")
    assert cursor.rowcount == -1
    assert table.total_changes == 4


def test_script_without_changes_counts_no_rows(table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    table._state.record(
        StatementTraits("", reads=False, counts=True, inserts=True),
        StatementResult(Done(-1, 0), None, 1, "a:1", 5),
    )
    assert (table.total_changes, table._state.changes) == (1, 1)


def test_tracks_counters_that_differ_from_rowcount(table: Connection) -> None:
    """The driver sends the latest reported change counters with the next statement.

    SQLite's change counters differ from `rowcount` after executemany(), or when triggers also
    change rows.
    """
    done = Done(5, 9, counted=(1, 12))
    table._state.record(statement_traits("INSERT"), StatementResult(done, None, 1, "a:1", 5))
    run = table._state.make_run(b"")
    assert (run.last_insert_rowid, run.changes, run.total_changes) == (9, 1, 12)


def test_returning_provides_rows_and_rowcount(table: Connection) -> None:
    cursor = table.execute("INSERT INTO t(b) VALUES('x'), ('y') RETURNING a, b")
    assert cursor.rowcount == 2
    assert cursor.fetchall() == [(1, "x"), (2, "y")]


def test_named_parameters_work(table: Connection) -> None:
    assert table.execute("SELECT :x, @y, $z", {"x": 1, "y": 2, "z": 3}).fetchone() == (1, 2, 3)


def test_empty_result_has_description(table: Connection) -> None:
    cursor = table.execute("SELECT a, b FROM t")
    assert cursor.description is not None
    assert [column[:2] for column in cursor.description] == [("a", "INTEGER"), ("b", "TEXT")]
    assert cursor.fetchall() == []


def test_supports_pep_249_fetch_methods(table: Connection) -> None:
    table.executemany("INSERT INTO t(b) VALUES(?)", [(str(n),) for n in range(7)])
    cursor = table.cursor()
    cursor.execute("SELECT a FROM t ORDER BY a")
    assert (cursor.rownumber, cursor.fetchone(), cursor.rownumber) == (0, (1,), 1)
    assert cursor.fetchmany(2) == [(2,), (3,)]
    assert cursor.fetchmany(size=1) == [(4,)]
    assert cursor.fetchmany(0) == []
    with pytest.raises(errors.ProgrammingError, match="non-negative"):
        cursor.fetchmany(-1)
    cursor.arraysize = 2
    assert cursor.fetchmany() == [(5,), (6,)]
    assert list(cursor) == [(7,)]
    assert (cursor.fetchone(), cursor.fetchmany(3), cursor.fetchall()) == (None, [], [])


def test_fetch_without_result_returns_nothing_like_sqlite3(table: Connection) -> None:
    cursor = table.cursor()
    for _ in range(2):
        assert (cursor.fetchone(), cursor.fetchmany(), cursor.fetchall()) == (None, [], [])
        cursor.execute("INSERT INTO t(b) VALUES('x')")


def test_cursor_factory_is_called_like_sqlite3(table: Connection) -> None:
    class CustomCursor(Cursor):
        def __init__(self, connection: Connection) -> None:
            super().__init__(connection)
            self.label = "mine"

    cursor = table.cursor(CustomCursor, consistency="stale")
    assert (cursor.label, cursor.consistency) == ("mine", "stale")


def test_row_factory_applies_from_when_it_is_set(table: Connection) -> None:
    cursor = table.execute("SELECT 1 AS a UNION ALL SELECT 2 UNION ALL SELECT 3")
    assert cursor.fetchone() == (1,)
    cursor.row_factory = rows.dict_row
    assert (cursor.fetchone(), cursor.rownumber) == ({"a": 2}, 2)
    cursor.row_factory = None
    assert cursor.fetchall() == [(3,)]


def test_large_result_is_paged(server: FakeServer, table: Connection) -> None:
    table.executemany("INSERT INTO t(b) VALUES(?)", [("x",)] * 4500)
    table.commit()
    query = "SELECT a FROM t ORDER BY a"
    assert [row[0] for row in table.execute(query)] == list(range(1, 4501))
    assert server.seen["Fetch"] == 4
    assert len(table.execute(query).fetchall()) == 4500
    assert len(table.execute(query).fetchmany(3000)) == 3000


def test_unread_rows_are_released(server: FakeServer, table: Connection) -> None:
    table.executemany("INSERT INTO t(b) VALUES(?)", [("x",)] * 2500)
    cursor = table.execute("SELECT a FROM t")
    cursor.fetchone()
    cursor.execute("SELECT 1")
    cursor.execute("SELECT a FROM t")
    cursor.close()
    table.execute("SELECT 1")
    assert server.seen["Release"] == 2


def test_dropped_cursor_releases_server_result(server: FakeServer, table: Connection) -> None:
    """A node limits the number of open results, so repeated `execute(...).fetchone()` calls must
    not leave results open.
    """
    table.executemany("INSERT INTO t(b) VALUES(?)", [("x",)] * 4500)
    for _ in range(3):
        assert table.execute("SELECT a FROM t").fetchone() == (1,)
        assert (
            len(table.execute("SELECT a FROM t").fetchmany(2500)) == 2500
        )  # One more page is prefetched.
    (stream,) = server.nodes[0].streams
    for _ in range(1000):  # A page in flight is released when it arrives.
        table.execute("SELECT 1")
        if not stream.cursors:
            break
    assert stream.cursors == {}


def test_expired_page_raises_operational_error(server: FakeServer, table: Connection) -> None:
    table.executemany("INSERT INTO t(b) VALUES(?)", [("x",)] * 2500)
    table.commit()
    table.autocommit = True
    cursor = table.execute("SELECT a FROM t")
    server.break_streams()
    with pytest.raises(errors.OperationalError, match="remaining rows"):
        cursor.fetchall()


def test_settings_are_sent_with_each_statement(server: FakeServer) -> None:
    connection = connect(server.url, autocommit=True)
    assert connection.execute("PRAGMA foreign_keys").fetchall() == [(1,)]
    connection.execute("PRAGMA foreign_keys = OFF")
    connection.execute("PRAGMA recursive_triggers = ON")
    connection.execute("CREATE TABLE t(a)")
    assert server.frames[-1].options.settings == Settings.RECURSIVE_TRIGGERS
    connection.execute("BEGIN")
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute("PRAGMA defer_foreign_keys = ON")
    assert connection.execute("PRAGMA foreign_keys").fetchall() == [(0,)]
    assert connection.execute("PRAGMA defer_foreign_keys").fetchall() == [(1,)]
    connection.execute("COMMIT")
    assert connection.execute("PRAGMA defer_foreign_keys").fetchall() == [(0,)]
    connection.close()


def test_consistency_can_be_set_per_connection_cursor_and_statement(server: FakeServer) -> None:
    connection = connect(server.url, consistency="session", autocommit=True, max_staleness=1.5)
    connection.execute("SELECT 1")
    connection.cursor(consistency="quorum").execute("SELECT 1")
    connection.cursor(consistency="quorum").execute("SELECT 1", consistency="stale")
    runs = [frame for frame in server.frames if isinstance(frame, f.Run)]
    assert [run.options.consistency for run in runs] == [2, 1, 3]
    assert runs[-1].options.max_staleness_ms == 1500
    with pytest.raises(errors.ProgrammingError, match="linearizable"):
        connection.execute("SELECT 1", consistency="eventual")
    connection.close()


def test_transaction_reads_latest_data_at_any_consistency(
    server: FakeServer,
) -> None:
    for level in ("linearizable", "quorum", "session", "stale"):
        connection = connect(server.url, autocommit=True, consistency=level)
        connection.execute("BEGIN")
        connection.execute("SELECT 1", consistency=level)
        connection.close()
    runs = [frame for frame in server.frames if isinstance(frame, f.Run)]
    assert [run.options.consistency for run in runs] == [0, 1, 0, 0]


@pytest.mark.parametrize(("level", "sent"), [("quorum", "QUORUM"), ("stale", "LINEARIZABLE")])
def test_pipeline_keeps_quorum_and_upgrades_weak_levels(
    server: FakeServer, level: str, sent: str
) -> None:
    with connect(server.url, autocommit=True, consistency=level) as connection:
        with connection.pipeline():
            connection.execute("SELECT 1")
            connection.execute("SELECT 2")
        runs = [frame for frame in server.frames if isinstance(frame, f.Run)]
    assert {run.options.consistency for run in runs} == {Consistency[sent]}


def test_isolation_level_decides_whether_stale_read_begins_transaction(table: Connection) -> None:
    table.execute("SELECT 1", consistency="stale")
    assert not table.in_transaction
    table.isolation_level = "SERIALIZABLE"
    table.execute("SELECT 1", consistency="stale")
    assert table.in_transaction


def test_bookmark_transfers_between_connections(server: FakeServer, table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    table.commit()
    other = connect(server.url, consistency="session")
    other.bookmark = table.bookmark
    other.execute("SELECT * FROM t")
    run = next(frame for frame in reversed(server.frames) if isinstance(frame, f.Run))
    assert run.token == server.database.index
    older = other.bookmark
    other.bookmark = "raftsql:1:0:c1"
    assert other.bookmark == older
    for wrong in ("", "5", "raftsql:1:x:c1", "raftsql:1:5:other", f"raftsql:1:{1 << 64}:c1"):
        with pytest.raises(errors.ProgrammingError, match="bookmark"):
            other.bookmark = wrong
    other.close()


def test_constraint_error_advances_bookmark(server: FakeServer) -> None:
    writer = connect(server.url, autocommit=True)
    writer.execute("CREATE TABLE names(name UNIQUE)")
    writer.execute("INSERT INTO names VALUES('x')")
    other = connect(server.url, autocommit=True, consistency="session")
    with pytest.raises(errors.IntegrityError):
        other.execute("INSERT INTO names VALUES('x')")
    assert other.bookmark == f"raftsql:1:{server.database.index}:c1"
    writer.close()
    other.close()


def test_row_factories_of_connection_and_cursor(table: Connection) -> None:
    table.execute("INSERT INTO t(b) VALUES('x')")
    table.row_factory = rows.Row
    one = table.execute("SELECT a, b FROM t").fetchone()
    assert (one["a"], one["B"]) == (1, "x")
    cursor = table.cursor()
    cursor.row_factory = rows.dict_row
    assert list(cursor.execute("SELECT a, b FROM t")) == [{"a": 1, "b": "x"}]
    cursor.row_factory = None
    assert cursor.execute("SELECT a FROM t").fetchall() == [(1,)]


def test_detect_types_converts_declared_types(server: FakeServer) -> None:
    import datetime

    connection = connect(server.url, detect_types=1, autocommit=True)
    connection.execute("CREATE TABLE d(day date, at timestamp)")
    at = datetime.datetime(2024, 2, 29, 1, 2, 3)
    connection.execute("INSERT INTO d VALUES(?, ?)", (at.date(), at))
    assert connection.execute("SELECT * FROM d").fetchone() == (at.date(), at)
    connection.close()


def test_supports_custom_cursor_class(server: FakeServer) -> None:
    class CustomCursor(Cursor):
        pass

    connection = connect(server.url, cursor_factory=CustomCursor)
    assert type(connection.cursor()) is CustomCursor
    assert type(connection.cursor(Cursor)) is Cursor
    assert connection.cursor().connection is connection
    connection.close()


def test_cursor_subclass_can_use_sqlite3_signatures(server: FakeServer) -> None:
    class CustomCursor(Cursor):
        def execute(self, sql: str, parameters: Any = ()) -> Any:  # type: ignore[override]
            return super().execute(sql.replace("%s", "?" * len(parameters)), parameters)

    connection = connect(server.url, cursor_factory=CustomCursor)
    assert connection.execute("SELECT 1").fetchone() == (1,)
    assert connection.execute("SELECT %s", (5,)).fetchone() == (5,)
    connection.close()


@pytest.mark.filterwarnings("error")
def test_finalizers_are_silent_at_interpreter_exit(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Finalizing a connection raises no error during interpreter shutdown.

    The interpreter sets module globals to None before it finalizes the last objects.
    """
    connection = connect(server.url)
    connection.execute("BEGIN")
    for name in [name for name in vars(connection_module) if not name.startswith("__")]:
        monkeypatch.setattr(connection_module, name, None)
    del connection
    gc.collect()


def test_closed_cursor_keeps_result_attributes(table: Connection) -> None:
    cursor = table.cursor()
    cursor.executemany("INSERT INTO t(b) VALUES(?)", [("x",), ("y",)])
    cursor.close()
    assert cursor.rowcount == 2
    cursor = table.execute("SELECT a FROM t")
    cursor.close()
    assert cursor.description is not None
    assert cursor.description[0][0] == "a"


def test_closed_connection_and_cursor_raise_errors(table: Connection) -> None:
    cursor = table.cursor()
    with cursor:
        pass
    for use in (cursor.fetchone, lambda: cursor.execute("SELECT 1")):
        with pytest.raises(errors.ProgrammingError, match="closed cursor"):
            use()
    other = table.cursor()
    table.close()
    table.close()
    for use in (table.cursor, table.commit, table.rollback, lambda: other.execute("SELECT 1")):
        with pytest.raises(errors.ProgrammingError, match="closed database"):
            use()


def test_wrong_parameter_count_raises_programming_error(table: Connection) -> None:
    with pytest.raises(errors.ProgrammingError):
        table.execute("SELECT ?, ?", (1,))


@pytest.mark.parametrize("sql", [5, None, b"SELECT 1"])
def test_rejects_non_string_statement(table: Connection, sql: Any) -> None:
    with pytest.raises(errors.ProgrammingError, match="SQL must be a str"):
        table.execute(sql)


def test_empty_statement_does_nothing(table: Connection) -> None:
    cursor = table.execute("-- nothing")
    assert cursor.description is None


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
def test_timeout_must_be_positive(table: Connection, timeout: float) -> None:
    with pytest.raises(errors.ProgrammingError, match="timeout"):
        table.execute("SELECT 1", timeout=timeout)


@pytest.mark.parametrize("timeout", [float("inf"), 1e16, sys.maxsize])
def test_accepts_very_long_timeout(
    server: FakeServer, connection: Connection, timeout: float
) -> None:
    connection.timeout = timeout
    pages = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 3000)"
    assert len(connection.execute(f"{pages} SELECT i FROM n").fetchall()) == 3000
    connection.commit()
    assert server.connections == 1


def test_accepts_url_as_keyword(server: FakeServer) -> None:
    with connect(url=server.url) as connection:
        assert connection.execute("SELECT 1").fetchone() == (1,)
    connection.close()


def test_repr_describes_state(server: FakeServer, table: Connection) -> None:
    at = server.nodes[0].address
    assert repr(table) == f"<raftsql.Connection idle at {at}>"
    assert repr(table.transaction()) == f"<raftsql.Transaction of {table!r}>"
    table.execute("INSERT INTO t(b) VALUES('x')")
    cursor = table.execute("SELECT 1 UNION ALL SELECT 2")
    assert repr(table) == f"<raftsql.Connection in transaction at {at}>"
    assert repr(cursor) == "<raftsql.Cursor at row 0>"
    cursor.fetchone()
    assert repr(cursor) == "<raftsql.Cursor at row 1>"
    assert repr(table.cursor()) == "<raftsql.Cursor without rows>"
    cursor.close()
    assert repr(cursor) == "<raftsql.Cursor closed>"
    table.close()
    assert repr(table) == "<raftsql.Connection closed>"
    assert repr(Connection.__new__(Connection)) == "<raftsql.Connection closed>"


INSERT = "INSERT INTO t(b) VALUES('x')"


def test_run_transaction_commits_and_returns_result(table: Connection, server: FakeServer) -> None:
    assert table.run_transaction(lambda c: c.execute(INSERT).lastrowid) == 1
    assert not table.in_transaction
    assert server.query("SELECT a FROM t") == [(1,)]


def test_run_transaction_rejects_async_function(table: Connection) -> None:
    async def insert(connection: Connection) -> None:
        connection.execute(INSERT)

    with pytest.raises(raftsql.ProgrammingError):
        table.run_transaction(insert)


def test_run_transaction_takes_write_lock_only_after_a_conflict(
    table: Connection, server: FakeServer
) -> None:
    modes = []

    def work(connection: Connection) -> str:
        assert connection._transactions.current is not None
        modes.append(connection._transactions.current.begin.name)
        connection.execute(INSERT)
        if len(modes) in (1, 3):
            server.break_streams()
        elif len(modes) == 2:
            raise errors.SerializationFailure("conflict")
        connection.execute(INSERT)
        return "done"

    with closing(connect(server.url, replay_transactions=False)) as connection:
        assert connection.run_transaction(work) == "done"
    assert modes == ["DEFERRED", "DEFERRED", "IMMEDIATE", "IMMEDIATE"]
    assert server.query("SELECT count(*) FROM t") == [(2,)]


def test_run_transaction_retries_undelivered_commit(table: Connection, server: FakeServer) -> None:
    def work(connection: Connection) -> None:
        connection.execute(INSERT)
        if not runs:
            server.faults.break_before = 1
        runs.append(1)

    runs: list[int] = []
    table.run_transaction(work)
    assert len(runs) == 2
    assert server.query("SELECT count(*) FROM t") == [(1,)]


def test_run_transaction_rolls_back_and_raises_other_errors(
    table: Connection, server: FakeServer
) -> None:
    def work(connection: Connection) -> None:
        runs.append(1)
        connection.execute(INSERT)
        connection.execute("INSERT INTO t(a) VALUES(1)")

    runs: list[int] = []
    with pytest.raises(errors.IntegrityError):
        table.run_transaction(work)
    assert (len(runs), table.in_transaction) == (1, False)
    assert server.query("SELECT count(*) FROM t") == [(0,)]


def test_run_transaction_stops_after_max_retries(table: Connection) -> None:
    def work(_: Connection) -> None:
        runs.append(1)
        raise errors.SerializationFailure("conflict")

    runs: list[int] = []
    with pytest.raises(errors.SerializationFailure, match="conflict"):
        table.run_transaction(work, max_retries=2)
    assert len(runs) == 3


def test_run_transaction_rejects_open_transaction(table: Connection) -> None:
    table.execute("BEGIN")
    with pytest.raises(errors.ProgrammingError, match="commit or roll back first"):
        table.run_transaction(lambda c: c.execute(INSERT))
    table.rollback()


async def test_async_run_transaction_retries(
    aconnection: AsyncConnection, server: FakeServer
) -> None:
    await aconnection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
    await aconnection.commit()

    async def work(connection: AsyncConnection) -> int:
        runs.append(1)
        cursor = await connection.execute(INSERT)
        if len(runs) < 2:
            server.break_streams()
            await connection.execute(INSERT)
        return cursor.lastrowid or 0

    runs: list[int] = []
    assert await aconnection.run_transaction(work) == 1
    assert len(runs) == 2
    with pytest.raises(errors.SerializationFailure):
        await aconnection.run_transaction(_always_conflict, max_retries=1)
    await aconnection.execute("BEGIN")
    with pytest.raises(errors.ProgrammingError, match="inside"):
        await aconnection.run_transaction(work)


async def _always_conflict(_: AsyncConnection) -> None:
    raise errors.SerializationFailure("conflict")


def test_retry_backoff_grows_up_to_limit() -> None:
    assert backoff(1) <= 0.02
    assert 0.5 <= backoff(MAX_RETRIES) <= 1.0


def test_validate_returns_named_fields(server: FakeServer) -> None:
    connection = connect(server.url)
    validation = connection.validate("SELECT 2")
    assert validation == raftsql.ValidationResult("deterministic", "read", "", -1, 0)
    assert server.frames[-1].sql == "SELECT 2"
    assert not connection.in_transaction
    connection.validate("SELECT 2", strict=True)
    assert server.frames[-1].strict
    connection.close()
    with pytest.raises(errors.ProgrammingError, match="closed"):
        connection.validate("SELECT 1")


async def test_async_validate(server: FakeServer) -> None:
    connection = await AsyncConnection.connect(server.url)
    assert (await connection.validate("SELECT 1")).status == "deterministic"
    await connection.close()


def test_connection_reports_last_responding_node(three: FakeServer) -> None:
    connection = connect(three.url, autocommit=True, consistency="stale")
    first = three.nodes[0].address
    assert connection.node == first
    connection.execute("CREATE TABLE t(a)")
    three.faults.follow = False
    three.leader = 3
    connection.execute("INSERT INTO t VALUES(1)")
    assert (connection.node, connection.node_id) == (three.nodes[2].address, 3)
    connection.close()


def test_connection_reports_lost_transaction(three: FakeServer) -> None:
    connection = connect(three.url, replay_transactions=False)
    assert not connection.transaction_lost
    connection.execute("CREATE TABLE t(a)")
    connection.execute("INSERT INTO t VALUES(1)")
    assert not connection.transaction_lost
    three.break_streams()
    with pytest.raises(errors.TransactionLost):
        connection.execute("INSERT INTO t VALUES(1)")
    assert connection.transaction_lost
    connection.rollback()
    assert not connection.transaction_lost
    connection.close()


def test_lastrowid_is_not_that_of_another_thread(
    table: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record_and_switch(*arguments: Any) -> None:
        record(*arguments)
        monkeypatch.undo()
        table.execute("INSERT INTO t VALUES(2, 'the other thread')")

    table.autocommit = True
    record = table._state.record
    monkeypatch.setattr(table._state, "record", record_and_switch)
    assert table.execute("INSERT INTO t VALUES(1, 'this thread')").lastrowid == 1


def test_busy_timeout_never_lowers_timeout(connection: Connection) -> None:
    connection.timeout = 30
    assert connection.execute("PRAGMA busy_timeout = 5000").fetchall() == [(5000,)]
    assert connection.timeout == 30
    connection.execute("PRAGMA busy_timeout = 40000")
    assert connection.timeout == 40
    connection.execute("PRAGMA busy_timeout = 0")
    assert connection.timeout == 30
