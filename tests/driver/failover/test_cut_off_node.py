"""Both drivers leave a node that responds, but is cut off from the other nodes."""

import asyncio
import inspect
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

import raftsql
from raftsql_common.frames import PROTOCOL, Welcome
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.network.cluster import BaseCluster
from raftsql_driver.network.protocol import BaseStream
from tests.driver.fake import PAGE_ROWS, FakeServer, Node
from tests.support.ports import free_ports
from tests.support.proxies import Balancer
from tests.support.waiting import until

INSERT = "INSERT INTO t VALUES (1)"
ROWS = 3 * PAGE_ROWS
LONG_QUERY = (
    f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS}) SELECT i FROM n"
)

Connect = Callable[..., Awaitable[Any]]


async def call(method: Any, *arguments: Any, **options: Any) -> Any:
    """Call a method of either driver."""
    result = method(*arguments, **options)
    return await result if inspect.isawaitable(result) else result


async def next_position(watch: Any) -> str:
    """Wait until a watch advances. The fake reports no changes, only positions."""
    step = anext(watch) if hasattr(watch, "__anext__") else asyncio.to_thread(next, watch)
    return str((await asyncio.wait_for(step, 20)).position)


async def fail_until_node_3_is_dialed(three: FakeServer, connection: Any) -> None:
    for _ in range(200):
        with pytest.raises(raftsql.OperationalError):
            await call(connection.execute, INSERT, timeout=0.1)
        if three.connections >= 4:
            return
    pytest.fail("the balancer was not dialed again")


@pytest.fixture(params=[raftsql.connect, raftsql.connect_async], ids=["blocking", "asyncio"])
async def connect(request: pytest.FixtureRequest, three: FakeServer) -> AsyncIterator[Connect]:
    three.elect(3)
    three.query("CREATE TABLE t(a)")
    opened: list[Any] = []

    async def open_connection(*addresses: str, **options: Any) -> Any:
        url = f"raftsql://{','.join(addresses)}/?autocommit=true"
        opened.append(await call(request.param, url, **{"timeout": 20} | options))
        return opened[-1]

    yield open_connection
    for connection in opened:
        await call(connection.close)


@pytest.fixture
def balancer(three: FakeServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the only address that leads to the nodes. Its first two connections reach node 1."""
    unreachable = free_ports(3)
    advertised = property(lambda node: f"127.0.0.1:{unreachable[node.number - 1]}")
    monkeypatch.setattr(Node, "address", advertised)
    monkeypatch.setattr("raftsql_driver.network.race.ATTEMPT_DELAY_S", 600.0)
    with Balancer([three.nodes[index].port for index in (0, 0, 1, 2)]) as balancer:
        yield balancer.address


async def test_dials_balancer_again_and_keeps_open_cursor(
    three: FakeServer, balancer: str, connect: Connect
) -> None:
    reader, writer = await connect(balancer, consistency="stale"), await connect(balancer)
    cursor = await call(reader.execute, LONG_QUERY)
    three.cut_off(1)
    await call(writer.execute, INSERT)
    assert three.query("SELECT a FROM t") == [(1,)]
    assert three.nodes[0].streams
    assert len(await call(cursor.fetchall)) == ROWS


async def test_short_timeouts_get_past_silent_addresses(
    three: FakeServer, balancer: str, connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql_driver.network.cluster.PATIENCE_S", 0.3)
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in silent]
        monkeypatch.setattr(Node, "address", property(lambda node: addresses[node.number - 1]))
        connection = await connect(balancer)
        await call(connection.execute, INSERT)
        three.cut_off(1)
        for _ in range(100):
            with suppress(raftsql.OperationalError):
                await call(connection.execute, INSERT, timeout=0.2)
                return
    pytest.fail("the driver stayed with the node that is cut off")


async def test_does_not_dial_balancer_again_while_its_node_knows_a_leader(
    three: FakeServer, balancer: str, connect: Connect
) -> None:
    await call((await connect(balancer)).execute, INSERT)
    assert three.connections == 1


async def test_keeps_only_the_first_stream_without_a_quorum(
    three: FakeServer, balancer: str, connect: Connect
) -> None:
    reader, writer = await connect(balancer, consistency="stale"), await connect(balancer)
    cursor = await call(reader.execute, LONG_QUERY)
    three.cut_off(1, 2, 3)
    await fail_until_node_3_is_dialed(three, writer)
    assert await call((await call(reader.execute, "SELECT 1")).fetchall) == [(1,)]
    assert list(reader._cluster.streams) == [balancer]
    assert len(await call(cursor.fetchall)) == ROWS


async def test_ignores_another_cluster_behind_balancer(
    three: FakeServer, balancer: str, connect: Connect
) -> None:
    connection = await connect(balancer)
    three.cut_off(1)
    three.cluster = "c2"
    await fail_until_node_3_is_dialed(three, connection)
    assert three.query("SELECT a FROM t") == []
    assert not connection._cluster.is_replaced


def test_falls_back_on_open_stream_once_in_each_term() -> None:
    cluster = BaseCluster(ConnInfo(("balancer",)))
    members = {1: "a", 2: "b", 3: "c"}
    stream = BaseStream("balancer", [Welcome(PROTOCOL, 1, "c1", "c", members, "0.0", term=5)])
    cluster.add_stream(stream)
    routes, homes = cluster.state.routes, []
    for term in (5, 5, 6):
        stream.term, routes.home = term, "a"
        cluster.race_lost("a")
        homes.append(routes.home)
    assert homes == ["balancer", "b", "balancer"]


@pytest.mark.parametrize("cut_off", [(1,), (1, 2)], ids=["one", "two"])
async def test_watch_leaves_cut_off_nodes(
    three: FakeServer, connect: Connect, cut_off: tuple[int, ...]
) -> None:
    connection = await connect(three.nodes[0].address)
    three.cut_off(*cut_off)
    assert await next_position(connection.watch("t", since="0")) == "1"
    assert connection.read_node == three.nodes[0].address


async def test_watch_leaves_cut_off_node_behind_balancer(
    three: FakeServer, balancer: str, connect: Connect
) -> None:
    connection = await connect(balancer)
    three.cut_off(1)
    assert await next_position(connection.watch("t", since="0")) == "1"


async def test_watch_waits_for_a_quorum(three: FakeServer, balancer: str, connect: Connect) -> None:
    connection = await connect(balancer)
    three.cut_off(1, 2, 3)
    advanced = asyncio.ensure_future(next_position(connection.watch("t", since="0")))
    assert await until(lambda: three.seen["Watch"] > 3)
    assert not advanced.done()
    three.cut_off()
    assert await advanced == "1"
