"""The console's routes, their access checks, and its static files.

Each `ConsoleRoute` declares the role that it requires, and its handler runs only if the login's
user has that role. To prevent cross-site request forgery (CSRF), every request other than a GET
must carry a custom header that other sites cannot send. If the request has an Origin header, the
origin must match this host.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from starlette import routing
from starlette.applications import Starlette
from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftsql.api.common.errors import HttpError, as_http_error
from raftsql.api.common.messages import (
    BODY_SECONDS,
    JsonResponse,
    check_host,
    decode_body,
    is_cross_site,
    read_body,
    too_slow,
)
from raftsql.api.console import account, admin, events, schema, sql
from raftsql.api.console.service import Console, ConsoleRequest
from raftsql.net.http_connections import mark_authenticated
from raftsql.session.sql.limits import MAX_REQUEST_BYTES, MemoryCharge
from raftsql.sql.access import Role

MAX_LOGIN_BYTES: Final = 16 << 10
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
CSRF_HEADER: Final = "x-raftsql-console"
"""The custom header that protects against CSRF. Browsers allow only same-origin pages to send
custom headers."""
STATIC_DIRECTORY: Final = Path(__file__).parent / "page"
MEDIA_TYPES: Final = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}


async def static(request: ConsoleRequest) -> Response:
    """Serve a static file. Matching against the directory listing prevents path traversal."""
    name = request.http.path_params.get("name", "index.html")
    for path in STATIC_DIRECTORY.iterdir():
        if path.name == name and path.suffix in MEDIA_TYPES:
            headers = {"cache-control": "no-cache", "content-type": MEDIA_TYPES[path.suffix]}
            return Response(path.read_bytes(), headers=headers)
    raise HttpError(404, "not_found", "no such file")


@dataclass(frozen=True, slots=True)
class ConsoleRoute:
    method: str
    path: str
    role: Role | None
    """The required role, or None if the route needs no login."""
    serve: Callable[[ConsoleRequest], Awaitable[Response]]
    body: type[Any] | None = None
    """The type into which the JSON request body is decoded."""
    max_body_bytes: int = MAX_REQUEST_BYTES


PUBLIC, USER, ADMIN = None, Role.NONE, Role.ADMIN

ROUTES: Final = (
    ConsoleRoute("GET", "/", PUBLIC, static),
    ConsoleRoute("GET", "/static/{name}", PUBLIC, static),
    ConsoleRoute("POST", "/api/login", PUBLIC, account.log_in, account.LoginForm, MAX_LOGIN_BYTES),
    ConsoleRoute("GET", "/api/me", PUBLIC, account.me),
    ConsoleRoute("POST", "/api/logout", USER, account.log_out),
    ConsoleRoute("GET", "/api/events", USER, events.events),
    ConsoleRoute("GET", "/api/timeline", USER, events.timeline),
    ConsoleRoute("POST", "/api/query", USER, sql.run, sql.QueryOptions),
    ConsoleRoute("DELETE", "/api/query/{id}", USER, sql.cancel),
    ConsoleRoute("POST", "/api/transactions", USER, sql.begin),
    ConsoleRoute("POST", "/api/transactions/{id}/commit", USER, sql.commit),
    ConsoleRoute("POST", "/api/transactions/{id}/rollback", USER, sql.rollback),
    ConsoleRoute("POST", "/api/export", USER, sql.export, sql.ExportOptions),
    ConsoleRoute("POST", "/api/check", USER, sql.check, sql.QueryOptions),
    ConsoleRoute("POST", "/api/plan", USER, sql.explain, sql.QueryOptions),
    ConsoleRoute("GET", "/api/schema", USER, schema.schema),
    ConsoleRoute("GET", "/api/table", USER, schema.table),
    ConsoleRoute("POST", "/api/actions/transfer", ADMIN, admin.transfer, admin.MemberBody),
    ConsoleRoute("POST", "/api/actions/promote", ADMIN, admin.promote, admin.MemberBody),
    ConsoleRoute("POST", "/api/actions/remove", ADMIN, admin.remove, admin.MemberBody),
    ConsoleRoute("POST", "/api/actions/unlock", ADMIN, admin.unlock, admin.UnlockBody),
    ConsoleRoute("POST", "/api/actions/compact", ADMIN, admin.compact),
    ConsoleRoute("POST", "/api/actions/verify", ADMIN, admin.verify),
    ConsoleRoute("POST", "/api/actions/reset-statements", ADMIN, admin.reset_statements),
    ConsoleRoute("GET", "/api/statements", ADMIN, admin.statements),
    ConsoleRoute("GET", "/api/activity", ADMIN, admin.activity),
    ConsoleRoute("GET", "/api/backup", ADMIN, admin.backup),
    ConsoleRoute("GET", "/api/archive", ADMIN, admin.archive),
)


def mount(console: Console) -> routing.Mount:
    """Return the console's web application, mounted at /console."""
    routes = [routing.Route(r.path, endpoint(console, r), methods=[r.method]) for r in ROUTES]

    async def on_error(_: Request, error: Exception) -> Response:
        return error_response(error)

    app = Starlette(routes=routes, exception_handlers={404: on_error, 405: on_error, 500: on_error})
    return routing.Mount("/console", app=SecurityHeaders(app))


def endpoint(console: Console, route: ConsoleRoute) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a route's handler with the host, CSRF and permission checks."""

    async def serve(http: Request) -> Response:
        memory: MemoryCharge | None = None
        try:
            is_mutation = route.method != "GET"
            headers = dict(http.scope["headers"])
            check_host(console.host, headers)
            if "/api/" in route.path and is_cross_site(http.scope, headers):
                raise HttpError(403, "csrf", "cross-site requests are not allowed")
            if is_mutation:
                _check_csrf_headers(http)
            cookie = http.cookies.get(console.cookie_name, "")
            request = ConsoleRequest(console, http, cookie, console.logins.find(cookie))
            if route.role is not None:
                console.host.authenticator.check_role(request.login.caller, route.role)
                mark_authenticated(http.scope, console.sessions.quota(request.login.caller))
                memory = console.sessions.memory_charge(request.login.caller)
            if is_mutation:
                request.body = await _body(http.receive, route, memory)
            response = await route.serve(request)
        except BaseException as error:
            if memory is not None:
                memory.release()
            if not isinstance(error, Exception):
                raise
            return error_response(error)
        return response if memory is None else ChargedResponse(response, memory)

    serve.route = route  # type: ignore[attr-defined]
    return serve


class ChargedResponse(Response):
    """A response that is charged to its user, together with its request, until it has been sent."""

    def __init__(self, response: Response, memory: MemoryCharge) -> None:
        self._response = response
        self._memory = memory

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self._memory.force(len(self._response.body))
        try:
            await self._response(scope, receive, send)
        finally:
            self._memory.release()


def _check_csrf_headers(request: Request) -> None:
    if request.headers.get(CSRF_HEADER) != "1":
        raise HttpError(403, "csrf", f"the request must include the header '{CSRF_HEADER}: 1'")
    content_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type != "application/json":
        raise HttpError(403, "csrf", "the Content-Type must be application/json")


async def _body(receive: Receive, route: ConsoleRoute, memory: MemoryCharge | None) -> Any:
    reserve = None if memory is None else memory.add
    try:
        async with asyncio.timeout(BODY_SECONDS):
            content = await read_body(receive, route.max_body_bytes, reserve)
    except TimeoutError:
        raise too_slow() from None
    return None if route.body is None else decode_body(content, route.body)


def error_response(error: Exception) -> Response:
    http_error = as_http_error(error)
    return JsonResponse({"error": http_error.as_json()}, http_error.status)


class SecurityHeaders:
    """ASGI middleware that adds the security headers to every response, including errors."""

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
