"""A client's stream as bytes: however the bytes are cut, the same messages come out."""

from __future__ import annotations

import random

import pytest

from raftsql_proto.client_pb2 import Frames
from raftsql_proto.frames import from_message, to_message
from raftsql_wire import http2
from raftsql_wire.call import FRAME_BYTES, STREAM_ID, CallState
from raftsql_wire.http2 import ProtocolError, Setting, Status


def data(content: bytes, flags: int = 0) -> bytes:
    return http2.frame(http2.DATA, flags, STREAM_ID, content)


def message(content: bytes) -> bytes:
    return b"\0" + len(content).to_bytes(4, "big") + content


def cut(whole: bytes, chance: random.Random) -> list[bytes]:
    places = sorted(chance.randrange(len(whole) + 1) for _ in range(9))
    return [whole[a:b] for a, b in zip([0, *places], [*places, len(whole)], strict=True)]


@pytest.mark.parametrize("seed", range(20))
def test_messages_are_the_same_however_their_bytes_are_cut(seed: int) -> None:
    chance = random.Random(seed)
    sent = [chance.randbytes(chance.choice([0, 1, 5, 300, 70_000])) for _ in range(12)]
    stream = b"".join(map(message, sent))
    frames = b"".join(data(part) for part in cut(stream, chance) if len(part) <= FRAME_BYTES)
    if len(frames) - len(stream) != 9 * 10:  # A part was too long for a frame.
        frames = b"".join(
            data(stream[at : at + FRAME_BYTES]) for at in range(0, len(stream), FRAME_BYTES)
        )
    ending = http2.packed(http2.trailers(Status.UNAVAILABLE, "bye"))
    whole = http2.settings({}) + http2.headers(0, STREAM_ID, http2.packed([(":status", "200")]))
    whole += frames + http2.headers(http2.END_STREAM, STREAM_ID, ending)
    call = CallState("db:1", "/a/b", encrypted=False)
    assert [each for part in cut(whole, chance) for each in call.receive(part)] == sent
    assert call.ended == (Status.UNAVAILABLE, "bye")


def test_a_long_message_leaves_as_the_node_has_room() -> None:
    call = CallState("db:1", "/a/b", encrypted=False)
    content = random.Random(1).randbytes(300_000)
    left = call.send(content)
    assert call.is_blocked
    assert call.send(b"behind it") == b""
    call.output = b""
    call.receive(http2.settings({Setting.INITIAL_WINDOW_SIZE: 1 << 20}))
    assert call.is_blocked, "the connection has a window of its own"
    call.receive(http2.window_update(0, 1 << 20))
    assert not call.is_blocked
    found, frames = b"", left + call.output
    while frames:
        length, kind = int.from_bytes(frames[:3], "big"), frames[3]
        found += frames[9 : 9 + length] if kind == http2.DATA else b""
        frames = frames[9 + length :]
    assert found == message(content) + message(b"behind it")


@pytest.mark.parametrize(
    ("said", "status", "details"),
    [
        (http2.reset(STREAM_ID, http2.ErrorCode.REFUSED_STREAM), Status.UNAVAILABLE, "not taken"),
        (http2.goaway(0, http2.ErrorCode.NO_ERROR, "about to stop"), Status.UNAVAILABLE, "to stop"),
        (
            http2.headers(0, STREAM_ID, http2.packed([(":status", "404")])) + data(b"<html>no", 1),
            Status.UNAVAILABLE,
            "HTTP status 404",
        ),
    ],
)
def test_a_call_that_the_other_side_ends_says_why(said: bytes, status: int, details: str) -> None:
    call = CallState("db:1", "/a/b", encrypted=False)
    assert call.receive(http2.settings({}) + said) == []
    assert call.ended is not None
    assert call.ended[0] == status
    assert details in call.ended[1]


def test_a_place_that_speaks_otherwise_is_told_apart() -> None:
    call = CallState("db:1", "/a/b", encrypted=False)
    with pytest.raises(ProtocolError) as raised:
        call.receive(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    assert call.lost(raised.value) == "the server does not speak HTTP/2"
    assert "does it use TLS" in CallState("db:1", "/a/b", encrypted=False).lost(None)


@pytest.mark.parametrize("length", [0, 1, 127, 128, 16_383, 16_384, 3_000_000])
def test_a_message_is_what_protobuf_makes_of_it(length: int) -> None:
    batch = b"x" * length
    if length:
        assert to_message(batch) == Frames(batch=batch).SerializeToString()
    assert from_message(to_message(batch)) == batch


@pytest.mark.parametrize("wrong", [b"", b"\x0a\x05abc", b"\x0a\x01abc", b"\x12\x01a"])
def test_other_messages_are_refused(wrong: bytes) -> None:
    with pytest.raises(ValueError, match="no message of frames"):
        from_message(wrong)
