"""Tests that a redirected connection can take the place of a sqlite3 connection."""

from __future__ import annotations

import sqlite3
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from fractions import Fraction
from functools import partial
from typing import Any

import apsw
import pytest

import raftsql
from raftsql_common.sqlite_config import DB_CONFIG
from raftsql_driver.redirect import connection as redirected
from tests.driver.fake import FakeServer

Connect = Callable[..., Any]


@pytest.fixture(params=["sqlite3", "redirected"])
def connect(request: pytest.FixtureRequest, server: FakeServer) -> Iterator[Connect]:
    """A function that takes the arguments of `sqlite3.connect`, except for the database."""
    function: Connect = partial(redirected.connect, redirected.Target(server.url), "app.db")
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


# Python 3.13 deprecates these positional arguments, and Python 3.15 rejects them.
@pytest.mark.filterwarnings("ignore:Passing more than 1 positional argument:DeprecationWarning")
@pytest.mark.parametrize(
    "connect",
    ["sqlite3", "redirected"] if sys.version_info < (3, 15) else ["redirected"],
    indirect=True,
)
def test_accepts_positional_arguments(connect: Connect) -> None:
    connection = connect(5.0, 0, None, False, sqlite3.Connection, 10, False)
    connection.execute("CREATE TABLE t(a)")
    connection.execute("INSERT INTO t VALUES (?)", "x")
    assert not connection.in_transaction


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
    target = redirected.Target(server.url)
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
    target = redirected.Target(f"{server.url}?timeout=30")
    with closing(redirected.connect(target, "app.db", timeout=0.1)) as connection:
        assert connection.timeout == 30
        connection.execute("PRAGMA busy_timeout = 40000")
        assert connection.timeout == 40
        connection.execute("PRAGMA busy_timeout = 0")
        assert connection.timeout == 30


def test_read_only_connection_rejects_writes(server: FakeServer, table: Any) -> None:
    target = redirected.Target(server.url, is_read_only=True)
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


def test_setconfig_applies_ignores_or_rejects_an_option(server: FakeServer) -> None:
    foreign_keys, triggers, double_quotes = 1002, 1003, 1013
    with closing(redirected.connect(redirected.Target(server.url), "app.db")) as connection:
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
    with closing(redirected.connect(redirected.Target(server.url), "app.db")) as connection:
        for op in range(apsw.SQLITE_DBCONFIG_ENABLE_TRIGGER, apsw.SQLITE_DBCONFIG_STMT_SCANSTATUS):
            assert connection.getconfig(op) == DB_CONFIG.get(op, 0), op


@pytest.mark.filterwarnings("ignore:raftsql uses its built-in function")
def test_rejects_direct_call_of_own_regexp_function(server: FakeServer) -> None:
    with closing(redirected.connect(redirected.Target(server.url), "app.db")) as connection:
        connection.create_function("regexp", 2, lambda text, pattern: pattern in text)
        for call in (connection.execute, connection.executescript):
            with pytest.raises(sqlite3.NotSupportedError):
                call("SELECT 1 WHERE regexp(lower('a'), '^a')")
        connection.execute("SELECT 'regexp(a, b)' AS regexp, max(1, 2)")
    assert not redirected._calls_regexp("SELECT a REGEXP (coalesce(b, c)), d FROM t")
