"""Proposes the chunks of a large write, a few at a time.

The write has been executed and still holds the write lock, so no other command enters the log until
its series of entries ends (`engine/writes/chunks.py` describes the format). A chunk is proposed
only when the earlier ones are nearly all applied. This limits the log's memory use, and the amount
of data that a heartbeat can be queued behind.

A series ends in one of three ways:

* The owner of the write proposes the final entry, as it would propose a small write.
* The write is rolled back, for example because its client has disconnected. A DISCARD_CHUNKS entry
  is proposed instead.
* This node loses leadership. The first entry of the next leader discards the chunks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from raftsql.engine.statements.headers import header_of
from raftsql.engine.writes.chunks import RequestLog
from raftsql.engine.writes.pipeline import Executed
from raftsql.raft.ready import ProposalDropped
from raftsql.sql.commands import CommandKind, encode_command

if TYPE_CHECKING:
    from raftsql.replica.replica import Replica

MAX_CHUNKS_IN_FLIGHT: Final = 2
"""Maximum number of chunks that are proposed but not yet applied on the leader.

The limit is low because a follower must receive all of these chunks before the next heartbeat.
"""


class _Series(Struct):
    requests: RequestLog
    is_wanted: Callable[[], bool]
    finish: Callable[[], None]
    term: int
    clock_ms: int
    proposed: int = 0
    """The number of chunks that are in the log."""


class ChunkProposer:
    """Proposes the chunks of one write at a time."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._node = replica.node
        self._series: _Series | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a write's chunks are being proposed.

        No other write may execute in the meantime.
        """
        return self._series is not None

    def start(
        self, command: Executed, is_wanted: Callable[[], bool], finish: Callable[[], None]
    ) -> None:
        """Begin to propose the chunks of a write.

        Args:
            command: The final entry and its chunks. The chunks are closed when the series ends.
            is_wanted: Returns False once the write has been rolled back.
            finish: Proposes the final entry or rolls the write back. Called after the last chunk.
        """
        assert self._series is None, "cannot interleave the chunks of two writes"
        assert command.chunks is not None, "the write must have chunks"
        term, clock_ms = self._replica.leads_term, header_of(command.payload).clock_ms
        self._series = _Series(command.chunks, is_wanted, finish, term, clock_ms)
        self.advance()

    def advance(self) -> None:
        """Propose as many chunks as the limit allows.

        If Raft drops a chunk, the next call retries it.
        """
        series, node = self._series, self._node
        if series is None:
            return
        if not self._replica.leads or node.term != series.term:
            self.end()
            return
        while series.is_wanted() and series.proposed < series.requests.chunk_count:
            if node.log.last.index - node.log.applied >= MAX_CHUNKS_IN_FLIGHT:
                return
            body = series.requests.chunk(series.proposed)
            try:
                node.batch_for(0)
                node.propose([_command(CommandKind.CHUNK, body, series)])
            except ProposalDropped:
                return
            series.proposed += 1
        if series.is_wanted():
            series.finish()
        if self._series is series:
            self._replica.propose([], [_command(CommandKind.DISCARD_CHUNKS, b"", series)])

    def end(self) -> None:
        """Stop proposing the current write, if any, and release its chunks."""
        series, self._series = self._series, None
        if series is not None:
            self._replica.io.on_database(series.requests.close, short=False)


def _command(kind: CommandKind, body: bytes, series: _Series) -> bytes:
    return encode_command(kind, body, clock_ms=series.clock_ms, seed=0)
