"""Transactions that span several log entries, on three real nodes."""

import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.operations.fault_switches import SwitchedCluster
from tests.support.admin_cluster import AdminCluster

pytestmark = pytest.mark.e2e

ROWS = 150_000
"""Number of rows to write, which is large enough to split the transaction into several chunks."""
INSERT = "INSERT INTO t VALUES (?, ?)"


@pytest.fixture
def own_nodes(tmp_path: Path) -> Iterator[AdminCluster]:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        yield nodes


def rows(first: int, count: int) -> Iterator[tuple[int, str]]:
    return ((number, f"name {number}") for number in range(first, first + count))


def local_summary(nodes: AdminCluster, number: int) -> Any:
    """Return a summary of the table, read from one node's local replica."""
    with raftsql.connect(f"raftsql://{nodes.addresses[number - 1]}", autocommit=True) as connection:
        sql = "SELECT count(*), sum(a), count(DISTINCT b) FROM t"
        return connection.execute(sql, consistency="stale").fetchone()


@pytest.mark.slow
def test_large_transaction_reaches_all_nodes_despite_follower_crash(
    own_nodes: AdminCluster,
) -> None:
    with raftsql.connect(own_nodes.url, timeout=60) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        connection.commit()
        connection.executemany(INSERT, rows(0, ROWS))
        connection.execute("SAVEPOINT s")
        connection.executemany(INSERT, rows(ROWS, 5_000))
        connection.execute("ROLLBACK TO s")
        with pytest.raises(raftsql.IntegrityError) as caught:
            connection.executemany(INSERT, [*rows(ROWS, 15_000), (7, "again"), (-1, "never")])
        assert caught.value.row == 15_000
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (ROWS + 15_000,)
        connection.commit()
        follower = own_nodes.follower()
        own_nodes.kill(follower)
        own_nodes.start(follower)
        total = ROWS + 15_000
        assert local_summary(own_nodes, own_nodes.leader()) == (
            total,
            total * (total - 1) // 2,
            total,
        )
        for number in own_nodes.processes:
            own_nodes.wait_until_caught_up(number)
            assert local_summary(own_nodes, number) == local_summary(own_nodes, own_nodes.leader())


def test_rollback_discards_large_transaction(nodes: AdminCluster) -> None:
    with raftsql.connect(nodes.url, timeout=60) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        connection.commit()
        connection.executemany(INSERT, rows(0, ROWS))
        connection.rollback()
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
        connection.rollback()
        connection.executemany(INSERT, rows(0, 10))
        connection.commit()
        assert local_summary(nodes, nodes.leader()) == (10, 45, 10)


@pytest.mark.smoke
def test_autocommit_executemany_is_atomic_and_keeps_counters(nodes: AdminCluster) -> None:
    with raftsql.connect(nodes.url, autocommit=True, timeout=60) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b)")
        with pytest.raises(raftsql.IntegrityError):
            connection.executemany(INSERT, [*rows(0, 15_000), (7, "again")])
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
        connection.executemany(INSERT, rows(0, 15_000))
        counters = "SELECT count(*), last_insert_rowid(), changes(), total_changes() FROM t"
        assert connection.execute(counters).fetchone() == (15_000, 14_999, 1, 15_000)


def test_autocommit_executemany_is_applied_once_if_leader_is_killed(tmp_path: Path) -> None:
    insert = "INSERT INTO t VALUES (?1, iif(?1 = 40000, sin(?1), ?2))"
    with SwitchedCluster(tmp_path / "nodes", 3) as nodes, closing(nodes.connect()) as connection:
        connection.execute("CREATE TABLE t(a, b)")
        leader = nodes.leader()
        nodes.node(leader).expect_exit(-signal.SIGKILL)
        with nodes.fault(leader, "crashes"):
            assert connection.executemany(insert, rows(0, 50_000)).rowcount == 50_000
        assert nodes.processes[leader].wait(60) == -signal.SIGKILL
        counts = connection.execute("SELECT count(*), count(DISTINCT a) FROM t").fetchone()
        assert counts == (50_000, 50_000)


def test_executemany_counts_no_rows_if_transaction_was_rolled_back(nodes: AdminCluster) -> None:
    with raftsql.connect(nodes.url, timeout=60) as connection:
        connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY ON CONFLICT ROLLBACK, b)")
        cursor = connection.cursor()
        with pytest.raises(raftsql.IntegrityError):
            cursor.executemany(INSERT, [*rows(0, 15_000), (7, "again")])
        assert cursor.rowcount == 0
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (0,)
