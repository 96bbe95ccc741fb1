"""Tests of gRPC on a busy event loop."""

import asyncio
import time

import grpc
import pytest

from raftsql.net import event_loop
from raftsql.net.event_loop import EventLoop

CALLS = 1_500


def test_busy_loop_handles_many_grpc_events_per_iteration() -> None:
    async def count_iterations() -> int:
        async with grpc.aio.insecure_channel("unix:/nonexistent") as channel:
            call: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary("/a/b")
            failures = asyncio.gather(*(call(b"").code() for _ in range(CALLS)))
            iterations = 0
            while not failures.done():
                time.sleep(0.01)  # noqa: ASYNC251
                await asyncio.sleep(0)
                iterations += 1
            assert set(failures.result()) == {grpc.StatusCode.UNAVAILABLE}
            return iterations

    with asyncio.Runner(loop_factory=EventLoop) as runner:
        assert runner.run(count_iterations()) < CALLS / 3


@pytest.mark.parametrize("is_renamed", [False, True])
def test_warns_if_grpcio_has_renamed_its_callback(
    is_renamed: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def start_grpc() -> None:
        async with grpc.aio.insecure_channel("unix:/nonexistent"):
            event_loop.warn_if_grpc_is_unrecognized()

    if is_renamed:
        monkeypatch.setattr(event_loop, "_GRPC_CALLBACK", "another name")
    with asyncio.Runner(loop_factory=EventLoop) as runner:
        runner.run(start_grpc())
    assert ("grpcio" in caplog.text) == is_renamed
