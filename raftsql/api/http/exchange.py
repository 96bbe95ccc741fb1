"""The state of one SQL request over HTTP, from reading its body to encoding its result.

Results are encoded in small chunks, so that a large result never blocks the node's event loop. The
bodies and results of all requests count toward one shared memory limit.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic, perf_counter
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope

from raftsql.api.web.errors import HttpError, bad_request
from raftsql.api.web.messages import (
    BODY_SECONDS,
    decode_body,
    disconnected,
    read_body,
    too_large,
    too_slow,
)
from raftsql.auth.authenticator import Caller
from raftsql.session.loopback import LoopbackConnection
from raftsql_driver import embedded, errors
from raftsql_driver.connection.aio import AsyncCursor
from raftsql_driver.conninfo import ConsistencyLevel
from raftsql_driver.sql.statements import StatementTraits

if TYPE_CHECKING:
    from raftsql.api.http.api import Api

MAX_BODY_BYTES: Final = 8 << 20
MAX_RESULT_BYTES: Final = 16 << 20
"""Maximum size of one statement's encoded rows. Larger results must be read with /v3/cursor."""
MAX_MEMORY_BYTES: Final = 128 << 20
"""Maximum memory for the bodies and results of all requests together."""
MAX_STATEMENTS: Final = 20_000
"""Maximum number of statements in one request."""
CHUNK_CELLS: Final = 4096
"""The number of values that are encoded in one chunk, which takes a millisecond or two."""


class Exchange:
    """The state of one running HTTP request."""

    def __init__(self, api: Api, scope: Scope, receive: Receive) -> None:
        self.api, self.scope = api, scope
        self.headers: dict[bytes, bytes] = dict(scope["headers"])
        self.caller: Caller | None = None
        self.may_write = False
        """Whether a statement that is not a plain read has started."""
        self._receive = receive
        self._began = monotonic()
        self._has_body = False
        self._held = 0
        self._encoding_seconds = 0.0
        """The time in seconds that the previous chunk took to encode. The value is reset to 0 at
        the end of each result."""
        self._task = asyncio.current_task()
        self._disconnect: asyncio.Task[None] | None = None
        """The task that waits for the client to disconnect. The task is created only for slow
        requests."""
        self._reason: Exception | None = None

    def hold(self, size: int) -> None:
        """Reserve `size` bytes of the shared memory limit until `release` is called."""
        if self.api.held_bytes + size > MAX_MEMORY_BYTES:
            raise HttpError(503, "busy", "too many large requests are in flight; try again later")
        self._held += size
        self.api.held_bytes += size

    def release(self) -> None:
        self.api.held_bytes -= self._held
        self._held = 0

    async def body(self, kind: Any) -> Any:
        """Read the request body, and decode it as the type `kind`."""
        announced = self.headers.get(b"content-length", b"")
        if announced.isdigit() and int(announced[:20]) > MAX_BODY_BYTES:
            raise too_large(MAX_BODY_BYTES)
        content = await read_body(self._receive, MAX_BODY_BYTES, self.hold)
        self._has_body = True
        return None if kind is None else decode_body(content, kind)

    # A timer and a task for every request would cost as much as a read. Instead, one periodic task
    # calls `supervise` on the requests that are still running.

    def supervise(self) -> None:
        """Abort the request if its body has not arrived within the time limit.

        Once the body has arrived, start watching for the client to disconnect.
        """
        if self._has_body and self._disconnect is None:
            self._disconnect = asyncio.create_task(disconnected(self._receive))
            self._disconnect.add_done_callback(self._on_disconnect)
        elif not self._has_body and monotonic() - self._began > BODY_SECONDS:
            self._abort(too_slow())

    def _on_disconnect(self, disconnect: asyncio.Task[None]) -> None:
        if not disconnect.cancelled():
            self._abort(ClientDisconnect())

    def _abort(self, reason: Exception) -> None:
        if self._reason is None and self._task is not None:
            self._reason = reason
            self._task.cancel()

    def abort_reason(self) -> Exception:
        """Return the error for a canceled request.

        If `supervise` did not cancel the request, the request was canceled because the node is
        shutting down.
        """
        if self._task is not None:
            self._task.uncancel()
        if self._reason is not None:
            return self._reason
        if not self.may_write:
            return HttpError(503, "busy", "the node is shutting down; try another node")
        return errors.OutcomeUnknown(
            "the node is shutting down; the request's writes may or may not have been applied"
        )

    def finish(self) -> None:
        """Stop supervising the request, because its response is ready."""
        self._task = None
        if self._disconnect is not None:
            self._disconnect.cancel()

    async def execute(
        self,
        connection: LoopbackConnection,
        sql: str,
        parameters: Any,
        consistency: ConsistencyLevel | None = None,
    ) -> AsyncCursor:
        """Run a statement, and record whether it may write."""
        self.may_write = self.may_write or not (await connection.traits(sql)).reads
        return await connection.execute(sql, parameters, consistency=consistency)

    async def rows(self, cursor: AsyncCursor, encode: Callable[[list[Any]], bytes]) -> Any:
        """Return all rows as an encoded JSON array.

        `encode` converts one chunk of rows to a JSON array.
        """
        parts: list[bytes] = []
        size = 0
        while part := (await self.part(cursor, encode))[1:-1]:
            size += len(part)
            if cursor.rowcount < 0:  # Limit only reads. A write is already applied by now.
                if size > MAX_RESULT_BYTES:
                    raise HttpError(
                        413, "result_too_large",
                        f"the result exceeds {MAX_RESULT_BYTES} bytes; add a LIMIT, or stream it "
                        "with /v3/cursor",
                    )  # fmt: skip
                self.hold(len(part))
            parts.append(part)
        return msgspec.Raw(b"[" + b",".join(parts) + b"]")

    async def part(self, cursor: AsyncCursor, encode: Callable[[list[Any]], bytes]) -> bytes:
        """Encode the next chunk of rows, or return b"" at the end. Large results are throttled."""
        columns = embedded.result_columns(cursor)
        if not columns:
            return b""
        if self._encoding_seconds:
            await self.api.throttle.pause(perf_counter() - self._encoding_seconds)
        size = max(1, CHUNK_CELLS // len(columns))
        rows = await cursor.fetchmany(size)
        began = perf_counter()
        part = encode(rows) if rows else b""
        self._encoding_seconds = perf_counter() - began if len(rows) == size else 0.0
        return part


def effects(traits: StatementTraits, cursor: AsyncCursor) -> tuple[int, int | None]:
    """Return the number of changed rows (-1 for a read), and the inserted rowid or None."""
    changes = cursor.rowcount
    return changes, cursor.lastrowid if traits.inserts and changes > 0 else None


async def single_statement_traits(connection: LoopbackConnection, sql: str) -> StatementTraits:
    """Classify `sql`. Raises HttpError unless it contains exactly one statement."""
    try:
        traits = await connection.traits(sql)
    except errors.InvalidValue:
        raise
    except errors.ProgrammingError:
        message = "the SQL contains several statements; send them separately"
        raise HttpError(400, "sql_many_statements", message) from None
    if not traits.keyword:
        raise HttpError(400, "sql_parse_error", "the SQL contains no statement")
    return traits


def check_count(count: int) -> None:
    if count > MAX_STATEMENTS:
        raise bad_request(f"too many statements (maximum {MAX_STATEMENTS}); send several requests")
