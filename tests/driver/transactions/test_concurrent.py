"""Concurrent transactions through the driver, on real nodes."""

from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

import raftsql
from raftsql import Connection
from tests.support.admin_cluster import AdminCluster

pytestmark = [pytest.mark.e2e, pytest.mark.smoke]

INCREMENT = "UPDATE counter SET n = n + 1"
READ = "SELECT n FROM counter"


@pytest.fixture
def other(nodes: AdminCluster) -> Iterator[Connection]:
    """Another client. If its write had to wait for a transaction, that would be aborted as idle."""
    with closing(raftsql.connect(nodes.url, autocommit=True)) as other:
        other.executescript(
            "CREATE TABLE counter(n); INSERT INTO counter VALUES (0);"
            "CREATE TABLE item(id INTEGER PRIMARY KEY, name)"
        )
        yield other


@pytest.fixture
def concurrent(nodes: AdminCluster, other: Connection) -> Iterator[Connection]:
    with closing(raftsql.connect(f"{nodes.url}?isolation_level=concurrent")) as connection:
        yield connection


def assert_locked_out(other: Connection) -> None:
    with pytest.raises((raftsql.TimedOut, raftsql.TransactionLost, raftsql.Unavailable)):
        other.execute("BEGIN IMMEDIATE", timeout=0.3)


def begin_with_sql(connection: Connection) -> None:
    connection.autocommit = True
    connection.execute("begin concurrent transaction")
    connection.execute(INCREMENT)


def begin_with_pipeline(connection: Connection) -> None:
    with connection.pipeline():
        connection.execute(INCREMENT)


def begin_with_savepoint(connection: Connection) -> None:
    connection.execute("SAVEPOINT a")
    connection.execute(INCREMENT)
    connection.execute("RELEASE a")


FIRST_WRITES: dict[str, Callable[[Connection], object]] = {
    "sql": begin_with_sql,
    "execute": lambda connection: connection.execute(INCREMENT),
    "executemany": lambda connection: connection.executemany(INCREMENT + " WHERE ?", [(1,), (0,)]),
    "executescript": lambda connection: connection.executescript(INCREMENT),
    "pipeline": begin_with_pipeline,
    "savepoint": begin_with_savepoint,
}


@pytest.mark.parametrize("first_write", FIRST_WRITES)
def test_transaction_does_not_block_other_writes(
    concurrent: Connection, other: Connection, first_write: str
) -> None:
    FIRST_WRITES[first_write](concurrent)
    other.execute(INCREMENT)
    assert other.execute(READ).fetchall() == [(1,)]
    concurrent.commit()
    assert other.execute(READ).fetchall() == [(2,)]


def test_conflict_at_commit_requires_rollback_and_commits_nothing(
    concurrent: Connection, other: Connection
) -> None:
    concurrent.execute(READ).fetchall()
    concurrent.execute("INSERT INTO item(name) VALUES ('a')")
    other.execute(INCREMENT)
    with pytest.raises(raftsql.SerializationFailure, match=READ):
        concurrent.commit()
    assert concurrent.transaction_lost
    concurrent.rollback()
    assert other.execute("SELECT * FROM item").fetchall() == []


@pytest.mark.parametrize("before", [None, READ, "INSERT INTO item(name) VALUES ('a')"])
def test_for_update_keeps_the_write_lock(
    concurrent: Connection, other: Connection, before: str | None
) -> None:
    if before:
        concurrent.execute(before).fetchall()
    concurrent.execute(READ + " FOR UPDATE").fetchall()
    assert_locked_out(other)
    concurrent.commit()


def test_run_transaction_retries_with_the_write_lock(
    concurrent: Connection, other: Connection
) -> None:
    seen: list[int] = []

    def work(connection: Connection) -> None:
        [(n,)] = connection.execute(READ)
        connection.execute("UPDATE counter SET n = ?", (n + 10,))
        if seen:
            assert_locked_out(other)
        else:
            other.execute(INCREMENT)
        seen.append(n)

    concurrent.run_transaction(work)
    assert seen == [0, 1]
    assert other.execute(READ).fetchall() == [(11,)]


async def test_async_transaction_block(nodes: AdminCluster, other: Connection) -> None:
    connection = await raftsql.connect_async(nodes.url)
    async with connection, connection.transaction("CONCURRENT"):
        cursor = await connection.execute("INSERT INTO item(name) VALUES ('first')")
        other.execute("INSERT INTO item(name) VALUES ('second')")
    rows = other.execute("SELECT id FROM item WHERE name = 'first'").fetchall()
    assert rows == [(cursor.lastrowid,)]
