"""Forwards requests of clients to the leader, from a node that is not the leader.

The node is a client of the leader, with one stream for all its own clients. A cancelled request is
cancelled at the leader too. If the stream breaks, requests that were sent have an unknown outcome;
requests that were not sent certainly did not happen.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from raftsql.net.dialer import PLAIN, Dialer, Unreachable, as_unreachable
from raftsql.net.metrics import Outcome
from raftsql.net.responses import outcome_of
from raftsql.raft.messages import NO_NODE, NodeId
from raftsql.raft.node import Node
from raftsql.sql.commands import Why
from raftsql_proto import client_pb2, frames
from raftsql_proto.client_pb2_grpc import ClientStub
from raftsql_wire.client import Call

if TYPE_CHECKING:
    from raftsql.net.client_stream import ClientStream

log = logging.getLogger("raftsql.net")

PENDING_MAX = 16_384
"""Requests that may wait for the leader's answers, as many as it accepts from one stream."""

WAITING_BYTES_MAX = 128 << 20
"""The size of the requests that have not been sent. It bounds the memory of clients that are faster
than the connection to the leader."""

Numbered = (
    frames.Run | frames.Commit | frames.Rollback | frames.OpenSession | frames.Fetch | frames.Watch
)

Forwardable = Numbered | frames.Cancel


class Upstream:
    """The stream to one leader; each new leader gets a new stream."""

    def __init__(
        self,
        address: str,
        lost: Callable[[Upstream], None],
        dialer: Dialer = PLAIN,
        node: NodeId = NO_NODE,
    ) -> None:
        """`lost` is called when the stream has ended; `node` is this node's number."""
        self.address = address
        self._dialer = dialer
        self._node = node
        self._lost = lost
        self._waiting: list[Forwardable | frames.Release] = []
        self._waiting_bytes = 0
        """The size of the requests in `_waiting`."""
        self._numbers: dict[tuple[int, int], int] = {}
        """This stream's number for each open request of a client."""
        self._ready = asyncio.Event()
        self._pending: dict[int, tuple[ClientStream, int, int, int]] = {}
        """The open requests: the client, its number for the request, this stream's number for the
        transaction, and the client's number for the transaction that a COMMIT ends."""
        self._transactions: dict[tuple[int, int], int] = {}
        """This stream's number for each transaction of a client."""
        self._number = 0
        self.is_alive = True
        """Whether the stream is open, so that the leader still has its transactions and results."""
        self._task = asyncio.get_running_loop().create_task(self._run())

    def forward(self, frame: Forwardable, client: ClientStream) -> None:
        """Send a client's request to the leader under a number of this stream."""
        if isinstance(frame, frames.Cancel):
            self._cancel(frame.id, client)
            return
        # The answer to a cancellation has no receiver.
        is_asked = not isinstance(frame, frames.Rollback)
        size = _size_of(frame)
        if is_asked and (
            len(self._pending) >= PENDING_MAX or self._waiting_bytes + size > WAITING_BYTES_MAX
        ):
            client.refuse(frame.id, Why.OVERLOADED, "too many requests wait for the leader")
            return
        self._number += 1
        self._waiting_bytes += size
        changes: dict[str, int] = {"id": self._number}
        ends = 0
        if isinstance(frame, frames.Run | frames.Commit | frames.Rollback) and frame.transaction:
            key = (id(client), frame.transaction)
            changes["transaction"] = self._transactions.get(key, self._number)
            if isinstance(frame, frames.Run):
                self._transactions[key] = changes["transaction"]
            elif isinstance(frame, frames.Commit):
                ends = frame.transaction
            else:
                self._transactions.pop(key, None)
        if is_asked:
            within = changes.get("transaction", 0)
            self._pending[self._number] = (client, frame.id, within, ends)
            self._numbers[id(client), frame.id] = self._number
        self._waiting.append(msgspec.structs.replace(frame, **changes))
        self._ready.set()

    def _cancel(self, request: int, client: ClientStream) -> None:
        number = self._numbers.get((id(client), request))
        if number is not None:
            self._waiting.append(frames.Cancel(number))
            self._ready.set()

    def release(self, cursor: int) -> None:
        if self.is_alive:
            self._waiting.append(frames.Release(cursor))
            self._ready.set()

    async def _run(self) -> None:
        try:
            with as_unreachable():
                await self._exchange()
        except (Unreachable, asyncio.CancelledError, msgspec.MsgspecError) as error:
            log.debug("the stream to the leader at %s ended: %r", self.address, error)
        finally:
            self._lost(self)
            self._end("the connection to the leader was lost meanwhile")

    def leader_is_silent(self) -> None:
        """Answer the open requests: the leader is silent, though the stream is not broken.

        Another node may still reach the leader. The stream stays, and so do transactions without an
        open request. The others end, for their clients and on the leader.
        """
        over = {within for _, _, within, _ in self._pending.values() if within}
        for number in over:
            self._waiting.append(frames.Rollback(0, number))
            self._ready.set()
        self._transactions = {k: n for k, n in self._transactions.items() if n not in over}
        self._abandon("the leader is silent")

    def _end(self, reason: str) -> None:
        """Answer the open requests. Those that were not sent are dropped, and never will be."""
        self.is_alive = False
        waiting, self._waiting, self._waiting_bytes = self._waiting, [], 0
        self._abandon(reason, {frame.id for frame in waiting if isinstance(frame, Numbered)})

    def _abandon(self, reason: str, unsent: Container[int] = ()) -> None:
        pending, self._pending = self._pending, {}
        self._numbers.clear()
        for number, (client, request, _, ends) in pending.items():
            why = Why.NOT_LEADER if number in unsent else Why.UNKNOWN
            if ends:
                self._forget_transaction(client, ends)
            client.refuse(request, why, reason)

    def _forget_transaction(self, client: ClientStream, transaction: int) -> None:
        """Forget a transaction that needs no rollback."""
        self._transactions.pop((id(client), transaction), None)
        client.forget_transaction(transaction)

    async def _exchange(self) -> None:
        async with self._dialer.channel(self.address) as channel:
            call = ClientStub(channel).Connect()
            name = "a node of the cluster"
            hello = frames.Hello(frames.PROTOCOL, name, forwarded=True, node=self._node)
            await call.write(client_pb2.Frames(batch=frames.encode([hello])))
            await (
                call.wait_for_settings()
            )  # Until then no request leaves, so none may have happened.
            writer = asyncio.create_task(self._write(call))
            try:
                await call.each(self._take)
            finally:
                writer.cancel()

    async def _write(self, call: Call) -> None:
        while True:
            await self._ready.wait()
            self._ready.clear()
            while waiting := self._waiting:
                number = frames.portion(waiting)
                leaving, self._waiting = waiting[:number], waiting[number:]
                self._waiting_bytes -= sum(map(_size_of, leaving))
                await call.write(client_pb2.Frames(batch=frames.encode(leaving)))

    def _take(self, message: client_pb2.Frames) -> None:
        for frame in frames.decode_server_frames(message.batch):
            self._answer(frame)

    def _answer(self, frame: frames.ServerFrame) -> None:
        if isinstance(frame, frames.Welcome | frames.Leader | frames.Challenge):
            return
        pending = self._pending.pop(frame.id, None)
        if pending is not None:
            client, request, _, ends = pending
            self._numbers.pop((id(client), request), None)
            if ends and _ends(frame):  # Otherwise the transaction may still be open.
                self._forget_transaction(client, ends)
            client.relay(request, msgspec.structs.replace(frame, id=request), self)
        elif isinstance(frame, frames.Page) and frame.cursor:
            self.release(frame.cursor)  # The client has its answer: outcome unknown.

    def close(self) -> None:
        """End the stream and answer the open requests. This can't be left to the stream's task: if
        it has not begun, it never will."""
        self._task.cancel()
        self._end("another node leads now")


def _size_of(frame: Forwardable | frames.Release) -> int:
    return len(frame.body) if isinstance(frame, frames.Run) else 0


def _ends(frame: frames.ServerFrame) -> bool:
    """Whether the answer to a COMMIT leaves nothing to roll back. If the outcome is unknown, the
    client asks the log for it."""
    if isinstance(frame, frames.Refused):
        return frame.why == Why.UNKNOWN
    return outcome_of(frame) is Outcome.DONE


class RemoteCursor(NamedTuple):
    """The rest of a result that the leader holds for a client of this node."""

    upstream: Upstream
    cursor: int
    """The leader's number for the result."""

    def close(self) -> None:
        self.upstream.release(self.cursor)


# A partition does not close a TCP connection. The leader hears its peers many times a second, so it
# knows earlier. Requests and transactions that a silent node forwarded can't go on and may hold the
# writer: their stream is ended like that of a client that is gone.

SILENCE_CHECK_SECONDS = 0.25
"""The time between two checks for silent nodes."""

SILENT_CHECKS = 3
"""After a pause of this process all nodes seem silent, until it has read their messages."""


def is_silent(node: Node, peer: NodeId) -> bool:
    """Whether this node leads, and the peer has been silent for so long that it no longer follows.
    A leader without a quorum has stepped down before that."""
    status = node.status().peers.get(peer)
    return status is not None and status.heard_ms_ago > 2 * node.config.election_ms
