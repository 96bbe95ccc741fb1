"""Tests of the handshake between nodes, and of address parsing and probing."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from raftsql.auth.secret import ClusterSecret, new_secret
from raftsql.cluster import handshake
from raftsql.cluster.handshake import HandshakeRejected
from raftsql.cluster.peer_codec import encode_message
from raftsql.cluster.peer_links import DELIVER
from raftsql.cluster.peer_service import PeerService
from raftsql.net import dialer
from raftsql.net.dialer import Dialer, SecretRejected
from raftsql.raft import messages as m
from raftsql.raft.membership import Membership
from raftsql_proto import peers_pb2 as wire
from tests.support.fake_nodes import CLUSTER, DIALER, Node, pair, set_identity, to_node_2
from tests.support.ports import free_port


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[Node, Node]]:
    """Two nodes of one cluster. Only node 2 is listening."""
    one, two = pair()
    await two.start()
    yield one, two
    await two.stop()


async def rejection(one: Node) -> tuple[str, bool]:
    """Connect node 1 to node 2. Return the reason for the rejection and the `removed` flag."""
    links = one.links()
    await one.until_event("rejected", 2)
    await links.close()
    (reason, removed), *more = [event[2:] for event in one.events if event[0] == "rejected"]
    assert more == [], "a repeated rejection is reported only once"
    return str(reason), bool(removed)


@pytest.mark.parametrize(
    ("changes", "keyword"),
    [
        pytest.param({"cluster": 0xBAD}, "cluster bad", id="different cluster"),
        pytest.param({"recovery": 7}, "raftsql recover", id="different recovery"),
        pytest.param({"identity": "new disk"}, "data directory", id="different data directory"),
        pytest.param({"max_cluster_version": 0}, "cluster version", id="old release"),
    ],
)
async def test_rejects_caller_with_mismatched_identity(
    nodes: tuple[Node, Node], changes: dict[str, object], keyword: str
) -> None:
    one, _ = nodes
    set_identity(one, **changes)
    reason, removed = await rejection(one)
    assert keyword in reason
    assert not removed


async def test_rejects_different_protocol_version(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    hello = one.me.hello(2)
    hello.protocol = 99
    with pytest.raises(HandshakeRejected, match="protocol 99"):
        PeerService(two.me, two).check(hello)


async def test_rejects_call_meant_for_another_node(
    nodes: tuple[Node, Node],
) -> None:
    one, two = nodes
    hello = one.me.hello(3)
    with pytest.raises(HandshakeRejected, match="expected node 3"):
        PeerService(two.me, two).check(hello)


async def test_rejects_streams_before_joining_cluster() -> None:
    one, two = pair()
    set_identity(two, cluster=0)
    await two.start()
    reason, removed = await rejection(one)
    assert "not joined a cluster" in reason
    assert not removed
    await two.stop()


async def test_notifies_removed_node(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    two.members = Membership({2: two.members.members[2]}, removed=(1,))
    reason, removed = await rejection(one)
    assert removed
    assert "node 1 was removed" in reason


async def test_notifies_node_that_is_removed_while_connected(
    nodes: tuple[Node, Node],
) -> None:
    one, two = nodes
    links = one.links()
    links.send(to_node_2(m.Heartbeat(1, 0, 1)))
    await two.until(lambda: len(two.received) == 1)
    two.members = Membership({2: two.members.members[2]}, removed=(1,))
    links.send(to_node_2(m.VoteRequest(2, m.ORIGIN, pre=True, forced=False)))
    await one.until(lambda: any(e[0] == "rejected" and e[3] for e in one.events))
    assert two.received == [m.Heartbeat(1, 0, 1)]
    await links.close()


async def test_notifies_old_member_once_recovery_is_committed(nodes: tuple[Node, Node]) -> None:
    """Until the recovered node has elected itself, it rejects the member without removing it."""
    one, two = nodes
    set_identity(one, recovery=7)
    links = one.links()
    await one.until_event("rejected", 2)
    two.members = Membership({2: two.members.members[2]}, removed=(1,))
    await one.until(lambda: any(e[0] == "rejected" and e[3] for e in one.events))
    await links.close()


async def test_accepts_unknown_node_id(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    two.members = Membership()
    links = one.links()
    links.send(to_node_2(m.Heartbeat(1, 0, 1)))
    await two.until(lambda: bool(two.received))
    await links.close()


async def test_does_not_send_to_node_with_different_data_directory() -> None:
    one, two = pair()
    set_identity(two, identity="new disk")
    await two.start()
    reason, removed = await rejection(one)
    assert "different data directory" in reason
    assert not removed
    assert two.received == []
    await two.stop()


async def test_accepts_different_fingerprint() -> None:
    one, two = pair()
    set_identity(one, fingerprint="sqlite-2")
    await two.start()
    links = one.links()
    links.send(to_node_2(m.Heartbeat(1, 0, 1)))
    await two.until(lambda: bool(two.received))
    await links.close()
    await two.stop()


async def exchange(two: Node, *sent: bytes) -> list[Any]:
    """Send messages to node 2 on one stream, and return its responses."""
    async with DIALER.channel(two.me.address) as channel:
        stub: Any = channel.stream_stream(
            DELIVER, response_deserializer=wire.StreamStatus.FromString
        )
        return [status async for status in stub(iter(sent), metadata=DIALER.metadata)]


async def test_rejects_stream_without_hello(nodes: tuple[Node, Node]) -> None:
    _, two = nodes
    (status,) = await exchange(two, encode_message(m.TimeoutNow(1)))
    assert not status.accepted
    assert two.received == []


async def test_closes_stream_at_invalid_protobuf(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    hello = wire.RaftBatch(hello=one.me.hello(2)).SerializeToString()
    with pytest.raises(grpc.aio.AioRpcError) as failed:
        await exchange(two, hello, b"\xff\xff")
    assert failed.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert two.received == []


async def test_closes_stream_at_unknown_message(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    hello = wire.RaftBatch(hello=one.me.hello(2)).SerializeToString()
    unknown = wire.RaftBatch(messages=[wire.RaftMessage(term=1)]).SerializeToString()
    accepted, closed = await exchange(two, hello, encode_message(m.TimeoutNow(1)) + unknown)
    assert (accepted.accepted, closed.accepted) == (True, False)
    assert two.received == []


async def test_nodes_with_different_secrets_reject_each_other(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    set_identity(one, dialer=Dialer(new_secret()))
    with pytest.raises(SecretRejected):
        await handshake.introduce(two.me.address, one.me)
    reason, removed = await rejection(one)
    assert "--secret-file" in reason
    assert not removed
    assert two.events == []


async def test_nodes_connect_while_the_secret_is_replaced() -> None:
    old, new = "o" * 32, "n" * 32
    one, two = pair()
    set_identity(one, dialer=Dialer(ClusterSecret(old, new)))
    set_identity(two, dialer=Dialer(ClusterSecret(new, old)))
    for node in (one, two):
        await node.start()
    assert await handshake.introduce(two.me.address, one.me) == two.introduce()
    assert await handshake.introduce(one.me.address, two.me) == one.introduce()
    for node in (one, two):
        await node.stop()


async def test_introduce_returns_identity(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    introduction = await handshake.introduce(two.me.address, one.me)
    assert introduction == two.introduce()


async def test_introduce_and_join_return_none_if_unreachable() -> None:
    one, _ = pair()
    closed_address = f"127.0.0.1:{free_port()}"
    assert await handshake.introduce(closed_address, one.me) is None
    assert await handshake.join(closed_address, one.me, seconds=1.0) is None


async def test_join_returns_assigned_node_id(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    set_identity(one, cluster=0, node=0)
    response = await handshake.join(two.me.address, one.me, seconds=5.0, learner=True, priority=-3)
    assert response is not None
    assert (response.accepted, response.cluster, response.node) == (True, CLUSTER, 9)
    request = wire.JoinRequest(hello=one.me.hello(0), learner=True, priority=-3)
    request.hello.clock_ms = two.events[0][1].hello.clock_ms
    assert two.events == [("join", request)]


async def test_rejects_join_of_release_older_than_cluster_version(nodes: tuple[Node, Node]) -> None:
    one, two = nodes
    set_identity(one, cluster=0, node=0)
    two.version = 2
    response = await handshake.join(two.me.address, one.me, seconds=5.0)
    assert response is not None
    assert not response.accepted
    assert "cluster version" in response.reason
    assert two.events == []


@pytest.mark.parametrize(
    ("address", "parts"),
    [("h:1", ("h", 1)), ("[::1]:80", ("::1", 80)), ("127.0.0.1:4001", ("127.0.0.1", 4001))],
)
def test_splits_address_into_host_and_port(address: str, parts: tuple[str, int]) -> None:
    assert dialer.host_and_port(address) == parts


@pytest.mark.parametrize("address", ["", "host", "host:", "host:x", "host:65536"])
def test_rejects_invalid_address(address: str) -> None:
    with pytest.raises(ValueError, match="invalid address"):
        dialer.host_and_port(address)


async def test_probe_distinguishes_open_closed_and_unknown(nodes: tuple[Node, Node]) -> None:
    _, two = nodes
    results = await asyncio.gather(
        dialer.probe(two.me.address),
        dialer.probe(f"127.0.0.1:{free_port()}"),
        dialer.probe(f"localhost:{free_port()}"),
        dialer.probe("no-such-name.invalid:1"),
        dialer.probe("no address"),
    )
    open_, refused, unknown = dialer.Probe.OPEN, dialer.Probe.REFUSED, dialer.Probe.UNKNOWN
    assert results == [open_, refused, refused, unknown, unknown]
