"""Unusual beginnings of a transaction, after which it must still be isolated."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

import raftsql
from raftsql_driver.django.transactions import ManagedTransactions
from tests.driver.transactions.virtual_cluster import World, virtual_cluster


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with virtual_cluster(tmp_path_factory.mktemp("nodes")) as world:
        yield world


@pytest.fixture(autouse=True)
def other(world: World) -> Any:
    world.reset()
    connection = world.connect(autocommit=True)
    connection.executescript("DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT 'malformed' AS x")
    return connection


def is_blocked(other: Any) -> bool:
    try:
        other.execute("DELETE FROM t", timeout=0.5)
    except raftsql.TimedOut:
        return True
    return False


@pytest.mark.parametrize("level", ["SERIALIZABLE", "SERIALIZABLE IMMEDIATE", "CONCURRENT"])
def test_pipeline_of_reads_follows_the_level(world: World, other: Any, level: str) -> None:
    connection = world.connect(isolation_level=level)
    with connection.pipeline():
        connection.execute("SELECT * FROM t")
    assert is_blocked(other) == (level == "SERIALIZABLE IMMEDIATE")


def test_for_update_locks_after_a_rejected_write(world: World, other: Any) -> None:
    connection = world.connect(isolation_level="SERIALIZABLE")
    connection.execute("SELECT 1")
    with pytest.raises(raftsql.NotSupportedError):
        connection.execute("CREATE TEMP TABLE scratch(x)")
    connection.execute("SELECT * FROM t FOR UPDATE")
    assert is_blocked(other)


@pytest.mark.parametrize("replays", [False, True])
@pytest.mark.parametrize("write", ["DELETE FROM t", "UPDATE t SET x = json(x)", "SAVEPOINT s"])
def test_for_update_does_not_ask_for_the_lock_again(
    world: World, other: Any, write: str, replays: bool
) -> None:
    class Managed(raftsql.Connection):
        _transactions_type = ManagedTransactions

    connection = world.connect(Managed, isolation_level="SERIALIZABLE", replay_transactions=replays)
    connection.execute("SELECT 1")
    world.plan({})
    with suppress(raftsql.OperationalError):
        connection.execute(write)
    connection.execute("SELECT * FROM t FOR UPDATE")
    assert len(world.sent) == 2
    assert is_blocked(other)


@pytest.mark.parametrize("level", ["SERIALIZABLE", "CONCURRENT"])
@pytest.mark.parametrize("crashes", [False, True])
def test_failed_first_query_is_validated(
    world: World, other: Any, level: str, crashes: bool
) -> None:
    connection = world.connect(isolation_level=level)
    with pytest.raises(raftsql.OperationalError, match="JSON"):
        connection.execute("SELECT json(x) FROM t")
    other.execute("UPDATE t SET x = '[1]'")
    if crashes:
        world.crash()
    with pytest.raises(raftsql.SerializationFailure), connection:
        connection.execute("UPDATE t SET x = '[]'")


def test_failed_first_query_keeps_the_lock(world: World, other: Any) -> None:
    connection = world.connect(isolation_level="SERIALIZABLE IMMEDIATE")
    with pytest.raises(raftsql.OperationalError, match="JSON"):
        connection.execute("SELECT json(x) FROM t")
    assert is_blocked(other)


@pytest.mark.parametrize("query", ["SELECT json(x) FROM t", "SELECT * FROM missing", "SELECT FROM"])
def test_continues_after_failed_first_query(world: World, other: Any, query: str) -> None:
    connection = world.connect(isolation_level="SERIALIZABLE")
    with pytest.raises(raftsql.DatabaseError):
        connection.execute(query)
    other.execute("INSERT INTO t VALUES('unrelated')")
    connection.execute("DELETE FROM t")
    world.crash()
    connection.commit()
    assert other.execute("SELECT * FROM t").fetchall() == []
