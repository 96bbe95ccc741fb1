"""The host's additions to its HTTP ports: /db/NAME/, and the metrics of all databases."""

import asyncio
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Final
from weakref import WeakValueDictionary

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from raftsql.api.common.errors import HttpError
from raftsql.api.common.messages import send_in_chunks
from raftsql.auth.authenticator import CallRejected
from raftsql.databases import control
from raftsql.databases.metrics import DOWN, labeled, merged
from raftsql.databases.relay import Relay, unavailable
from raftsql.databases.supervisor import Child, Supervisor
from raftsql.limits.quota import Quota, QuotaExceeded, Quotas, Subquota
from raftsql.net.http_connections import connection_of
from raftsql.server.web import error_response
from raftsql_common import routing
from raftsql_common.routing import MAIN, Route
from raftsql_driver.errors import OutcomeUnknown

REQUEST_SECONDS: Final = 0.001
"""The estimated CPU time of a request that involves children, which the budget can't measure."""

SCRAPE_SECONDS: Final = 2.0
"""Maximum time to wait for a child's metrics."""

CACHE_SECONDS: Final = 1.0
"""The time for which all scrapes share one copy of the metrics."""


class Router:
    """ASGI middleware around the application of `main`."""

    def __init__(
        self,
        main: ASGIApp,
        main_metrics: Callable[[], str],
        supervisor: Callable[[], Supervisor | None],
        *,
        monitoring_only: bool,
    ) -> None:
        self._main = main
        self._main_metrics = main_metrics
        self._supervisor = supervisor
        self._monitoring_only = monitoring_only
        self._quotas = Quotas()
        """The host's memory for other databases, each of which counts as one user."""
        self._user_quotas: WeakValueDictionary[tuple[int, int], Quota] = WeakValueDictionary()
        """The parts of those quotas that are in use, by the database's slot and the user's ID."""
        self._scrape: asyncio.Task[bytes] | None = None
        self._scraped_at = 0.0

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"]
        if path == "/metrics" and scope["method"] in ("GET", "HEAD"):
            response = Response(await self._metrics(scope), media_type=CONTENT_TYPE_PLAIN_0_0_4)
            await send_in_chunks(response, send)
        elif path.startswith("/db/") and not self._monitoring_only:
            name, _, rest = path.removeprefix("/db/").partition("/")
            scope["root_path"] = f"/db/{name}"
            try:
                await self._serve_database(name, rest, scope, receive, send)
            except (HttpError, OutcomeUnknown, QuotaExceeded) as error:
                await error_response(error, f"/{rest}")(scope, receive, send)
        else:
            await self._main(scope, receive, send)

    async def _serve_database(
        self, name: str, rest: str, scope: Scope, receive: Receive, send: Send
    ) -> None:
        if problem := routing.name_error(name):
            raise HttpError(404, "no_such_database", problem)
        # These two pages are slow to render and need no login, so they must not reach a child.
        if rest.startswith("metrics"):
            raise HttpError(404, "not_found", "the metrics of all databases are at /metrics")
        if name == MAIN or rest.startswith("openapi.json"):
            await self._main(scope, receive, send)
            return
        connection_of(scope).charge(REQUEST_SECONDS)
        supervisor = self._supervisor()
        child = await supervisor.find(name) if supervisor else Route.NOT_RUNNING
        if child is Route.NO_SUCH_DATABASE:
            raise HttpError(404, "no_such_database", routing.unknown_database(name))
        if isinstance(child, Route):
            raise unavailable(name)
        await Relay(child, partial(self._quota_of, child.entry.slot), scope).run(receive, send)

    def _quota_of(self, slot: int, user: int) -> Quota:
        return self._user_quotas.setdefault((slot, user), Subquota(user, self._quotas[slot]))

    async def _metrics(self, scope: Scope) -> bytes:
        supervisor = self._supervisor()
        if supervisor is None or not supervisor.children:
            return labeled(self._main_metrics(), MAIN).encode()
        connection_of(scope).charge(REQUEST_SECONDS)
        is_old = monotonic() - self._scraped_at > CACHE_SECONDS
        if self._scrape is None or (self._scrape.done() and is_old):
            self._scrape = asyncio.create_task(self._collect(supervisor.ready_children()))
        return await asyncio.shield(self._scrape)

    async def _collect(self, children: list[Child]) -> bytes:
        texts = await asyncio.gather(*map(_child_metrics, children))
        self._scraped_at = monotonic()
        return merged([labeled(self._main_metrics(), MAIN), *texts]).encode()


async def _child_metrics(child: Child) -> str:
    try:
        async with asyncio.timeout(SCRAPE_SECONDS):
            return await child.request(control.Metrics())
    except CallRejected, TimeoutError:
        return labeled(DOWN, child.entry.name)
