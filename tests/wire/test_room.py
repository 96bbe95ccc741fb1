"""Who gives room byte by byte gets all that was meant for it, and makes this side do little."""

from __future__ import annotations

import pytest

from raftsql_wire import http2
from raftsql_wire.http2 import Setting
from tests.marks import sample
from tests.wire.raw import GREETING, call, message, raw
from tests.wire.talking import Talk, ours

CALLS = 40
SIZE = 4_000
"""All answers together are longer than the room that there is at first."""


def whole(number: int) -> bytes:
    return call(number) + message(number, bytes([number]) * SIZE, http2.END_STREAM)


@pytest.mark.parametrize("step", sample([1_000, 60_000, 7], 2))
async def test_room_for_all_calls_goes_from_one_to_the_next(talk: Talk, step: int) -> None:
    numbers = range(1, 2 * CALLS, 2)
    got = dict.fromkeys(numbers, b"")
    left = http2.WINDOW_DEFAULT
    async with ours(talk) as port, raw(port, GREETING, *map(whole, numbers)) as peer:
        while any(len(answer) < SIZE + http2.PREFIX_BYTES for answer in got.values()):
            if not left:
                await peer.send(http2.window_update(0, step))
                left = step
            kind, _, number, content = await peer.frame()
            if kind == http2.DATA:
                left -= len(content)
                got[number] += content
            assert left >= 0, "more was sent than there was room for"
    assert all(got[number][-1:] == bytes([number]) for number in numbers)


async def test_room_for_a_call_wakes_that_one_alone(talk: Talk) -> None:
    shut = http2.PREFACE + http2.settings({Setting.INITIAL_WINDOW_SIZE: 0})
    async with ours(talk) as port, raw(port, shut, whole(1), whole(3), whole(5)) as peer:
        for number, size in ((3, 10), (1, 20), (3, 30), (5, 1)):
            await peer.send(http2.window_update(0, 1), http2.window_update(number, size))
            flags, content = await peer.until(http2.DATA)
            assert (flags, len(content)) == (0, size)
        # Room for all of them at once lets each finish.
        await peer.send(http2.settings({Setting.INITIAL_WINDOW_SIZE: 2 * SIZE}))
        ended = set()
        while ended != {1, 3, 5}:
            kind, flags, number, _ = await peer.frame()
            if kind == http2.HEADERS and flags & http2.END_STREAM:
                ended.add(number)
