"""Tests for the system tables that raftsql stores in the database file."""

from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import FORMAT_VERSION
from raftsql.raft.messages import Position
from tests.support.engine import Harness


@pytest.fixture
def connection() -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    system_tables.create(connection)
    return connection


def test_new_file_starts_at_log_origin(connection: apsw.Connection) -> None:
    assert system_tables.position(connection) == (Position(0, 0), 0)
    assert system_tables.get_fact(connection, system_tables.FORMAT) == str(FORMAT_VERSION).encode()
    assert system_tables.get_fact(connection, system_tables.MEMBERSHIP) is None


def test_newest_row_is_applied_position(connection: apsw.Connection) -> None:
    connection.execute(system_tables.INSERT_BATCH, (5, 2, 700, b"older results"))
    connection.execute(system_tables.INSERT_BATCH, (9, 3, 800, b""))
    assert system_tables.position(connection) == (Position(9, 3), 800)
    assert connection.execute(system_tables.RESULTS).fetchall() == [
        (0, b""),
        (5, b"older results"),
        (9, b""),
    ]
    connection.execute(system_tables.DELETE_BATCH, (5,))
    assert [index for index, _ in connection.execute(system_tables.RESULTS)] == [0, 9]


def test_create_is_idempotent(connection: apsw.Connection) -> None:
    system_tables.set_fact(connection, "note", b"x")
    system_tables.create(connection)
    assert system_tables.get_fact(connection, "note") == b"x"


def test_system_tables_are_hidden_from_table_listings(harness: Harness) -> None:
    listing = "SELECT name FROM sqlite_schema WHERE type = 'table'"
    harness.sql("CREATE TABLE t(a)")
    for change in (lambda: None, lambda: harness.sql("VACUUM"), harness.reopen):
        change()
        assert harness.rows(listing) == [("t",)]


def test_set_fact_replaces_value(connection: apsw.Connection) -> None:
    system_tables.set_fact(connection, system_tables.MEMBERSHIP, b"one")
    system_tables.set_fact(connection, system_tables.MEMBERSHIP, b"two")
    assert system_tables.get_fact(connection, system_tables.MEMBERSHIP) == b"two"


def test_sessions_are_stored_and_deleted_by_id(connection: apsw.Connection) -> None:
    connection.execute(system_tables.UPSERT_SESSION, (7, b"seven", 10, 20))
    connection.execute(system_tables.UPSERT_SESSION, (3, b"three", 10, 20))
    connection.execute(system_tables.UPSERT_SESSION, (7, b"seven", 10, 30))
    assert connection.execute(system_tables.SESSIONS).fetchall() == [
        (3, b"three", 10, 20),
        (7, b"seven", 10, 30),
    ]
    connection.execute(system_tables.DELETE_SESSION, (3,))
    assert [row[0] for row in connection.execute(system_tables.SESSIONS)] == [7]


@pytest.mark.parametrize(
    "sql",
    [
        "DROP TABLE sqlite_raftsql_position",
        "ALTER TABLE sqlite_raftsql_facts RENAME TO mine",
        "CREATE INDEX i ON sqlite_raftsql_sessions(nonce)",
        "CREATE TABLE sqlite_raftsql_more(a)",
    ],
)
def test_sqlite_protects_system_table_names(connection: apsw.Connection, sql: str) -> None:
    with pytest.raises(apsw.SQLError):
        connection.execute(sql)


def test_rejects_other_format_version(harness: Any) -> None:
    harness.machine.close()
    path: Path = harness.path
    connection = apsw.Connection(str(path))
    system_tables.set_fact(connection, system_tables.FORMAT, b"99")
    connection.close()
    with pytest.raises(StateMachineStopped, match="format version 99"):
        StateMachine.open(path)
