"""SQL over HTTP at the node's HTTP address: its routes, and what their requests share.

Like the console it is a client inside the node. A statement passes the same checks, rights and
limits as those of other clients; passwords are checked by the same code, with the same audit log.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from time import monotonic
from typing import Any, Final, NamedTuple

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

import raftsql
from raftsql.http import pipeline, query
from raftsql.http.connection import Head, HttpConnection
from raftsql.http.errors import (
    ErrorAnswer,
    Problem,
    as_problem,
    error_of,
)
from raftsql.http.exchange import Exchange, Gate
from raftsql.http.loopback import LoopbackClusters
from raftsql.http.messages import (
    JsonResponse,
    Throttle,
    check_host,
    is_cross_site,
)
from raftsql.net.auth import TOKEN_SECONDS, Caller
from raftsql.server.node import NodeServer
from raftsql.sql.access import Role
from raftsql_driver.errors import Error

log = logging.getLogger("raftsql.http")

SHARE: Final = 0.5
"""The share of the event loop for large answers."""
SWEEP_SECONDS: Final = 1.0
HOSTS_MAX: Final = 100
"""Values of `Host` that are checked only once."""
HEADS_MAX: Final = 10_000
"""Heads of requests that are parsed only once."""
OWN: Final = (b"expect", b"idempotency-key", b"transfer-encoding")
"""Headers of requests that always go the usual way."""


class Endpoint(NamedTuple):
    """A function that answers requests with a body of a certain type."""

    serve: Callable[[Exchange, Any], Awaitable[ASGIApp]]
    body: Any
    answers: tuple[Any, ...]
    about: str
    single: Any = None
    """The module with `statement`, `rows_json` and `answer`, for requests of one statement."""
    method: str = "POST"
    parameters: tuple[str, ...] = ()
    """Of the URL, where there is no body."""


PIPELINE: Final = Endpoint(
    pipeline.pipeline,
    pipeline.PipelineBody,
    (pipeline.PipelineAnswer,),
    "the clients of libSQL and Turso",
    pipeline,
)
ENDPOINTS: Final = {
    "/query": Endpoint(
        query.query,
        query.Query | list[query.Query],
        (query.Result, query.Results),
        "a statement, or a list of them as one transaction",
        query,
    ),
    "/watch": Endpoint(
        query.watch,
        None,
        (dict[str, Any],),
        "?table=NAME: its changes, as server-sent events",
        method="GET",
        parameters=query.PARAMETERS,
    ),
    "/v2/pipeline": PIPELINE,
    "/v3/pipeline": PIPELINE,
    "/v3/cursor": Endpoint(
        pipeline.cursor, pipeline.CursorBody, (dict[str, Any],), "the same, for large results"
    ),
}


class Api:
    """SQL over HTTP on one node, from `start` to `close`."""

    def __init__(self, host: NodeServer) -> None:
        self.held_bytes = 0
        """The memory of all requests and answers."""
        self.held_results = 0
        """Large results that are being sent."""
        self.throttle = Throttle(SHARE)
        self.running: set[Exchange] = set()
        self.ended = asyncio.Event()
        self.streams = pipeline.Streams(self)
        self.keys = query.Keys()
        self._host = host
        self._gate = Gate(host.authenticator)
        self._hosts: set[bytes] = set()
        """Values of `Host` that name this node."""
        self.heads: dict[bytes, Head] = {}
        """Heads of requests that may go the short way. They hold passwords, so the keys are keyed
        hashes of them."""
        self.key = secrets.token_bytes(32)
        self.protocol = partial(HttpConnection, self)
        self.clusters = LoopbackClusters(host.clients, "http")
        self._tasks: list[asyncio.Task[None]] = []
        self.endpoints = {path: self._endpoint(each) for path, each in ENDPOINTS.items()}
        """The applications that carry out requests, by their path."""

    @property
    def node_id(self) -> int:
        return self._host.bootstrap.me.node

    def routes(self) -> list[Route]:
        found = [Route("/openapi.json", self._openapi)]
        return [*found, *(Route(path, self._index) for path in ("/", "/v2", "/v3"))]

    async def _index(self, _: Request) -> Response:
        """Tell what is here. Clients ask for /v3 to learn whether it is spoken."""
        lines = [f"{each.method:4} {path:13} {each.about}" for path, each in ENDPOINTS.items()]
        pages = ["GET  /openapi.json, /metrics, /livez, /readyz"]
        if self._host.settings.console:
            pages.append("GET  /console/")
        text = "\n".join([f"raftsql {raftsql.__version__}", *lines, *pages])
        return Response(text + "\n", media_type="text/plain")

    async def _openapi(self, _: Request) -> Response:
        return Response(msgspec.json.encode(description(ENDPOINTS)), media_type="application/json")

    def _endpoint(self, found: Endpoint) -> ASGIApp:
        """Return the application that carries out the requests for an endpoint."""

        async def endpoint(scope: Scope, receive: Receive, send: Send) -> None:
            exchange = Exchange(self, scope, receive)
            self.running.add(exchange)
            try:
                try:
                    answer = await self._answer(exchange, found)
                except asyncio.CancelledError:
                    answer = _refusal(exchange.reason(), scope["path"])
                except Exception as error:
                    answer = _refusal(error, scope["path"])
                finally:
                    self.running.discard(exchange)
                    exchange.finish()
                await answer(scope, receive, send)
            finally:
                exchange.release()

        return endpoint

    async def _answer(self, exchange: Exchange, found: Endpoint) -> ASGIApp:
        if exchange.scope["method"] != found.method:
            return PlainTextResponse("Method Not Allowed", 405, {"allow": found.method})
        if exchange.begun is not None:
            exchange.caller = exchange.begun.head.caller
        else:
            # A cluster without users would carry them out.
            if is_cross_site(exchange.scope, exchange.headers):
                message = "requests of web pages of other sites are refused"
                raise Problem(403, "forbidden", message)
            self._check_host(exchange)
            exchange.caller = await self._gate.caller_of(exchange)
            if "head" in exchange.scope["state"] and found.single is not None:
                self._remember(exchange, found)
        return await found.serve(exchange, await exchange.body(found.body))

    def _remember(self, exchange: Exchange, found: Endpoint) -> None:
        """Let the next request with the same head go the short way."""
        digest, length = exchange.scope["state"]["head"]
        caller, headers = exchange.caller, exchange.headers
        if headers.get(b"content-length") != b"%d" % length or not headers.keys().isdisjoint(OWN):
            return
        if caller is None or not caller.login_ms:  # A token may end sooner.
            while len(self.heads) >= HEADS_MAX:
                self.heads.pop(next(iter(self.heads)))
            decode, until = msgspec.json.Decoder(found.body).decode, monotonic() + TOKEN_SECONDS
            self.heads[digest] = Head(found.single, decode, length, caller, until)

    def _check_host(self, exchange: Exchange) -> None:
        host = exchange.headers.get(b"host", b"")
        if host not in self._hosts and not self._host.authenticator.is_required:
            check_host(self._host, exchange.headers)
            if len(self._hosts) < HOSTS_MAX:
                self._hosts.add(host)

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._sweep()), asyncio.create_task(self._attend())]
        settings = self._host.settings
        log.info("SQL is served on http%s://%s", "s" if settings.tls_cert else "", settings.http)

    async def _attend(self) -> None:
        """End requests whose clients have left, or are too slow."""
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            for exchange in self.running:
                exchange.attend()

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            try:
                await self.streams.sweep()
                await self.clusters.keep(self._existing)
            except Exception:
                log.exception("abandoned streams could not be closed")

    def _existing(self) -> set[Caller | None]:
        """Return the users that may still send requests."""
        may_ask = self._host.authenticator.has_role
        return {caller for caller in self.clusters if may_ask(caller, Role.NONE)}

    async def close(self) -> None:
        """End running answers and open transactions."""
        self.ended.set()
        for task in self._tasks:
            task.cancel()
        await self.streams.close()
        await self.clusters.keep(frozenset)


def _refusal(error: Exception, path: str) -> ASGIApp:
    """Return the answer to a request that failed as a whole."""
    problem = as_problem(error)
    found = error_of(error if isinstance(error, Error) else problem)
    if path != "/query":
        found.error = found.message
    headers = []
    if problem.status == 401:
        found.code = "UNAUTHORIZED"
        # For Basic a browser would keep the password.
        headers.append((b"www-authenticate", b"Bearer"))
    return JsonResponse(found, problem.status, headers)


# The description of the endpoints in OpenAPI's format, made of the types that they use.

REFERENCE: Final = "#/components/schemas/{name}"


def description(endpoints: Mapping[str, Endpoint]) -> dict[str, Any]:
    types = [kind for each in endpoints.values() for kind in (each.body, *each.answers)]
    types.append(ErrorAnswer)
    schemas, components = msgspec.json.schema_components(types, ref_template=REFERENCE)
    known = dict(zip(types, schemas, strict=True))
    paths = {
        path: {
            each.method.lower(): {
                "summary": each.about,
                **_request(each, known),
                "responses": {
                    "200": _answer("done", *(known[kind] for kind in each.answers)),
                    "default": _answer("the request failed as a whole", known[ErrorAnswer]),
                },
            }
        }
        for path, each in endpoints.items()
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftsql", "version": raftsql.__version__},
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {
                name: {"type": "http", "scheme": name} for name in ("basic", "bearer")
            },
        },
        "security": [{"basic": []}, {"bearer": []}, {}],
    }


def _request(endpoint: Endpoint, known: Mapping[Any, Any]) -> dict[str, Any]:
    """Describe what an endpoint takes: a body, or else parameters in the URL."""
    if endpoint.body is not None:
        return {"requestBody": {"required": True, **_json(known[endpoint.body])}}
    return {
        "parameters": [
            {"name": name, "in": "query", "schema": {"type": "string"}}
            for name in endpoint.parameters
        ]
    }


def _answer(about: str, *schemas: Any) -> dict[str, Any]:
    return {"description": about, **_json({"anyOf": schemas})}


def _json(schema: Any) -> dict[str, Any]:
    return {"content": {"application/json": {"schema": schema}}}
