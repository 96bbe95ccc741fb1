"""The `raftsql.v1.Peers` gRPC service, which receives Raft messages and calls from other nodes.

Every method except Introduce validates the caller's handshake first. See `handshake`.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Any, Final, Protocol

from raftsql.cluster.file_transfer import PROBLEMS, FileTransfer
from raftsql.cluster.fragments import Reassembler
from raftsql.cluster.handshake import (
    HandshakeRejected,
    NodeInfo,
    check_joiner,
    check_member,
    removed_message,
)
from raftsql.cluster.peer_codec import UnknownMessage, decode_message
from raftsql.net.calls import Context
from raftsql.raft.membership import Membership
from raftsql.raft.messages import Message, NodeId
from raftsql_proto import peers_pb2 as wire

log = logging.getLogger("raftsql.cluster")


FOREIGN_CALL_SECONDS: Final = 10.0
"""Time for which `foreign_cluster_warning` stays active after a call from another cluster.

A cluster calls its members every second, so the warning lasts until the other cluster removes this
node from its membership.
"""


class PeerEvents(Protocol):
    """The node's callbacks for the Peers service. All methods except `join` must not block."""

    def membership(self) -> Membership:
        """Return the committed membership. An uncommitted change must not cause a peer to be
        rejected."""

    def cluster_version(self) -> int:
        """Return the cluster version in this node's database."""

    def deliver(self, source: NodeId, messages: Sequence[Message]) -> bool:
        """Pass a peer's messages to the Raft core, in order. Return False if the peer has been
        removed."""

    def peer_connected(self, hello: wire.PeerHello) -> None:
        """Record that a peer has connected, along with its address, release and clock."""

    def introduce(self) -> wire.Introduction:
        """Return this node's identity, and whether it is waiting to bootstrap a cluster."""

    def join(self, request: wire.JoinRequest) -> Awaitable[wire.JoinResponse]:
        """Add the calling node to the cluster."""


def _checked(method: str, response_type: Callable[..., Any]) -> Callable[..., Awaitable[Any]]:
    """Return a handler that validates the caller's handshake and then calls a `FileTransfer`
    method."""

    async def handler(service: PeerService, request: Any, context: Context) -> Any:
        try:
            return await getattr(service.files_for(request.hello), method)(request, context)
        except TimeoutError:  # This is an OSError too, but the caller has stopped waiting.
            raise
        except PROBLEMS as error:
            return response_type(problem=str(error))

    return handler


def _streamed(method: str, response_type: Callable[..., Any]) -> Callable[..., AsyncIterator[Any]]:
    """Like `_checked`, for a method that yields its responses."""

    async def handler(service: PeerService, request: Any, context: Context) -> AsyncIterator[Any]:
        try:
            async with aclosing(getattr(service.files_for(request.hello), method)(request)) as each:
                async for response in each:
                    yield response
        except PROBLEMS as error:
            yield response_type(problem=str(error))

    return handler


class PeerService:
    """The Peers service. The node's identity, `me`, is replaced when the node joins a cluster."""

    def __init__(self, me: NodeInfo, events: PeerEvents, directory: Path = Path()) -> None:
        """Create the service. `directory` is the path of the data directory, which is used only in
        an error message."""
        self.me = me
        self.file_transfer: FileTransfer | None = None
        """The handler for files and checksums, or None until the replica is running."""
        self._events = events
        self._readers: set[asyncio.Task[None]] = set()
        """The tasks that read peers' streams."""
        self._directory = directory.absolute()
        self._warning = ""
        self._foreign_call_at = 0.0
        self._is_logged = False

    async def Deliver(
        self, batches: AsyncIterator[wire.RaftBatch], context: Context
    ) -> AsyncIterator[wire.StreamStatus]:
        source, task = 0, asyncio.current_task()
        assert task is not None, "gRPC handlers run in a task"
        try:
            first = await anext(batches, None)
            if first is None or not first.HasField("hello"):
                raise HandshakeRejected("the stream does not begin with a handshake")
            self.check(first.hello)
            yield wire.StreamStatus(accepted=True, identity=self.me.identity)
            self._events.peer_connected(first.hello)
            source = first.hello.node
            self._readers.add(task)
            reassembler = Reassembler()
            async for batch in batches:
                received = reassembler.receive(batch, time.monotonic())
                messages = [decode_message(message) for message in received]
                if messages and not self._events.deliver(source, messages):
                    raise HandshakeRejected(removed_message(source), removed=True)
        except (HandshakeRejected, UnknownMessage) as error:
            if source:
                log.warning("closing the stream of node %s: %s", source, error)
            removed = isinstance(error, HandshakeRejected) and error.removed
            yield wire.StreamStatus(reason=str(error), removed=removed, identity=self.me.identity)
        finally:
            self._readers.discard(task)

    def close_streams(self) -> None:
        """Close all incoming streams at shutdown. Peers never close their streams themselves."""
        for task in self._readers:
            task.cancel()

    def check(self, hello: wire.PeerHello) -> None:
        """Raise HandshakeRejected unless the caller is a peer. Record any call from another
        cluster."""
        if self.me.cluster and hello.cluster not in (0, self.me.cluster):
            now = time.monotonic()
            self._is_logged = self._is_logged and now - self._foreign_call_at < FOREIGN_CALL_SECONDS
            self._foreign_call_at = now
            self._warning = (
                f"this node bootstrapped a new cluster, but node {hello.node} at {hello.address}"
                f" expects it to be node {hello.target} of another cluster. This node's data"
                " directory may have been emptied. Remove this node from the other cluster with:"
                f" raftsql remove {hello.target} --url {hello.address}. To rejoin the other"
                f" cluster, stop this node, move {self._directory} away, and restart with"
                f" --join {hello.address}"
            )
            if self.foreign_cluster_warning and not self._is_logged:
                self._is_logged = True
                log.error("clients may read the wrong data from this node: %s", self._warning)
        check_member(self.me, hello, self._events.membership(), self._events.cluster_version())

    @property
    def foreign_cluster_warning(self) -> str:
        """A warning that another cluster lists this node as a member, or an empty string.

        Only a single-node cluster reports the warning, because such a cluster may have been
        bootstrapped by mistake. If this node's cluster is larger, the calling cluster has the wrong
        address.
        """
        is_recent = time.monotonic() - self._foreign_call_at < FOREIGN_CALL_SECONDS
        return self._warning if is_recent and len(self._events.membership().members) == 1 else ""

    def files_for(self, hello: wire.PeerHello) -> FileTransfer:
        """Validate the caller's handshake and return the file handler. Raises HandshakeRejected."""
        if self.file_transfer is None:
            raise HandshakeRejected(f"the node at {self.me.address} is not running yet")
        self.check(hello)
        return self.file_transfer

    Checksum = _checked("Checksum", wire.ChecksumResponse)
    RepairStatus = _checked("RepairStatus", wire.RepairStatusResponse)
    Repair = _checked("Repair", wire.TaskResponse)
    Vacuum = _checked("Vacuum", wire.VacuumResponse)
    Fetch = _streamed("Fetch", wire.FetchPart)
    Prefetch = _streamed("Prefetch", wire.TaskResponse)
    Snapshot = _streamed("Snapshot", wire.SnapshotResponse)
    InstallSnapshot = _streamed("InstallSnapshot", wire.TaskResponse)

    async def Introduce(self, hello: wire.PeerHello, context: Context) -> wire.Introduction:
        introduction = self._events.introduce()
        introduction.caller_removed = (
            hello.cluster == introduction.cluster
            and hello.recovery <= introduction.recovery  # A recovered copy must not join again.
            and hello.node in self._events.membership().removed
        )
        return introduction

    async def Join(self, request: wire.JoinRequest, context: Context) -> wire.JoinResponse:
        try:
            check_joiner(self.me, request.hello, self._events.cluster_version())
        except HandshakeRejected as error:
            return wire.JoinResponse(accepted=False, reason=str(error))
        return await self._events.join(request)
