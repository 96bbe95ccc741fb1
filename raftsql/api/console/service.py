"""The state that the console's request handlers share, and the request object they receive."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, Final, TypeVar

from starlette.requests import Request

from raftsql.api.console.admin_calls import AdminCalls
from raftsql.api.console.logins import Login, Logins
from raftsql.api.console.monitor import Monitor
from raftsql.api.web.errors import HttpError
from raftsql.api.web.messages import client_address
from raftsql.net.throttle import Throttle
from raftsql.server.node import NodeServer
from raftsql.server.status import console_url
from raftsql.session.loopback import LoopbackClusters
from raftsql.util.threads import JobThread

T = TypeVar("T")

log = logging.getLogger("raftsql.console")

SWEEP_SECONDS: Final = 1.0
MAX_LOOP_SHARE: Final = 0.2
"""Maximum fraction of the event loop's time that the console may spend encoding results."""
LONG_CHARACTERS: Final = 8 << 10
"""Length above which SQL is parsed in a thread instead of on the event loop."""


class Console:
    """The state of one node's console, shared by all request handlers."""

    def __init__(self, host: NodeServer) -> None:
        settings = host.settings
        self.host = host
        self.throttle = Throttle(MAX_LOOP_SHARE)
        self.queries = 0
        """The number of running queries across all logins."""
        self.held_results = 0
        """The number of queries that hold a cursor open for a partially read result."""
        # Cookies are not scoped by port, so nodes on the same host need different cookie names.
        self.cookie_name = f"raftsql_console_{settings.http.rpartition(':')[2]}"
        self.admin = AdminCalls(host.admin, host.authenticator)
        self.clusters = LoopbackClusters(host.clients, "console")
        self.logins = Logins(
            host.authenticator,
            self.clusters,
            idle_seconds=settings.console_idle_timeout_seconds,
            clock=monotonic,
        )
        self.monitor = Monitor(host, self.logins, self.throttle)
        self._thread = JobThread("console")
        self._sweeper: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._sweeper = asyncio.create_task(self._sweep())
        self.monitor.start()
        log.info("serving the console at %s", console_url(self.host))

    async def run_in_thread(self, work: Callable[[], T]) -> T:
        """Run CPU-intensive work in the console's single worker thread."""
        return await self._thread.run(work)

    async def run_if_long(self, text: str, work: Callable[[str], T]) -> T:
        """Call `work(text)`, in the worker thread if the text is long enough to block the loop."""
        if len(text) <= LONG_CHARACTERS:
            return work(text)
        return await self.run_in_thread(partial(work, text))

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_SECONDS)
            try:
                await self.logins.sweep()
                await self.clusters.keep(self.logins.callers)
            except Exception:
                log.exception("failed to clean up expired console logins")

    async def close(self) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        await self.monitor.close()
        await self.logins.close()
        await self.clusters.keep(frozenset)
        self._thread.shutdown(wait=False, cancel_futures=True)


@dataclass(slots=True)
class ConsoleRequest:
    """An HTTP request to the console, with its login and decoded body."""

    console: Console
    http: Request
    cookie: str
    optional_login: Login | None
    """The login that the cookie identifies, or None if the cookie is missing or invalid."""
    body: Any = None

    @property
    def login(self) -> Login:
        """The request's login. Raises an HttpError with status 401 if there is none."""
        if self.optional_login is not None:
            return self.optional_login
        if self.cookie:
            raise HttpError(401, "expired", "the login has expired; log in again")
        raise HttpError(401, "login", "authentication required; log in first")

    @property
    def peer(self) -> str:
        return client_address(self.http.scope)
