"""The `raftsql.v1.Database` gRPC service: SQL for clients in other languages.

Each call runs in a `SqlSession` of its own.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final

import grpc
import grpc.aio

from raftsql.api.grpc import database_messages as messages
from raftsql.auth.authenticator import CallRejected
from raftsql.net.calls import CALL, Context
from raftsql.session.client_service import ClientService
from raftsql.session.sql.limits import MemoryCharge
from raftsql.session.sql.service import SqlSessions
from raftsql.session.sql.session import SqlSession
from raftsql.sql.classify import StatementKind
from raftsql.sql.request_checks import RejectedValue
from raftsql_driver.conninfo import consistency_level
from raftsql_driver.embedded import Prepared
from raftsql_driver.errors import Error
from raftsql_driver.failover.retries import budget_ms
from raftsql_proto import database_pb2 as wire

SERVICE: Final = wire.DESCRIPTOR.services_by_name["Database"].full_name

MAX_READ_BYTES: Final = 4 << 20
"""Maximum size of the rows that Execute returns for a read. By default, a gRPC client accepts only
messages of up to 4 MiB."""

_LEVELS: Final = {number: name.lower() for name, number in wire.QueryRequest.Consistency.items()}
"""The driver's names of the consistency levels."""

_NEVER_WRITES: Final = (StatementKind.READ, StatementKind.SETTING, StatementKind.REJECTED)
"""The statement kinds that the Query method accepts. REJECTED is included so that an invalid
statement fails with its own validation error."""

_encode_execute_rows: Final = partial(messages.encode_rows, wire.ExecuteResponse)
_encode_query_rows: Final = partial(messages.encode_rows, wire.QueryResponse)


class DatabaseService:
    """Serves Execute and Query on one node."""

    def __init__(self, sessions: SqlSessions, clients: ClientService) -> None:
        self._sessions = sessions
        self._clients = clients

    def handler(self) -> grpc.GenericRpcHandler:
        """Return the RPC handler to register with a gRPC server.

        Unlike the generated handler, this handler passes messages as bytes. The methods can
        therefore check the size of a request before parsing it, and encode a response in chunks.
        """
        execute: Any = grpc.unary_unary_rpc_method_handler(self._execute, bytes, bytes)
        query: Any = grpc.unary_stream_rpc_method_handler(self._query, bytes, bytes)
        return grpc.method_handlers_generic_handler(SERVICE, {"Execute": execute, "Query": query})

    async def _execute(self, data: bytes, context: Context) -> bytes:
        async with self._call(context, data) as memory:
            parser = self._sessions.parser(CALL.get().caller)
            statement, key = await parser.run(len(data), partial(messages.decode_execute, data))
            async with self._session(context, key) as session:
                rows = await session.stream(statement)
                summary, chunks = await rows.collect(_encode_execute_rows, memory, MAX_READ_BYTES)
                head = wire.ExecuteResponse(
                    rows_affected=summary.changes,
                    last_insert_rowid=session.counters.last_insert_rowid,
                    bookmark=session.bookmark,
                )
                return b"".join([messages.encode_head(head, summary), *chunks])

    async def _query(self, data: bytes, context: Context) -> AsyncIterator[bytes]:
        """Stream a result. Rows are fetched only as fast as the client receives them."""
        async with self._call(context, data), self._session(context) as session:
            decode = partial(self._decode_query, data)
            if self._clients.admission.is_ready:
                statement, request = await session.parser.run(len(data), decode)
            else:  # Validation may have to wait until the SQL parser is loaded.
                statement, request = await session.parser.in_thread(decode)
            staleness = request.max_staleness_ms / 1000
            session.configure(max_staleness=staleness, bookmark=request.bookmark)
            consistency = consistency_level(_LEVELS[request.consistency])
            async with await session.stream(statement, consistency) as rows:
                response = wire.QueryResponse(bookmark=session.bookmark)
                head = messages.encode_head(response, rows.summary)
                yield head + await rows.next(_encode_query_rows)
                while chunk := await rows.next(_encode_query_rows):
                    yield chunk

    def _decode_query(self, data: bytes) -> tuple[Prepared, wire.QueryRequest]:
        """Validate a Query request. Reject any statement that the node would treat as a write."""
        request = wire.QueryRequest()
        messages.parse(data, request)
        if request.consistency not in _LEVELS:
            raise messages.InvalidRequest(f"unknown consistency level: {request.consistency}")
        encoded = messages.encode_single(request)
        try:
            kind = self._clients.admission.cache.get(request.sql).kind
        except RejectedValue as error:
            raise messages.InvalidRequest(str(error)) from None
        if kind not in _NEVER_WRITES:
            raise messages.InvalidRequest("Query is read-only; use Execute for this statement")
        return encoded._replace(traits=encoded.traits._replace(reads=True)), request

    @asynccontextmanager
    async def _call(self, context: Context, request: bytes) -> AsyncIterator[MemoryCharge]:
        """Charge a request to the caller's quota, and convert any error to a gRPC status."""
        memory = self._sessions.memory_charge(CALL.get().caller)
        try:
            memory.add(len(request))
            yield memory
        except (Error, CallRejected) as error:
            await context.abort(*messages.status_of(error))
        finally:
            memory.release()

    @asynccontextmanager
    async def _session(self, context: Context, key: str = "") -> AsyncIterator[SqlSession]:
        """Open a session for the caller.

        The session's timeout expires shortly before the call's deadline. This margin gives the
        client time to receive the error status, which says whether a write was applied.
        """
        self._clients.check_can_open()  # A statement would wait for a node that is starting.
        async with self._sessions.open(CALL.get().caller, "grpc", key.encode() or None) as session:
            if (seconds := context.time_remaining()) is not None:
                session.configure(timeout=budget_ms(seconds) / 1000)
            yield session
