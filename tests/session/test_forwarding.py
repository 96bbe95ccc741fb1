"""Tests of `Upstream`, which forwards requests to the leader and must respond to every request."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, cast
from unittest.mock import ANY, Mock

import msgspec
import pytest

from raftsql.auth.secret import new_secret
from raftsql.raft import leader
from raftsql.raft.progress import Progress
from raftsql.session import forwarding
from raftsql.session.forwarding import Upstream, unresponsive_peers
from raftsql.sql.commands import encode
from raftsql_common import frames
from raftsql_common.stored_types import Done, ErrorCode, Failed, Work
from tests.support.raw_client import with_fields
from tests.support.running_replica import running
from tests.support.waiting import until

TIMEOUT_SECONDS = 60


class PlainDialer:
    """A dialer that connects without TLS."""

    secret = new_secret()

    async def connect(self, address: str, protocol_factory: Any) -> Any:
        host, _, port = address.rpartition(":")
        loop = asyncio.get_running_loop()
        return (await loop.create_connection(protocol_factory, host, int(port)))[1]


DIALER: Any = PlainDialer()


class Leader(asyncio.Protocol):
    """A fake leader that records the frames it receives, and sends frames supplied by the test."""

    def __init__(self) -> None:
        self.received: list[Any] = []
        self.arrived = asyncio.Event()
        self.disconnected = asyncio.Event()
        self.greeting: Any = frames.Welcome(frames.PROTOCOL, 1, "c1", "", {}, "0.0")
        """The response to Hello."""
        self.transport: Any = None
        self._reader = frames.MessageReader(frames.MAX_REQUEST_BYTES, frames.PREAMBLE)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def connection_lost(self, exc: Exception | None) -> None:
        self.disconnected.set()

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        while (message := self._reader.next_message()) is not None:
            if not self.received:
                self.transport.write(frames.encode_message([self.greeting]))
            self.received += frames.decode_client_frames(message)
            self.arrived.set()

    async def wait_for_frames(self, count: int) -> list[Any]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while len(self.received) < count:
                self.arrived.clear()
                await self.arrived.wait()
        return self.received

    def send(self, *batch: Any) -> None:
        self.transport.write(frames.encode_message(batch))


class FakeClient:
    """A fake `ClientStream` that records its responses."""

    def __init__(self) -> None:
        self.responses: list[tuple[int, Any]] = []
        self.ended: list[int] = []
        self.changed = asyncio.Event()

    def relay(self, request: int, frame: Any, upstream: Upstream) -> None:
        self.responses.append((request, frame))
        self.changed.set()

    def forget_transaction(self, number: int) -> None:
        self.ended.append(number)

    def reject(self, request: int, error_code: ErrorCode, message: str) -> None:
        self.responses.append((request, error_code))
        self.changed.set()

    async def wait_for_responses(self, count: int) -> list[tuple[int, Any]]:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while len(self.responses) < count:
                self.changed.clear()
                await self.changed.wait()
        return self.responses


Start = Callable[[], Awaitable[tuple[Leader, Upstream]]]


@pytest.fixture
async def start() -> AsyncIterator[Start]:
    servers = []
    upstreams = []

    async def make() -> tuple[Leader, Upstream]:
        leader = Leader()
        server = await asyncio.get_running_loop().create_server(lambda: leader, "127.0.0.1", 0)
        servers.append((server, leader))
        port = server.sockets[0].getsockname()[1]
        upstreams.append(Upstream(f"127.0.0.1:{port}", lambda _: None, DIALER, "c1"))
        return leader, upstreams[-1]

    yield make
    for upstream in upstreams:
        upstream.close()
        await asyncio.wait([upstream._task])
    for server, fake in servers:
        server.close()
        if fake.transport is not None:
            fake.transport.abort()


def run(number: int, transaction: int = 0) -> frames.Run:
    begin = frames.Begin.DEFERRED if transaction else frames.Begin.NO
    return frames.Run(number, Work.EXECUTE, b"body", transaction=transaction, begin=begin)


def result(number: int) -> frames.Result:
    return frames.Result(number, msgspec.Raw(encode(Done(number, 0))))


async def test_hello_identifies_forwarding_node(start: Start) -> None:
    leader, _ = await start()
    (hello,) = await leader.wait_for_frames(1)
    assert (hello.forwarded, hello.token) == (True, DIALER.secret.proof)


async def test_sends_no_request_to_leader_of_another_cluster(start: Start) -> None:
    (leader, upstream) = await start()
    client = FakeClient()
    leader.greeting = msgspec.structs.replace(leader.greeting, cluster="c2")
    upstream.forward(run(1), client)
    await client.wait_for_responses(1)
    await asyncio.wait_for(leader.disconnected.wait(), TIMEOUT_SECONDS)
    assert [type(frame) for frame in leader.received] == [frames.Hello]


async def test_multiplexes_clients_and_restores_their_request_ids(
    start: Start,
) -> None:
    leader, upstream = await start()
    one, two = FakeClient(), FakeClient()
    upstream.forward(run(7), one)  # type: ignore[arg-type]
    upstream.forward(run(7), two)  # type: ignore[arg-type]
    _, first, second = await leader.wait_for_frames(3)
    assert first.id != second.id
    leader.send(frames.Leader(""), result(second.id), result(first.id))
    ((number, frame),) = await one.wait_for_responses(1)
    assert (number, frame.id) == (7, 7)
    assert (await two.wait_for_responses(1))[0][0] == 7


async def test_unresponsive_leader_makes_outcome_unknown(start: Start) -> None:
    leader, upstream = await start()
    client: Any = FakeClient()
    upstream.forward(run(7), client)
    _, sent = await leader.wait_for_frames(2)
    upstream.on_leader_unresponsive()
    assert await client.wait_for_responses(1) == [(7, ErrorCode.OUTCOME_UNKNOWN)]
    leader.send(result(sent.id))
    upstream.forward(run(8), client)
    again = (await leader.wait_for_frames(3))[-1]
    leader.send(result(again.id))
    assert [number for number, _ in await client.wait_for_responses(2)] == [7, 8], (
        "the late result is dropped"
    )


async def test_unresponsive_leader_rolls_back_only_transactions_with_open_requests(
    start: Start,
) -> None:
    leader, upstream = await start()
    waiting, idle = cast(Any, FakeClient()), cast(Any, FakeClient())
    upstream.forward(run(1, transaction=5), waiting)
    upstream.forward(run(1, transaction=6), idle)
    _, first, second = await leader.wait_for_frames(3)
    leader.send(result(second.id))
    await idle.wait_for_responses(1)
    upstream.on_leader_unresponsive()
    assert await waiting.wait_for_responses(1) == [(1, ErrorCode.OUTCOME_UNKNOWN)]
    upstream.forward(run(2, transaction=6), idle)
    upstream.forward(run(2, transaction=5), waiting)
    rollback, again, restarted = (await leader.wait_for_frames(6))[3:]
    assert rollback == frames.Rollback(0, first.transaction, revoke=True)
    assert again.transaction == second.transaction, "the idle transaction is kept"
    assert restarted.transaction != first.transaction


async def test_transaction_keeps_upstream_number_until_it_ends(start: Start) -> None:
    leader, upstream = await start()
    one, two = FakeClient(), FakeClient()
    for client in (one, two):
        upstream.forward(run(1, transaction=5), client)  # type: ignore[arg-type]
        upstream.forward(run(2, transaction=5), client)  # type: ignore[arg-type]
        upstream.forward(frames.Commit(3, 5), client)  # type: ignore[arg-type]
    leader.send(result((await leader.wait_for_frames(7))[3].id))
    await one.wait_for_responses(1)
    assert one.ended == [5]
    upstream.forward(run(4, transaction=5), one)  # type: ignore[arg-type]
    _, *received = await leader.wait_for_frames(8)
    numbers = [frame.transaction for frame in received]
    assert numbers[0] == numbers[1] == numbers[2]
    assert numbers[3] == numbers[4] == numbers[5]
    assert len({numbers[0], numbers[3], numbers[6]}) == 3


async def test_reports_leader_change_for_transaction_of_earlier_connection(start: Start) -> None:
    _, upstream = await start()
    client = Mock()
    upstream.forward(frames.Run(1, Work.EXECUTE, b"body", transaction=5), client)
    client.reject.assert_called_once_with(1, ErrorCode.NOT_LEADER, ANY)


async def test_fetch_names_only_its_own_clients_transaction(start: Start) -> None:
    leader, upstream = await start()
    one, two = cast(Any, FakeClient()), cast(Any, FakeClient())
    upstream.forward(run(1, transaction=5), one)
    upstream.forward(frames.Fetch(2, 9, transaction=5), one)
    upstream.forward(frames.Fetch(2, 8, transaction=1), two)
    _, begun, own, other = await leader.wait_for_frames(4)
    assert (own.transaction, other.transaction) == (begun.transaction, 0)


async def committing(leader: Any, upstream: Any, client: Any) -> tuple[Any, Any]:
    """Forward a statement and a COMMIT of transaction 5, and return the frames that the leader
    got."""
    upstream.forward(run(1, transaction=5), client)
    upstream.forward(frames.Commit(2, 5), client)
    _, begun, commit = await leader.wait_for_frames(3)
    return begun, commit


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_can_roll_back_after_failed_commit(start: Start, is_rejected: bool) -> None:
    leader, upstream = await start()
    client: Any = FakeClient()
    begun, commit = await committing(leader, upstream, client)
    failed = encode(Failed(ErrorCode.SQL, 787, "FOREIGN KEY constraint failed"))
    response: Any = frames.Result(commit.id, msgspec.Raw(failed))
    if is_rejected:
        response = frames.ErrorResponse(
            commit.id, ErrorCode.TRANSACTION_ABORTED, "it was idle for too long"
        )
    leader.send(result(begun.id), response)
    await client.wait_for_responses(2)
    assert not client.ended
    upstream.forward(frames.Rollback(3, 5), client)
    rollback = (await leader.wait_for_frames(4))[-1]
    assert rollback.transaction == begun.transaction
    leader.send(result(rollback.id))
    assert (await client.wait_for_responses(3))[-1] == (3, result(3))


@pytest.mark.parametrize("reporter", ["leader", "follower"])
async def test_forgets_transaction_after_commit_with_unknown_outcome(
    start: Start, reporter: str
) -> None:
    """The forwarding node must drop the transaction itself, because a client never sends a rollback
    after a commit with an unknown outcome.
    """
    leader, upstream = await start()
    client: Any = FakeClient()
    begun, commit = await committing(leader, upstream, client)
    leader.send(result(begun.id))
    await client.wait_for_responses(1)
    if reporter == "leader":
        leader.send(
            frames.ErrorResponse(commit.id, ErrorCode.OUTCOME_UNKNOWN, "no majority has stored it")
        )
        await client.wait_for_responses(2)
    else:
        upstream.on_leader_unresponsive()
        rollback = (await leader.wait_for_frames(4))[-1]  # A failed commit would leave it open.
        assert rollback == frames.Rollback(0, begun.transaction, revoke=True)
    assert client.ended == [5]
    assert not upstream._transactions


async def test_accepts_request_id_zero(start: Start) -> None:
    leader, upstream = await start()
    client: Any = FakeClient()
    upstream.forward(run(0), client)
    _, sent = await leader.wait_for_frames(2)
    leader.send(result(sent.id))
    assert [number for number, _ in await client.wait_for_responses(1)] == [0]


async def test_releases_cursor_of_late_response(start: Start) -> None:
    leader, upstream = await start()
    client: Any = FakeClient()
    upstream.forward(run(7), client)
    _, sent = await leader.wait_for_frames(2)
    upstream.on_leader_unresponsive()
    leader.send(frames.Page(sent.id, None, msgspec.Raw(encode([[1]])), cursor=4))
    assert (await leader.wait_for_frames(3))[-1] == frames.Release(4)


@pytest.mark.parametrize("end", ["closed", "broken"])
async def test_requests_in_flight_have_unknown_outcome_after_disconnect(
    start: Start, end: str
) -> None:
    leader, upstream = await start()
    client = FakeClient()
    upstream.forward(run(1), client)  # type: ignore[arg-type]
    upstream.forward(frames.Rollback(0, 9), cast(Any, client), expects_response=False)
    await leader.wait_for_frames(3)
    upstream.forward(frames.Cancel(1), client)  # type: ignore[arg-type]
    if end == "closed":
        upstream.close()
    else:
        leader.transport.abort()
    assert await client.wait_for_responses(1) == [(1, ErrorCode.OUTCOME_UNKNOWN)]
    assert not upstream.is_alive


async def test_unreachable_leader_fails_requests_as_not_applied() -> None:
    lost = asyncio.Event()
    upstream = Upstream("127.0.0.1:1", lambda _: lost.set(), DIALER, "c1")
    client = FakeClient()
    upstream.forward(run(1), client)  # type: ignore[arg-type]
    async with asyncio.timeout(TIMEOUT_SECONDS):
        await lost.wait()
    assert await client.wait_for_responses(1) == [(1, ErrorCode.NOT_LEADER)], (
        "the request was never sent"
    )


async def test_never_sends_request_after_close(start: Start) -> None:
    """The client has been told that the request was not applied, and will retry on another node.

    Sending the request now could apply it twice.
    """
    leader, upstream = await start()
    client = FakeClient()
    await leader.wait_for_frames(1)
    upstream.forward(run(1), client)  # type: ignore[arg-type]
    upstream.close()  # The sending task has already been woken.
    assert client.responses == [(1, ErrorCode.NOT_LEADER)]
    assert not upstream._waiting
    await leader.disconnected.wait()
    assert len(leader.received) == 1


async def test_requests_are_not_sent_to_a_leader_that_rejects_the_handshake(start: Start) -> None:
    leader, upstream = await start()
    leader.greeting = frames.Fatal(frames.CloseReason.UNAVAILABLE, "stopping")
    client: Any = FakeClient()
    upstream.forward(run(1), client)
    assert await client.wait_for_responses(1) == [(1, ErrorCode.NOT_LEADER)]
    await leader.disconnected.wait()
    assert len(leader.received) == 1


async def test_requests_behind_a_full_buffer_count_as_not_sent(start: Start) -> None:
    leader, upstream = await start()
    client: Any = FakeClient()
    await leader.wait_for_frames(1)
    leader.transport.pause_reading()
    upstream.forward(frames.Run(1, Work.EXECUTE, b"x" * (32 << 20)), client)
    upstream.forward(run(2), client)
    await until(lambda: len(upstream._waiting) < 2)
    upstream.close()
    assert client.responses == [(1, ErrorCode.OUTCOME_UNKNOWN), (2, ErrorCode.NOT_LEADER)]


async def test_connection_times_out_only_when_nothing_arrives(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forwarding, "UPSTREAM_TIMEOUT_SECONDS", 0.2)
    leader, upstream = await start()
    client: Any = FakeClient()
    upstream.forward(run(1), client)
    await leader.wait_for_frames(2)
    for _ in range(40):
        leader.send(frames.Leader(""))
        await asyncio.sleep(0.01)
    assert upstream.is_alive
    assert await client.wait_for_responses(1) == [(1, ErrorCode.OUTCOME_UNKNOWN)]
    assert not upstream.is_alive


async def test_limits_unsent_bytes(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """A request is rejected with OVERLOADED while the queue to the leader is full."""
    monkeypatch.setattr(forwarding, "MAX_QUEUED_BYTES", 10)
    leader, upstream = await start()
    client: Any = FakeClient()
    for number in range(1, 4):
        upstream.forward(run(number), client)
    assert client.responses == [(3, ErrorCode.OVERLOADED)]
    await leader.wait_for_frames(3)
    upstream.forward(run(4), client)
    assert (await leader.wait_for_frames(4))[-1].body == b"body"


async def test_forwards_cancel_with_upstream_request_id(
    start: Start,
) -> None:
    leader, upstream = await start()
    one, two = FakeClient(), FakeClient()
    upstream.forward(run(7), one)  # type: ignore[arg-type]
    upstream.forward(run(7), two)  # type: ignore[arg-type]
    upstream.forward(frames.Cancel(7), two)  # type: ignore[arg-type]
    *_, second, cancel = await leader.wait_for_frames(4)
    assert cancel == frames.Cancel(second.id)
    leader.send(frames.ErrorResponse(second.id, ErrorCode.CANCELLED, "canceled"))
    ((number, frame),) = await two.wait_for_responses(1)
    assert (number, frame.error_code) == (7, ErrorCode.CANCELLED)


async def test_does_not_forward_cancel_of_completed_request(start: Start) -> None:
    leader, upstream = await start()
    client = FakeClient()
    upstream.forward(run(7), client)  # type: ignore[arg-type]
    _, received = await leader.wait_for_frames(2)
    leader.send(result(received.id))
    await client.wait_for_responses(1)
    upstream.forward(frames.Cancel(7), client)  # type: ignore[arg-type]
    upstream.release(1)
    assert (await leader.wait_for_frames(3))[2:] == [frames.Release(1)]
    assert not upstream._numbers


async def test_forwards_cursor_release(start: Start) -> None:
    leader, upstream = await start()
    upstream.release(12)
    _, release = await leader.wait_for_frames(2)
    assert release == frames.Release(12)


@pytest.mark.slow
async def test_splits_queued_requests_at_message_size_limit(
    start: Start,
) -> None:
    leader, upstream = await start()
    client = FakeClient()
    body = b"x" * (30 << 20)
    for number in range(1, 5):
        upstream.forward(frames.Run(number, Work.EXECUTE, body), client)  # type: ignore[arg-type]
    received = await leader.wait_for_frames(5)
    assert [len(frame.body) for frame in received[1:]] == [len(body)] * 4
    assert upstream.is_alive


async def test_fails_requests_if_closed_before_connecting() -> None:
    """A leader change can close the connection before the task that connects has started."""
    upstream = Upstream("127.0.0.1:1", lambda _: None, DIALER, "c1")
    client = FakeClient()
    upstream.forward(run(7), client)  # type: ignore[arg-type]
    upstream.close()
    assert await client.wait_for_responses(1) == [(7, ErrorCode.NOT_LEADER)]


@pytest.mark.parametrize(("idle_ms", "expected"), [(1_400, False), (1_600, True)])
async def test_peer_is_unresponsive_after_two_election_timeouts(
    tmp_path: Path, idle_ms: int, expected: bool
) -> None:
    async with running(tmp_path / "d") as alone:
        node = alone.replica_loop.node
        assert isinstance(node.role, leader.Leader)
        assert not unresponsive_peers(alone.database.group), "node 2 is not a member"
        node.role.progress[2] = Progress(next_index=1, heard_at=node.now - idle_ms)
        assert (2 in unresponsive_peers(alone.database.group)) is expected
        node.become_follower(node.term + 1)
        assert not unresponsive_peers(alone.database.group), "only a leader tracks its peers"


async def test_unreadable_response_fails_only_its_request(start: Start) -> None:
    leader, upstream = await start()
    client = FakeClient()
    upstream.forward(run(7), client)
    upstream.forward(run(8), client)
    _, first, second = await leader.wait_for_frames(3)
    leader.send({"type": 99}, with_fields(result(first.id), new=1), result(second.id))
    responses = dict(await client.wait_for_responses(2))
    assert responses[7].error_code == ErrorCode.UNREADABLE_RESPONSE
    assert isinstance(responses[8], frames.Result)


@pytest.mark.parametrize("greeting", [{"type": 0}, frames.Fatal(frames.CloseReason.UNREADABLE, "")])
async def test_unreadable_handshake_is_not_retried(start: Start, greeting: Any) -> None:
    leader, upstream = await start()
    leader.greeting = greeting
    upstream.forward(run(7), client := FakeClient())
    assert await client.wait_for_responses(1) == [(7, ErrorCode.UNREADABLE_REQUEST)]
