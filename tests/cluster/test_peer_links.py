"""Tests of outgoing Raft streams: ordering, batching, queue limits and failure detection."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import grpc
import grpc.aio
import msgspec
import pytest

from raftsql.cluster import fragments, peer_links
from raftsql.cluster.peer_codec import decode_message
from raftsql.cluster.peer_links import PeerLinks
from raftsql.net.dialer import Unreachable, host_and_port
from raftsql.raft import messages as m
from raftsql.raft.membership import Member, Membership
from raftsql_proto import peers_pb2 as wire
from tests.support.fake_nodes import DIALER, Node, pair, to_node_2
from tests.support.ports import free_port
from tests.support.waiting import until


@pytest.fixture
async def nodes() -> AsyncIterator[tuple[Node, Node, PeerLinks]]:
    """Node 1, a listening node 2, and the links of node 1."""
    one, two = pair()
    await two.start()
    links = one.links()
    yield one, two, links
    await links.close()
    await two.stop()


async def connected(links: PeerLinks, two: Node) -> None:
    """Wait until a message reaches the receiver, and then clear the receiver's recorded
    messages.
    """
    links.send(to_node_2(m.TimeoutNow(1)))
    await two.until(lambda: bool(two.received))
    two.received.clear()
    two.events.clear()


def heartbeats(first: int, last: int) -> list[m.Message]:
    return [m.Heartbeat(1, 0, read_sequence) for read_sequence in range(first, last + 1)]


def without_headers(messages: list[m.Message]) -> list[m.Message]:
    return [each for each in messages if not isinstance(each, m.Append) or each.entries]


async def test_messages_arrive_in_order(nodes: tuple[Node, Node, PeerLinks]) -> None:
    _, two, links = nodes
    await connected(links, two)
    sent = heartbeats(1, 300)
    for message in sent:
        links.send(to_node_2(message))
        if message.read_sequence % 50 == 0:
            await asyncio.sleep(0)
    await two.until(lambda: len(two.received) == len(sent))
    assert two.received == sent


async def test_batches_queued_messages(nodes: tuple[Node, Node, PeerLinks]) -> None:
    _, two, links = nodes
    await connected(links, two)
    entry = m.Entry(1, 1, m.EntryKind.COMMAND, bytes(16 << 20))  # Larger than the socket buffer.
    links.send(to_node_2(m.Append(1, m.ORIGIN, [entry], 0, 0)))
    for message in heartbeats(1, 300):
        links.send(to_node_2(message))
    await two.until(lambda: len(without_headers(two.received)) == 301)
    batches = [event for event in two.events if event[0] == "delivered"]
    headers = len(two.received) - 301
    assert len(batches) - headers <= 3


async def test_delivers_large_append_intact(nodes: tuple[Node, Node, PeerLinks]) -> None:
    _, two, links = nodes
    entries = [m.Entry(1, 1 + n, m.EntryKind.COMMAND, bytes(1000)) for n in range(5000)]
    links.send(to_node_2(m.Append(1, m.ORIGIN, entries, 7, 3)))
    await two.until(lambda: bool(without_headers(two.received)))
    assert two.received[0] == m.Append(1, m.ORIGIN, [], 7, 3)
    assert without_headers(two.received) == [m.Append(1, m.ORIGIN, entries, 7, 3)]


async def test_delivers_newest_messages_once_peer_listens() -> None:
    one, two = pair()
    links = one.links()
    links.send(to_node_2(*heartbeats(1, 100)))
    await one.until_event("process ended", 2)
    await two.start()
    links.reconnect(2)
    await two.until(lambda: bool(two.received))
    assert two.received[-1] == m.Heartbeat(1, 0, 100)
    assert len(two.received) <= peer_links.MAX_QUEUED_DISCONNECTED
    await links.close()
    await two.stop()


async def test_reconnects_after_peer_restart(
    nodes: tuple[Node, Node, PeerLinks],
) -> None:
    one, two, links = nodes
    await connected(links, two)
    await two.stop()
    await one.until_event("unreachable", 2)
    await one.until_event("process ended", 2)
    two.events.clear()
    await two.start()
    await two.until_event("connected", 1, "0.1")
    links.send(to_node_2(m.Heartbeat(2, 0, 1)))
    await two.until(lambda: two.received == [m.Heartbeat(2, 0, 1)])


async def test_reconnects_after_an_internal_error_while_sending(
    nodes: tuple[Node, Node, PeerLinks], caplog: pytest.LogCaptureFixture
) -> None:
    _, two, links = nodes
    await connected(links, two)
    with patch.object(peer_links.PeerLink, "_next_batches", side_effect=MemoryError):
        links.send(to_node_2(m.TimeoutNow(1)))
        await until(lambda: "link_to_node_2 is failing" in caplog.text)
    await connected(links, two)


async def test_reports_process_exit_after_every_refusal() -> None:
    """Raft forgets a report if a message from the peer arrives after it."""
    one, _ = pair()
    links = one.links()
    await one.until(lambda: one.events.count(("process ended", 2)) >= 2)
    await links.close()


def reasons(node: Node) -> list[str]:
    """Return what a node would log about the streams that it could not open."""
    return [str(event[2]) for event in node.events if event[0] == "rejected"]


async def test_reports_address_of_unreachable_peer_once_per_outage() -> None:
    one, two = pair()
    links = one.links()

    async def check_outage() -> None:
        await one.until(lambda: one.events.count(("process ended", 2)) >= 3)
        (reason,) = reasons(one)
        assert two.me.address in reason

    await check_outage()  # The peer has never been reached.
    await two.start()
    await connected(links, two)
    one.events.clear()
    await two.stop()
    await check_outage()
    await links.close()


async def test_reports_address_of_frozen_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_links, "HANDSHAKE_SECONDS", 0.05)
    monkeypatch.setattr(peer_links, "QUIET_SECONDS", 0.05)
    one, two = pair()
    with socket.create_server(host_and_port(two.me.address)):
        links = one.links()
        await one.until_event("rejected", 2)
        await links.close()
    assert two.me.address in reasons(one)[0]


@pytest.mark.parametrize("iterations", range(4))
async def test_close_finishes_when_racing_with_reconnect(
    iterations: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Closing the peer links doesn't hang if a reconnect has just started."""
    monkeypatch.setattr(peer_links, "MIN_BACKOFF_SECONDS", 60)
    monkeypatch.setattr(peer_links, "MAX_BACKOFF_SECONDS", 60)
    one, _ = pair()
    links = one.links()
    await one.until_event("process ended", 2)
    links.reconnect(2)
    for _ in range(iterations):
        await asyncio.sleep(0)
    async with asyncio.timeout(5):
        await links.close()


async def test_dropped_connections_do_not_imply_process_exit() -> None:
    one, two = pair()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        one.members = Membership({**one.members.members, 2: Member(address, "x")})
        links = one.links()
        for _ in range(5):
            caller, _ = await asyncio.get_running_loop().sock_accept(listener)
            caller.close()
        assert one.events == []
    await one.until_event("process ended", 2)
    await links.close()
    assert two.events == []


async def test_follows_member_to_new_address(nodes: tuple[Node, Node, PeerLinks]) -> None:
    one, two, links = nodes
    await connected(links, two)
    await two.stop()
    await one.until_event("unreachable", 2)
    address = f"127.0.0.1:{free_port()}"
    moved = msgspec.structs.replace(two.members.members[2], address=address)
    two.me = two.me.__class__(
        **{**{n: getattr(two.me, n) for n in two.me.__slots__}, "address": address}
    )
    two.events.clear()
    await two.start()
    links.membership_changed(Membership({**one.members.members, 2: moved}))
    await two.until_event("connected", 1)


async def test_flushes_queue_to_removed_member(
    nodes: tuple[Node, Node, PeerLinks],
) -> None:
    one, two, links = nodes
    await connected(links, two)
    links.send(to_node_2(*heartbeats(1, 200)))
    links.membership_changed(Membership({1: one.members.members[1]}, removed=(2,)))
    links.send(to_node_2(m.Heartbeat(1, 0, 201)))
    await two.until(lambda: len(two.received) == 200)
    assert two.received == heartbeats(1, 200)


async def test_drops_messages_to_unknown_nodes(nodes: tuple[Node, Node, PeerLinks]) -> None:
    _, two, links = nodes
    await connected(links, two)
    links.send([m.Envelope(0xC1, 1, 77, m.Removed(1)), *to_node_2(m.Removed(1))])
    await two.until(lambda: two.received == [m.Removed(1)])


GONE = grpc.aio.AioRpcError(
    grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), details="gone"
)


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (GONE, "gone"),
        (TimeoutError(), "timed out"),
        (asyncio.InvalidStateError(), "is closed"),
    ],
)
async def test_translates_connection_errors_to_unreachable(
    error: BaseException, message: str
) -> None:
    with pytest.raises(Unreachable, match=message), DIALER.translating_errors("h:1"):
        raise error


async def test_does_not_translate_other_errors() -> None:
    with pytest.raises(KeyError), DIALER.translating_errors("h:1"):
        raise KeyError


async def test_does_not_translate_cancellation() -> None:
    errors: list[BaseException] = []

    async def work() -> None:
        try:
            with DIALER.translating_errors("h:1"):
                await asyncio.get_running_loop().create_future()
        except BaseException as error:
            errors.append(error)
            raise

    task = asyncio.ensure_future(work())
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert isinstance(errors[0], asyncio.CancelledError)
    assert task.cancelled()


async def test_translates_asyncio_timeout_to_unreachable() -> None:
    with pytest.raises(Unreachable, match="timed out"), DIALER.translating_errors("h:1"):
        async with asyncio.timeout(0):
            await asyncio.get_running_loop().create_future()


MIB = 1 << 20
PAYLOAD = bytes(MIB)


class StalledPeer:
    """A peer that accepts a stream, and then reads nothing until `reading` is set."""

    def __init__(self, two: Node) -> None:
        self.two = two
        self.accepted = asyncio.Event()
        self.reading = asyncio.Event()
        self.batches: list[list[m.Message]] = []
        self.sizes: list[int] = []

    async def start(self) -> None:
        await serve_deliver(self.two, self._deliver)

    async def _deliver(self, batches: AsyncIterator[wire.RaftBatch], context: Any) -> None:
        await anext(batches)
        await context.write(wire.StreamStatus(accepted=True, identity=self.two.me.identity))
        await anext(batches)
        self.accepted.set()  # The second batch shows that the sender has seen the status.
        await self.reading.wait()
        reassembler = fragments.Reassembler()
        async for batch in batches:
            messages = [decode_message(message) for message in reassembler.receive(batch, 0.0)]
            self.batches.append(without_headers(messages))
            self.sizes.append(batch.ByteSize())
            self.two._note("batch")


async def serve_deliver(node: Node, deliver: Any) -> None:
    """Serve Raft streams on a node with the given handler."""
    handler = grpc.stream_stream_rpc_method_handler(
        deliver, wire.RaftBatch.FromString, wire.StreamStatus.SerializeToString
    )
    service = grpc.method_handlers_generic_handler("raftsql.v1.Peers", {"Deliver": handler})
    await node.serve(lambda server: server.add_generic_rpc_handlers([service]))


@pytest.fixture
async def stalled() -> AsyncIterator[tuple[Node, StalledPeer, PeerLinks]]:
    """Node 1, connected to a peer that reads nothing."""
    one, two = pair()
    peer = StalledPeer(two)
    await peer.start()
    links = one.links()
    links.send(to_node_2(m.TimeoutNow(1)))
    await asyncio.wait_for(peer.accepted.wait(), 20)
    yield one, peer, links
    peer.reading.set()
    await links.close()
    await two.stop()


def append(index: int) -> m.Append:
    entry = m.Entry(1, index + 1, m.EntryKind.COMMAND, PAYLOAD)
    return m.Append(1, m.Position(index, 1), [entry], 0, 0)


VOTE = m.VoteRequest(5, m.ORIGIN, pre=True, forced=False)


async def test_limits_queued_bytes_for_slow_peer(
    stalled: tuple[Node, StalledPeer, PeerLinks], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peer_links, "MAX_QUEUED_BYTES", 32 * MIB)
    one, peer, links = stalled
    links.send(to_node_2(append(0), VOTE))
    for index in range(1, 100):
        links.send(to_node_2(append(index)))
        assert links._links[2]._waiting_bytes <= peer_links.MAX_QUEUED_BYTES
    assert one.events == []  # Nothing is reported from inside `send`.
    await one.until_event("unreachable", 2)
    assert one.events == [("unreachable", 2)]
    peer.reading.set()
    await peer.two.until(lambda: any(append(99) in batch for batch in peer.batches))
    kinds = [type(message) for batch in peer.batches for message in batch]
    assert kinds.count(m.VoteRequest) == 1  # Votes are not dropped.
    assert 15 <= kinds.count(m.Append) < 99
    assert all(size <= fragments.MAX_BATCH_BYTES + 100 for size in peer.sizes)


async def test_limits_queued_messages_for_slow_peer(
    stalled: tuple[Node, StalledPeer, PeerLinks],
) -> None:
    one, _, links = stalled
    links.send(to_node_2(*[append(index) for index in range(8)]))
    for read_sequence in range(5_000):
        links.send(to_node_2(m.Heartbeat(1, 0, read_sequence)))
        assert len(links._links[2]._waiting) <= peer_links.MAX_QUEUED_MESSAGES
    newest = links._links[2]._waiting[-1][1]
    assert newest == m.Heartbeat(1, 0, 4_999)
    await one.until_event("unreachable", 2)


async def test_keeps_only_votes_and_newest_messages_while_disconnected() -> None:
    one, _ = pair()
    links = one.links()
    links.send(to_node_2(VOTE, *[m.Heartbeat(1, 0, read_sequence) for read_sequence in range(100)]))
    waiting = [message for _, message in links._links[2]._waiting]
    assert len(waiting) <= peer_links.MAX_QUEUED_DISCONNECTED
    assert waiting[0] == VOTE
    assert waiting[-1] == m.Heartbeat(1, 0, 99)
    await links.close()


async def test_queue_limit_applies_to_votes() -> None:
    one, _ = pair()
    links = one.links()
    links.send(to_node_2(*[VOTE] * 100))
    assert len(links._links[2]._waiting) <= peer_links.MAX_QUEUED_DISCONNECTED + 1
    await links.close()


@pytest.mark.slow
async def test_delivers_largest_entry_between_other_messages(
    stalled: tuple[Node, StalledPeer, PeerLinks],
) -> None:
    one, peer, links = stalled
    entry = m.Entry(1, 1, m.EntryKind.COMMAND, bytes(64 * MIB))
    links.send(to_node_2(append(0)))
    links.send(to_node_2(m.Append(1, m.ORIGIN, [entry], 0, 0), m.Heartbeat(1, 0, 0)))
    peer.reading.set()
    await peer.two.until(lambda: sum(map(len, peer.batches)) == 3)
    assert one.events == []


async def test_backs_off_if_stream_keeps_breaking() -> None:
    one, two = pair()
    opened = asyncio.Queue[float]()
    loop = asyncio.get_running_loop()

    async def accept_and_end(batches: AsyncIterator[wire.RaftBatch], context: Any) -> None:
        await anext(batches)
        await context.write(wire.StreamStatus(accepted=True, identity=two.me.identity))
        opened.put_nowait(loop.time())

    await serve_deliver(two, accept_and_end)
    links = one.links()
    times = [await asyncio.wait_for(opened.get(), 20) for _ in range(5)]
    pauses = [peer_links.MIN_BACKOFF_SECONDS * 2**attempt for attempt in range(4)]
    await links.close()
    await two.stop()
    waited = [later - earlier for earlier, later in pairwise(times)]
    assert all(seconds >= pause for seconds, pause in zip(waited, pauses, strict=True))


@pytest.mark.slow
async def test_reports_peer_that_vanishes_without_closing_its_connection() -> None:
    one, two = pair()
    await two.start()
    is_cut = False

    async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with closing(target), suppress(OSError):
            while data := await source.read(MIB):
                if not is_cut:
                    target.write(data)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream = await asyncio.open_connection(*host_and_port(two.me.address))
        await asyncio.gather(copy(reader, upstream[1]), copy(upstream[0], writer))

    async with asyncio.TaskGroup() as relays:
        proxy = await asyncio.start_server(
            lambda *streams: relays.create_task(relay(*streams)) and None, "127.0.0.1", 0
        )
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        member = msgspec.structs.replace(one.members.members[2], address=address)
        one.members = Membership({**one.members.members, 2: member})
        links = one.links()
        await connected(links, two)
        is_cut = True
        await one.until_event("unreachable", 2)
        assert ("process ended", 2) not in one.events
        await links.close()
        proxy.close()
        await two.stop()
