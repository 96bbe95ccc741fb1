"""The state that the console's request handlers share, and the request object they receive."""

import logging
from dataclasses import dataclass
from time import monotonic
from typing import Any, Final

from starlette.requests import Request

from raftsql.api.common.errors import HttpError
from raftsql.api.common.messages import client_address
from raftsql.api.console.admin_calls import AdminCalls
from raftsql.api.console.logins import BrowserLogin, Logins
from raftsql.api.console.monitor import Monitor
from raftsql.api.host import Host
from raftsql.util.jobs import Job

log = logging.getLogger("raftsql.api")

SWEEP_SECONDS: Final = 1.0


class Console:
    """The state of one node's console, shared by all request handlers."""

    def __init__(self, host: Host) -> None:
        settings = host.settings
        self.host = host
        self.sessions = host.sql_sessions
        # Cookies are not scoped by port, so nodes on the same host need different cookie names.
        self.cookie_name = f"raftsql_console_{settings.http.rpartition(':')[2]}"
        self.admin = AdminCalls(host.admin, host.authenticator)
        self.logins = Logins(
            host.authenticator,
            self.sessions,
            idle_seconds=settings.console_idle_timeout_seconds,
            clock=monotonic,
        )
        self.monitor = Monitor(host, self.logins)
        self._sweeper: Job | None = None

    def start(self) -> None:
        self._sweeper = self.host.jobs.repeat(
            "console_login_expiry", self.logins.sweep, SWEEP_SECONDS
        )
        self.monitor.start()
        log.info("serving the console at %s", self.host.console_url())

    async def close(self) -> None:
        if self._sweeper is not None:
            self._sweeper.cancel()
        await self.monitor.close()
        await self.logins.close()


@dataclass(slots=True)
class ConsoleRequest:
    """An HTTP request to the console, with its login and decoded body."""

    console: Console
    http: Request
    cookie: str
    optional_login: BrowserLogin | None
    """The login that the cookie identifies, or None if the cookie is missing or invalid."""
    body: Any = None

    @property
    def login(self) -> BrowserLogin:
        """The request's login. Raises an HttpError with status 401 if there is none."""
        if self.optional_login is not None:
            return self.optional_login
        if self.cookie:
            raise HttpError(401, "expired", "the login has expired; log in again")
        raise HttpError(401, "login", "authentication required; log in first")

    @property
    def peer(self) -> str:
        return client_address(self.http.scope)
