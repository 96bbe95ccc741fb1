"""An in-process driver client, on which every `SqlSession` runs.

In-process statements go through the same admission and permission checks as those of other clients.
No socket is involved, so frames are passed without encoding. The caller has already been
authenticated.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import grpc

from raftsql.auth.authenticator import AuthError, Caller, CallRejected
from raftsql.session.client_service import ClientService
from raftsql.session.client_stream import ClientStream, inline_count
from raftsql.session.responses import ResponseQueue
from raftsql.util.jobs import spawn
from raftsql_common.frames import ServerFrame
from raftsql_driver.connection.aio import AsyncConnection
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.errors import AuthenticationFailed, Unavailable
from raftsql_driver.failover.retries import KnownClusterState
from raftsql_driver.failover.session import Routes
from raftsql_driver.network.protocol import SharedCredentials
from raftsql_driver.network.race import Race
from raftsql_driver.network.transport_async import AsyncAttempt, AsyncCluster, AsyncStream

log = logging.getLogger("raftsql.session")

NODE: Final = "this node"
"""The placeholder address of this node, which is the only node that in-process clients connect to.
This node forwards their requests to the leader when necessary."""


class _LoopbackResponses(ResponseQueue):
    """The response queue of an in-process client. Responses are delivered without being encoded."""

    def __init__(self, take: Callable[[list[Any]], None], service: ClientService) -> None:
        super().__init__(service.database.after_turn, service.request_metrics.record_completed)
        self._take = take

    def put(self, frame: ServerFrame, size: int = 64) -> None:
        """Queue a response. The queue is flushed after the current iteration of the replica
        loop."""
        if not self._frames:
            self._after_turn(self.flush)
        self._frames.append(frame)
        self.size += size

    def close(self) -> None:
        """Keep the responses, because they are always delivered in this iteration."""

    def flush(self) -> None:
        responses, self._frames, self.size = self._frames, [], 0
        self._leaving()
        self._take(responses)


class _LoopbackWire:
    """The in-process replacement for the driver's socket.

    Passes frames directly to a client stream on this node.
    """

    def __init__(self, service: ClientService, stream: ClientStream) -> None:
        self.service = service
        self.stream = stream

    def close(self) -> None:
        """Release the client's transactions and cursors."""
        self.service.release(self.stream)
        self.stream.over.set()

    async def wait_closed(self) -> None:
        await self.stream.over.wait()


class LoopbackStream(AsyncStream):
    def __init__(self, service: ClientService, caller: Caller | None, client: str) -> None:
        stream = service.open_in_process(caller, client, partial(_LoopbackResponses, self.dispatch))
        self._node = wire = _LoopbackWire(service, stream)
        self._admitting: asyncio.Task[None] | None = None
        """The task that validates large requests. Later requests wait until the task finishes."""
        super().__init__(NODE, [service.welcome(caller)], cast(Any, wire))

    def submit(self, frame: Any, ticket: Any) -> None:
        """Queue a frame, and wake the replica loop.

        The replica then runs immediately after `flush` has delivered the frame.
        """
        super().submit(frame, ticket)
        self._node.service.database.flush()

    def flush(self) -> None:
        if self._admitting is not None or not self._waiting:
            return
        batch, self._waiting = self._waiting, []
        stream = self._node.stream
        service = self._node.service
        if not service.admission.is_ready or inline_count(batch) < len(batch):
            self._admitting = spawn(self._admit(batch))
            return
        try:
            stream.identity.check()
            stream.receive(batch)
        except Exception as error:
            self._failed(batch, error)
        service.database.flush()

    async def _admit(self, batch: list[Any]) -> None:
        try:
            await self._node.stream.receive_async(batch)
        except Exception as error:
            self._failed(batch, error)
        self._admitting = None
        self._node.service.database.flush()
        self.flush()

    def _failed(self, batch: list[Any], error: Exception) -> None:
        if isinstance(error, AuthError):
            self._waiting = batch  # No request of the batch has started.
            self.end(str(error))
        else:
            log.error("internal error in an in-process client stream", exc_info=error)
            self.end(
                f"internal error in the node: {type(error).__name__}; the node's log has details"
            )

    async def _close_with_loop(self) -> None:
        await super()._close_with_loop()
        self.end("the node closed the stream")

    def on_silence(self) -> None:
        """Ignore the driver's report that the node is silent.

        The driver and the node share one event loop, so a delay only means that the loop is busy.
        """


class _OneNode(Routes):
    """Routes that always lead to this node, which forwards requests to the leader."""

    __slots__ = ()

    def record_leader(self, leader: str, members: Any, now: float) -> None:
        pass

    def not_leader(self, node: str, leader: str, now: float) -> None:
        pass

    def unreachable(self, node: str, now: float) -> None:
        pass


class LoopbackCluster(AsyncCluster):
    """An in-process client that runs one user's requests through this node."""

    def __init__(self, service: ClientService, caller: Caller | None, client: str) -> None:
        """Create a client that runs requests as `caller`.

        `caller` is None if the cluster has no users. `client` is the name to show in logs.
        """
        name = "" if caller is None else caller.name
        address = ConnInfo(
            (NODE,),
            user=name,
            application_name=f"raftsql-{client}",
            autocommit=True,
            replay_transactions=False,  # The transcripts would take up the node's memory.
        )
        super().__init__(address, asyncio.get_running_loop())
        self.state = KnownClusterState(_OneNode([NODE]), time.monotonic)
        self._service = service
        self._caller = caller

    def connection(self) -> AsyncConnection:
        return AsyncConnection(self.address, self)

    async def _open_stream(
        self, race: Race[AsyncAttempt], credentials: SharedCredentials
    ) -> AsyncStream:
        try:
            self._service.authenticator.user_of(self._caller)
            return LoopbackStream(self._service, self._caller, self.address.application_name)
        except CallRejected as error:
            # A node that is starting raises AuthError too, but with the status UNAVAILABLE.
            if error.status is grpc.StatusCode.UNAUTHENTICATED:
                raise AuthenticationFailed(str(error)) from error
            raise Unavailable(str(error)) from error
