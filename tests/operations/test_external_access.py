"""Another process can open a node's database file with stock SQLite without harming the node."""

import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

import raftsql
from tests.operations.test_repair import FaultyCluster
from tests.support.admin_cluster import AdminCluster, query_file

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]

COUNT = "SELECT count(*) FROM t"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[AdminCluster]:
    """A single node with one row, after a checkpoint."""
    with AdminCluster(tmp_path / "nodes", 1) as started:
        execute(started, "CREATE TABLE t(x)")
        insert(started)
        assert started.run("compact").code == 0
        yield started


def database(nodes: AdminCluster, number: int = 1) -> Path:
    return nodes.data(number) / "database.db"


def execute(nodes: AdminCluster, sql: str, *, autocommit: bool = True) -> list[tuple[int]]:
    with closing(raftsql.connect(nodes.url, autocommit=autocommit, timeout=40.0)) as connection:
        result = [tuple(row) for row in connection.execute(sql)]
        connection.commit()
        return result


def insert(nodes: AdminCluster, *, autocommit: bool = True) -> None:
    execute(nodes, "INSERT INTO t VALUES (randomblob(20000))", autocommit=autocommit)


def assert_healthy(nodes: AdminCluster, count: int) -> None:
    """Check the row count, and read every page of the database."""
    nodes.wait_until(lambda: nodes.processes[1].poll() or nodes.status(1).get("ready"), "startup")
    assert nodes.processes[1].poll() is None, nodes.log(1)
    assert execute(nodes, COUNT) == [(count,)]
    assert nodes.run("verify").code == 0


def assert_external_read_keeps_wal(path: Path) -> None:
    """Assert that reading the database from another process doesn't delete the node's WAL.

    SQLite deletes the WAL when the external connection closes, unless the node still holds its lock
    on the database file.
    """
    assert query_file(path, "SELECT name FROM sqlite_schema")
    assert path.with_name("database.db-wal").exists()


@pytest.mark.parametrize("end", [AdminCluster.stop, AdminCluster.kill], ids=["stopped", "crashed"])
def test_node_starts_after_external_read(
    nodes: AdminCluster, end: Callable[[AdminCluster, int], None]
) -> None:
    for count in (2, 3):
        insert(nodes)
        end(nodes, 1)
        assert query_file(database(nodes), COUNT) == [(count,)]
        assert query_file(database(nodes), COUNT) == [(count,)]
        nodes.start(1)
        assert_healthy(nodes, count)


def test_node_starts_while_external_reader_is_connected(nodes: AdminCluster) -> None:
    insert(nodes)
    nodes.kill(1)
    query_file(database(nodes), COUNT)
    with closing(sqlite3.connect(database(nodes))) as external:
        external.execute(COUNT).fetchall()
        nodes.start(1)
        assert_healthy(nodes, 2)
        insert(nodes)
        nodes.kill(1)
    nodes.start(1)
    assert_healthy(nodes, 3)


def test_running_node_keeps_its_file_lock(nodes: AdminCluster, tmp_path: Path) -> None:
    backup = str(tmp_path / "backup.db")
    execute(nodes, "VACUUM")
    assert_external_read_keeps_wal(database(nodes))
    for command in [("compact",), ("verify",), ("backup", backup), ("restore", backup, "--yes")]:
        assert nodes.run(*command).code == 0
        assert_external_read_keeps_wal(database(nodes))
    insert(nodes)
    assert_healthy(nodes, 2)


def test_external_reader_may_stay_connected_during_restore(
    nodes: AdminCluster, tmp_path: Path
) -> None:
    assert nodes.run("backup", tmp_path / "backup.db").code == 0
    with closing(sqlite3.connect(database(nodes))) as external:
        external.execute(COUNT).fetchall()
        assert nodes.run("restore", tmp_path / "backup.db", "--yes").code == 0
        insert(nodes)
    assert_external_read_keeps_wal(database(nodes))
    assert_healthy(nodes, 2)


def test_node_that_waits_for_repair_keeps_its_file_lock(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as nodes:
        leader, stuck = nodes.roles()
        nodes.diverge({stuck: 1})
        nodes.wait_until_blocked(stuck)
        assert_external_read_keeps_wal(database(nodes, stuck))
        nodes.keep(leader)
        nodes.assert_healthy()


@pytest.mark.parametrize("autocommit", [True, False], ids=["autocommit", "transaction"])
def test_write_waits_for_external_write_lock(nodes: AdminCluster, autocommit: bool) -> None:
    with closing(raftsql.connect(nodes.url, autocommit=autocommit, timeout=40.0)) as connection:

        def write() -> None:
            connection.execute("INSERT INTO t VALUES (1)")
            connection.commit()

        write()  # Opens the session, which is a write too.
        with ThreadPoolExecutor(1) as pool, closing(sqlite3.connect(database(nodes))) as external:
            external.execute("BEGIN IMMEDIATE")
            written = pool.submit(write)
            nodes.wait_until(lambda: "database is locked" in nodes.log(1), "the warning")
            assert nodes.status(1).get("role") == "leader", "the event loop is not blocked"
            assert not written.done()
            external.rollback()
            written.result()
    assert_healthy(nodes, 3)


def test_node_starts_and_stops_despite_external_write_lock(nodes: AdminCluster) -> None:
    with closing(sqlite3.connect(database(nodes))) as external:
        external.execute("BEGIN IMMEDIATE")
        nodes.stop(1)
        nodes.start(1)
        nodes.wait_until(lambda: "database is locked" in nodes.log(1), "the warning")
        process = nodes.processes[1]
        nodes.stop(1)
        assert process.returncode == 0
    nodes.start(1)
    assert_healthy(nodes, 1)
