"""Sends a large append in fragments, so that it doesn't cause an election on a slow link.

A megabyte takes longer than an election timeout at 10 Mbit/s, and heartbeats wait behind it. Each
fragment therefore carries the append's *header*: the same append without its entries. That is a
valid Raft message, so it postpones the follower's election, and the response shows the leader that
the follower is alive. The Raft core knows nothing about fragments, and an entry may have any size.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from raftsql.cluster.peer_codec import encode_message
from raftsql.raft.messages import Append
from raftsql_proto import peers_pb2 as wire

MAX_BATCH_BYTES: Final = 64 << 10
"""Maximum size of the messages or the fragment in one batch. That takes 50 ms at 10 Mbit/s, which
leaves time for TCP's retransmissions and for other traffic."""

HEADER_INTERVAL_SECONDS: Final = 0.025
"""Time without a message after which a header is delivered. A fast link thus needs no responses to
its fragments."""


def split(encoded: bytes, append: Append) -> Iterator[bytes]:
    """Yield the serialized batches that carry `append`, given the result of `encode_message`."""
    (header,) = wire.RaftBatch.FromString(encode_message(replace(append, entries=()))).messages
    for start in range(0, len(encoded), MAX_BATCH_BYTES):
        end = start + MAX_BATCH_BYTES
        batch = wire.RaftBatch()
        batch.fragment.data = encoded[start:end]
        if end < len(encoded):
            batch.fragment.header.CopyFrom(header)
        yield batch.SerializeToString()


class Reassembler:
    """Turns the batches of one stream into messages."""

    def __init__(self) -> None:
        self._fragments: list[bytes] = []
        self._header_due = 0.0

    def receive(self, batch: wire.RaftBatch, now: float) -> Sequence[wire.RaftMessage]:
        """Return the messages to deliver for a batch that has arrived at `now`, in seconds."""
        messages: Sequence[wire.RaftMessage] = batch.messages
        if batch.HasField("fragment"):
            self._fragments.append(batch.fragment.data)
            if not batch.fragment.HasField("header"):
                messages = wire.RaftBatch.FromString(b"".join(self._fragments)).messages
                self._fragments.clear()
            elif now >= self._header_due:
                messages = [batch.fragment.header]
        if messages:
            self._header_due = now + HEADER_INTERVAL_SECONDS
        return messages
