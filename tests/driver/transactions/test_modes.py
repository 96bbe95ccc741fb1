"""Compares transaction boundaries with those of sqlite3, statement by statement."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql_driver.transactions import control
from tests.support.nodes import Nodes

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]

SCHEMA = "CREATE TABLE t(a INTEGER PRIMARY KEY, b); CREATE TABLE log(n)"

SCENARIOS = {
    "reads begin no transaction": ["SELECT * FROM t", "PRAGMA table_info(t)", "EXPLAIN SELECT 1"],
    "write begins a transaction": ["INSERT INTO t VALUES(1, 1)", "SELECT * FROM t", "ROLLBACK"],
    "every kind of write": [
        "INSERT INTO t VALUES(1, 1)",
        "COMMIT",
        "UPDATE t SET b = 2",
        "COMMIT",
        "REPLACE INTO t VALUES(1, 3)",
        "COMMIT",
        "DELETE FROM t",
        "COMMIT",
    ],
    "DDL commits immediately": [
        "CREATE TABLE more(a)",
        "ROLLBACK",
        "SELECT * FROM more",
        "DROP TABLE more",
    ],
    "DDL is part of an open transaction": [
        "INSERT INTO t VALUES(1, 1)",
        "CREATE TABLE more(a)",
        "ROLLBACK",
        "SELECT * FROM more",
    ],
    "outermost savepoint begins a transaction": [
        "SAVEPOINT s",
        "INSERT INTO t VALUES(1, 1)",
        "RELEASE s",
        "SELECT * FROM t",
    ],
    "nested savepoint does not commit": [
        "INSERT INTO t VALUES(1, 1)",
        "SAVEPOINT s",
        "INSERT INTO t VALUES(2, 1)",
        "ROLLBACK TO s",
        "RELEASE s",
        "SELECT * FROM t",
    ],
    "script commits and begins no transaction": [
        "INSERT INTO t VALUES(1, 1)",
        "script:INSERT INTO t VALUES(2, 1); PRAGMA journal_mode = WAL; INSERT INTO t VALUES(3, 1)",
        "ROLLBACK",
        "SELECT count(*) FROM t",
    ],
    "a script may leave a transaction open": [
        "script:BEGIN; INSERT INTO t VALUES(2, 1);",
        "ROLLBACK",
        "SELECT count(*) FROM t",
    ],
    "commit or rollback without a transaction": ["COMMIT", "ROLLBACK", "RELEASE s"],
    "invalid statement begins no transaction": ["INSERT INTO nowhere VALUES(1)", "SELEC 1"],
    "failed statement leaves transaction open": [
        "INSERT INTO t VALUES(1, 1)",
        "COMMIT",
        "INSERT INTO t VALUES(1, 1)",
        "INSERT INTO t VALUES(2, 1)",
        "COMMIT",
        "SELECT a FROM t",
    ],
    "vacuum": ["VACUUM", "ANALYZE", "INSERT INTO t VALUES(1, 1)", "VACUUM", "ROLLBACK"],
    "settings": [
        "PRAGMA journal_mode = WAL",
        "PRAGMA synchronous = NORMAL",
        "PRAGMA busy_timeout = 5000",
        "PRAGMA legacy_alter_table = OFF",
        "PRAGMA user_version = 7",
        "PRAGMA user_version",
    ],
}


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with Nodes(1) as nodes:
        yield nodes.url


def trace(connection: Any, statements: list[str]) -> list[Any]:
    """Return the rows or error class of each statement, and whether a transaction was open after
    it."""
    seen: list[Any] = []
    for sql in statements:
        try:
            if sql.startswith("script:"):
                connection.executescript(sql.removeprefix("script:"))
                rows = []
            else:
                cursor = connection.execute(sql)
                rows = [] if sql.startswith("EXPLAIN") else cursor.fetchall()
        except sqlite3.Error as error:  # The driver's exceptions subclass sqlite3's.
            rows = [next(c.__name__ for c in type(error).__mro__ if c.__module__ == "sqlite3")]
        seen.append((sql, rows, connection.in_transaction))
    return seen


@pytest.mark.parametrize("level", ["", "IMMEDIATE", None])
@pytest.mark.parametrize("name", SCENARIOS)
def test_transaction_boundaries_match_sqlite3(
    url: str, tmp_path: Path, name: str, level: str | None
) -> None:
    plain = sqlite3.connect(tmp_path / "plain.db", isolation_level=level, check_same_thread=False)
    ours = raftsql.connect(url, isolation_level=level, check_same_thread=False)
    try:
        for connection in (plain, ours):
            connection.executescript(SCHEMA)
        assert trace(ours, SCENARIOS[name]) == trace(plain, SCENARIOS[name])
    finally:
        ours.rollback()
        ours.executescript("DROP TABLE t; DROP TABLE log; PRAGMA user_version = 0")
        ours.close()
        plain.close()


def test_for_update_and_serializable_prevent_lost_updates(url: str) -> None:
    """FOR UPDATE blocks a concurrent write.

    In SERIALIZABLE mode, a concurrent write causes a conflict.
    """
    one, two = raftsql.connect(url), raftsql.connect(url)
    one.executescript("CREATE TABLE stock(n); INSERT INTO stock VALUES(10)")
    assert one.execute("SELECT n FROM stock FOR UPDATE").fetchone() == (10,)
    with pytest.raises(raftsql.OperationalError):
        two.execute("UPDATE stock SET n = 1", timeout=0.3)
    two.rollback()
    one.execute("UPDATE stock SET n = 7")
    one.commit()

    two.isolation_level = "SERIALIZABLE"
    assert two.execute("SELECT n FROM stock").fetchone() == (7,)
    one.execute("UPDATE stock SET n = 6")
    one.commit()
    with pytest.raises(raftsql.SerializationFailure):
        two.execute("SELECT n FROM stock -- and now\nFOR UPDATE").fetchone()
    two.rollback()
    assert two.execute("SELECT n, 'FOR UPDATE' FROM stock").fetchone() == (6, "FOR UPDATE")
    two.close()
    one.execute("DROP TABLE stock")
    one.close()


def test_only_explicit_autocommit_false_includes_reads_in_transaction(url: str) -> None:
    def read_begins(connection: raftsql.Connection) -> bool:
        with connection:
            connection.execute("SELECT 1").fetchall()
            return connection.in_transaction

    with closing(raftsql.connect(f"{url}?autocommit=false")) as connection:
        assert read_begins(connection)
        connection.autocommit = raftsql.LEGACY_TRANSACTION_CONTROL
        assert not read_begins(connection)
        connection.autocommit = False
        assert read_begins(connection)


@pytest.fixture
def rival(url: str) -> Iterator[raftsql.Connection]:
    """Yield a connection that causes conflicts in the table `stock`."""
    with closing(raftsql.connect(url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE stock AS SELECT 10 AS n")
        yield connection
        connection.execute("DROP TABLE stock")


def lose_conflict(connection: raftsql.Connection, rival: raftsql.Connection) -> None:
    """Let `rival` overtake a transaction, which is possible only if its read takes no lock."""
    connection.execute("SELECT n FROM stock")
    rival.execute("UPDATE stock SET n = n - 1")
    with pytest.raises(raftsql.SerializationFailure):
        connection.execute("DELETE FROM stock")
    connection.rollback()


def test_transaction_long_after_conflict_takes_no_lock(
    url: str, rival: raftsql.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(control, "RETRY_WINDOW_S", 0)
    with closing(raftsql.connect(url, isolation_level="SERIALIZABLE")) as connection:
        for _ in range(2):
            lose_conflict(connection, rival)


def test_next_borrower_after_conflict_takes_no_lock(url: str, rival: raftsql.Connection) -> None:
    with raftsql.ConnectionPool(url, kwargs={"isolation_level": "SERIALIZABLE"}) as pool:
        for _ in range(2):
            with pool.connection() as connection:
                lose_conflict(connection, rival)


async def test_next_async_borrower_after_conflict_takes_no_lock(
    url: str, rival: raftsql.Connection
) -> None:
    async with raftsql.AsyncConnectionPool(url, kwargs={"isolation_level": "SERIALIZABLE"}) as pool:
        for _ in range(2):
            connection = await pool.getconn()
            await connection.execute("SELECT n FROM stock")
            rival.execute("UPDATE stock SET n = n - 1")
            with pytest.raises(raftsql.SerializationFailure):
                await connection.execute("DELETE FROM stock")
            await pool.putconn(connection)


def test_transaction_after_conflict_holds_write_lock(url: str) -> None:
    one = raftsql.connect(url, isolation_level="SERIALIZABLE")
    two = raftsql.connect(url, isolation_level="SERIALIZABLE")
    one.executescript("CREATE TABLE seat(free); INSERT INTO seat VALUES(10)")
    one.commit()
    read = "SELECT free FROM seat"
    take = "UPDATE seat SET free = free - 1"

    two.execute(read)
    one.execute(take)
    one.commit()
    with pytest.raises(raftsql.SerializationFailure):
        two.execute(take)
    two.rollback()

    assert two.execute(read).fetchone() == (9,)
    with pytest.raises(raftsql.OperationalError):
        one.execute(take, timeout=0.3)
    one.rollback()
    two.execute(take)
    two.commit()
    two.execute(read)
    one.execute(take)  # Only the next transaction takes the write lock on its first read.
    one.commit()
    two.rollback()
    two.execute("DROP TABLE seat")
    two.commit()
    one.close()
    two.close()


def test_script_joins_enclosing_transaction_block(url: str) -> None:
    connection = raftsql.connect(url)
    connection.execute("CREATE TABLE block(a)")
    with suppress(ZeroDivisionError), connection.transaction():
        connection.executescript("INSERT INTO block VALUES(1); INSERT INTO block VALUES(2)")
        raise ZeroDivisionError
    assert connection.execute("SELECT count(*) FROM block").fetchone() == (0,)
    connection.execute("DROP TABLE block")
    connection.close()


def test_script_is_atomic(url: str) -> None:
    with closing(raftsql.connect(url, autocommit=True)) as connection:
        connection.executescript("CREATE TABLE once(a UNIQUE); INSERT INTO once VALUES(1);")
        with pytest.raises(raftsql.IntegrityError):
            connection.executescript("INSERT INTO once VALUES(2); INSERT INTO once VALUES(1)")
        assert connection.execute("SELECT a FROM once").fetchall() == [(1,)]
        connection.executescript("BEGIN; INSERT INTO once VALUES(3); COMMIT; PRAGMA foreign_keys=0")
        assert connection.execute("SELECT a FROM once").fetchall() == [(1,), (3,)]
        assert connection.execute("PRAGMA foreign_keys").fetchone() == (0,)


@pytest.mark.parametrize("is_managed", [False, True])
def test_write_that_starts_with_with_begins_transaction_only_for_framework(
    table: raftsql.Connection, is_managed: bool
) -> None:
    table._set_managed(is_managed)
    table.execute("WITH new(a) AS (VALUES (1)) INSERT INTO t(a) SELECT a FROM new")
    assert table.in_transaction == is_managed
