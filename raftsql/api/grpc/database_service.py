"""The `raftsql.v1.Database` gRPC service: SQL for clients in other languages.

Like SQL over HTTP, each call runs through the driver inside the node (see `loopback`). The driver
forwards writes to the leader and retries them across failovers, and the statements pass the same
validation, permissions and limits as those of any other client.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from time import perf_counter
from typing import Any, Final, TypeVar

import grpc
import grpc.aio

from raftsql.api.grpc import database_messages as messages
from raftsql.auth.authenticator import Caller, CallRejected
from raftsql.net.calls import CALL, Context
from raftsql.net.throttle import Throttle
from raftsql.session.admission import LONG_BYTES
from raftsql.session.client_service import ClientService
from raftsql.session.idempotency import IdempotencyKeys
from raftsql.session.loopback import EncodedRequest, LoopbackClusters, execute_encoded
from raftsql.sql.admission import InvalidValue
from raftsql.sql.classify import StatementKind
from raftsql_driver import embedded
from raftsql_driver.connection.aio import AsyncConnection, AsyncCursor
from raftsql_driver.conninfo import consistency_level
from raftsql_driver.errors import Error
from raftsql_driver.network.generators import budget_ms
from raftsql_proto import database_pb2 as wire

T = TypeVar("T")

SERVICE: Final = wire.DESCRIPTOR.services_by_name["Database"].full_name

MAX_CALLS: Final = 2_000
"""Maximum number of calls in flight on a node. One user may use at most half of the slots that are
not in use by other users."""

MAX_READ_BYTES: Final = 4 << 20
"""Maximum size of the rows that Execute returns for a read. Query has no limit."""

CHUNK_CELLS: Final = 2_048
"""Maximum number of values that are converted to protobuf without yielding to the event loop."""

ENCODING_SHARE: Final = 0.5
"""Maximum fraction of the event loop's time that may be spent converting rows to protobuf."""

_LEVELS: Final = {number: name.lower() for name, number in wire.QueryRequest.Consistency.items()}
"""The driver's names of the consistency levels."""

_NEVER_WRITES: Final = (StatementKind.READ, StatementKind.SETTING, StatementKind.REJECTED)
"""The statement kinds that the Query method accepts. REJECTED is included so that an invalid
statement fails with its own validation error."""


class DatabaseService:
    """Serves Execute and Query on one node."""

    def __init__(self, clients: ClientService, keys: IdempotencyKeys) -> None:
        self._admission = clients.admission
        self._clusters = LoopbackClusters(clients, "grpc")
        self._keys = keys
        self._throttle = Throttle(ENCODING_SHARE)
        self._calls: Counter[Caller | None] = Counter()

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the RPC handler to register with a gRPC server.

        Unlike the generated handler, this handler passes requests as bytes. The methods can
        therefore check the size of a request before parsing it.
        """
        execute: Any = grpc.unary_unary_rpc_method_handler(
            self._execute,
            request_deserializer=bytes,
            response_serializer=wire.ExecuteResponse.SerializeToString,
        )
        query: Any = grpc.unary_stream_rpc_method_handler(
            self._query,
            request_deserializer=bytes,
            response_serializer=wire.QueryResponse.SerializeToString,
        )
        return grpc.method_handlers_generic_handler(SERVICE, {"Execute": execute, "Query": query})

    async def close(self) -> None:
        await self._clusters.keep(frozenset)

    async def _execute(self, data: bytes, context: Context) -> wire.ExecuteResponse:
        async with self._call(context):
            encoded, key = await self._decode(messages.decode_execute, data)
            is_read = encoded.traits.reads
            async with self._connect(context, key) as connection:
                async with await execute_encoded(connection, encoded) as cursor:
                    response = wire.ExecuteResponse(
                        rows_affected=max(cursor.rowcount, 0),
                        last_insert_rowid=cursor.lastrowid,
                        bookmark=connection.bookmark,
                    )
                    messages.add_columns(response, embedded.result_columns(cursor) or ())
                    # A write has been applied by now, so its rows must not cause an error.
                    while await self._add_chunk(response, cursor):
                        if is_read:
                            _check_read_size(response)
                return response

    async def _query(self, data: bytes, context: Context) -> AsyncIterator[wire.QueryResponse]:
        """Stream a result. Rows are fetched only as fast as the client receives them."""
        async with self._call(context):
            encoded, request = await self._decode(self._decode_query, data)
            async with self._connect(context) as connection:
                connection.consistency = consistency_level(_LEVELS[request.consistency])
                connection.max_staleness = request.max_staleness_ms / 1000
                if request.bookmark:
                    connection.bookmark = request.bookmark
                async with await execute_encoded(connection, encoded) as cursor:
                    response = wire.QueryResponse(bookmark=connection.bookmark)
                    messages.add_columns(response, embedded.result_columns(cursor) or ())
                    await self._add_chunk(response, cursor)
                    yield response
                    while await self._add_chunk(response := wire.QueryResponse(), cursor):
                        yield response

    def _decode_query(self, data: bytes) -> tuple[EncodedRequest, wire.QueryRequest]:
        """Validate a Query request. Reject any statement that the node would treat as a write."""
        request = wire.QueryRequest()
        messages.parse(data, request)
        if request.consistency not in _LEVELS:
            raise messages.InvalidRequest(f"unknown consistency level: {request.consistency}")
        encoded = messages.encode_single(request)
        try:
            kind = self._admission.cache.get(request.sql).kind
        except InvalidValue as error:
            raise messages.InvalidRequest(str(error)) from None
        if kind not in _NEVER_WRITES:
            raise messages.InvalidRequest("Query is read-only; use Execute for this statement")
        return encoded._replace(traits=encoded.traits._replace(reads=True)), request

    async def _decode(self, decode: Callable[[bytes], T], data: bytes) -> T:
        """Return `decode(data)`.

        A large request is decoded in a thread, to avoid blocking the event loop.
        """
        if len(data) > LONG_BYTES or not self._admission.is_ready:
            return await self._admission.in_thread(partial(decode, data))
        return decode(data)

    async def _add_chunk(self, response: messages.Response, cursor: AsyncCursor) -> bool:
        """Add the next rows to a response. Return False if there are no more rows.

        The rows come from a single page of the result, so their total size is limited.
        """
        first = await cursor.fetchone()
        if first is None:
            return False
        began = perf_counter()
        messages.add_rows(
            response, [first, *embedded.take_buffered_rows(cursor, CHUNK_CELLS // len(first))]
        )
        await self._throttle.pause(began)
        return True

    @asynccontextmanager
    async def _call(self, context: Context) -> AsyncIterator[None]:
        """Count a call toward `MAX_CALLS` while the call runs, and convert any error to a gRPC
        status."""
        caller = CALL.get().caller
        is_over_limit = self._calls[caller] >= MAX_CALLS - self._calls.total()
        self._calls[caller] += 1
        try:
            if is_over_limit:
                raise CallRejected(
                    "this user has too many calls in flight on this node; retry later",
                    grpc.StatusCode.RESOURCE_EXHAUSTED,
                )
            yield
        except (Error, CallRejected) as error:
            await context.abort(*messages.status_of(error))
        finally:
            self._calls -= Counter([caller])

    @asynccontextmanager
    async def _connect(self, context: Context, key: str = "") -> AsyncIterator[AsyncConnection]:
        """Open an in-process connection for the caller.

        The connection's timeout expires shortly before the call's deadline. This margin gives the
        client time to receive the error status, which says whether a write was applied.
        """
        caller = CALL.get().caller
        if caller not in self._clusters:
            await self._clusters.keep(self._clusters.valid_callers)
        if key:
            cluster = self._keys.new_cluster(self._clusters, caller, key.encode())
        else:
            cluster = self._clusters[caller]
        connection = cluster.connection()
        try:
            await cluster.connect()  # Fails immediately if the node is starting or stopping.
            if (seconds := context.time_remaining()) is not None:
                connection.timeout = budget_ms(seconds) / 1000
            yield connection
        finally:
            await connection.close()
            if key:
                await cluster.close()


def _check_read_size(response: wire.ExecuteResponse) -> None:
    if response.ByteSize() > MAX_READ_BYTES:
        raise CallRejected(
            f"result too large for Execute (maximum {MAX_READ_BYTES} bytes); use Query",
            grpc.StatusCode.RESOURCE_EXHAUSTED,
        )
