"""What every request of the console passes: checks of its user, streamed answers, errors as JSON.

A `Route` names the role that it needs, and its handler is only called with a session that has
it. A request that changes something must come from the console's own page: it has a header that
pages of other sites can't send, and its Origin, if there is one, is this host.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from time import perf_counter
from typing import TYPE_CHECKING, Any, Final, TypeVar

import grpc
import msgspec
from starlette.datastructures import MutableHeaders
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftsql.net.auth import CallRefused
from raftsql.sql.access import Role
from raftsql_driver import errors
from raftsql_proto.tokens import tokenize
from raftsql_shell.output import find_position

if TYPE_CHECKING:
    from raftsql.console.app import Console
    from raftsql.console.login import Session
    from raftsql.server.node import NodeServer

T = TypeVar("T")

log = logging.getLogger("raftsql.console")

HEADERS: Final = {
    "content-security-policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
        "connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'self'"
    ),
    "x-content-type-options": "nosniff",
    "x-frame-options": "DENY",
    "referrer-policy": "no-referrer",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
OWN_HEADER: Final = "x-raftsql-console"
"""A header that only the console's own page can send."""
BODY_SECONDS: Final = 30.0
"""The time for a request's body. Connections are limited, and a login has no user yet."""
BODY_BYTES_MAX: Final = 4 << 20
LOGIN_BYTES_MAX: Final = 16 << 10


@dataclass(frozen=True, slots=True)
class Route:
    method: str
    path: str
    role: Role | None
    """What a user needs; None for the page itself and the login."""
    serve: Callable[[ConsoleRequest], Awaitable[Response]]
    body: type[Any] | None = None
    """The type of the request's JSON."""
    body_bytes_max: int = BODY_BYTES_MAX


@dataclass(slots=True)
class ConsoleRequest:
    """A request that passed the checks."""

    console: Console
    http: Request
    word: str
    """The browser's cookie."""
    found: Session | None
    """The session that it names, if that is valid."""
    body: Any = None

    @property
    def session(self) -> Session:
        """Return the session, or raise the Problem that the user has to log in."""
        if self.found is None:
            kind, message = ("expired", "again") if self.word else ("login", "first")
            raise Problem(401, kind, f"log in {message}")
        return self.found

    @property
    def peer(self) -> str:
        """Return the browser's address as gRPC writes it."""
        return peer_of(self.http)


def peer_of(request: Request) -> str:
    if request.client is None:
        return "unknown"
    host, port = request.client
    return f"ipv6:[{host}]:{port}" if ":" in host else f"ipv4:{host}:{port}"


def endpoint(console: Console, route: Route) -> Callable[[Request], Awaitable[Response]]:
    """Return the handler of a route behind its checks."""

    async def serve(http: Request) -> Response:
        try:
            changes = route.method != "GET"
            headers = dict(http.scope["headers"])
            check_host(console.host, headers)
            if "/api/" in route.path and is_foreign(http.scope, headers):
                raise Problem(403, "csrf", "the request comes from another site")
            if changes:
                _check_own_page(http)
            word = http.cookies.get(console.cookie, "")
            request = ConsoleRequest(console, http, word, console.sessions.find(word))
            if route.role is not None:
                console.host.authenticator.check_role(request.session.caller, route.role)
            if changes:
                request.body = await _body(http, route)
            return await route.serve(request)
        except Exception as error:
            return error_response(error)

    serve.route = route  # type: ignore[attr-defined]
    return serve


def is_foreign(scope: Scope, headers: Mapping[bytes, bytes]) -> bool:
    """Whether another site made the browser send a request, which may change or download data."""
    origin, host = headers.get(b"origin"), headers.get(b"host", b"")
    return headers.get(b"sec-fetch-site", b"none") not in (b"same-origin", b"none") or (
        # A proxy in front of a plain port may use TLS.
        origin is not None
        and origin not in (scope["scheme"].encode() + b"://" + host, b"https://" + host)
    )


def _check_own_page(request: Request) -> None:
    if request.headers.get(OWN_HEADER) != "1":
        raise Problem(403, "csrf", "the request does not come from the console's page")
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/json":
        raise Problem(403, "csrf", "the request is not JSON")


def check_host(host: NodeServer, headers: Mapping[bytes, bytes]) -> None:
    """Without users, refuse other host names than this node's.

    A site could point a name of its own at this address, and the browser would take its page for
    ours.
    """
    if host.authenticator.is_closed:
        return
    given = headers.get(b"host", b"").decode("latin-1").lower()
    name = given[1:].partition("]")[0] if given.startswith("[") else given.partition(":")[0]
    own = (host.settings.http, host.settings.advertise)
    if name in ("localhost", *(address.rpartition(":")[0].lower() for address in own)):
        return
    try:
        ipaddress.ip_address(name)
    except ValueError:
        message = "while the cluster has no users, the node is named by its address"
        raise Problem(403, "host", message) from None


async def _body(request: Request, route: Route) -> Any:
    content = bytearray()
    try:
        async with asyncio.timeout(BODY_SECONDS):
            async for part in request.stream():
                content += part
                if len(content) > route.body_bytes_max:
                    raise too_large(route.body_bytes_max)
    except TimeoutError:
        raise Problem(
            408, "too_slow", f"the request did not arrive within {BODY_SECONDS:g} s"
        ) from None
    if route.body is None:
        return None
    try:
        return msgspec.json.decode(bytes(content) or b"{}", type=route.body)
    except msgspec.ValidationError as error:
        why = str(error).partition(" - ")[0][:200]  # Without a quote of the body.
        message = f"the request is not of the right form: {why}"
        raise Problem(400, "bad_request", message) from error
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Problem(400, "bad_request", "the request is not JSON") from error


def error_response(error: Exception) -> Response:
    problem = as_problem(error)
    return Answer({"error": problem.as_json()}, problem.status)


def as_problem(error: Exception) -> Problem:
    """Return what a client is told of an error."""
    match error:
        case Problem():
            return error
        case CallRefused():
            return refusal(error.status, str(error))
        case errors.Error():
            return problem_of(error)
        case HTTPException():
            return Problem(error.status_code, "not_found", error.detail)
        case ClientDisconnect():
            return Problem(400, "gone", "the client went away")
        case _:
            log.error("a request failed: %s", type(error).__name__, exc_info=error)
            return Problem(500, "failed", "the request failed; see the node's log")


PIECE_BYTES: Final = 64 << 10
"""An answer leaves in pieces, each after the one before it was read."""


class Answer(Response):
    """An answer in JSON, sent as fast as the client reads it."""

    def __init__(
        self, content: Any, status: int = 200, headers: Iterable[tuple[bytes, bytes]] = ()
    ) -> None:
        self.body = msgspec.json.encode(content) + b"\n"
        self.status_code = status
        self.raw_headers = [
            (b"content-length", b"%d" % len(self.body)),
            (b"content-type", b"application/json"),
            *headers,
        ]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        body, size = self.body, len(self.body)
        headers = self.raw_headers
        await send({"type": "http.response.start", "status": self.status_code, "headers": headers})
        for sent in range(0, size, PIECE_BYTES):
            piece, more = body[sent : sent + PIECE_BYTES], sent + PIECE_BYTES < size
            await send({"type": "http.response.body", "body": piece, "more_body": more})


class SafeHeaders:
    """Adds the security headers to every answer, errors included."""

    def __init__(self, app: ASGIApp) -> None:
        self.inner = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(HEADERS)
                headers.setdefault("cache-control", "no-store")
            await send(message)

        await self.inner(scope, receive, with_headers)


# Streamed answers. They end when the page leaves or stops reading, and so does the work for them.
# All pages together get a limited share of the event loop, so that rows never delay heartbeats.

LAST_SECONDS: Final = 0.5
"""The time that a response has left after its session ended."""
SHARE: Final = 0.2
"""The share of the event loop for all pages."""
BURST_SECONDS: Final = 0.02
"""Time that may be used before anything has to wait; most answers need less."""


class Bandwidth:
    """Limits the share of the event loop that pages use."""

    def __init__(self, share: float = SHARE) -> None:
        self._share = share
        self._paid_until = 0.0

    async def rest(self, began: float) -> None:
        """Wait for as long as the work since `began`, by `perf_counter`, requires."""
        now = perf_counter()
        self._paid_until = max(self._paid_until, now) + (now - began) / self._share
        await asyncio.sleep(max(0.0, self._paid_until - now - BURST_SECONDS))


class BrokenOff(Exception):
    """The response ends early, which the page notices; nothing is wrong with the node."""


class StreamedResponse(Response):
    """A response whose content comes from a generator."""

    def __init__(
        self, content: AsyncGenerator[bytes, None], media_type: str,
        headers: Mapping[str, str] | None = None,
        *, until: asyncio.Event, done: Callable[[], Awaitable[object]] | None = None,
    ) -> None:  # fmt: skip
        """`done` is always called at the end, and the generator is closed, even if it never started
        because the page was gone. After `until` is set, the response has a moment left."""
        super().__init__(None, 200, headers, media_type)
        self.headers["x-accel-buffering"] = "no"  # Keeps proxies from buffering.
        self._content = content
        self._until = until
        self._done = done
        if "content-length" not in (headers or {}):
            del self.headers["content-length"]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the whole content, or as much as the page stays for."""
        try:
            await while_connected(receive, self._send(send), self._until)
        except (BrokenOff, ClientDisconnect):
            pass
        finally:
            await self._content.aclose()
            if self._done is not None:
                await self._done()

    async def _send(self, send: Send) -> None:
        head = {"type": "http.response.start", "status": 200, "headers": self.raw_headers}
        await send(head)
        async with aclosing(self._content) as pieces:
            async for content in pieces:
                for sent in range(0, len(content), PIECE_BYTES):
                    piece = content[sent : sent + PIECE_BYTES]
                    await send({"type": "http.response.body", "body": piece, "more_body": True})
        await send({"type": "http.response.body", "body": b"", "more_body": False})


async def while_connected(
    receive: Receive, work: Coroutine[Any, Any, T], until: asyncio.Event | None = None
) -> T:
    """Do work for a client; raise ClientDisconnect if it leaves, or soon after `until` is set."""

    async def ended(event: asyncio.Event) -> None:
        await event.wait()
        await asyncio.sleep(LAST_SECONDS)

    ends = [disconnected(receive), *([ended(until)] if until is not None else ())]
    tasks = [working := asyncio.ensure_future(work), *map(asyncio.ensure_future, ends)]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise ClientDisconnect
        return working.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def disconnected(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


# Errors: a kind for the page to act on, and a message to show. Nothing else is sent: no traceback,
# no path, no password. The kind follows from the class of the driver's error.


class Problem(Exception):
    """A request is refused or failed in a way that the page must know."""

    def __init__(self, status: int, kind: str, message: str, **more: Any) -> None:
        super().__init__(message)
        self.status = status
        self.kind = kind
        self.more = more

    def as_json(self) -> dict[str, Any]:
        return {"kind": self.kind, "message": str(self), **self.more}


ERROR_KINDS: Final[tuple[tuple[type[errors.Error], int, str, str, str], ...]] = (
    (errors.AnswerLost, 500, "unknown", "ANSWER_LOST", ""),
    (errors.OutcomeUnknown, 500, "unknown", "OUTCOME_UNKNOWN", ""),
    (errors.TransactionLost, 409, "transaction_lost", "SQLITE_ABORT", "SQLITE_ABORT_ROLLBACK"),
    (errors.SerializationFailure, 409, "serialization", "SQLITE_BUSY", "SQLITE_BUSY_SNAPSHOT"),
    (errors.QueryCancelled, 409, "cancelled", "SQLITE_INTERRUPT", ""),
    (errors.TimedOut, 504, "timeout", "SQLITE_BUSY", "SQLITE_BUSY_TIMEOUT"),
    (errors.TooStale, 503, "too_stale", "SQLITE_BUSY", ""),
    (errors.ChangesLost, 400, "sql", "CHANGES_LOST", ""),
    (errors.AuthenticationFailed, 401, "expired", "SQLITE_AUTH", ""),
    (errors.Unavailable, 503, "unavailable", "SQLITE_BUSY", ""),
    (errors.NotSupportedError, 400, "refused", "BLOCKED", ""),
    (errors.IntegrityError, 409, "constraint", "SQLITE_ERROR", ""),
    (errors.ProgrammingError, 400, "sql", "SQL_INPUT_ERROR", ""),
    (errors.DataError, 400, "sql", "SQL_INPUT_ERROR", ""),
    (errors.OperationalError, 400, "sql", "SQLITE_ERROR", ""),
    (errors.Error, 500, "database", "SQLITE_ERROR", ""),
)
"""By the class of the driver's error, the first that matches: status and kind, and for SQL over
HTTP the code and extended code of errors that are not SQLite's own."""
HINTS: Final = {
    "unknown": "Look at the data before you run it again.",
    "transaction_lost": "Nothing of the transaction happened: begin it again.",
    "serialization": "Nothing of the transaction happened: run all of it again.",
    "timeout": "Nothing was changed. Give it more time, or ask for less.",
    "unavailable": "Nothing was changed. Try again when there is a leader.",
    "too_stale": "Allow more staleness, or choose another consistency.",
}
"""What to do, if the message does not say it."""
STATUSES: Final = {
    grpc.StatusCode.UNAUTHENTICATED: (401, "expired"),
    grpc.StatusCode.PERMISSION_DENIED: (403, "forbidden"),
    grpc.StatusCode.RESOURCE_EXHAUSTED: (429, "busy"),
    grpc.StatusCode.UNAVAILABLE: (503, "unavailable"),
    grpc.StatusCode.DEADLINE_EXCEEDED: (504, "timeout"),
    grpc.StatusCode.FAILED_PRECONDITION: (409, "conflict"),
}
"""By the status codes of gRPC."""


def refusal(status: grpc.StatusCode, message: str) -> Problem:
    code, kind = STATUSES.get(status, (500, "failed"))
    return Problem(code, kind, message)


def problem_of(error: errors.Error, sql: str = "", before: int = 0) -> Problem:
    """Return the problem for a driver's error. `before` is where this SQL begins in the text."""
    _, status, kind, *_ = next(each for each in ERROR_KINDS if isinstance(error, each[0]))
    position = error.position if error.position >= 0 else find_position(str(error), sql)
    start, end = token_range(position, sql)
    if start is not None and end is not None:
        start, end = start + before, end + before
    return Problem(status, kind, str(error), start=start, end=end, hint=HINTS.get(kind))


def token_range(position: int, sql: str) -> tuple[int | None, int | None]:
    if not 0 <= position <= len(sql):
        return None, None
    # The text may be millions of characters long.
    rest = sql[position : position + 1000]
    found = tokenize(rest)
    length = found[0].end if found and not found[0].start else 1
    return position, min(position + length, max(len(sql), position))


def too_large(most: int) -> Problem:
    return Problem(413, "too_large", f"the request is longer than the {most} bytes that are taken")


def busy(message: str) -> Problem:
    return Problem(429, "busy", message)
