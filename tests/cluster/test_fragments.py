"""Tests of large appends that travel in fragments."""

from collections.abc import AsyncIterator
from random import Random
from unittest.mock import Mock

import pytest

from raftsql.cluster.fragments import MAX_BATCH_BYTES, Reassembler, split
from raftsql.cluster.peer_codec import decode_message, encode_message
from raftsql.cluster.peer_service import PeerService
from raftsql.raft.config import RaftConfig
from raftsql.raft.messages import Append, Entry, EntryKind, Message, Position
from raftsql_proto import peers_pb2 as wire
from tests.support.fake_nodes import pair

HEADER = Append(3, Position(8, 2), [], commit=7, read_sequence=5)


def append_of(size: int) -> Append:
    entry = Entry(3, 9, EntryKind.COMMAND, Random(size).randbytes(size))
    return Append(3, Position(8, 2), [entry], commit=7, read_sequence=5)


def transmit(appends: list[Append], megabits: int) -> list[tuple[float, Message]]:
    """Return the messages that the receiver gets, each with the seconds of silence before it."""
    reassembler = Reassembler()
    delivered = []
    now = heard_at = 0.0
    for append in appends:
        for data in split(encode_message(append), append):
            now += 8 * len(data) / (megabits * 1e6)
            for message in reassembler.receive(wire.RaftBatch.FromString(data), now):
                delivered.append((now - heard_at, decode_message(message)))
                heard_at = now
    return delivered


def test_slow_link_delivers_headers_as_often_as_heartbeats() -> None:
    append = append_of(5 << 20)
    silences, messages = zip(*transmit([append], megabits=10), strict=True)
    assert max(silences) < RaftConfig(node=1, cluster=1).heartbeat_interval_ms / 1000
    assert list(messages) == [HEADER] * (len(messages) - 1) + [append]


@pytest.mark.parametrize("excess", [-1, 0, 1])
def test_fast_link_delivers_whole_appends_without_further_headers(excess: int) -> None:
    size = 3 * MAX_BATCH_BYTES
    overhead = len(encode_message(append_of(size))) - size
    appends = [append_of(size - overhead + excess), append_of(1 << 20)]
    assert [message for _, message in transmit(appends, megabits=1000)] == [HEADER, *appends]
    assert transmit(appends[:1], megabits=1000)[-1][1] == appends[0], "it needs no later append"


async def test_new_stream_discards_fragments_of_broken_stream() -> None:
    one, two = pair()
    service = PeerService(two.me, two)

    async def stream(fragments: list[bytes]) -> AsyncIterator[wire.RaftBatch]:
        yield wire.RaftBatch(hello=one.me.hello(2))
        for data in fragments:
            yield wire.RaftBatch.FromString(data)

    append = append_of(2 * MAX_BATCH_BYTES)
    fragments = list(split(encode_message(append), append))
    for sent in fragments[:1], fragments:
        async for status in service.Deliver(stream(sent), Mock()):
            assert status.accepted
    assert [message for message in two.received if message != HEADER] == [append]
