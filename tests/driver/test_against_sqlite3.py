"""Runs random sequences of connection and cursor calls on sqlite3 and on a real node.

Each call must have the same outcome on both. Wherever this module tolerates a difference, the
difference is listed in docs/reference/compatibility.md.
"""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import raftsql
from raftsql_driver.redirect import connection as redirected
from tests.support.nodes import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

SCHEMA = """
    DROP TABLE IF EXISTS t;
    DROP TABLE IF EXISTS extra;
    CREATE TABLE t(id INTEGER PRIMARY KEY, a UNIQUE);
    INSERT INTO t VALUES (1, 1), (2, 2);
"""

QUERIES = [
    "SELECT * FROM t ORDER BY id",
    "SELECT id FROM t WHERE a = ?",
    "SELECT twice(a), id FROM t ORDER BY id",
    "SELECT last_insert_rowid(), changes()",
    "SELECT * FROM extra",
    "PRAGMA foreign_keys",
    "SELEC 1",
]
WRITES = [
    "INSERT INTO t(a) VALUES (?)",
    "INSERT INTO t(id) VALUES (?)",
    "INSERT OR IGNORE INTO t(a) VALUES (?)",
    "INSERT OR ROLLBACK INTO t(a) VALUES (?)",
    "INSERT INTO t(a) VALUES (?) ON CONFLICT DO UPDATE SET a = NULL",
    "REPLACE INTO t(a) VALUES (?)",
    "UPDATE t SET a = a + 10 WHERE id > ?",
    "/* first */ DELETE FROM t WHERE a = ?",
    "WITH new(a) AS (VALUES (?)) INSERT INTO t(a) SELECT a FROM new",
    "INSERT INTO extra VALUES (?)",
]
OTHERS = [
    "INSERT INTO t(a) VALUES (?) RETURNING id",
    "CREATE TABLE extra(a)",
    "DROP TABLE extra",
    "PRAGMA foreign_keys = ON",
    "VACUUM",
]
CONTROLS = [
    "BEGIN",
    "BEGIN IMMEDIATE",
    "COMMIT",
    "ROLLBACK",
    "SAVEPOINT one",
    "SAVEPOINT two",
    "RELEASE one",
    "ROLLBACK TO one",
]

LEGACY_MODES = [{"isolation_level": level} for level in ("", "IMMEDIATE", None)]
MODES: list[dict[str, Any]] = [*LEGACY_MODES, {"autocommit": True}, {"autocommit": False}]

ERRORS = (
    sqlite3.IntegrityError,
    sqlite3.OperationalError,
    sqlite3.ProgrammingError,
    sqlite3.NotSupportedError,
    ZeroDivisionError,
)


class Call(NamedTuple):
    name: str
    sql: str = ""
    values: tuple[Any, ...] = ()


VALUES = st.integers(0, 4)
KINDS = [st.sampled_from(kind) for kind in (QUERIES, WRITES, OTHERS, CONTROLS)]
CALLS = st.one_of(
    *[st.builds(Call, st.just("execute"), sql, st.tuples(VALUES)) for sql in KINDS],
    st.builds(Call, st.just("with"), st.sampled_from(WRITES), st.tuples(VALUES)),
    st.builds(
        Call,
        st.just("executemany"),
        st.sampled_from(WRITES),
        st.tuples(VALUES, *[st.sampled_from([0, 1, 3, 4, 5, 6, "invalid", "raises"])] * 2),
    ),
    st.builds(
        Call,
        st.just("executescript"),
        st.lists(st.one_of(KINDS), min_size=1, max_size=4).map("\n;".join),
        st.tuples(VALUES),
    ),
    st.sampled_from(["commit", "rollback", "cursor", "close cursor", "reopen"]).map(Call),
    st.sampled_from([Call("isolation_level", values=(level,)) for level in ("", None)]),
)


def rows_of(values: tuple[Any, ...]) -> Iterator[tuple[Any]]:
    for value in values:
        if value == "raises":
            raise ZeroDivisionError
        yield (object() if value == "invalid" else value,)


class Client:
    """A connection and its cursor, and a second connection that sees only committed rows."""

    def __init__(self, connect: Any, mode: dict[str, Any]) -> None:
        self._connect, self._mode = connect, mode
        self.observer = connect(isolation_level=None)
        self.observer.executescript(SCHEMA)
        self._open()

    def _open(self) -> None:
        self.connection = self._connect(**self._mode)
        self.connection.execute("PRAGMA foreign_keys = OFF")
        self.connection.create_function("twice", 1, lambda value: value and value * 2)
        self.cursor = self.connection.cursor()
        self._knows_counters = True
        """False after a failed `executemany`, whose earlier rows the driver's counters omit."""

    def close(self) -> None:
        self.cursor.close()
        self.connection.close()
        self.observer.close()

    def outcome(self, call: Call) -> dict[str, Any]:
        seen: dict[str, Any] = {}
        try:
            seen["result"] = self._perform(call)
            if call.name in ("execute", "executemany") and not call.sql.startswith("WITH"):
                seen["rowcount"] = self.cursor.rowcount
        except ERRORS as error:
            seen["error"] = next(kind for kind in ERRORS if isinstance(error, kind))
            seen["code"] = getattr(error, "sqlite_errorcode", None)
            self._knows_counters &= call.name != "executemany"
        if self._knows_counters:
            seen["lastrowid"] = self.cursor.lastrowid
        elif "changes()" in call.sql:
            seen.pop("result", None)
        return seen | {
            "in_transaction": self.connection.in_transaction,
            "stored": self.observer.execute("SELECT * FROM t ORDER BY id").fetchall(),
        }

    def _perform(self, call: Call) -> Any:
        name, sql, values = call
        connection, cursor = self.connection, self.cursor
        match name:
            case "execute":
                cursor.execute(sql, values[: sql.count("?")])
                names = [column[0] for column in cursor.description or ()]
                return names, cursor.fetchone(), cursor.fetchmany(2), cursor.fetchall()
            case "with":
                with connection:
                    cursor.execute(sql, values)
            case "executemany":
                cursor.executemany(sql, rows_of(values))
            case "executescript":
                cursor.executescript(sql.replace("?", str(values[0])))
            case "commit" | "rollback":
                getattr(connection, name)()
            case "cursor":
                self.cursor = connection.cursor()
            case "close cursor":
                cursor.close()
            case "reopen":
                cursor.close()
                connection.close()
                self._open()
            case "isolation_level":
                connection.isolation_level = values[0]
        return None


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(tmp_path_factory.mktemp("node")) as cluster:
        yield cluster.bootstrap().url


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Any:
    # If a write's table was dropped, sqlite3 begins a transaction only if it has cached the write.
    path = tmp_path_factory.mktemp("plain") / "app.db"
    return partial(sqlite3.connect, path, cached_statements=0)


def compare(ours: Any, theirs: Any, mode: dict[str, Any], calls: Iterable[Call]) -> None:
    with closing(Client(ours, mode)) as actual, closing(Client(theirs, mode)) as expected:
        for call in calls:
            assert actual.outcome(call) == expected.outcome(call), call


@pytest.mark.parametrize("mode", MODES, ids=str)
@settings(max_examples=50)
@given(calls=st.lists(CALLS, min_size=10, max_size=25))
def test_redirected_connection_behaves_like_sqlite3(
    url: str, plain: Any, mode: dict[str, Any], calls: list[Call]
) -> None:
    compare(
        partial(redirected.connect, redirected.RedirectTarget(url), "app.db"), plain, mode, calls
    )


def test_block_after_own_commit_begins_no_transaction(url: str, plain: Any) -> None:
    insert = "INSERT INTO t(a) VALUES (?)"
    calls = [Call("execute", "COMMIT"), Call("with", insert, (0,)), Call("execute", insert, (1,))]
    calls += [Call("execute", "BEGIN"), Call("with", insert, (2,)), Call("execute", insert, (3,))]
    connect = partial(redirected.connect, redirected.RedirectTarget(url), "app.db")
    compare(connect, plain, {"autocommit": False}, calls)


def test_write_to_dropped_table_begins_no_transaction(url: str, plain: Any) -> None:
    insert = "INSERT INTO extra VALUES (?)"
    calls = [Call("execute", "CREATE TABLE extra(a)"), Call("with", insert, (0,))]
    calls += [Call("execute", "DROP TABLE extra"), Call("execute", insert, (0,))]
    compare(partial(raftsql.connect, url), plain, {}, calls)
    compare(partial(redirected.connect, redirected.RedirectTarget(url), "app.db"), plain, {}, calls)


@pytest.mark.parametrize("mode", LEGACY_MODES, ids=str)
@settings(max_examples=30)
@given(calls=st.lists(CALLS, min_size=10, max_size=25))
def test_connection_behaves_like_sqlite3_except_for_atomic_calls(
    url: str, plain: Any, mode: dict[str, Any], calls: list[Call]
) -> None:
    """A script or an `executemany` can be atomic here, so each gets one statement or row."""
    single = [Call(name, sql.split("\n;")[0], values[:1]) for name, sql, values in calls]
    compare(partial(raftsql.connect, url), plain, mode, single)
