"""Brings clients' queries to the readers: as a whole socket, or one request at a time.

A driver that reads much opens a read stream, whose socket the node hands over. All other queries
arrive on a `ClientStream`, which passes them on: those of HTTP and gRPC, of followers, of new
processes, and of clients behind a proxy that re-encrypts. The reader runs both kinds alike, and
keeps their statistics.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, cast

import apsw
import msgspec

from raftsql.auth.authenticator import AuthError
from raftsql.auth.derived_certificates import throwaway_identity
from raftsql.engine.queries.reader import ReadBusy
from raftsql.limits.quota import CONNECTION_BYTES, Quota
from raftsql.replica.database import (
    ClientTransaction,
    Loss,
    ReaderHandle,
    RequestError,
    StreamOwner,
    Supervisor,
)
from raftsql.replica.reads import protocol
from raftsql.session.identity import StreamIdentity
from raftsql.session.metrics import Client
from raftsql.session.open_requests import OpenRequests, Responder
from raftsql.sql.commands import Consistency, ErrorCode, Failed, Statement, encode
from raftsql_common import frames

TICKET_BYTES: Final = 32

_CRASHED: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_ABORT,
    "the reader process that ran the query has crashed or was killed. The system may be out of"
    " processes or memory: see max_read_memory_bytes and max_read_workers",
)


def _open(reader: ReaderHandle, owner: StreamOwner, client: Client, *handover: bytes) -> int:
    """Open a stream. Its number is random, so that it means nothing to another node."""
    stream = secrets.randbits(62) + 1
    reader.streams[stream] = owner
    reader.send(protocol.Open(stream, client.name, client.peer, *handover))
    return stream


@dataclass(eq=False)
class HandedSocket:
    """A client's socket that a reader owns. It stays charged to its user's quota."""

    client: Client
    identity: StreamIdentity
    quota: Quota

    def hand_over(
        self, readers: Supervisor, sock: socket.socket, *, uses_tls: bool
    ) -> frames.Handover:
        """Pass the socket to a reader. Raises QuotaExceeded or ReadBusy."""
        self.quota.acquire(CONNECTION_BYTES)
        try:
            reader = readers.choose(self.quota.user, for_socket=True)
            reader.process.send_socket(sock)
        except ReadBusy:
            self.quota.release(CONNECTION_BYTES)
            raise
        key = certificate = b""
        if uses_tls:
            key, certificate = reader.identity = reader.identity or throwaway_identity()
        ticket = secrets.token_bytes(TICKET_BYTES)
        stream = _open(reader, self, self.client, ticket, certificate + key)
        reader.sockets.add(stream)
        return frames.Handover(stream, ticket, certificate.decode())

    def describe_client(self) -> str:
        return f"{self.client.name} at {self.client.peer}"

    def is_valid(self) -> bool:
        try:
            self.identity.check()
        except AuthError:
            return False
        return True

    def receive(self, message: object) -> None:
        raise AssertionError("the reader responds on the socket")

    def closed(self, loss: Loss) -> None:
        self.quota.release(CONNECTION_BYTES)


class StreamReads:
    """Passes the queries of one `ClientStream` to readers."""

    def __init__(
        self,
        readers: Supervisor,
        requests: OpenRequests,
        identity: StreamIdentity,
        describe_client: Callable[[], str],
    ) -> None:
        self.identity = identity
        self._readers = readers
        self.requests = requests
        self.describe_client = describe_client
        self.links: dict[ReaderHandle, ReaderLink] = {}

    def run(
        self, run: frames.Run, body: bytes, user: int, transaction: ClientTransaction | None = None
    ) -> None:
        """Run a query, whose validated statement is `body`. Raises RequestError."""
        run = msgspec.structs.replace(run, body=body)
        snapshot = transaction and transaction.snapshot
        if isinstance(snapshot, _Snapshot):
            snapshot.link.request(run, transaction)
            return
        try:
            link = self._link_to(self._readers.choose(user, alone=run.alone))
        except ReadBusy as error:
            raise RequestError(ErrorCode.OVERLOADED, str(error)) from None
        if transaction is not None:
            link.attach(run.transaction, transaction)
            run.begin = frames.Begin.DEFERRED
        link.request(run, transaction)

    def continue_snapshot(self, run: frames.Run, user: int, transaction: ClientTransaction) -> None:
        """Make `transaction` the continuation of the one that `run` names on a read stream."""
        named = run.continues
        assert named is not None, "the request names a transaction"
        reader = self._readers.owner_of(named.stream)
        if reader is None or reader.user != user:
            reason = "the transaction's snapshot is not open on the leader"
            transaction.end(ErrorCode.READER_LOST, reason)
            return
        link = self._link_to(reader)
        link.attach(run.transaction, transaction)
        reader.send(protocol.Continue(link.stream, run.transaction, named.stream, named.number))

    def cancel(self, cancel: frames.Cancel) -> bool:
        """Pass a cancellation on. Return False if no reader has the request."""
        link = next((link for link in self.links.values() if cancel.id in link.pending), None)
        if link is not None:
            link.send(cancel)
        return link is not None

    def close(self) -> None:
        for reader, link in list(self.links.items()):
            reader.close_stream(link.stream)
            link.closed(Loss(ErrorCode.CANCELLED, "its client has disconnected"))

    def _link_to(self, reader: ReaderHandle) -> ReaderLink:
        if reader not in self.links:
            self.links[reader] = ReaderLink(self, reader)
        return self.links[reader]


class ReaderLink:
    """One client's stream in one reader. Requests and transactions keep the client's numbers."""

    def __init__(self, owner: StreamReads, reader: ReaderHandle) -> None:
        self._owner = owner
        self.reader = reader
        self._requests = owner.requests
        self.identity = owner.identity
        self.describe_client = owner.describe_client
        self.pending: dict[int, tuple[frames.Run | frames.Fetch, ClientTransaction | None]] = {}
        self.transactions: dict[int, ClientTransaction] = {}
        self.lost_reason = ""
        self.stream = _open(reader, self, self._requests.client)

    def attach(self, number: int, transaction: ClientTransaction) -> None:
        self.transactions[number] = transaction
        transaction.use_snapshot(_Snapshot(self, number))

    def request(
        self, frame: frames.Run | frames.Fetch, transaction: ClientTransaction | None = None
    ) -> None:
        self._requests.track(frame.id, None, None)
        self.pending[frame.id] = frame, transaction
        self.reader.open_requests += 1
        self.send(frame)

    def send(self, frame: frames.ClientFrame) -> None:
        if not self.lost_reason:
            self.reader.send(protocol.Frames(self.stream, cast("msgspec.Raw", [frame])))

    def release(self, cursor: int) -> None:
        self.send(frames.Release(cursor))

    # `StreamOwner`.

    def is_valid(self) -> bool:
        return True  # The client's stream checks the login for each message.

    def receive(self, message: protocol.Frames | protocol.Reads | protocol.Ended) -> None:
        if isinstance(message, protocol.Frames):
            for frame in frames.decode_server_frames(message.frames):
                self._relay(frame)
        elif (transaction := self.transactions.pop(message.transaction, None)) is None:
            pass
        elif isinstance(message, protocol.Reads):
            transaction.reads_taken(message.term, message.position.index, message.read_set)
        else:
            transaction.end(message.error_code, message.message)

    def _relay(self, frame: Any) -> None:
        request, transaction = self.pending.pop(frame.id)
        self.reader.open_requests -= 1
        responder = Responder(self._requests, frame.id)
        if type(frame) is not frames.ErrorResponse:
            if transaction is not None:
                transaction.successes += type(frame) is frames.Page
            responder.relay(frame, self, is_fetch=type(request) is frames.Fetch)
        elif transaction is not None and transaction.is_aborted:  # That is why it was rejected.
            responder.rejected(*transaction.ended_by)
        else:
            responder.rejected(ErrorCode(frame.error_code), frame.message)

    def closed(self, loss: Loss) -> None:
        reason = self.lost_reason = f"the read snapshot is closed: {loss.message}"
        del self._owner.links[self.reader]
        pending, self.pending = self.pending, {}
        self.reader.open_requests -= len(pending)
        for request, _ in pending.values():
            responder = Responder(self._requests, request.id)
            if type(request) is frames.Fetch:
                responder.rejected(ErrorCode.CURSOR_CLOSED, reason)
            elif loss.is_final:  # This is a result, so that no client retries it on another node.
                responder.result(encode(_CRASHED), 0)
            else:
                responder.rejected(loss.error_code, reason)
        error_code = ErrorCode.TRANSACTION_ABORTED if loss.is_final else loss.error_code
        while self.transactions:
            self.transactions.popitem()[1].end(error_code, reason)


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """Implements a `ClientTransaction`'s `Snapshot`."""

    link: ReaderLink
    number: int

    def take_reads(self) -> None:
        self.link.reader.send(protocol.TakeReads(self.link.stream, self.number))

    def touch(self) -> None:
        self.link.send(frames.KeepAlive(self.number))

    def release(self, *, keeps_results: bool) -> None:
        if self.link.transactions.pop(self.number, None) is not None:
            self.link.send(frames.Rollback(0, self.number, revoke=not keeps_results))


class _OwnQuery:
    """The stream for one query of the node itself."""

    def __init__(self) -> None:
        self.response: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    def is_valid(self) -> bool:
        return True

    def receive(self, message: Any) -> None:
        if not self.response.done():
            self.response.set_result(frames.decode_server_frames(message.frames)[0])

    def closed(self, loss: Loss) -> None:
        if not self.response.done():
            self.response.set_result(None)


async def query_locally(readers: Supervisor, sql: str, user: int, seconds: float) -> list[Any]:
    """Run a query as `user` on this node's data, and return its first rows, or none if it fails."""
    try:
        reader = readers.choose(user)
    except ReadBusy:
        return []
    query = _OwnQuery()
    stream = _open(reader, query, Client())
    run = frames.Run(1, frames.Work.EXECUTE, encode(Statement(sql)))
    run.options = frames.StatementOptions(consistency=Consistency.STALE)
    run.timeout_ms = int(seconds * 1000)
    reader.send(protocol.Frames(stream, cast("msgspec.Raw", [run])))
    reader.open_requests += 1
    try:
        response = await query.response
    finally:
        reader.open_requests -= 1
        reader.close_stream(stream)
    return frames.decode_rows(response.rows) if type(response) is frames.Page else []
