"""Tests of gRPC on a busy event loop."""

from __future__ import annotations

import asyncio
import time

import grpc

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
