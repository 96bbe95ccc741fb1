"""Multi-page results on a real cluster, interleaved with other reads and writes."""

import re
from collections.abc import Iterator
from functools import partial

import grpc
import pytest

import raftsql as client
from raftsql_proto.admin_pb2 import MetricsRequest
from raftsql_proto.admin_pb2_grpc import AdminStub
from tests.support.admin_cluster import AdminCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

ROWS = 25_000
ALL = "SELECT id, v FROM t ORDER BY id"


@pytest.fixture
def connection(nodes: AdminCluster) -> Iterator[client.Connection]:
    opened = client.connect(nodes.url)
    opened.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, v INTEGER NOT NULL)")
    opened.executemany("INSERT INTO t (v) VALUES (?)", [(0,) for _ in range(ROWS)])
    opened.commit()
    yield opened
    opened.close()


def test_interleaves_two_results_in_one_transaction(
    connection: client.Connection,
) -> None:
    pairs = zip(connection.execute(ALL), connection.execute(ALL), strict=True)
    assert sum(one == other for one, other in pairs) == ROWS


def test_runs_query_while_result_is_open(
    connection: client.Connection,
) -> None:
    for number, _ in connection.execute(ALL):
        if number % 500 == 0:
            assert connection.execute("SELECT ?", (number,)).fetchone() == (number,)


def test_open_result_does_not_see_later_writes(
    connection: client.Connection,
) -> None:
    for number, value in connection.execute(ALL):
        assert value == 0
        if number % 1_000 == 0:
            connection.execute("UPDATE t SET v = 1 WHERE id >= ?", (number,))
    connection.commit()
    changed = connection.execute("SELECT sum(v) FROM t").fetchone()
    assert changed == (ROWS - 999,)


def test_abandoned_results_release_their_snapshots(
    nodes: AdminCluster, connection: client.Connection
) -> None:
    for _ in range(10):
        for (number, _), _ in zip(connection.execute(ALL), connection.execute(ALL), strict=True):
            if number > 10_500:
                break
        connection.rollback()
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (ROWS,)
    connection.rollback()
    wait_until_snapshots_close(nodes)


def test_closing_a_connection_releases_its_results(
    nodes: AdminCluster, connection: client.Connection
) -> None:
    other = client.connect(nodes.url, autocommit=True)
    cursor = other.execute(ALL)
    other.close()
    wait_until_snapshots_close(nodes)
    with pytest.raises(client.ProgrammingError):
        cursor.fetchall()


def wait_until_snapshots_close(nodes: AdminCluster) -> None:
    with grpc.insecure_channel(nodes.addresses[nodes.leader() - 1]) as channel:
        metrics = partial(AdminStub(channel).Metrics, MetricsRequest())
        none = re.compile(r"^raftsql_read_snapshots\b.* 0.0$", re.MULTILINE)
        wait_until(lambda: none.search(metrics().text), "the snapshots to close")
