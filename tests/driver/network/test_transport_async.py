"""Asyncio streams: request batching, size limits and reporting of lost requests."""

import asyncio
from typing import Any

import pytest

from raftsql_common import frames as f
from raftsql_common.platform import monotonic
from raftsql_common.stored_types import Statement, Work
from raftsql_driver.conninfo import parse
from raftsql_driver.errors import InterfaceError, Unavailable
from raftsql_driver.network import protocol
from raftsql_driver.network.protocol import SharedCredentials
from raftsql_driver.network.race import Race
from raftsql_driver.network.transport_async import (
    MAX_READ_BATCH,
    MAX_WRITE_BATCH,
    AsyncStream,
    open_stream,
)
from raftsql_driver.steps import Lost
from tests.driver.fake import FakeServer, Node


async def opened(server: FakeServer) -> AsyncStream:
    return await stream_to(server.nodes[0].address)


async def stream_to(node: str, **options: str) -> AsyncStream:
    return await open_stream(
        Race([node], monotonic(), 10.0), SharedCredentials(parse(node, options))
    )


def make_request(number: int, size_bytes: int = 0) -> f.Run:
    body = f.encode(Statement("SELECT length(?)", ["x" * size_bytes]))
    return f.Run(number, Work.EXECUTE, body)


def future() -> asyncio.Future[Any]:
    return asyncio.get_running_loop().create_future()


async def test_responses_are_matched_to_requests(server: FakeServer) -> None:
    stream = await opened(server)
    tickets = [future() for _ in range(50)]
    for number, ticket in enumerate(tickets):
        stream.submit(make_request(number, number), ticket)
    pages = await asyncio.gather(*tickets)
    assert [f.decode_rows(page.rows) for page in pages] == [[[number]] for number in range(50)]
    await stream.close()


async def test_rows_of_canceled_request_are_released(server: FakeServer) -> None:
    stream = await opened(server)
    ticket = future()
    body = f.encode(Statement("SELECT 1 UNION ALL SELECT 2 UNION ALL SELECT 3", []))
    stream.submit(f.Run(1, Work.EXECUTE, body, page_rows=1), ticket)
    ticket.cancel()
    for number in (2, 3):
        other = future()
        stream.submit(make_request(number), other)
        await other
    assert server.seen["Release"] == 1
    await stream.close()


async def test_batch_is_split_at_message_size_limit(server: FakeServer) -> None:
    stream = await opened(server)
    half = f.MESSAGE_BYTES // 2 - 1000

    def lengths(requests: list[f.Run]) -> list[int]:
        stream._waiting += requests
        found = []
        while stream._waiting:
            found.append(len(f.decode_client_frames(stream.next_message()[4:])))
        return found

    assert lengths([make_request(number, half) for number in range(5)]) == [2, 2, 1]
    assert lengths([make_request(1), make_request(2, f.MAX_BATCH_BYTES), make_request(3)]) == [
        1,
        1,
        1,
    ]
    assert lengths([make_request(number) for number in range(5000)]) == [5000]
    await stream.close()


@pytest.mark.parametrize(("session", "max_batch"), [(0, MAX_READ_BATCH), (1, MAX_WRITE_BATCH)])
async def test_first_requests_are_sent_while_others_are_being_queued(
    server: FakeServer, session: int, max_batch: int
) -> None:
    """A batch is sent as soon as it reaches its size limit.

    The size limit is higher for a batch that contains a write, because each such batch costs a Raft
    round trip.
    """
    stream = await opened(server)
    tickets = [future() for _ in range(max_batch + 3)]
    waiting = []
    for number, ticket in enumerate(tickets):
        run = make_request(number)
        run.session = session
        run.sequence = number + 1
        stream.submit(run, ticket)
        waiting.append(len(stream._waiting))
    assert waiting == [*range(1, max_batch), 0, 1, 2, 3]
    await asyncio.gather(*tickets)
    await stream.close()


@pytest.mark.slow
async def test_requests_are_batched_while_large_message_is_blocked(server: FakeServer) -> None:
    stream = await opened(server)
    tickets = [future() for _ in range(3 * MAX_READ_BATCH)]
    stream.submit(make_request(0, 32 << 20), tickets[0])
    stream.flush()
    for number, ticket in enumerate(tickets[1:], 1):
        stream.submit(make_request(number), ticket)
    assert len(stream._waiting) == len(tickets) - 1
    await asyncio.gather(*tickets)
    await stream.close()


@pytest.mark.slow
@pytest.mark.parametrize("slow", ["there", "back"])
async def test_slow_large_message_does_not_mark_node_unresponsive(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    """If the driver treated a slow transfer as a sign of an unresponsive node, a large value could
    never be sent over a slow link.
    """
    monkeypatch.setattr(protocol, "UNRESPONSIVE_S", 0.75)
    finished = asyncio.Event()

    async def forward(
        direction: str, source: asyncio.StreamReader, target: asyncio.StreamWriter
    ) -> None:
        while data := await source.read(1 << 18):
            if direction == slow:
                await asyncio.sleep(0.02)  # At 12 MiB/s, the value takes over a second.
            target.write(data)
        target.close()
        await target.wait_closed()

    async def slow_proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far = await asyncio.open_connection("127.0.0.1", server.nodes[0].port)
        await asyncio.gather(forward("there", reader, far[1]), forward("back", far[0], writer))
        finished.set()

    async with await asyncio.start_server(slow_proxy, "127.0.0.1", 0) as proxy:
        port = proxy.sockets[0].getsockname()[1]
        stream = await stream_to(f"127.0.0.1:{port}")
        text = "SELECT ?" if slow == "back" else "SELECT length(?)"
        body = f.encode(Statement(text, ["x" * (16 << 20)]))
        ticket = future()
        stream.submit(f.Run(1, Work.EXECUTE, body), ticket)
        assert type(await ticket) is f.Page
        await stream.close()
        await finished.wait()


async def test_tolerates_late_delivery_of_large_message(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    stream = await opened(server)
    monkeypatch.setattr(Node, "take", lambda *_: None)
    ticket = future()
    stream.submit(make_request(1, 1 << 20), ticket)
    stream.flush()
    checks = 0
    while not stream.closed:
        stream.on_silence()
        checks += 1
    assert checks > (1 << 20) / protocol.MIN_BYTES_PER_SECOND / protocol.SILENCE_S
    assert type(await ticket) is Lost


async def test_single_frame_can_exceed_batch_size(server: FakeServer) -> None:
    stream = await opened(server)
    ticket = future()
    stream.submit(make_request(1, 8 << 20), ticket)
    assert f.decode_rows((await ticket).rows) == [[8 << 20]]
    await stream.close()


async def test_distinguishes_unsent_from_possibly_delivered_requests(server: FakeServer) -> None:
    stream = await opened(server)
    server.faults.slow_s = 10.0
    sent, unsent, after = future(), future(), future()
    stream.submit(make_request(1), sent)
    await asyncio.sleep(0.05)
    stream.submit(make_request(2), unsent)
    await stream.close("on purpose")
    stream.submit(make_request(3), after)
    assert [ticket.result() for ticket in (sent, unsent, after)] == [
        Lost("on purpose", sent=True),
        Lost("on purpose", sent=False),
        Lost("on purpose", sent=False),
    ]


async def test_stream_closed_by_node_reports_node_and_reason(server: FakeServer) -> None:
    stream = await opened(server)
    closed: list[Any] = []
    stream.on_close = closed.append
    ticket = future()
    server.faults.slow_s = 10.0
    stream.submit(make_request(1), ticket)
    await asyncio.sleep(0.05)
    server.kill(1)
    lost = await ticket
    assert lost.sent
    assert server.nodes[0].address in lost.reason
    assert closed == [stream]
    server.revive(1)


async def test_leader_announcement_reaches_cluster(server: FakeServer) -> None:
    stream = await opened(server)
    announcement = future()
    stream.on_leader = announcement.set_result
    server.announce(f.Leader("elsewhere:1", {7: "elsewhere:1"}))
    assert (await announcement).address == "elsewhere:1"
    await stream.close()


async def test_reports_unrelated_grpc_server(unused_tcp_port: int) -> None:
    import grpc

    other = grpc.aio.server()
    other.add_insecure_port(f"127.0.0.1:{unused_tcp_port}")
    await other.start()
    with pytest.raises(Unavailable, match="not a raftsql node"):
        await stream_to(f"127.0.0.1:{unused_tcp_port}")
    await other.stop(0)


async def test_error_names_missing_certificate() -> None:
    with pytest.raises(InterfaceError, match="no-such-file"):
        await stream_to("127.0.0.1:1", sslrootcert="/no-such-file")
