"""The stream of a client process from its Hello to its end, without a network."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import grpc.aio
import pytest

from raftsql.net import client_service, responses
from raftsql.net.auth import Caller, CallRefused
from raftsql.net.client_service import ClientService
from raftsql.net.client_stream import ClientStream
from raftsql.net.forwarding import SILENT_CHECKS
from raftsql.raft.leader import Leader
from raftsql.raft.messages import NO_NODE
from raftsql.raft.progress import Progress
from raftsql_proto import client_pb2, frames
from raftsql_proto.frames import Statement, encode
from tests.replica.running import Alone, running, until

SECONDS_MAX = 10.0


class Wire:
    """The server's side of a stream whose client is the test."""

    def __init__(self) -> None:
        self._in: asyncio.Queue[Any] = asyncio.Queue()
        self._out: asyncio.Queue[Any] = asyncio.Queue()
        self.reads = asyncio.Event()
        self.reads.set()
        self.stream = self

    async def read(self) -> Any:
        return await self._in.get()

    async def each(self, take: Any) -> None:
        while (message := await self.read()) is not grpc.aio.EOF:
            work = take(message.SerializeToString())
            if work is not None:
                await work

    def offer(self, message: bytes) -> bool:
        if self.reads.is_set():
            for frame in frames.decode_server_frames(frames.from_message(message)):
                self._out.put_nowait(frame)
        return self.reads.is_set()

    async def write(self, message: bytes) -> None:
        await self.reads.wait()
        self.offer(message)

    def invocation_metadata(self) -> list[tuple[str, str]]:
        return []

    def trust(self) -> None:
        """The messages come from the test."""

    def peer(self) -> str:
        return "ipv4:127.0.0.1:5"

    def send(self, *batch: Any) -> None:
        """A message of the client."""
        self._in.put_nowait(client_pb2.Frames(batch=encode(list(batch))))

    def send_bytes(self, batch: bytes) -> None:
        """A message of the client, as it is."""
        self._in.put_nowait(client_pb2.Frames(batch=batch))

    def hang_up(self) -> None:
        """The client will say no more."""
        self._in.put_nowait(grpc.aio.EOF)

    async def next(self) -> Any:
        """What the client hears next."""
        return await asyncio.wait_for(self._out.get(), SECONDS_MAX)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Alone]:
    async with running(tmp_path / "d") as alone:
        await alone.write("CREATE TABLE t (x)")
        yield alone


@pytest.fixture
async def service(node: Alone) -> AsyncIterator[ClientService]:
    made = ClientService()
    made.attach(node.replica_loop)
    yield made
    made.close()


def run(number: int, sql: str, **fields: Any) -> frames.Run:
    return frames.Run(number, frames.Work.EXECUTE, encode(Statement(sql)), **fields)


async def ended(call: asyncio.Task[None]) -> None:
    await asyncio.wait_for(call, SECONDS_MAX)


async def test_a_client_from_hello_to_its_end(service: ClientService) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL), run(1, "INSERT INTO t VALUES (5)"))
    assert isinstance(await wire.next(), frames.Welcome)
    assert (await wire.next()).id == 1
    wire.send(run(2, "SELECT x FROM t"))
    page = await wire.next()
    assert frames.decode_rows(page.rows) == [[5]]
    assert len(service.streams) == 1
    wire.hang_up()
    await ended(call)
    assert not service.streams


async def test_a_second_hello_does_not_make_a_client_a_node(service: ClientService) -> None:
    """Only the first one is checked. The status would hide the client's address behind a node's."""
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL), frames.Hello(frames.PROTOCOL, forwarded=True, node=2))
    assert isinstance(await wire.next(), frames.Welcome)
    assert (await wire.next()).why == frames.Why.BAD_REQUEST
    assert [(stream.forwarded, stream.node) for stream in service.streams] == [(False, 0)]
    wire.hang_up()
    await ended(call)


async def test_every_client_hears_of_a_new_leader(service: ClientService) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL))
    await wire.next()
    await asyncio.sleep(0)
    service.role_changed()
    told = await wire.next()
    assert told == frames.Leader("n1:1", {1: "n1:1"})
    wire.hang_up()
    await ended(call)


async def test_what_a_silent_node_holds_for_its_clients_is_let_go(
    node: Alone, service: ClientService
) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL, forwarded=True, node=2))
    assert isinstance(await wire.next(), frames.Welcome)
    wire.send(run(1, "INSERT INTO t VALUES (1)", transaction=1))
    assert (await wire.next()).id == 1
    role = node.replica_loop.node.role
    assert isinstance(role, Leader)
    role.progress[2] = Progress(next_index=1, heard_at=node.replica_loop.node.now - 60_000)
    heard_at = role.progress[2].heard_at
    for look in range(2 * SILENT_CHECKS - 1):  # After a pause of this process it looks again.
        role.progress[2].heard_at = (
            node.replica_loop.node.now if look == SILENT_CHECKS - 1 else heard_at
        )
        service.disconnect_silent_nodes()
    assert not any(stream.over.is_set() for stream in service.streams)
    service.disconnect_silent_nodes()
    del role.progress[2]  # It is no member, really.
    await ended(call)
    # Nobody holds the writer any more, and nothing was written.
    await node.write("INSERT INTO t VALUES (2)")
    assert await node.rows("SELECT x FROM t") == [[2]]


@pytest.mark.parametrize(
    ("first", "code"),
    [
        (encode([frames.Cancel(1)]), grpc.StatusCode.INVALID_ARGUMENT),
        (encode([]), grpc.StatusCode.INVALID_ARGUMENT),
        (encode([frames.Hello(99)]), grpc.StatusCode.FAILED_PRECONDITION),
        (b"\xc1\xc1", grpc.StatusCode.INVALID_ARGUMENT),
        (b"\x91" * 60_000, grpc.StatusCode.INVALID_ARGUMENT),
        # Nobody knows yet who speaks: so much is not even looked at.
        (
            encode([frames.Hello(1), *[frames.Release(1)] * 50_000]),
            grpc.StatusCode.INVALID_ARGUMENT,
        ),
    ],
)
async def test_a_stream_that_begins_badly_ends_with_a_reason(
    service: ClientService, first: bytes, code: grpc.StatusCode
) -> None:
    wire: Any = Wire()
    wire.send_bytes(first)
    with pytest.raises(CallRefused) as aborted:
        await ended(asyncio.create_task(service.Connect(None, wire)))
    assert aborted.value.status is code
    assert not service.streams


async def test_a_client_that_goes_in_a_transaction_frees_the_writer(
    service: ClientService, node: Alone
) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    inside = {"transaction": 1, "begin": frames.Begin.IMMEDIATE}
    wire.send(frames.Hello(frames.PROTOCOL), run(1, "INSERT INTO t VALUES (1)", **inside))
    await wire.next()
    await wire.next()
    assert len(node.replica_loop.replica.scheduler.transactions) == 1
    wire.hang_up()
    await ended(call)
    assert not node.replica_loop.replica.scheduler.transactions
    assert await node.rows("SELECT count(*) FROM t") == [[0]]


async def test_what_comes_once_a_stream_has_ended_begins_nothing(
    service: ClientService, node: Alone
) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL))
    await wire.next()
    wire.reads.clear()
    wire.send(run(1, "SELECT 1", consistency=frames.Consistency.STALE))
    for _ in range(50):
        await asyncio.sleep(0)  # Its answer is leaving, and the client does not take it.
    (stream,) = service.streams
    stream.over.set()
    for _ in range(50):
        await asyncio.sleep(0)
    inside = {"transaction": 1, "begin": frames.Begin.IMMEDIATE}
    wire.send(run(2, "INSERT INTO t VALUES (1)", **inside))
    for _ in range(50):
        await asyncio.sleep(0)
    wire.reads.set()
    await ended(call)
    assert not node.replica_loop.replica.scheduler.transactions


class Upstream:
    """The stream to a leader that this node does not hear just now."""

    address = "n9:1"

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def forward(self, frame: Any, client: Any) -> None:
        self.sent.append(frame)

    def close(self) -> None:
        pass


async def test_a_leader_that_is_not_heard_is_told_all_the_same_what_is_to_be_rolled_back(
    service: ClientService, node: Alone, monkeypatch: pytest.MonkeyPatch
) -> None:
    upstream = service._upstream = cast("Any", Upstream())
    monkeypatch.setattr(node.replica_loop.replica, "known_leader", NO_NODE)
    ends: list[Callable[[ClientStream], Any]] = [
        lambda stream: stream.close(),
        lambda stream: stream.receive([frames.Rollback(2, 5)]),
        lambda stream: stream.receive([frames.Commit(2, 5)]),
        lambda stream: stream.receive([run(2, "SELECT 1", transaction=5)]),
    ]
    for end in ends:
        stream = ClientStream(service)
        stream._at_leader.add(5)
        end(stream)
        assert upstream.sent.pop() == frames.Rollback(0, 5)
        assert not upstream.sent


async def test_a_client_that_reads_nothing_is_taken_nothing_more_from(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "PAUSE_READING_BYTES", 1_000)
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL))
    await wire.next()
    wire.reads.clear()
    for number in range(1, 50):
        wire.send(run(number, "SELECT hex(zeroblob(1000))", consistency=frames.Consistency.STALE))
    for _ in range(200):
        await asyncio.sleep(0)
    assert wire._in.qsize() > 40
    wire.reads.set()
    for number in range(1, 50):
        assert (await wire.next()).id == number
    wire.hang_up()
    await ended(call)


@pytest.mark.long
async def test_a_client_that_lets_too_much_wait_is_cut_off(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "WAITING_BYTES_MAX", 10_000)
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.send(frames.Hello(frames.PROTOCOL))
    await wire.next()
    wire.reads.clear()
    level = frames.Consistency.STALE
    wire.send(run(1, "SELECT 1", consistency=level))
    for _ in range(50):
        await asyncio.sleep(0)  # Its answer is leaving now.
    wire.send(*[run(n, "SELECT hex(zeroblob(1000))", consistency=level) for n in range(2, 50)])
    with pytest.raises(asyncio.CancelledError):
        await ended(call)
    assert not service.streams


async def test_no_status_is_sent_while_a_message_is_leaving(service: ClientService) -> None:
    """gRPC would send neither then, and the client would wait for ever."""
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    wire.reads.clear()
    wire.send(frames.Hello(frames.PROTOCOL))
    wire.send_bytes(b"\xc1")
    for _ in range(200):
        await asyncio.sleep(0)
    assert not call.done()
    wire.reads.set()
    with pytest.raises(CallRefused):
        await ended(call)
    assert isinstance(await wire.next(), frames.Welcome)


async def turned_away(service: ClientService) -> CallRefused:
    """What a client is told that has said hello, and not before it has."""
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    for _ in range(20):
        await asyncio.sleep(0)
    assert not call.done()
    wire.send(frames.Hello(frames.PROTOCOL))
    with pytest.raises(CallRefused) as aborted:
        await ended(call)
    return aborted.value


async def test_clients_of_a_node_are_bounded(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_service, "STREAMS_MAX", 0)
    told = await turned_away(service)
    assert told.status is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_node_without_a_place_serves_nobody() -> None:
    told = await turned_away(ClientService())
    assert "belongs to no cluster yet" in str(told)


async def test_who_came_before_the_node_had_a_place_hears_that_although_it_has_one_now(
    node: Alone,
) -> None:
    service, wire = ClientService(), cast("Any", Wire())
    call = asyncio.create_task(service.Connect(None, wire))
    await asyncio.sleep(0)
    service.attach(node.replica_loop)
    wire.send(frames.Hello(frames.PROTOCOL))
    with pytest.raises(CallRefused, match="this node starts, or belongs to no cluster"):
        await ended(call)
    service.close()


async def test_who_never_says_hello_is_not_waited_for_for_ever(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(client_service, "HELLO_SECONDS_MAX", 0.01)
    wire: Any = Wire()
    with pytest.raises(CallRefused):
        await ended(asyncio.create_task(ClientService().Connect(None, wire)))


async def test_who_stops_lets_a_client_end_what_it_has_begun(service: ClientService) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    began = run(1, "INSERT INTO t VALUES (5)", transaction=7, begin=frames.Begin.IMMEDIATE)
    wire.send(frames.Hello(frames.PROTOCOL), began)
    assert [type(await wire.next()) for _ in "12"] == [frames.Welcome, frames.Result]
    seen_off = asyncio.create_task(service.drain_clients(SECONDS_MAX))
    await until(lambda: service.is_leaving)
    wire.send(run(2, "SELECT 1"), run(3, "SELECT x FROM t", transaction=7))
    refused, seen = await wire.next(), await wire.next()
    assert (refused.id, refused.why) == (2, frames.Why.SHUTTING_DOWN)
    assert seen.id == 3
    assert not call.done()
    wire.send(frames.Commit(4, 7))
    assert (await wire.next()).id == 4
    await ended(call)
    await ended(seen_off)


async def test_who_stops_takes_no_new_clients_and_waits_for_old_ones_in_vain_no_longer_than_told(
    service: ClientService,
) -> None:
    wire: Any = Wire()
    call = asyncio.create_task(service.Connect(None, wire))
    began = run(1, "INSERT INTO t VALUES (5)", transaction=7, begin=frames.Begin.IMMEDIATE)
    wire.send(frames.Hello(frames.PROTOCOL), began)
    assert [type(await wire.next()) for _ in "12"] == [frames.Welcome, frames.Result]
    await service.drain_clients(0.02)
    assert not call.done()
    late: Any = Wire()
    late.send(frames.Hello(frames.PROTOCOL))
    with pytest.raises(CallRefused, match="this node stops"):
        await service.Connect(None, late)
    wire.hang_up()
    await ended(call)


class Connected:
    """The stream of a user's process."""

    def __init__(self, caller: Caller) -> None:
        self.identity = SimpleNamespace(caller=caller)


def test_a_user_leaves_as_many_streams_to_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_service, "STREAMS_MAX", 8)
    service = ClientService()

    def connects(number: int) -> int:
        """How many of ten processes of a user are let in."""
        caller = Caller(f"user{number}", number)
        let_in = 0
        while let_in < 10 and service._has_share(caller):
            service.streams.add(cast("ClientStream", Connected(caller)))
            let_in += 1
        return let_in

    assert [connects(number) for number in (1, 2, 3)] == [4, 2, 1]
