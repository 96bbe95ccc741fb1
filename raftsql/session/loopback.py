"""An in-process driver client, used by the Database service, SQL over HTTP and the console.

In-process statements go through the same admission and permission checks as those of other clients.
No socket is involved, so frames are passed without encoding. The caller has already been
authenticated.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Set
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar, cast

import grpc

from raftsql.auth.authenticator import AuthError, Caller, CallRejected
from raftsql.session.admission import LONG_BYTES, Admission
from raftsql.session.client_service import ClientService
from raftsql.session.client_stream import ClientStream, inline_count
from raftsql.session.responses import ResponseQueue
from raftsql.sql.access import Role
from raftsql_common.frames import ServerFrame, Statement, Work, encode
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor, Closing
from raftsql_driver.connection.executor import Parser
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.errors import AuthenticationFailed, Error, Unavailable
from raftsql_driver.network.generators import ClusterState
from raftsql_driver.network.session import Routes
from raftsql_driver.network.transport_async import AsyncCluster, AsyncStream
from raftsql_driver.sql import conversion
from raftsql_driver.sql.statements import Control, StatementTraits, statement_traits

T = TypeVar("T")

log = logging.getLogger("raftsql.server")

NODE: Final = "this node"
"""The placeholder address of this node, which is the only node that in-process clients connect to.
This node forwards their requests to the leader when necessary."""


class _LoopbackResponses(ResponseQueue):
    """The response queue of an in-process client. Responses are delivered without being encoded."""

    def __init__(self, take: Callable[[list[Any]], None], service: ClientService) -> None:
        super().__init__(service.database.after_turn, service.request_metrics.settle)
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
        self.service, self.stream = service, stream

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
        stream, service = self._node.stream, self._node.service
        if not service.admission.is_ready or inline_count(batch) < len(batch):
            self._admitting = self._loop.create_task(self._admit(batch))
            return
        try:
            stream.identity.check()
            stream.receive(batch)
        except Exception as error:
            self._failed(batch, error)
        service.database.flush()

    async def _admit(self, batch: list[Any]) -> None:
        try:
            await self._node.stream.take(batch)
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

    def on_unresponsive(self) -> None:
        """Ignore the driver's report that the node is unresponsive.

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


class _Parsed(Parser):
    """Gives the driver the results that `LoopbackConnection` has computed off the event loop."""

    scanned: tuple[str, StatementTraits] | None = None
    converted: Any = None
    """The named parameters that `execute` has converted for the running statement."""

    def traits(self, sql: str) -> StatementTraits:
        last = self.scanned
        return last[1] if last is not None and last[0] is sql else super().traits(sql)

    def values(self, sql: str, given: Any) -> Any:
        return given if given is self.converted else super().values(sql, given)


class LoopbackConnection(AsyncConnection):
    """An in-process connection that parses SQL without blocking the node's event loop.

    The driver tokenizes each statement before sending it, which takes about a second per megabyte.
    Only one task may use the connection.
    """

    def __init__(self, cluster: LoopbackCluster, admission: Admission) -> None:
        super().__init__(cluster.address, cluster)
        self._admission = admission
        self._inline_characters = 0
        """The number of SQL characters scanned since this connection last yielded to the event
        loop."""
        self._parsed = _Parsed()
        embedded.set_parser(self, self._parsed)

    async def scan(self, sql: str, function: Callable[[str], T]) -> T:
        """Return `function(sql)`.

        Long statements are scanned in a thread. Short statements are scanned inline, periodically
        yielding to the event loop.
        """
        if len(sql) > LONG_BYTES:
            return await self._admission.in_thread(partial(function, sql))
        self._inline_characters += len(sql)
        if self._inline_characters > LONG_BYTES:
            self._inline_characters = 0
            await asyncio.sleep(0)
        return function(sql)

    async def traits(self, sql: str) -> StatementTraits:
        """Classify a statement, and cache the resulting traits for the next call to `execute`."""
        if self._parsed.scanned is None or self._parsed.scanned[0] is not sql:
            self._parsed.scanned = sql, await self.scan(sql, statement_traits)
        return self._parsed.scanned[1]

    def execute(self, sql: str, parameters: Any = (), **options: Any) -> Closing[AsyncCursor]:
        return Closing(self._scan_and_execute(sql, parameters, **options))

    async def _scan_and_execute(self, sql: str, parameters: Any, **options: Any) -> AsyncCursor:
        traits = await self.traits(sql)
        if isinstance(parameters, dict) and traits.control is Control.NONE:
            convert = partial(conversion.parameters, given=parameters)
            parameters = self._parsed.converted = await self.scan(sql, convert)
        try:
            return await super().execute(sql, parameters, **options)
        finally:
            self._parsed.scanned = self._parsed.converted = None


class LoopbackCluster(AsyncCluster):
    """An in-process client that runs one user's requests through this node."""

    def __init__(self, service: ClientService, caller: Caller | None, client: str) -> None:
        """Create a client that runs requests as `caller`.

        `caller` is None if the cluster has no users. `client` is the name to show in logs.
        """
        name = "" if caller is None else caller.name
        address = ConnInfo(
            (NODE,), user=name, application_name=f"raftsql-{client}", autocommit=True
        )
        super().__init__(address, asyncio.get_running_loop())
        self.state = ClusterState(_OneNode([NODE]), time.monotonic)
        self._service = service
        self._caller = caller

    def connection(self) -> LoopbackConnection:
        return LoopbackConnection(self, self._service.admission)

    async def _handshake(self, node: str, seconds: float) -> AsyncStream:
        try:
            self._service.authenticator.user_of(self._caller)
            return LoopbackStream(self._service, self._caller, self.address.application_name)
        except CallRejected as error:
            # A node that is starting raises AuthError too, but with the status UNAVAILABLE.
            if error.status is grpc.StatusCode.UNAUTHENTICATED:
                raise AuthenticationFailed(str(error)) from error
            raise Unavailable(str(error)) from error


class LoopbackClusters(dict[Caller | None, LoopbackCluster]):
    """One in-process client for each user, created by the user's first request."""

    def __init__(self, service: ClientService, client: str) -> None:
        super().__init__()
        self._service = service
        self._client = client

    def __missing__(self, caller: Caller | None) -> LoopbackCluster:
        cluster = self[caller] = self.new(caller)
        cluster.use()  # Keep the client open between connections.
        return cluster

    def new(self, caller: Caller | None) -> LoopbackCluster:
        """Create a separate client for `caller`, which is not shared with the caller's other
        requests."""
        return LoopbackCluster(self._service, caller, self._client)

    def valid_callers(self) -> set[Caller | None]:
        """Return the callers whose user still exists and has the same password."""
        has_role = self._service.authenticator.has_role
        return {caller for caller in self if has_role(caller, Role.NONE)}

    async def keep(self, used: Callable[[], Set[Caller | None]]) -> None:
        """Close the clients of callers that are no longer active.

        `used` returns the active callers, and is called again after each client is closed.
        """
        while unused := self.keys() - used():
            await self.pop(unused.pop()).close()


class EncodedRequest(NamedTuple):
    """An encoded SQL request that is ready to be sent.

    Encoding needs no connection, so the request can be built in another thread.
    """

    work: Work
    body: bytes
    traits: StatementTraits


def encode_statement(statement: Statement, traits: StatementTraits) -> EncodedRequest:
    return EncodedRequest(Work.EXECUTE, encode(statement), traits)


def encode_script(statements: list[Statement]) -> EncodedRequest:
    """Encode statements as one atomic write.

    The result of the write contains the total number of changed rows, but no result rows.
    """
    traits = StatementTraits("", reads=False, counts=True, inserts=True)
    return EncodedRequest(Work.SCRIPT, encode(statements), traits)


async def execute_encoded(connection: AsyncConnection, request: EncodedRequest) -> AsyncCursor:
    """Run a request outside a transaction, with the driver's retries, and return its result."""
    return await embedded.execute_body(connection, request.work, request.body, request.traits)


async def release(cursor: AsyncCursor) -> None:
    """Release the unfetched rows of a result on the node."""
    if embedded.has_more_pages(cursor):
        with suppress(Error):
            await cursor.close()
