"""SQL over HTTP: routing, authentication and the OpenAPI description.

Statements run in a `SqlSession`. Logins use the same authenticator and the same audit log as those
of any other client.
"""

import asyncio
import base64
import logging
from collections.abc import Awaitable, Callable, Mapping
from functools import cache, partial
from typing import Any, Final, NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

import raftsql
from raftsql.api.common.errors import ErrorResponse, HttpError, as_http_error, error_body
from raftsql.api.common.messages import (
    JsonResponse,
    check_host,
    client_address,
    is_cross_site,
)
from raftsql.api.host import Host
from raftsql.api.http import hrana, query
from raftsql.api.http.exchange import HttpExchange
from raftsql.net.http_connections import mark_authenticated
from raftsql.util.jobs import Job
from raftsql_driver.errors import Error

log = logging.getLogger("raftsql.api")

SUPERVISE_SECONDS: Final = 1.0


class Endpoint(NamedTuple):
    """An endpoint: its handler, the types of its request and responses, and its description."""

    serve: Callable[[HttpExchange, Any], Awaitable[ASGIApp]]
    body: Any
    responses: tuple[Any, ...]
    summary: str
    method: str = "POST"
    parameters: tuple[str, ...] = ()
    """The names of the query parameters, for an endpoint without a request body."""


PIPELINE: Final = Endpoint(
    hrana.pipeline,
    hrana.PipelineBody,
    (hrana.PipelineResponse,),
    "Run statements with the Hrana protocol of libSQL and Turso",
)
STATEMENTS: Final = Endpoint(
    query.run_statements,
    query.StatementsBody,
    (list[query.StatementResponse],),
    "Run statements with libSQL's first protocol, as its JDBC driver does",
)
ENDPOINTS: Final = {
    "/query": Endpoint(
        query.query,
        query.Query | list[query.Query],
        (query.QueryResult, query.QueryResults),
        "Run one statement, or a list of statements as one transaction",
    ),
    "/watch": Endpoint(
        query.watch,
        None,
        (dict[str, Any],),
        "Stream the changes to ?table=NAME as server-sent events",
        method="GET",
        parameters=query.PARAMETERS,
    ),
    "/v2/pipeline": PIPELINE,
    "/v3/pipeline": PIPELINE,
    "/v3/cursor": Endpoint(
        hrana.cursor,
        hrana.CursorBody,
        (dict[str, Any],),
        "Stream large results with the Hrana protocol",
    ),
    "/": STATEMENTS,
}


class Api:
    """SQL over HTTP on one node, from `start` to `close`."""

    def __init__(self, server: Host) -> None:
        self.running: set[HttpExchange] = set()
        self.ended = asyncio.Event()
        self.sessions = server.sql_sessions
        self._server = server
        self._supervisor: Job | None = None
        self.endpoints = {
            path: partial(self._serve, endpoint) for path, endpoint in ENDPOINTS.items()
        }
        """The ASGI application for each endpoint path."""

    @property
    def node_id(self) -> int:
        return self._server.bootstrap.me.node

    def routes(self) -> list[Route]:
        index = [Route(path, self._index) for path in ("/v2", "/v3")]
        return [Route("/openapi.json", self._openapi), Route("/version", _version), *index]

    async def _index(self, _: Request) -> Response:
        """List the endpoints. libSQL clients request /v2 or /v3 to detect the protocol version."""
        lines = [
            f"{endpoint.method:4} {path:13} {endpoint.summary}"
            for path, endpoint in ENDPOINTS.items()
        ]
        pages = ["GET  /openapi.json, /version, /metrics, /livez, /readyz"]
        if self._server.settings.console:
            pages.append("GET  /console/")
        text = "\n".join([f"raftsql {raftsql.__version__}", *lines, *pages])
        return PlainTextResponse(text + "\n")

    async def _openapi(self, request: Request) -> Response:
        prefix = request.scope["root_path"]
        return JsonResponse(description() | ({"servers": [{"url": prefix}]} if prefix else {}))

    async def _serve(self, endpoint: Endpoint, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = HttpExchange(self.sessions, self.node_id, self.ended, scope, receive)
        self.running.add(exchange)
        try:
            try:
                response = await self._respond(exchange, endpoint)
            except asyncio.CancelledError:
                response = error_response(exchange.abort_reason(), scope["path"])
            except Exception as error:
                response = error_response(error, scope["path"])
            finally:
                self.running.discard(exchange)
                exchange.finish()
            await response(scope, receive, send)
        finally:
            exchange.memory.release()

    async def _respond(self, exchange: HttpExchange, endpoint: Endpoint) -> ASGIApp:
        """Authenticate the caller before the body is read, and run the request."""
        scope = exchange.scope
        headers = exchange.headers
        if endpoint is STATEMENTS and scope["method"] in ("GET", "HEAD"):
            return await self._index(Request(scope))
        if scope["method"] != endpoint.method:
            return PlainTextResponse("Method Not Allowed", 405, {"allow": endpoint.method})
        if is_cross_site(scope, headers):  # Without users, any web page could otherwise run SQL.
            raise HttpError(403, "forbidden", "cross-site requests are not allowed")
        check_host(self._server, headers)
        credentials = _credentials(headers.get(b"authorization", b"").decode("latin-1"))
        caller = await self._server.authenticator.identify(credentials, client_address(scope))
        self._server.authenticator.user_of(caller)
        exchange.identify(caller)
        mark_authenticated(scope, self.sessions.quota(caller))
        return await endpoint.serve(exchange, await exchange.body(endpoint.body))

    def start(self) -> None:
        self._supervisor = self._server.jobs.repeat(
            "http_timeouts", self._supervise, SUPERVISE_SECONDS
        )
        settings = self._server.settings
        log.info("serving SQL on http%s://%s", "s" if settings.tls_cert else "", settings.http)

    def _supervise(self) -> None:
        """Abort requests whose clients have disconnected or are too slow."""
        for exchange in self.running:
            exchange.supervise()

    async def close(self) -> None:
        """Stop streaming responses, and roll back open transactions."""
        self.ended.set()
        if self._supervisor is not None:
            self._supervisor.cancel()
        await self.sessions.store.close()


async def _version(_: Request) -> Response:
    """Name the server. The JDBC driver expects a name, a version and some further text."""
    return PlainTextResponse(f"raftsql {raftsql.__version__} (SQL over HTTP)\n")


def error_response(error: Exception, path: str) -> ASGIApp:
    """Return the error response for a failure of the whole request, as opposed to a single
    statement."""
    problem = as_http_error(error)
    body = error_body(error if isinstance(error, Error) else problem)
    if not path.endswith("/query"):
        body.error = body.message
    headers = []
    if problem.status == 401:
        body.code = "UNAUTHORIZED"
        # Do not offer Basic, because a browser would then cache the password.
        headers.append((b"www-authenticate", b"Bearer"))
    return JsonResponse(body, problem.status, headers)


def _credentials(header: str) -> str:
    scheme, _, credentials = header.strip().partition(" ")
    credentials = credentials.strip()
    if scheme.lower() == "bearer" or not header:
        return credentials
    if scheme.lower() == "basic":
        try:
            return base64.b64decode(credentials, validate=True).decode()
        except ValueError:
            pass
    raise HttpError(401, "login", "invalid Authorization header: expected Bearer or Basic")


# The OpenAPI description, generated from the request and response types of the endpoints.


@cache
def description() -> dict[str, Any]:
    types = [
        kind for endpoint in ENDPOINTS.values() for kind in (endpoint.body, *endpoint.responses)
    ]
    types.append(ErrorResponse)
    reference = "#/components/schemas/{name}"
    schemas, components = msgspec.json.schema_components(types, ref_template=reference)
    schema_of = dict(zip(types, schemas, strict=True))
    schemes = {name: {"type": "http", "scheme": name} for name in ("basic", "bearer")}
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftsql", "version": raftsql.__version__},
        "paths": {
            path: {endpoint.method.lower(): _operation(endpoint, schema_of)}
            for path, endpoint in ENDPOINTS.items()
        },
        "components": {"schemas": components, "securitySchemes": schemes},
        "security": [{"basic": []}, {"bearer": []}, {}],
    }


def _operation(endpoint: Endpoint, schema_of: Mapping[Any, Any]) -> dict[str, Any]:
    def content(schema: Any) -> dict[str, Any]:
        return {"content": {"application/json": {"schema": schema}}}

    def response(summary: str, *kinds: Any) -> dict[str, Any]:
        return {"description": summary, **content({"anyOf": [schema_of[kind] for kind in kinds]})}

    operation: dict[str, Any] = {"summary": endpoint.summary}
    if endpoint.body is not None:
        operation["requestBody"] = {"required": True, **content(schema_of[endpoint.body])}
    else:
        text = {"in": "query", "schema": {"type": "string"}}
        operation["parameters"] = [{"name": name, **text} for name in endpoint.parameters]
    operation["responses"] = {
        "200": response("Success", *endpoint.responses),
        "default": response("The request failed as a whole", ErrorResponse),
    }
    return operation
