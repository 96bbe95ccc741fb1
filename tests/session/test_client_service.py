"""Tests of client connections from handshake to close, with a fake transport."""

import asyncio
import tracemalloc
from collections import deque
from collections.abc import AsyncIterator, Callable
from functools import lru_cache
from pathlib import Path
from typing import Any, cast

import grpc
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftsql.api.frames import connection as client_connection
from raftsql.auth.authenticator import AuthError
from raftsql.limits import quota
from raftsql.raft.leader import Leader
from raftsql.raft.messages import NO_NODE
from raftsql.raft.progress import Progress
from raftsql.session import responses
from raftsql.session.client_service import ClientService
from raftsql.session.client_stream import ClientStream
from raftsql.session.forwarding import MAX_MISSED_CHECKS
from raftsql.session.metrics import ClientLabel
from raftsql.util import time_slices
from raftsql.util.jobs import Jobs
from raftsql_common import frames
from raftsql_common.frames import PREAMBLE, CloseReason, encode
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import ErrorCode, Statement, Work, decode_result
from tests.support.grpc_calls import without_users
from tests.support.raw_client import greeting, message, with_fields
from tests.support.running_replica import RunningReplica, running
from tests.support.waiting import until

TIMEOUT_SECONDS = 10.0


@lru_cache(maxsize=1)
def server_of(service: ClientService) -> client_connection.FrameServer:
    return client_connection.FrameServer(service)


class FakeConnection:
    """A fake connection that the test controls as the client.

    The class replaces both the asyncio transport and the listener's `AcceptedConnection`.
    """

    peer = "ipv4:127.0.0.1:5"

    def __init__(self, service: ClientService, *, is_node: bool = False) -> None:
        self.is_node = is_node
        self.is_authenticated = self.is_closed = False
        self.is_reading = True
        self.unread: deque[bytes] = deque()
        """Chunks that the client has sent but the node has not read yet."""
        self._frames: asyncio.Queue[Any] = asyncio.Queue()
        self.protocol = server_of(service).accept(cast("Any", self))
        self.protocol.connection_made(cast("Any", self))

    # The `AcceptedConnection` interface.

    def mark_authenticated(self) -> None:
        self.is_authenticated = True

    # The transport.

    def write(self, data: bytes) -> None:
        if data and not data.startswith(b"HTTP"):
            for frame in frames.decode_server_frames(data[4:]):
                self._frames.put_nowait(frame)

    def is_closing(self) -> bool:
        return self.is_closed

    def can_write_eof(self) -> bool:
        return False

    def pause_reading(self) -> None:
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True
        asyncio.get_running_loop().call_soon(self._deliver)

    def _deliver(self) -> None:
        while self.unread and self.is_reading and not self.is_closed:
            self.protocol.data_received(self.unread.popleft())

    def abort(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.protocol.connection_lost(None)

    # The client.

    def send_bytes(self, data: bytes) -> None:
        self.unread.append(data)
        self._deliver()

    def send(self, *batch: Any) -> None:
        self.send_bytes(frames.encode_message(batch))

    async def next(self) -> Any:
        """Return the next frame from the node."""
        return await asyncio.wait_for(self._frames.get(), TIMEOUT_SECONDS)

    async def close_reason(self) -> int:
        """Wait until the node closes the connection, and return the reason."""
        while not isinstance(frame := await self.next(), frames.Fatal):
            pass
        return frame.reason


async def connect(service: ClientService, *, node: int = 0) -> FakeConnection:
    """Return a connection that has completed its handshake.

    If `node` is given, the connection identifies itself as that node instead of as a client.
    """
    wire = FakeConnection(service, is_node=bool(node))
    proof = service.authenticator.secret.proof
    hello = frames.Hello(frames.PROTOCOL, token=proof, forwarded=True, node=node) if node else None
    wire.send_bytes(greeting(hello))
    assert isinstance(await wire.next(), frames.Welcome)
    await until(lambda: service.admission.is_ready)
    return wire


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[RunningReplica]:
    async with running(tmp_path / "d") as alone:
        await alone.write("CREATE TABLE t (x)")
        yield alone


@pytest.fixture
async def service(node: RunningReplica) -> AsyncIterator[ClientService]:
    service = ClientService(without_users())
    service.attach(node.database)
    jobs = Jobs()
    service.start(jobs)
    yield service
    jobs.cancel()
    server_of(service).close()
    service.close()


def run(number: int, sql: str, **fields: Any) -> frames.Run:
    return frames.Run(number, Work.EXECUTE, encode(Statement(sql)), **fields)


async def settle() -> None:
    """Let the event loop run everything that is ready."""
    for _ in range(100):
        await asyncio.sleep(0)


BEGIN = run(1, "INSERT INTO t VALUES (1)", transaction=7, begin=frames.Begin.IMMEDIATE)


async def test_serves_client_from_handshake_to_close(service: ClientService) -> None:
    wire = FakeConnection(service)
    wire.send_bytes(PREAMBLE)
    wire.send(frames.Hello(frames.PROTOCOL), run(1, "INSERT INTO t VALUES (5)"))
    assert isinstance(await wire.next(), frames.Welcome)
    assert wire.is_authenticated
    assert (await wire.next()).id == 1
    for byte in frames.encode_message([run(2, "SELECT x FROM t")]):
        wire.send_bytes(bytes([byte]))
    page = await wire.next()
    assert frames.decode_rows(page.rows) == [[5]]
    assert len(service.streams) == 1
    wire.abort()
    assert wire.is_closed
    assert not (service.streams)
    assert not (server_of(service).connections)
    assert service.quotas.used == 0


async def test_second_hello_cannot_turn_client_into_node(service: ClientService) -> None:
    """A second Hello is not authenticated.

    If the node accepted it, a client could pose as a node and hide its own address.
    """
    wire = await connect(service)
    wire.send(frames.Hello(frames.PROTOCOL, forwarded=True, node=2))
    assert (await wire.next()).error_code == ErrorCode.BAD_REQUEST
    assert [stream.forwarding_node for stream in service.streams] == [None]


@pytest.mark.parametrize("missing", ["certificate", "proof"])
async def test_forwarding_requires_a_node_certificate_and_the_proof(
    service: ClientService, missing: str
) -> None:
    wire = FakeConnection(service, is_node=missing != "certificate")
    token = "" if missing == "proof" else service.authenticator.secret.proof
    wire.send_bytes(greeting(frames.Hello(frames.PROTOCOL, token=token, forwarded=True, node=2)))
    assert await wire.close_reason() == CloseReason.AUTHENTICATION
    assert not wire.is_authenticated


async def test_node_that_does_not_know_the_users_yet_is_unavailable(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def identify(*_: Any) -> None:
        raise AuthError("the users are not known yet", grpc.StatusCode.UNAVAILABLE)

    monkeypatch.setattr(service.authenticator, "identify", identify)
    wire = FakeConnection(service)
    wire.send_bytes(greeting())
    assert await wire.close_reason() == CloseReason.UNAVAILABLE


async def test_notifies_clients_of_leader_change(service: ClientService) -> None:
    wire = await connect(service)
    service.role_changed()
    term = service.database.group.term
    assert await wire.next() == frames.Leader("n1:1", {1: "n1:1"}, term)


async def test_forwarding_node_receives_heartbeats(service: ClientService) -> None:
    wire = await connect(service, node=2)
    assert [type(await wire.next()) for _ in range(2)] == [frames.Leader] * 2


async def test_rolls_back_transactions_of_unresponsive_forwarding_node(
    node: RunningReplica, service: ClientService
) -> None:
    wire = await connect(service, node=2)
    wire.send(BEGIN)
    while not isinstance(await wire.next(), frames.Result):
        pass
    role = node.replica_loop.node.role
    assert isinstance(role, Leader)
    role.progress[2] = Progress(next_index=1, heard_at=node.replica_loop.node.now - 60_000)
    heard_at = role.progress[2].heard_at
    for check in range(2 * MAX_MISSED_CHECKS - 1):  # One successful check resets the count.
        role.progress[2].heard_at = (
            node.replica_loop.node.now if check == MAX_MISSED_CHECKS - 1 else heard_at
        )
        service.disconnect_unresponsive_nodes()
    assert not any(stream.over.is_set() for stream in service.streams)
    service.disconnect_unresponsive_nodes()
    del role.progress[2]  # Node 2 is not a real member.
    assert await wire.close_reason() == CloseReason.UNAVAILABLE
    # The write lock is free, and the transaction was rolled back.
    await node.write("INSERT INTO t VALUES (2)")
    assert await node.rows("SELECT x FROM t") == [[2]]


@pytest.mark.parametrize(
    "data",
    [
        b"\0garbage",
        PREAMBLE + frames.encode_message([frames.Cancel(1)]),
        PREAMBLE + frames.encode_message([]),
        greeting(frames.Hello(99)),
        PREAMBLE + message(b""),
        PREAMBLE + message(b"\xc1\xc1"),
        PREAMBLE + message(b"\x91" * 4_000),
        PREAMBLE + (frames.MAX_HANDSHAKE_BYTES + 1).to_bytes(4, "big"),
    ],
    ids=lambda data: repr(data[:20]),
)
async def test_invalid_handshake_is_a_protocol_error(service: ClientService, data: bytes) -> None:
    wire = FakeConnection(service)
    wire.send_bytes(data)
    assert await wire.close_reason() == CloseReason.PROTOCOL
    assert not (service.streams)
    assert not (wire.is_authenticated)


async def test_rejected_client_is_no_longer_read_and_then_aborted(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client_connection, "LINGER_SECONDS", 0.01)
    wire = FakeConnection(service)
    for _ in range(10):
        wire.send_bytes(b"\0" * 65_536)
    assert len(wire.unread) >= 8
    await until(lambda: wire.is_closed)
    assert not server_of(service).connections


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 3) | st.text(max_size=3) | st.binary(max_size=3),
    st.lists,
    max_leaves=4,
)
FRAMES = st.one_of(
    st.tuples(st.integers(0, 12), st.lists(VALUES, max_size=7)).map(lambda x: [x[0], *x[1]]),
    st.builds(
        frames.Hello,
        st.just(frames.PROTOCOL),
        token=st.text(),
        forwarded=st.booleans(),
        user=st.text(),
    ),
    st.builds(frames.Proof),
    st.builds(frames.Run, st.integers(0, 3), st.integers(0, 4), VALUES.map(encode) | st.binary()),
)
CHUNKS = st.one_of(
    st.binary(min_size=1),
    st.binary().map(message),
    st.lists(FRAMES, max_size=3).map(frames.encode_message),
)


@pytest.mark.slow
@settings(suppress_health_check=list(HealthCheck), max_examples=150)
@given(st.sampled_from([b"", PREAMBLE, greeting()]), st.lists(CHUNKS, max_size=4))
async def test_arbitrary_input_causes_no_internal_error_and_leaks_nothing(
    service: ClientService, caplog: pytest.LogCaptureFixture, start: bytes, chunks: list[bytes]
) -> None:
    caplog.clear()
    wire = FakeConnection(service)
    for chunk in filter(None, [start, *chunks]):
        wire.send_bytes(chunk)
        for _ in range(5):
            await asyncio.sleep(0)
    wire.protocol.eof_received()
    wire.abort()
    # A frame that is being validated in a thread stays charged until its task has been canceled.
    await until(lambda: service.quotas.used == 0, "the quota to be released")
    assert not [record for record in caplog.records if record.levelname == "ERROR"]
    assert not (service.streams)
    assert not (server_of(service).connections)


@pytest.mark.parametrize(
    "flood",
    [frames.encode_message([]) * 50_000, frames.encode_message([frames.Release(1)] * 16_000)],
    ids=["empty messages", "many frames"],
)
async def test_floods_share_one_time_slice_per_iteration_of_the_loop(
    service: ClientService, monkeypatch: pytest.MonkeyPatch, flood: bytes
) -> None:
    """All flooding connections share one time slice per event loop iteration.

    The fake clock advances by a fifth of a time slice in each step, so about five steps fit in one
    slice.
    """
    wires = [await connect(service) for _ in range(20)]
    other = await connect(service)
    sizes: list[int] = []
    receive = ClientStream.receive

    def counted(stream: ClientStream, batch: list[Any], *more: Any) -> None:
        sizes.append(len(batch))
        receive(stream, batch, *more)

    monkeypatch.setattr(ClientStream, "receive", counted)
    step_seconds = time_slices.SLICE_SECONDS / 5
    monkeypatch.setattr(time_slices, "perf_counter", lambda: len(sizes) * step_seconds)
    for wire in wires:
        wire.send_bytes(flood)
    assert len(sizes) <= 6
    other.send(frames.Validate(1, "SELECT 1"))
    assert (await other.next()).id == 1
    assert not any(wire.is_reading for wire in wires), "the floods are not over yet"
    assert max(sizes) <= 256


async def test_large_message_is_received_over_several_loop_iterations(
    service: ClientService,
) -> None:
    wire = await connect(service)
    size = client_connection.PACED_READ_BYTES
    body = encode(Statement("SELECT length(?)", [bytes(5 * size)]))
    data = frames.encode_message([frames.Run(1, Work.EXECUTE, body)])
    for start in range(0, len(data), size):
        wire.send_bytes(data[start : start + size])
    assert len(wire.unread) >= 3
    assert (await wire.next()).id == 1


@pytest.mark.slow
async def test_large_message_is_decoded_in_steps(service: ClientService) -> None:
    """Each name in the message grows twentyfold when it is decoded.

    Decoding the whole message in one step would therefore use too much memory.
    """
    wire = await connect(service)
    names = ["ab"] * frames.MAX_NAMES
    data = frames.encode_message([frames.Watch(n, "invalid", names, names) for n in range(100)])
    tracemalloc.start()
    try:
        wire.send_bytes(data)
        assert [(await wire.next()).id for _ in range(100)] == list(range(100))
        assert tracemalloc.get_traced_memory()[1] < 5 * len(data)
    finally:
        tracemalloc.stop()


async def test_partial_message_is_charged_until_it_is_handled(service: ClientService) -> None:
    wire = await connect(service)
    request = frames.encode_message([frames.Validate(1, "SELECT 1" + " " * 12_000)])
    wire.send_bytes(request[:10_000])
    assert service.quotas.used == quota.CONNECTION_BYTES + 10_000
    wire.send_bytes(request[10_000:])
    assert (await wire.next()).id == 1
    await until(lambda: service.quotas.used == quota.CONNECTION_BYTES)


async def test_input_beyond_the_quota_disconnects_a_client_but_not_a_node(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, node = await connect(service), await connect(service, node=2)
    monkeypatch.setattr(quota, "NODE_BYTES", service.quotas.used)
    monkeypatch.setattr(quota, "OVERDRAFT_BYTES", 10_000)
    request = frames.encode_message([frames.Release(1)] * 16_000)
    for wire in (client, node):
        wire.send_bytes(request[:-1])
    assert await client.close_reason() == CloseReason.UNAVAILABLE
    assert service.quotas.used == quota.CONNECTION_BYTES + len(request) - 1


async def test_disconnect_releases_write_lock(service: ClientService, node: RunningReplica) -> None:
    wire = await connect(service)
    wire.send(BEGIN)
    await wire.next()
    assert len(node.replica_loop.replica.scheduler.transactions) == 1
    wire.protocol.eof_received()
    await until(lambda: not node.replica_loop.replica.scheduler.transactions)
    assert await node.rows("SELECT count(*) FROM t") == [[0]]


async def test_ignores_requests_after_stream_is_closed(
    service: ClientService, node: RunningReplica
) -> None:
    wire = await connect(service)
    (stream,) = service.streams
    stream.over.set()
    await wire.close_reason()
    wire.send(BEGIN)
    await settle()
    assert not node.replica_loop.replica.scheduler.transactions


class FakeUpstream:
    """A fake connection to a leader that is currently unresponsive."""

    address = "n9:1"

    def __init__(self) -> None:
        self.sent: list[Any] = []

    def forward(self, frame: Any, client: Any, *, expects_response: bool) -> None:
        assert not expects_response
        self.sent.append(frame)

    def close(self) -> None:
        pass


async def test_sends_rollbacks_to_unresponsive_leader(
    service: ClientService, node: RunningReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    upstream = cast("Any", service._forwarder)._upstream = FakeUpstream()
    monkeypatch.setattr(node.replica_loop.replica, "known_leader", NO_NODE)
    ends: list[Callable[[ClientStream], Any]] = [
        lambda stream: stream.close(),
        lambda stream: stream.receive([frames.Rollback(2, 5)]),
        lambda stream: stream.receive([frames.Commit(2, 5)]),
        lambda stream: stream.receive([run(2, "SELECT 1", transaction=5)]),
    ]
    for end, revoke in zip(ends, [True, False, True, True], strict=True):
        stream = service.open_stream(None, ClientLabel())
        stream.transactions.forwarded.add(5)
        end(stream)
        assert upstream.sent.pop() == frames.Rollback(0, 5, revoke)
        assert not upstream.sent


@pytest.mark.slow
async def test_stops_reading_from_client_that_never_reads(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responses, "PAUSE_READING_BYTES", 1_000)
    wire = await connect(service)
    (stream,) = service.streams
    wire.protocol.pause_writing()
    for number in range(1, 50):
        wire.send(
            run(
                number,
                "SELECT hex(zeroblob(1000))",
                options=StatementOptions(consistency=Consistency.STALE),
            )
        )
        await until(lambda: stream.responses.size > 1_000)
    await settle()
    assert len(wire.unread) > 40
    wire.protocol.resume_writing()
    assert {(await wire.next()).id for _ in range(1, 50)} == set(range(1, 50))


async def test_disconnects_client_with_too_many_unread_responses(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", quota.CONNECTION_BYTES + 1_000)
    monkeypatch.setattr(quota, "OVERDRAFT_BYTES", 0)
    wire = await connect(service)
    wire.protocol.pause_writing()
    wire.send(*[frames.Validate(number, "SELECT 1") for number in range(50)])
    assert await wire.close_reason() == CloseReason.UNAVAILABLE
    assert not service.streams
    assert service.quotas.used == 0


async def test_responses_are_sent_before_the_error_that_closes_the_connection(
    service: ClientService,
) -> None:
    wire = await connect(service)
    wire.send_bytes(frames.encode_message([frames.Validate(1, "SELECT 1")]) + message(b"\xc1"))
    assert [type(await wire.next()) for _ in range(2)] == [frames.ValidationResult, frames.Fatal]


async def assert_unavailable(service: ClientService) -> None:
    wire = FakeConnection(service)
    wire.send_bytes(greeting())
    fatal = await wire.next()
    wire.abort()
    assert (type(fatal), fatal.reason) == (frames.Fatal, CloseReason.UNAVAILABLE)


async def test_limits_clients_per_node(
    service: ClientService, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "NODE_BYTES", 0)
    await assert_unavailable(service)


async def test_rejects_clients_before_joining_cluster() -> None:
    await assert_unavailable(ClientService(without_users()))


async def test_closing_the_server_closes_all_connections(service: ClientService) -> None:
    wires = [await connect(service), FakeConnection(service)]
    server_of(service).close()
    assert all(wire.is_closed for wire in wires)


async def test_drain_lets_open_transaction_finish(service: ClientService) -> None:
    wire = await connect(service)
    wire.send(BEGIN)
    await wire.next()
    draining = asyncio.create_task(service.drain_clients(TIMEOUT_SECONDS))
    await until(lambda: service.is_leaving)
    wire.send(run(2, "SELECT 1"), run(3, "SELECT x FROM t", transaction=7))
    rejected, page = await wire.next(), await wire.next()
    assert (rejected.id, rejected.error_code) == (2, ErrorCode.SHUTTING_DOWN)
    assert page.id == 3
    wire.send(frames.Commit(4, 7))
    assert (await wire.next()).id == 4
    assert await wire.close_reason() == CloseReason.UNAVAILABLE
    await asyncio.wait_for(draining, TIMEOUT_SECONDS)


async def test_drain_times_out_and_rejects_new_clients(
    service: ClientService,
) -> None:
    wire = await connect(service)
    wire.send(BEGIN)
    await wire.next()
    await service.drain_clients(0.02)
    assert len(service.streams) == 1
    await assert_unavailable(service)


@pytest.mark.parametrize("sender", [0, 2], ids=["driver", "follower"])
async def test_unreadable_request_fails_alone(service: ClientService, sender: int) -> None:
    wire = await connect(service, node=sender)
    insert = run(1, "INSERT INTO t VALUES (1)")
    options = [{"new": 1}, {"timeouts": {"new": 1}}, {"settings": 64}, {"consistency": 9}]
    unreadable = [
        with_fields(insert, new=1),
        with_fields(insert, type=99),
        {"type": 1, "id": 1},
        *(with_fields(insert, options=value) for value in options),
    ]
    wire.send(with_fields(insert, body=bytes(frames.MAX_BATCH_BYTES), new=1))
    wire.send(*unreadable, run(2, "INSERT INTO t VALUES (2) RETURNING rowid"))
    errors = []
    while not isinstance(response := await wire.next(), frames.Result):
        if not isinstance(response, frames.Leader):
            errors.append((response.id, response.error_code))
    assert errors == [(1, ErrorCode.UNREADABLE_REQUEST)] * (1 + len(unreadable))
    assert decode_result(response.payload).rows == [[1]]


async def test_unreadable_cancel_disconnects_only_a_driver(service: ClientService) -> None:
    driver = await connect(service)
    follower = await connect(service, node=2)
    for wire in driver, follower:
        wire.send(with_fields(frames.Cancel(1), new=1), frames.Validate(2, "SELECT 1"))
    assert await driver.close_reason() == frames.CloseReason.UNREADABLE
    while isinstance(response := await follower.next(), frames.Leader):
        pass
    assert response.id == 2


async def test_rejects_hello_with_unknown_field(service: ClientService) -> None:
    wire = FakeConnection(service)
    wire.send_bytes(greeting(with_fields(frames.Hello(frames.PROTOCOL), new=1)))
    assert await wire.close_reason() == frames.CloseReason.UNREADABLE
