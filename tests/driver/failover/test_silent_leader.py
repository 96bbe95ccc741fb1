"""How the driver tells a suspended leader from a slow one."""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgspec
import pytest

from raftsql_common import frames as f
from raftsql_common.stored_types import Work
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.connection.blocking import connect
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.failover.retries import next_id
from raftsql_driver.network import cluster, protocol, transport, transport_async
from raftsql_driver.network.protocol import BaseStream, Liveness
from raftsql_driver.network.transport import ThreadTicket
from tests.driver.fake import FakeServer
from tests.support.ports import stop_listening
from tests.support.waiting import until

# The decisions, without I/O.


class Cluster(cluster.BaseCluster):
    """Streams to the leader `a` and the follower `b`, in term 5."""

    def __init__(self) -> None:
        super().__init__(ConnInfo(("a", "b", "c")))
        self.streams = {}
        self.asked: list[str] = []
        for number, node in enumerate("ab"):
            welcome = f.Welcome(f.PROTOCOL, number, "c1", "a", {}, "0.0", term=5)
            self.add_stream(BaseStream(node, [welcome]))
        self.leader, self.follower = self.streams.values()
        self.send_request()

    def send_request(self) -> None:
        self.leader._pending[next_id()] = ThreadTicket()

    def wait(self, seconds: float, *, responds: bool) -> int:
        """Let time pass, and return the number of probes that were sent to the leader."""
        probes = 0
        for _ in range(round(seconds / protocol.SILENCE_S)):
            self.leader.on_silence()
            while self.leader._waiting:
                probe, probes = self.leader._waiting.pop(), probes + 1
                if responds:
                    self.leader.receive(f.encode_message([f.ValidationResult(probe.id, "", "")]))
        return probes

    def ask_other_nodes(self, stream: Any) -> None:
        self.asked += self.nodes_to_ask()

    def wake_retries(self) -> None:
        pass


def test_slow_request_causes_only_occasional_probes() -> None:
    nodes = Cluster()
    assert nodes.wait(protocol.SILENCE_S, responds=True) == 1
    assert nodes.wait(40 * protocol.PROBE_INTERVAL_S, responds=True) == 40
    assert (nodes.asked, nodes.leader.closed) == ([], "")


def test_new_request_beside_slow_one_is_probed_early() -> None:
    nodes = Cluster()
    nodes.wait(protocol.SILENCE_S, responds=True)
    nodes.send_request()
    nodes.wait(2 * protocol.SILENCE_S, responds=False)
    assert nodes.asked == ["c"]


def test_large_message_delays_only_the_timeout() -> None:
    nodes = Cluster()
    nodes.leader._waiting.append(f.Run(next_id(), Work.EXECUTE, bytes(1 << 20)))
    nodes.leader.next_message()
    nodes.wait(2 * protocol.UNRESPONSIVE_S, responds=False)
    assert (nodes.asked, nodes.leader.closed) == (["c"], "")


@pytest.mark.parametrize(
    ("leader", "term", "responds", "is_deposed"),
    [
        ("c", 6, False, True),
        ("c", 6, True, False),
        ("c", 4, False, False),
        ("a", 6, False, False),
        ("", 6, False, False),
    ],
)
def test_only_silent_node_with_newer_successor_is_deposed(
    leader: str, term: int, *, responds: bool, is_deposed: bool
) -> None:
    nodes = Cluster()
    nodes.wait(2 * protocol.SILENCE_S, responds=responds)
    nodes.follower.dispatch([f.Leader(leader, {}, term)])
    assert nodes.is_deposed(nodes.leader) is is_deposed


def test_silent_node_times_out_without_election() -> None:
    nodes = Cluster()
    assert nodes.wait(protocol.UNRESPONSIVE_S - protocol.SILENCE_S, responds=False) == 1
    assert not nodes.leader.closed
    nodes.wait(protocol.SILENCE_S, responds=False)
    assert nodes.leader.closed
    assert nodes.asked == ["c"]


# Both transports. Their timeouts are disabled, so only a report of a new leader ends a wait.

Execute = Callable[[str], Awaitable[Any]]
Connect = Callable[[int], Awaitable[tuple[Execute, cluster.BaseCluster]]]


@pytest.fixture(params=["blocking", "asyncio"])
async def connect_to(
    request: pytest.FixtureRequest, three: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Connect]:
    monkeypatch.setattr(protocol, "UNRESPONSIVE_S", math.inf)
    monkeypatch.setattr(cluster, "PATIENCE_S", 600.0)
    monkeypatch.setattr(transport, "ASK_S", 600.0)
    for module in (transport, transport_async):
        monkeypatch.setattr(module, "SILENCE_S", 0.01)
    three.elect(1)
    three.query("CREATE TABLE t(a)")
    opened: list[Any] = []

    async def open_connection(number: int) -> tuple[Execute, cluster.BaseCluster]:
        url = f"raftsql://{three.nodes[number - 1].address}/?connect_timeout=600"
        if request.param == "asyncio":
            opened.append(await AsyncConnection.connect(url, autocommit=True, timeout=60))
            return opened[0].execute, opened[0]._cluster
        opened.append(connect(url, autocommit=True, timeout=60))
        return lambda sql: asyncio.to_thread(opened[0].execute, sql), opened[0]._cluster

    yield open_connection
    if (closing := opened[0].close()) is not None:
        await closing


def replace_leader(three: FakeServer) -> None:
    """Elect node 3. Node 1 keeps its connections, but refuses new ones, which would hang."""
    listener, three.nodes[0].listener = three.nodes[0].listener, None
    assert listener is not None
    three.call(stop_listening(listener))
    three.elect(3)


@pytest.mark.parametrize("elected", ["before asking", "after asking"])
async def test_write_moves_to_successor_and_is_applied_once(
    three: FakeServer, connect_to: Connect, elected: str
) -> None:
    execute, nodes = await connect_to(1)
    await execute("INSERT INTO t VALUES(1)")
    three.faults.drop_responses = 1
    write = asyncio.ensure_future(execute("INSERT INTO t VALUES(2)"))
    assert await until(lambda: not three.faults.drop_responses)
    three.faults.unresponsive = {1}
    if elected == "after asking":
        leader = nodes.streams[three.nodes[0].address]
        assert await until(lambda: leader.liveness is Liveness.SUSPECTED)
        assert await until(lambda: len(nodes.streams) == 3)
        assert not write.done()
    replace_leader(three)
    assert (await write).rowcount == 1
    assert three.query("SELECT a FROM t") == [(1,), (2,)]


@pytest.mark.parametrize("reported_leader", [1, 0])
async def test_handshake_with_deposed_leader_is_abandoned(
    three: FakeServer, connect_to: Connect, reported_leader: int
) -> None:
    """During an election, node 2 reports no leader. The driver then tries node 1 on its own."""
    three.faults.unresponsive, three.faults.follow, three.leader = {1}, False, reported_leader
    execute, _ = await connect_to(2)
    write = asyncio.ensure_future(execute("INSERT INTO t VALUES(1)"))
    assert await until(lambda: bool(three.nodes[0].streams))
    replace_leader(three)
    await write
    assert three.query("SELECT a FROM t") == [(1,)]


async def test_rejection_by_asked_node_does_not_fail_request(
    three: FakeServer, connect_to: Connect
) -> None:
    execute, _ = await connect_to(1)
    three.faults.protocol, three.faults.unresponsive, before = 2, {1}, three.connections
    read = asyncio.ensure_future(execute("SELECT 1"))
    assert await until(lambda: three.ignored and three.connections >= before + 2)
    assert not read.done()
    three.announce(f.Page(three.ignored[0].id, [], msgspec.Raw(f.encode([]))))
    await read
