"""After its stream to the leader has broken, the driver dials the leader in the background."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

import raftsql
from raftsql_common.frames import Hello
from raftsql_driver.failover import session
from raftsql_driver.failover.session import Routes
from raftsql_driver.network import cluster
from tests.driver.fake import FakeServer
from tests.support.waiting import wait_until

INSERT = "INSERT INTO t VALUES (1)"


def test_redials_less_often_until_leader_is_known_again() -> None:
    times: list[int] = []
    routes = Routes(["a:1", "b:2"], redial=lambda: times.append(now))
    routes.record_leader("b:2", [], now=0.0)
    routes.unreachable("b:2", now=0.0)
    for now in range(200):
        assert routes.write_node(now) == "a:1"
        routes.unreachable("b:2", now)
    assert times == [1, 2, 4, 8, 16, 32, 64, 124, 184]
    routes.reached("b:2")
    routes.record_leader("b:2", [], now=200.0)
    now = 1000
    assert routes.write_node(now) == "b:2"
    assert now not in times


@pytest.fixture(params=["blocking", "asyncio"])
def write(
    request: pytest.FixtureRequest, three: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[[], str]]:
    """Yield a function that writes and returns the node. A follower's stream is open."""
    monkeypatch.setattr(session, "AVOID_S", 0.05)
    monkeypatch.setattr(cluster, "PATIENCE_S", 600.0)
    three.query("CREATE TABLE t(a)")
    url = f"raftsql://{three.nodes[1].address}/?autocommit=true&connect_timeout=600&timeout=20"
    if request.param == "blocking":
        with closing(raftsql.connect(url)) as blocking:
            yield lambda: blocking.execute(INSERT).connection.node
        return
    with asyncio.Runner() as runner:
        connection = runner.run(raftsql.AsyncConnection.connect(url))
        yield lambda: runner.run(connection.execute(INSERT)).connection.node
        runner.run(connection.close())
        runner.run(connection._cluster.close())


def test_returns_to_leader_after_broken_stream(three: FakeServer, write: Callable[[], str]) -> None:
    assert write() == three.leader_address
    three.kill(1)
    assert write() == three.nodes[1].address
    three.revive(1)
    wait_until(lambda: write() == three.leader_address, "a write on the leader")


def test_write_does_not_wait_for_silent_leader(three: FakeServer, write: Callable[[], str]) -> None:
    def is_dialing() -> bool:
        assert write() == three.nodes[1].address
        return any(isinstance(frame, Hello) for frame in three.ignored)

    assert write() == three.leader_address
    three.kill(1)
    write()
    three.faults.unresponsive = {1}
    three.revive(1)
    wait_until(is_dialing, "a handshake with the leader")
    assert is_dialing()
