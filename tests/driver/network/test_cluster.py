"""Tests of how the connections of one event loop open, share and close streams."""

import asyncio
import socket
import time
from contextlib import closing

import pytest

import raftsql
from raftsql_common.frames import (
    Fetch,
    Hello,
    Leader,
    Release,
    Run,
    Validate,
    ValidationResult,
    encode,
)
from raftsql_common.stored_types import Statement, Work
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.conninfo import ConnInfo, parse
from raftsql_driver.failover.retries import next_id
from raftsql_driver.network import transport_async
from raftsql_driver.network.cluster import unreachable_error
from raftsql_driver.network.transport_async import AsyncStream, shared_cluster
from raftsql_driver.steps import Lost, Pause, Request, Send, Wait
from tests.driver.fake import Connection, FakeServer, Node
from tests.support.waiting import until


async def test_only_equal_addresses_share_cluster(server: FakeServer) -> None:
    loop = asyncio.get_running_loop()
    one = shared_cluster(parse(server.url), loop)
    assert shared_cluster(parse(server.url, {"timeout": 3}), loop) is one
    assert shared_cluster(parse(server.url, {"user": "me"}), loop) is not one


async def test_concurrent_opens_share_one_stream(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    node = server.nodes[0].address
    streams = await asyncio.gather(*[cluster.open(node) for _ in range(10)])
    assert len(set(map(id, streams))) == 1
    assert server.connections == 1
    await cluster.close()
    assert cluster.streams == {}


async def test_idle_streams_close_after_delay(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport_async, "LINGER_S", 0.01)
    connection = await AsyncConnection.connect(server.url)
    cluster = connection._cluster
    again = await AsyncConnection.connect(server.url)
    await connection.close()
    await asyncio.sleep(0.05)
    assert cluster.streams
    await again.close()
    await until(lambda: not cluster.streams)


async def test_concurrent_double_close_keeps_shared_stream_open(
    server: FakeServer,
) -> None:
    """Closing a connection twice doesn't close a stream that other connections use.

    SQLAlchemy closes a connection twice if a task is canceled while closing it.
    """
    one, other = [await AsyncConnection.connect(server.url) for _ in range(2)]
    await other.execute("CREATE TABLE t(a)")
    await asyncio.gather(other.close(), other.close())
    assert one._cluster._closer is None, "streams that are in use must not be scheduled to close"
    await one.close()
    assert one._cluster._closer is not None


async def test_request_bound_to_stream_is_not_rerouted(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    node = server.nodes[0].address
    deadline = asyncio.get_running_loop().time() + 5
    await cluster.connect()
    request = Request(node, Validate(1, "SELECT 1"), deadline)
    assert isinstance(await cluster.request(request), ValidationResult)
    lost = await cluster.request(
        Request(node, Validate(2, "SELECT 1"), deadline, request.serial + 1)
    )
    assert (type(lost), lost.sent) == (Lost, False)
    lost = await cluster.send(Send(node, Fetch(3, 1), request.serial + 1))
    assert (type(lost), lost.sent) == (Lost, False)
    unreachable = await cluster.request(Request("127.0.0.1:1", Validate(4, ""), deadline, 9))
    assert type(unreachable) is Lost
    await cluster.close()


async def test_blocked_event_loop_does_not_mark_node_unresponsive(
    server: FakeServer, aconnection: AsyncConnection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport_async, "SILENCE_S", 30.0)
    (stream,) = shared_cluster(parse(server.url), asyncio.get_running_loop()).streams.values()
    async with aconnection.transaction():
        await aconnection.execute("CREATE TABLE t(a)")
        task = asyncio.create_task(aconnection.execute("SELECT 1"))
        await asyncio.sleep(0)
        stream._has_heard = False  # Simulate an event loop that resumes after a long stall.
        stream._check_liveness()
        assert await (await task).fetchone() == (1,)


async def test_rows_arriving_during_cancellation_are_released(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    await cluster.connect()
    node = server.nodes[0].address
    deadline = asyncio.get_running_loop().time() + 5
    body = encode(Statement("SELECT 1 UNION ALL SELECT 2", []))
    run = Run(next_id(), Work.EXECUTE, body, page_rows=1)
    task = asyncio.create_task(cluster.request(Request(node, run, deadline)))
    await asyncio.sleep(0)
    pending = cluster.streams[node]._pending
    ticket = pending[run.id]

    class CanceledFuture:
        """A future that is canceled after it has received its result, but before the waiting task
        resumes.
        """

        done = ticket.done

        def set_result(self, outcome: object) -> None:
            ticket.set_result(outcome)
            task.cancel()

    pending[run.id] = CanceledFuture()
    with pytest.raises(asyncio.CancelledError):
        await task
    await cluster.request(Request(node, Validate(next_id(), "SELECT 1"), deadline))
    assert server.seen["Release"] == 1
    await cluster.close()


async def test_ticket_can_be_awaited_later(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    await cluster.connect()
    node = server.nodes[0].address
    serial = cluster.streams[node].serial
    frame = Validate(1, "SELECT 1")
    ticket = cluster.send(Send(node, frame, serial))
    deadline = asyncio.get_running_loop().time() + 5
    assert isinstance(
        await cluster.wait(Wait(ticket, frame, node, serial, deadline)), ValidationResult
    )
    cluster.send(Send(node, Release(1), serial))
    await cluster.close()


async def test_discovers_members_from_welcome(three: FakeServer) -> None:
    first = three.nodes[0].address
    cluster = shared_cluster(parse(f"raftsql://{first}/"), asyncio.get_running_loop())
    await cluster.connect()
    assert cluster.state.routes.nodes == [node.address for node in three.nodes]
    assert cluster.state.routes.leader == first
    await cluster.close()


def test_unreachable_default_address_suggests_raftsql_up() -> None:
    error = "127.0.0.1:4001: Connection refused"
    assert str(unreachable_error(ConnInfo(), error)).endswith(
        "refused; run `raftsql up` to start a local cluster, or set RAFTSQL_URL"
    )
    for address, reason in [
        (parse("raftsql://db:1/"), "db:1: Connection refused"),
        (ConnInfo(), "127.0.0.1:4001: Tls handshake failed"),
    ]:
        assert str(unreachable_error(address, reason)) == f"cannot connect to any node: {reason}"


async def test_pause_ends_only_when_leader_is_announced(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    await cluster.connect()
    pauses = [asyncio.ensure_future(cluster.pause(Pause(60))) for _ in range(3)]
    cluster.state.routes.leader = ""
    server.announce(Leader("", {}))
    deadline = asyncio.get_running_loop().time() + 5
    await cluster.request(Request(server.nodes[0].address, Validate(1, "SELECT 1"), deadline))
    assert not any(pause.done() for pause in pauses), (
        "the pause must continue while there is no leader"
    )
    server.announce(Leader("elsewhere:1", {7: "elsewhere:1"}))
    await asyncio.wait_for(asyncio.gather(*pauses), 10)
    await cluster.close()


async def test_pause_runs_to_completion_without_new_leader(server: FakeServer) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    started = asyncio.get_running_loop().time()
    await cluster.pause(Pause(0.05))
    assert asyncio.get_running_loop().time() - started >= 0.05


async def test_rejects_node_of_different_cluster_at_known_address(
    server: FakeServer,
) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    node = server.nodes[0].address
    cluster.use()
    stream = await cluster.open(node)
    assert isinstance(stream, AsyncStream)
    await stream.close()
    server.cluster = "c2"
    found = await cluster.open(node)
    assert isinstance(found, Lost)
    assert "another cluster" in found.reason
    cluster.release()
    cluster.use()  # A new connection expects no particular cluster.
    assert isinstance(await cluster.open(node), AsyncStream)
    await cluster.close()


async def test_session_is_not_reused_with_different_cluster(
    server: FakeServer,
) -> None:
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    node = server.nodes[0].address
    numbers = []
    for name in ("c1", "c1", "c2"):
        server.cluster = name
        cluster.use()
        assert isinstance(await cluster.open(node), AsyncStream)
        numbers.append(cluster.state.session.number)
        cluster.state.session.number = 3
        cluster.release()
        await cluster.close()
    assert numbers == [0, 3, 0]


@pytest.mark.slow
async def test_node_can_be_reopened_while_open_is_canceled() -> None:
    with socket.create_server(("127.0.0.1", 0)) as unresponsive:
        node = f"127.0.0.1:{unresponsive.getsockname()[1]}"
        address = parse(f"raftsql://{node}/", {"connect_timeout": 1})
        cluster = shared_cluster(address, asyncio.get_running_loop())
        first = asyncio.create_task(cluster.open(node))
        await asyncio.sleep(0)
        await cluster.close()
        assert isinstance(await cluster.open(node), Lost)
        await asyncio.wait([first])


async def test_handles_leader_announcement_sent_with_welcome(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    take = Node.take

    def announce_leader(node: Node, frame: object, connection: Connection) -> None:
        take(node, frame, connection)
        if isinstance(frame, Hello):
            connection.out.put_nowait(Leader("127.0.0.1:9", {}))

    monkeypatch.setattr(Node, "take", announce_leader)
    cluster = shared_cluster(parse(server.url), asyncio.get_running_loop())
    await cluster.open(server.nodes[0].address)
    assert cluster.state.routes.leader == "127.0.0.1:9"
    await cluster.close()


async def test_handles_leader_announcement_during_authentication(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(*_: object) -> None:
        server.announce(Leader("127.0.0.1:9", {}))
        time.sleep(0.05)  # The event loop receives the announcement during this sleep.

    server.faults.password = "secret"
    monkeypatch.setattr("raftsql_driver.network.protocol.ScramLogin.check", check)
    connection = await AsyncConnection.connect(server.url, user="ann", password="secret")
    await connection.validate("SELECT 1")
    assert connection._cluster.state.routes.leader == "127.0.0.1:9"
    await connection.close()


@pytest.mark.parametrize("recoveries", [{}, {1: 7, 2: 7, 3: 7}, {1: 7}, {2: 7, 3: 7}])
@pytest.mark.parametrize("is_async", [False, True])
async def test_warns_after_moving_to_another_recovery(
    three: FakeServer, caplog: pytest.LogCaptureFixture, recoveries: dict[int, int], is_async: bool
) -> None:
    three.recoveries = recoveries

    async def read_from(number: int) -> None:
        three.leader = number
        if is_async:
            async with await AsyncConnection.connect(three.url, autocommit=True) as connection:
                await connection.execute("SELECT 1")
        else:
            with closing(raftsql.connect(three.url, autocommit=True)) as blocking:
                blocking.execute("SELECT 1")

    await read_from(1)
    three.kill(1)
    await read_from(2)
    warnings = [each for each in caplog.records if each.name == "raftsql.connections"]
    assert bool(warnings) is (recoveries.get(1) != recoveries.get(2))
