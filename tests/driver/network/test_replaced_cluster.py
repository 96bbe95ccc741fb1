"""Connecting to a new cluster at the address of an old one, which is common in test suites."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

import raftsql
from raftsql_driver.network import transport
from raftsql_driver.network.transport_async import POLLED_S
from tests.support.nodes import Node
from tests.support.ports import free_port

pytestmark = pytest.mark.e2e


@pytest.fixture
def fresh(tmp_path: Path) -> Iterator[Callable[[], str]]:
    """Yield a function that replaces the current cluster with a new one on the same port."""
    address, started = f"127.0.0.1:{free_port()}", list[Node]()

    def start() -> str:
        stop()
        time.sleep(POLLED_S)  # A real node takes longer than this to start. A forked one may not.
        started.append(
            Node(tmp_path / f"node{len(started)}", address=address).start().wait_until_ready()
        )
        return started[-1].url

    def stop() -> None:
        for node in started:
            node.close()

    yield start
    stop()


def test_new_connection_uses_new_cluster(fresh: Callable[[], str]) -> None:
    old = raftsql.connect(fresh(), autocommit=True, timeout=60)
    old.execute("CREATE TABLE t(a)")
    for _ in range(2):
        new = raftsql.connect(fresh(), autocommit=True)
        new.execute("CREATE TABLE t(a)")
        new.execute("INSERT INTO t VALUES(1)")
    started = time.monotonic()
    # The old bookmark and session are not valid in the new cluster.
    with pytest.raises(raftsql.OperationalError, match="another cluster"):
        old.execute("SELECT * FROM t")
    assert time.monotonic() - started < 30
    assert new.execute("SELECT * FROM t").fetchall() == [(1,)]
    new.close()
    old.close()


def test_connection_stays_bound_to_old_cluster_after_fork(fresh: Callable[[], str]) -> None:
    with closing(raftsql.connect(fresh(), autocommit=True)) as old:
        fresh()
        # Do what a fork does, but only to this cluster.
        transport._clusters.pop(old._cluster.address.key).after_fork()
        with pytest.raises(raftsql.OperationalError, match="another cluster"):
            old.execute("CREATE TABLE t(a)")


async def test_new_async_connection_uses_new_cluster(fresh: Callable[[], str]) -> None:
    connections = []
    for _ in range(3):  # The event loop has not noticed that the old cluster stopped.
        connection = await raftsql.connect_async(fresh(), autocommit=True)
        await connection.execute("CREATE TABLE t(a)")
        connections.append(connection)
    for connection in connections:
        await connection.close()
