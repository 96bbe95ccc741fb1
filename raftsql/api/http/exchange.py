"""The state of one SQL request over HTTP, from reading its body to sending its response."""

import asyncio
from time import monotonic
from typing import Any

import msgspec
from starlette.requests import ClientDisconnect
from starlette.types import Receive, Scope

from raftsql.api.common.errors import HttpError
from raftsql.api.common.messages import (
    BODY_SECONDS,
    decode_body,
    disconnected,
    read_body,
    too_large,
    too_slow,
)
from raftsql.auth.authenticator import Caller
from raftsql.session.sql.limits import MAX_REQUEST_BYTES
from raftsql.session.sql.service import SqlSessions
from raftsql.session.sql.session import SqlSession
from raftsql.util.jobs import spawn
from raftsql_driver import errors


class HttpExchange:
    """The state of one running HTTP request."""

    def __init__(
        self, sessions: SqlSessions, node: int, ended: asyncio.Event, scope: Scope, receive: Receive
    ) -> None:
        self.sessions = sessions
        self.node = node
        self.scope = scope
        self.ended = ended
        """Set when the API stops."""
        self.headers: dict[bytes, bytes] = dict(scope["headers"])
        self.caller: Caller | None = None
        self.memory = sessions.memory_charge(None)
        """The charge for the request's body and results."""
        self._session: SqlSession | None = None
        self._receive = receive
        self._began = monotonic()
        self._has_body = False
        self._task = asyncio.current_task()
        self._disconnect: asyncio.Task[None] | None = None
        """The task that waits for the client to disconnect. The task is created only for slow
        requests."""
        self._reason: Exception | None = None

    def identify(self, caller: Caller | None) -> None:
        """Record the authenticated caller. Call this before reading the body."""
        self.caller = caller
        self.memory = self.sessions.memory_charge(caller)

    def open_session(self, key: bytes | None = None) -> SqlSession:
        return self.use(self.sessions.open(self.caller, "http", key))

    def use(self, session: SqlSession) -> SqlSession:
        """Record that the request runs in `session`, and return the session."""
        self._session = session
        session.may_have_written = False
        return session

    async def body(self, kind: Any) -> Any:
        """Read the request body, and decode it as the type `kind`."""
        announced = self.headers.get(b"content-length", b"")
        if announced.isdigit() and int(announced[:20]) > MAX_REQUEST_BYTES:
            raise too_large(MAX_REQUEST_BYTES)
        content = await read_body(self._receive, MAX_REQUEST_BYTES, self.memory.add)
        self._has_body = True
        return None if kind is None else decode_body(content, kind)

    # A timer and a task for every request would cost as much as a read. Instead, one periodic task
    # calls `supervise` on the requests that are still running.

    def supervise(self) -> None:
        """Abort the request if its body has not arrived within the time limit.

        Once the body has arrived, start watching for the client to disconnect.
        """
        if self._has_body and self._disconnect is None:
            self._disconnect = spawn(disconnected(self._receive))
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
        if self._session is None or not self._session.may_have_written:
            return HttpError(503, "busy", "the node is shutting down; try another node")
        return errors.OutcomeUnknown(
            "the node is shutting down; the request's writes may or may not have been applied"
        )

    def finish(self) -> None:
        """Stop supervising the request, because its response is ready."""
        self._task = None
        if self._disconnect is not None:
            self._disconnect.cancel()


def json_array(chunks: list[bytes]) -> Any:
    """Concatenate encoded JSON arrays, none of which is empty."""
    return msgspec.Raw(b"[" + b",".join(chunk[1:-1] for chunk in chunks) + b"]")
