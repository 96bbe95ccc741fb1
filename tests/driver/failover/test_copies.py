"""Copies of a process from one memory snapshot have the same PID, session and sequence numbers."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

import raftsql
from tests.driver.transactions.virtual_cluster import Moment, World, virtual_cluster

INSERT = "INSERT INTO t VALUES (?) RETURNING a"
MODES = ["autocommit", "pipeline", "IMMEDIATE", "CONCURRENT"]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    with virtual_cluster(tmp_path_factory.mktemp("nodes")) as world:
        world.connect(autocommit=True).execute("CREATE TABLE t(a)")
        yield world


@pytest.fixture
def original(world: World) -> Any:
    """A connection whose process has written."""
    world.reset()
    connection = world.connect(autocommit=True)
    connection.execute("DELETE FROM t")
    return connection


def copy_of(world: World, original: Any) -> Any:
    copy = world.connect(autocommit=True)
    copy._cluster.cluster_id = original._cluster.cluster_id
    copy._cluster.state.session = replace(original._cluster.state.session, _finished=set())
    return copy


def write(connection: Any, mode: str, value: object) -> None:
    if mode == "autocommit":
        cursor = connection.execute(INSERT, [value])
    else:
        with connection.pipeline() if mode == "pipeline" else connection.transaction(mode):
            cursor = connection.execute(INSERT, [value])
    assert cursor.fetchall() == [(value,)]


def stored(connection: Any) -> list[Any]:
    return [value for (value,) in connection.execute("SELECT a FROM t")]


def test_copies_of_a_process_that_has_only_read_get_their_own_sessions(world, original) -> None:
    reader = world.connect(autocommit=True)
    stored(reader)
    copies = [copy_of(world, reader) for _ in range(2)]
    for copy in copies:
        copy.execute("BEGIN IMMEDIATE")  # This opens the session, but uses no sequence number.
        copy.rollback()
    assert len({copy._cluster.state.session.number for copy in copies}) == 2


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("ahead", [1, 3], ids=["stored", "acknowledged"])
def test_write_of_a_copy_is_not_taken_for_a_retry(world, original, mode: str, ahead: int) -> None:
    writers = [original] * ahead + [copy_of(world, original), original] * 2
    for value, connection in enumerate(writers):
        write(connection, mode, value)
    assert stored(original) == list(range(len(writers)))


@pytest.mark.parametrize("mode", ["autocommit", "IMMEDIATE"])
def test_retry_of_a_copy_never_gets_the_originals_result(world, original, mode: str) -> None:
    copy = copy_of(world, original)
    write(original, mode, "original")
    stored(copy)
    world.plan({0 if mode == "autocommit" else 2: (Moment.PROCESSED, world.crash)})
    with pytest.raises(raftsql.OutcomeUnknown):
        write(copy, mode, "in doubt")
    write(copy, mode, "later")
    assert stored(copy) == ["original", "later"]
