"""A request of SQL over HTTP: its caller, its body, its answer, and the memory that both take.

The caller is authenticated before the body is read. Answers are encoded in small parts, so that a
large one never delays the node's event loop, and all requests of a node share one bound of memory.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import hmac
import secrets
from collections.abc import Callable
from time import monotonic, perf_counter
from typing import TYPE_CHECKING, Any, Final

import msgspec
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope

from raftsql.http.errors import (
    Problem,
)
from raftsql.http.messages import (
    BODY_SECONDS,
    decode_body,
    disconnected,
    peer_of,
    read_body,
    too_large,
    too_slow,
)
from raftsql.net.auth import TOKEN_SECONDS, Authenticator, AuthError, Caller
from raftsql_driver import errors
from raftsql_driver._connection_base import FirstTry
from raftsql_driver.connection_async import AsyncConnection, AsyncCursor, run
from raftsql_driver.session import Session
from raftsql_driver.statements import StatementTraits, traits_of
from raftsql_driver.transport_async import AsyncStream

if TYPE_CHECKING:
    from raftsql.http.api import Api

BODY_BYTES_MAX: Final = 8 << 20
ANSWER_BYTES_MAX: Final = 16 << 20
"""The rows of one statement. More of them are read with /v3/cursor."""
MEMORY_BYTES_MAX: Final = 128 << 20
"""Bodies and answers of all requests."""
CHUNK_CELLS: Final = 4096
"""Cells that are encoded at once, which takes a millisecond or two."""


class Begun(msgspec.Struct):
    """A statement that was sent to the node before its request had a task."""

    data: bytes
    """The whole request."""
    head: Any
    body: Any
    plain: FirstTry
    stream: AsyncStream
    outcome: Any = None
    """The node's answer, where it is no small result."""

    async def result(self, connection: AsyncConnection) -> AsyncCursor:
        """Return the result in a cursor. More tries may be needed."""
        cursor = connection.cursor()
        if not connection._finish(cursor, self.plain, self.outcome):
            await run(connection._cluster, connection._resume(cursor, self.plain, self.outcome))
        return cursor

    def close(self) -> None:
        """Do without an answer, or with the one that came."""
        _, ask, session = self.plain
        if isinstance(session, Session):
            session.settle(ask.frame.sequence)


class Exchange:
    """A request that is being carried out."""

    def __init__(self, api: Api, scope: Scope, receive: Receive) -> None:
        self.api, self.scope = api, scope
        self.headers: dict[bytes, bytes] = dict(scope["headers"])
        self.caller: Caller | None = None
        self.begun: Begun | None = scope["state"].get("begun")
        self.may_write = False
        """Whether it has begun to run what is no plain read."""
        self._receive = receive
        self._began = monotonic()
        self._has_body = False
        self._held = 0
        self._worked = 0.0
        """The seconds for encoding the last rows, if they were many."""
        self._task = asyncio.current_task()
        self._leaving: asyncio.Task[None] | None = None
        """Waits for the end of the connection, if the request takes long."""
        self._reason: Exception | None = None

    def hold(self, size: int) -> None:
        """Count memory for this request, until `release`."""
        if self.api.held_bytes + size > MEMORY_BYTES_MAX:
            raise Problem(503, "busy", "the node has too many large requests: try again")
        self._held += size
        self.api.held_bytes += size

    def release(self) -> None:
        self.api.held_bytes -= self._held
        self._held = 0

    async def body(self, kind: Any) -> Any:
        """Return the content of the request, decoded as this type."""
        announced = self.headers.get(b"content-length", b"")
        if announced.isdigit() and int(announced[:20]) > BODY_BYTES_MAX:
            raise too_large(BODY_BYTES_MAX)
        # A statement that was sent already must not be refused: it may have happened.
        hold = self.hold if self.begun is None else None
        content = await read_body(self._receive, BODY_BYTES_MAX, hold)
        self._has_body = True
        return None if kind is None else decode_body(content, kind)

    # A timer and a task for each request would cost as much as a read. So one task looks at all
    # that take long.

    def attend(self) -> None:
        """End the request if its body is late; from now on, also if its client leaves."""
        if self._has_body and self._leaving is None:
            self._leaving = asyncio.create_task(disconnected(self._receive))
            self._leaving.add_done_callback(self._left)
        elif not self._has_body and monotonic() - self._began > BODY_SECONDS:
            self._end(too_slow())

    def _left(self, leaving: asyncio.Task[None]) -> None:
        if not leaving.cancelled():
            self._end(ClientDisconnect())

    def _end(self, reason: Exception) -> None:
        if self._reason is None and self._task is not None:
            self._reason = reason
            self._task.cancel()

    def reason(self) -> Exception:
        """Return why the request was ended: where nothing else is known, the node stops."""
        if self._task is not None:
            self._task.uncancel()
        if self._reason is not None:
            return self._reason
        if not self.may_write and (self.begun is None or self.begun.plain[0].reads):
            return Problem(503, "busy", "the node stops: ask another one")
        return errors.OutcomeUnknown(
            "the node stops before the request is done; what it writes may happen or not"
        )

    def finish(self) -> None:
        """Stop attending: the answer is known."""
        self._task = None
        if self.begun is not None:
            self.begun.close()
        if self._leaving is not None:
            self._leaving.cancel()

    async def execute(
        self, connection: AsyncConnection, sql: str, parameters: Any, level: str | None = None
    ) -> AsyncCursor:
        """Run a statement, or go on with the one that was begun."""
        self.may_write = self.may_write or not traits_of(sql).reads
        begun, self.begun = self.begun, None
        if begun is not None:
            return await begun.result(connection)
        return await connection.execute(sql, parameters, consistency=level)

    async def rows(self, cursor: AsyncCursor, encode: Callable[[list[Any]], bytes]) -> Any:
        """Return all rows as the text of a JSON array; `encode` does it for some of them."""
        parts: list[bytes] = []
        size = 0
        while part := (await self.part(cursor, encode))[1:-1]:
            size += len(part)
            if cursor.rowcount < 0:  # Nothing has happened that a refusal would deny.
                if size > ANSWER_BYTES_MAX:
                    raise Problem(
                        413, "answer_too_large",
                        f"the rows take more than {ANSWER_BYTES_MAX} bytes: ask for fewer with "
                        "LIMIT, or read them with /v3/cursor",
                    )  # fmt: skip
                self.hold(len(part))
            parts.append(part)
        return msgspec.Raw(b"[" + b",".join(parts) + b"]")

    async def part(self, cursor: AsyncCursor, encode: Callable[[list[Any]], bytes]) -> bytes:
        """Return some of the rows, encoded, or nothing after the last. After many there is a
        rest."""
        columns = cursor._columns
        if not columns:
            return b""
        if self._worked:
            await self.api.throttle.pause(perf_counter() - self._worked)
        size = max(1, CHUNK_CELLS // len(columns))
        rows = await cursor.fetchmany(size)
        began = perf_counter()
        part = encode(rows) if rows else b""
        self._worked = perf_counter() - began if len(rows) == size else 0.0
        return part


def effects(text: StatementTraits, cursor: AsyncCursor) -> tuple[int, int | None]:
    """Return the rows that a statement has changed, or -1, and the rowid if it has inserted one."""
    changes = cursor.rowcount
    return changes, cursor.lastrowid if text.inserts and changes > 0 else None


# Authentication.

KNOWN_MAX: Final = 1_000
"""Passwords that were right a moment ago. A check takes a tenth of a second on purpose."""


class Gate:
    """Finds the caller of a request by its `Authorization`."""

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, tuple[Caller, float]] = {}
        """Callers, and when their password is checked again. The key is a keyed hash of it: the
        node keeps no password."""
        self._checks: dict[bytes, asyncio.Task[Caller | None]] = {}
        """Requests with the same password wait for one check."""

    async def caller_of(self, exchange: Exchange) -> Caller | None:
        """Return the caller; None while the cluster needs no authentication. Raises AuthError."""
        given = exchange.headers.get(b"authorization", b"")
        if not given and not self._authenticator.is_required:
            return None
        shown, peer = _credentials(given.decode("latin-1")), peer_of(exchange.scope)
        if ":" not in shown or not self._authenticator.is_required:
            return self._user(await self._authenticator.identify(shown, peer))
        digest = hmac.digest(self._key, shown.encode(), "sha256")
        caller, until = self._known.get(digest, (None, 0.0))
        if caller is not None and monotonic() < until:
            try:
                return self._user(caller)
            except AuthError:  # The password may have been changed to this one again.
                del self._known[digest]
        check = self._checks.get(digest)
        if check is None:
            check = asyncio.create_task(self._authenticator.identify(shown, peer))
            self._checks[digest] = check
            check.add_done_callback(lambda done: self._checked(digest, done))
        return self._user(await asyncio.shield(check))

    def _checked(self, digest: bytes, done: asyncio.Task[Caller | None]) -> None:
        """Remember a right password at once, so that no request comes between."""
        del self._checks[digest]
        # The error is read here, since all that waited for it may have left.
        if done.cancelled() or done.exception() is not None:
            return
        caller = done.result()
        if caller is not None:
            while len(self._known) >= KNOWN_MAX:
                self._known.pop(next(iter(self._known)))
            self._known[digest] = caller, monotonic() + TOKEN_SECONDS

    def _user(self, caller: Caller | None) -> Caller | None:
        """Return the caller if it is a user that exists."""
        self._authenticator.user_of(caller)
        return caller


def _credentials(header: str) -> str:
    scheme, _, shown = header.strip().partition(" ")
    shown = shown.strip()
    if scheme.lower() == "bearer" or not header:
        return shown
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(shown, validate=True).decode()
        except (binascii.Error, UnicodeDecodeError):
            pass
    raise Problem(401, "login", "expected Authorization: Bearer TOKEN, or Basic")
