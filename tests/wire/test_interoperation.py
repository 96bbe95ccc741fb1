"""Calls of every kind between this repository's gRPC and grpcio's, in both directions."""

from __future__ import annotations

import asyncio

import grpc
import pytest

from tests.wire.callers import Caller

KIB, MIB = 1 << 10, 1 << 20
SIZES = [
    0, 1, 16 * KIB - 6, 16 * KIB - 5, 16 * KIB - 1, 16 * KIB, 16 * KIB + 1,
    64 * KIB - 14, 64 * KIB - 5, 64 * KIB, 64 * KIB + 14, 4 * MIB, 20 * MIB,
]  # fmt: skip


async def test_a_message_of_any_size_comes_back_as_it_was(someone: Caller) -> None:
    for size in SIZES:
        message = (b"0123456789abcdef!" * (size // 17 + 1))[:size]
        assert await someone.ask("same", message) == message, f"{size} bytes"


async def test_many_messages_come_in_their_order(someone: Caller) -> None:
    found = await someone.listen("count", b"2000 3")
    assert found == [bytes([number % 256]) * 3 for number in range(2000)]


async def test_large_messages_come_one_after_the_other(someone: Caller) -> None:
    found = await someone.listen("count", b"12 1500000")
    assert found == [bytes([number]) * 1_500_000 for number in range(12)]


async def test_no_message_is_an_answer_too(someone: Caller) -> None:
    assert await someone.listen("count", b"0 0") == []
    assert await someone.tell("total", []) == b"0 0"
    assert await someone.talk("each", []) == []


async def test_a_stream_of_requests_is_summed_up(someone: Caller) -> None:
    assert await someone.tell("total", [b""] * 500 + [b"x" * 70_000] * 20) == b"520 1400000"


async def test_both_sides_talk_at_once(someone: Caller) -> None:
    said = [bytes([number % 256]) * (number * 37) for number in range(600)]
    assert await someone.talk("each", said) == said


async def test_a_service_may_end_before_it_has_heard_all(someone: Caller) -> None:
    assert await someone.talk("first_only", [b"first"]) == [b"first"]


async def test_hundreds_of_calls_run_at_once(someone: Caller) -> None:
    asked = [str(number).encode() * 50 for number in range(400)]
    answers = await asyncio.gather(*(someone.ask("same", request) for request in asked))
    assert answers == asked


async def test_metadata_arrive(someone: Caller) -> None:
    said = (("x-text", "a value, with = and ;"), ("x-other", "100 %"), ("x-text", "again"))
    told = await someone.ask("told", b"", metadata=said)
    assert told == repr(sorted(said)).encode()


@pytest.mark.parametrize("details", ["", "plain", "100 % größer: 数\n\ttab", "%41 stays %41"])
async def test_a_refusal_says_why(someone: Caller, details: str) -> None:
    with pytest.raises(grpc.RpcError) as refused:
        await someone.ask("refuse", details.encode())
    error = refused.value
    assert (error.code(), error.details()) == (grpc.StatusCode.DATA_LOSS, details)


async def test_a_refusal_may_follow_a_message(someone: Caller) -> None:
    with pytest.raises(grpc.RpcError, match="after one message") as refused:
        await someone.listen("refuse_later", b"first")
    assert refused.value.code() is grpc.StatusCode.ABORTED


async def test_a_fault_of_the_service_is_told_as_one(someone: Caller) -> None:
    with pytest.raises(grpc.RpcError) as failed:
        await someone.ask("fail", b"")
    assert failed.value.code() is grpc.StatusCode.UNKNOWN
    assert "ValueError" in failed.value.details()


async def test_a_method_that_is_not_there_is_told_as_such(someone: Caller) -> None:
    with pytest.raises(grpc.RpcError) as unknown:
        await someone.ask("nothing", b"")
    assert unknown.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_a_call_ends_at_its_deadline(someone: Caller) -> None:
    with pytest.raises(grpc.RpcError) as late:
        await someone.ask("patient", b"", timeout=0.05)
    assert late.value.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    assert await someone.ask("same", b"still there") == b"still there"
