"""A peer that vanished is noticed by its silence; one that is quiet, or was not heard, stays."""

from __future__ import annotations

import asyncio
import os
import time

import grpc
import pytest

from raftsql_wire import http2
from raftsql_wire.connection import Keepalive
from tests.wire.raw import GREETING, Raw, call, message, raw, raw_server
from tests.wire.talking import Talk, channel_to, ours

BRISK = Keepalive(every_s=0.02, timeout_s=0.1)
ANSWER = http2.frame(http2.PING, http2.ACK, 0, b"are you?")


async def test_a_server_that_falls_silent_is_given_up() -> None:
    async with raw_server() as (port, come), channel_to(port, keepalive=BRISK) as channel:
        call = channel.stream_stream("/Talk/each")()
        await call.write(b"anybody?")
        peer: Raw = await come.get()
        await peer.send(http2.settings({}))
        with pytest.raises(grpc.RpcError, match="nothing was heard for 0") as lost:
            await call.read()
        assert lost.value.code() is grpc.StatusCode.UNAVAILABLE


async def test_a_client_that_falls_silent_loses_its_calls(talk: Talk) -> None:
    asked = GREETING + call(1, "endless") + message(1, b"")
    async with ours(talk, keepalive=BRISK) as port, raw(port, asked) as peer:
        assert await peer.goodbye() is None
        await talk.ended.wait()


@pytest.mark.long
async def test_a_quiet_peer_that_answers_is_kept(talk: Talk) -> None:
    """It is asked less often than it would have to speak by itself."""
    async with ours(talk, keepalive=BRISK) as port, raw(port, GREETING) as peer:
        for _ in range(8):
            await peer.until(http2.PING)
            await peer.send(ANSWER)


async def test_an_answer_counts_that_came_while_this_process_was_held_up(talk: Talk) -> None:
    async with ours(talk, keepalive=BRISK) as port, raw(port, GREETING) as peer:
        for _ in range(3):
            await peer.until(http2.PING)
            os.write(peer.writer.get_extra_info("socket").fileno(), ANSWER)
            time.sleep(0.15)  # noqa: ASYNC251 - The loop stands still: that is the point.


async def test_a_client_whose_threads_do_not_read_keeps_its_calls(talk: Talk) -> None:
    """Its kernel answers for it."""
    patient = Keepalive(every_s=0.02, timeout_s=0.02, while_open=False)
    asked = GREETING + call(1, "same") + message(1, b"x")
    async with ours(talk, keepalive=patient) as port, raw(port, asked) as peer:
        accepted = await peer.until(http2.HEADERS)
        assert accepted
        await asyncio.sleep(0.2)
        await peer.send(http2.frame(http2.PING, 0, 0, b"and you?"))
        kinds = []
        while not kinds or kinds[-1] != http2.PING:
            kinds.append((await peer.frame())[0])
        assert kinds.count(http2.PING) == 1, "the answer, and no question"
