"""A stream to one reader, for tests below the session layer. It responds to `Reply` objects."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Any, cast

import msgspec

from raftsql.engine.queries.reader import Page, ServerCursor
from raftsql.replica.reads import protocol
from raftsql.replica.reads.supervisor import Loss, Supervisor
from raftsql.replica.requests import Read, Reply
from raftsql.replica.write_queue.transactions import ClientTransaction
from raftsql.sql.commands import ErrorCode, Statement, encode
from raftsql_common import frames

_numbers = count(1)


class ReaderStream:
    """A `StreamOwner`. With a `transaction`, it is also that transaction's `Snapshot`."""

    def __init__(
        self, supervisor: Supervisor, transaction: ClientTransaction | None = None
    ) -> None:
        self.reader = supervisor.choose(0)
        self._number = next(_numbers)
        self._transaction = transaction
        self._pending: dict[int, Reply] = {}
        self._has_begun = False
        self.reader.streams[self._number] = self
        self.reader.send(protocol.Open(self._number, "test", "127.0.0.1:1"))
        if transaction is not None:
            transaction.use_snapshot(self)

    @property
    def is_open(self) -> bool:
        return self._number in self.reader.streams

    def run(self, read: Read) -> None:
        """Start a query."""
        body = encode(Statement(read.sql, read.parameters))
        run = frames.Run(next(_numbers), frames.Work.EXECUTE, body, options=read.options)
        run.token, run.page_rows = read.bookmark_index, read.page_rows
        if self._transaction is not None:
            run.transaction = self._number
            run.begin = frames.Begin.NO if self._has_begun else frames.Begin.DEFERRED
            self._has_begun = True
        self.request(run, read.reply)

    def request(self, frame: frames.Run | frames.Fetch, reply: Reply) -> None:
        assert self.is_open, "the reader has closed the stream"
        self._pending[frame.id] = reply
        self.reader.open_requests += 1
        self.send(frame)

    def send(self, frame: frames.ClientFrame) -> None:
        if self.is_open:
            self.reader.send(protocol.Frames(self._number, cast("msgspec.Raw", [frame])))

    # `Snapshot`.

    def take_reads(self) -> None:
        self.reader.send(protocol.TakeReads(self._number, self._number))

    def touch(self) -> None:
        self.send(frames.KeepAlive(self._number))

    def release(self, *, keeps_results: bool) -> None:
        self.send(frames.Rollback(0, self._number, revoke=not keeps_results))

    # `StreamOwner`.

    def is_valid(self) -> bool:
        return True

    def receive(self, message: protocol.Frames | protocol.Reads | protocol.Ended) -> None:
        transaction = self._transaction
        if isinstance(message, protocol.Frames):
            for frame in frames.decode_server_frames(message.frames):
                self._respond(frame)
        elif transaction is None or transaction.snapshot is not self:
            pass
        elif isinstance(message, protocol.Reads):
            transaction.reads_taken(message.term, message.position.index, message.read_set)
        else:
            transaction.end(message.error_code, message.message)

    def _respond(self, frame: Any) -> None:
        reply, transaction = self._pending.pop(frame.id), self._transaction
        self.reader.open_requests -= 1
        if isinstance(frame, frames.Page):
            if transaction is not None:
                transaction.successes += 1
            more = StreamCursor(self, frame.cursor) if frame.cursor else None
            rows = bytes(frame.rows)
            page = Page(frame.columns or [], rows, len(frames.decode_rows(rows)), more)
            reply.page(page, frame.index, frame.age_ms)
        elif isinstance(frame, frames.Result):
            reply.result(bytes(frame.payload), frame.index)
        else:
            reply.rejected(ErrorCode(frame.error_code), frame.message)

    def closed(self, loss: Loss) -> None:
        while self._pending:
            self.reader.open_requests -= 1
            self._pending.popitem()[1].rejected(loss.error_code, loss.message)
        if self._transaction is not None and self._transaction.snapshot is self:
            self._transaction.end(loss.error_code, loss.message)


@dataclass(eq=False)
class StreamCursor(ServerCursor):
    """A partly read result in a reader."""

    stream: ReaderStream
    number: int

    def fetch(self, reply: Reply) -> None:
        """Request the next page."""
        self.stream.request(frames.Fetch(next(_numbers), self.number), reply)

    def close(self) -> None:
        self.stream.send(frames.Release(self.number))


def query_in(transaction: ClientTransaction, supervisor: Supervisor, read: Read) -> None:
    """Start a query on the snapshot of a transaction that has not written anything."""
    assert transaction.reads_from_snapshot, "the query would have to run on the writer connection"
    stream = transaction.snapshot or ReaderStream(supervisor, transaction)
    assert isinstance(stream, ReaderStream)
    stream.run(read)
