"""Another cluster takes an address that the driver has learned, while no connection is open."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

import raftsql
from tests.driver.fake import FakeServer

INSERT = "INSERT INTO t VALUES (1)"
COUNT = "SELECT count(*) FROM t"


@pytest.fixture(params=["blocking", "asyncio"])
def insert(request: pytest.FixtureRequest, three: FakeServer) -> Iterator[Callable[[], None]]:
    """Yield a function that inserts through a URL with only node 1, and leaves no stream open."""
    url = f"raftsql://{three.nodes[0].address}/?autocommit=true"

    def blocking() -> None:
        with closing(raftsql.connect(url)) as connection:
            connection.execute(INSERT)
        connection._cluster.close_if_unused(has_expired=True)

    async def asynchronous() -> None:
        async with raftsql.connect_async(url) as connection:
            await connection.execute(INSERT)
        await connection._cluster.close()

    with asyncio.Runner() as runner:
        yield blocking if request.param == "blocking" else lambda: runner.run(asynchronous())


@pytest.fixture
def foreign(three: FakeServer, server: FakeServer, insert: Callable[[], None]) -> FakeServer:
    """Insert one row. Then stop node 1, and give the address of node 2 to another cluster."""
    for cluster in (three, server):
        cluster.query("CREATE TABLE t(a)")
    insert()
    three.kill(1)
    three.kill(2)
    server.kill(1)
    server.cluster = "c2"
    server.nodes[0].port = three.nodes[1].port
    server.revive(1)
    return server


def test_foreign_cluster_gets_no_statement(three, foreign, insert) -> None:
    three.kill(3)
    for _ in range(2):
        with pytest.raises(raftsql.Unavailable):
            insert()
    three.revive(1)
    insert()
    assert (three.query(COUNT), foreign.query(COUNT)) == ([(2,)], [(0,)])


def test_fails_over_to_a_learned_member_beside_a_foreign_node(three, foreign, insert) -> None:
    three.elect(3)
    insert()
    insert()
    assert (three.query(COUNT), foreign.query(COUNT)) == ([(3,)], [(0,)])
