"""However the bytes of a connection are cut into pieces, the messages are the same."""

from __future__ import annotations

import asyncio
from itertools import pairwise
from typing import Any

import hypothesis.strategies as st
from hypothesis import given, settings

from raftsql_wire import http2
from raftsql_wire.connection import (
    Connection,
    ConnectionLimits,
    Keepalive,
    OnCall,
    UnfinishedMessages,
)
from raftsql_wire.http2 import Unpacker, packed
from raftsql_wire.server import Context
from tests.wire.raw import GREETING, call
from tests.wire.strict import framed

MESSAGES = st.lists(st.binary(max_size=40) | st.just(b"x" * 9_000), max_size=7)
"""Together they fit into the 64 KiB that a caller may send ahead."""
NAMES = st.text("abcxyz-", min_size=1, max_size=20)
TEXTS = st.binary(max_size=300).map(lambda value: value.decode("latin-1"))


def trusted(on_call: OnCall) -> Connection:
    limits = ConnectionLimits()
    unfinished = UnfinishedMessages(limits.unfinished_bytes_max)
    return Connection(limits, Keepalive(60.0, 60.0), on_call, set(), unfinished, is_trusted=True)


class Sink(asyncio.Transport):
    """A transport that sends nothing."""

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def write(self, data: Any) -> None: ...

    def is_closing(self) -> bool:
        return False

    def close(self) -> None:
        raise AssertionError("the connection was refused")


def cut(data: bytes, places: list[int]) -> list[bytes]:
    """The same bytes in pieces."""
    ends = sorted({place % (len(data) + 1) for place in places} | {0, len(data)})
    return [data[begin:end] for begin, end in pairwise(ends)]


async def heard(pieces: list[bytes]) -> list[bytes]:
    """What a service reads of one call that comes in these pieces."""
    begun: list[Context] = []

    def began(*call: Any) -> None:
        begun.append(Context(*call))

    connection = trusted(began)
    connection.connection_made(Sink())
    for piece in pieces:
        connection.data_received(piece)
    connection.connection_lost(None)
    found = []
    while (message := await begun[0].stream.read()) is not None:
        found.append(message)
    return found


PLACES = st.lists(st.integers(min_value=0), max_size=30)


@settings(max_examples=100, deadline=None)
@given(MESSAGES, PLACES, PLACES)
def test_messages_do_not_depend_on_frames_and_pieces(
    messages: list[bytes], frames: list[int], pieces: list[int]
) -> None:
    said = cut(b"".join(map(framed, messages)), frames)
    whole = b"".join(http2.frame(http2.DATA, 0, 1, part) for part in said)
    ended = http2.frame(http2.DATA, http2.END_STREAM, 1)
    sent = cut(GREETING + call(1, "each") + whole + ended, pieces)
    assert asyncio.run(heard(sent)) == messages


@settings(max_examples=100, deadline=None)
@given(st.lists(st.tuples(NAMES, TEXTS), max_size=9))
def test_headers_are_read_as_they_were_written(fields: list[tuple[str, str]]) -> None:
    assert Unpacker().fields(packed(fields)) == fields


@settings(max_examples=100, deadline=None)
@given(st.lists(st.binary(max_size=60), max_size=5), PLACES)
def test_no_bytes_break_more_than_their_connection(blocks: list[bytes], pieces: list[int]) -> None:
    """Headers of chance: they are taken, or refused as a violation, and nothing else is raised."""
    frames = [
        http2.frame(kind, http2.END_HEADERS, 2 * number + 1, block)
        for number, block in enumerate(blocks)
        for kind in (http2.HEADERS, http2.SETTINGS, http2.DATA)
    ]

    async def hear() -> None:
        connection = trusted(lambda *call: None)
        closed = Closed()
        connection.connection_made(closed)
        for piece in cut(GREETING + b"".join(frames), pieces):
            if not closed.is_closed:
                connection.data_received(piece)
        connection.connection_lost(None)

    asyncio.run(hear())


class Closed(Sink):
    """Notes that it was closed."""

    is_closed = False

    def close(self) -> None:
        self.is_closed = True
