"""Request handlers for logging in and out."""

from typing import Final

import msgspec
from starlette.responses import Response

from raftsql.api.common.errors import HttpError, as_http_error
from raftsql.api.common.messages import JsonResponse
from raftsql.api.console.logins import MAX_LOGIN_SECONDS, BrowserLogin
from raftsql.api.console.service import ConsoleRequest
from raftsql.auth.authenticator import AuthError, Caller
from raftsql.sql.allowlist import ALLOWED_FUNCTIONS, CLOCK_WORDS, QUERY_FUNCTIONS
from raftsql_common.tokens import KEYWORDS

FUNCTIONS: Final = sorted(
    {
        name.lower()
        for name in (ALLOWED_FUNCTIONS | QUERY_FUNCTIONS.keys()) - CLOCK_WORDS
        if name.isidentifier()
    }
    | {"json_each", "json_tree"}
)
"""The SQL functions that the editor suggests."""


class LoginForm(msgspec.Struct):
    user: str
    password: str

    def __repr__(self) -> str:
        return "<credentials>"


async def log_in(request: ConsoleRequest) -> Response:
    """Verify a password and start a login. Failed attempts are throttled as for any client."""
    authenticator, credentials = request.console.host.authenticator, request.body
    try:
        if not authenticator.access().is_enabled:
            # This raises if the node rejects all clients until the first user is created.
            await authenticator.identify("", request.peer)
            return await _begin_login(request, None)
        user = await authenticator.login(credentials.user, credentials.password, request.peer)
    except AuthError as error:
        raise HttpError(as_http_error(error).status, "login", str(error)) from None
    caller = Caller(user.name, user.number, user.since)
    previous = request.console.logins.find(request.cookie)
    if previous is not None and previous.caller == caller:
        return JsonResponse(_describe(request, previous))  # Another tab has already logged in.
    if previous is not None:
        # Other tabs of the previous user must not continue as the new user.
        await request.console.logins.end(previous)
    return await _begin_login(request, caller)


async def _begin_login(request: ConsoleRequest, caller: Caller | None) -> Response:
    console = request.console
    cookie, login = await console.logins.begin(caller)
    response = JsonResponse(_describe(request, login))
    _set_cookie(request, response, cookie)
    return response


def _set_cookie(request: ConsoleRequest, response: Response, cookie: str) -> None:
    response.set_cookie(
        request.console.cookie_name,
        cookie,
        max_age=int(MAX_LOGIN_SECONDS) if cookie else 0,
        path=request.http.scope["root_path"],  # The console of each database has its own cookie.
        # Prefer the Origin header, because a proxy in front of the node may terminate TLS.
        secure=request.http.headers.get("origin", request.http.url.scheme).startswith("https"),
        httponly=True,
        samesite="strict",
    )


async def log_out(request: ConsoleRequest) -> Response:
    login = request.login
    request.console.host.audit.record("logout", user=login.user_name, peer=request.peer)
    await request.console.logins.end(login)
    response = JsonResponse({})
    _set_cookie(request, response, "")
    return response


async def me(request: ConsoleRequest) -> Response:
    """Describe the current user. If authentication is disabled, start an anonymous login."""
    if request.optional_login is None and not request.console.host.authenticator.is_required:
        return await _begin_login(request, None)
    return JsonResponse(_describe(request, request.login))


def _describe(request: ConsoleRequest, login: BrowserLogin) -> dict[str, object]:
    host = request.console.host
    user = host.authenticator.user_of(login.caller)
    return {
        "user": None if user is None else user.name,
        "role": None if user is None else user.role.name.lower(),
        "users": host.authenticator.access().is_enabled,
        "node_id": host.bootstrap.me.node or None,
        "address": host.settings.advertise,
        "archive": host.archiver is not None,
        "keywords": sorted(KEYWORDS),
        "functions": FUNCTIONS,
    }
