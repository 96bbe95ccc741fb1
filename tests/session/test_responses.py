"""Tests of the response queue: batching, backpressure and size limits."""

import asyncio
from typing import Any

import apsw
import msgspec
import pytest

from raftsql.engine.queries.reader import RowPage
from raftsql.limits.quota import NODE_BYTES, OVERDRAFT_BYTES, Quotas
from raftsql.session import responses
from raftsql.session.metrics import RequestOutcome
from raftsql.session.open_requests import Responder
from raftsql.session.responses import ResponseQueue
from raftsql.sql.commands import encode
from raftsql_common import frames
from raftsql_common.stored_types import Done, ErrorCode, Failed, decode_result


class FakeTransport:
    """A fake transport that collects the messages written to a client."""

    def __init__(self) -> None:
        self.messages: list[list[Any]] = []

    def write(self, message: bytes) -> None:
        self.messages.append(frames.decode_server_frames(message[4:]))


def queue() -> ResponseQueue:
    return ResponseQueue(asyncio.get_running_loop().call_soon, lambda: None)


def result(number: int, size: int = 10) -> frames.Result:
    return frames.Result(number, msgspec.Raw(encode(Done(0, 0, None, [["x" * size]]))))


async def test_batches_queued_responses() -> None:
    pending, transport = queue(), FakeTransport()
    pending.resume(transport.write)
    for number in range(3):
        pending.put(result(number))
    await asyncio.sleep(0)
    assert [[f.id for f in message] for message in transport.messages] == [[0, 1, 2]]


async def test_sends_nothing_if_queue_is_empty() -> None:
    pending, transport = queue(), FakeTransport()
    pending.resume(transport.write)
    assert transport.messages == []


@pytest.mark.parametrize("kind", ["result", "page"])
async def test_splits_batches_at_message_size_limit(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(responses, "MAX_MESSAGE_BYTES", 250)
    pending, transport = queue(), FakeTransport()
    rows = msgspec.Raw(encode([["x" * 80]]))
    for number in range(5):
        frame = result(number, 80) if kind == "result" else frames.Page(number, None, rows)
        pending.put(frame, 100)
    pending.put(result(5, 400), 420)
    pending.resume(transport.write)
    assert [[f.id for f in message] for message in transport.messages] == [[0, 1], [2, 3], [4], [5]]


async def test_wait_for_reader_blocks_until_client_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(responses, "PAUSE_READING_BYTES", 100)
    pending, transport = queue(), FakeTransport()

    def write_and_fill_buffer(message: bytes) -> None:
        transport.write(message)
        pending.pause()

    pending.put(result(1), 150)
    pending.resume(write_and_fill_buffer)
    pending.put(result(2), 10)
    waiting = asyncio.create_task(pending.wait_for_reader())
    for _ in range(20):
        await asyncio.sleep(0)
    assert not waiting.done()
    assert len(transport.messages) == 1
    pending.resume(transport.write)
    await waiting
    assert (len(transport.messages), pending.size) == (2, 0)


async def test_drops_unread_responses_that_exceed_the_quota() -> None:
    pending, transport = queue(), FakeTransport()
    quota = pending.quota = Quotas()[1]
    pending.put(result(0), 100)
    assert (quota.used, pending.is_backed_up) == (100, False)
    quota.charge(NODE_BYTES // 2)
    assert pending.is_backed_up
    assert not pending.is_lost
    quota.charge(OVERDRAFT_BYTES // 2)
    assert not pending.has_room(1 << 20)
    pending.put(result(1), 100)
    assert pending.is_lost
    assert quota.used == (NODE_BYTES + OVERDRAFT_BYTES) // 2
    pending.resume(transport.write)
    assert transport.messages == []


class FakeOpenRequests:
    """The parts of `OpenRequests` that a `Responder` uses."""

    def __init__(self) -> None:
        self.responses = queue()
        self.closed: list[int] = []

    def done(self, request: int, outcome: RequestOutcome, response: object = 0) -> None:
        self.closed.append(request)

    def leader_address(self) -> str:
        return "n3:1"


async def test_error_response_includes_leader_address() -> None:
    requests = FakeOpenRequests()
    Responder(requests, 5).rejected(ErrorCode.NOT_LEADER, "not here")
    transport = FakeTransport()
    requests.responses.resume(transport.write)
    ((frame,),) = transport.messages
    assert frame == frames.ErrorResponse(5, ErrorCode.NOT_LEADER, "not here", "n3:1")
    assert requests.closed == [5]


async def test_page_that_overflows_queue_fails_without_disconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If a result page overflows the response queue, the request fails, but the client stays
    connected.

    Even a fast client can fill the queue, if many of its reads finish at the same time.
    """
    monkeypatch.setattr(responses, "MAX_QUEUED_BYTES", 1_000)
    requests, transport = FakeOpenRequests(), FakeTransport()
    for number in range(3):
        Responder(requests, number).page(RowPage([], encode([["x" * 600]]), 1, None), 0, 0)
    Responder(requests, 3).page(RowPage([], encode([["x" * 2_000]]), 1, None), 0, 0)
    assert not requests.responses.is_lost
    requests.responses.resume(transport.write)
    ((first, second, third, large),) = transport.messages
    assert isinstance(first, frames.Page)
    assert [second.error_code, third.error_code] == [ErrorCode.OVERLOADED, ErrorCode.OVERLOADED]
    failed = decode_result(large.payload)
    assert isinstance(failed, Failed)
    assert failed.code == apsw.SQLITE_TOOBIG
