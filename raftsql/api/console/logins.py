"""Browser logins, with their running queries and open transactions.

A login is identified by a cookie of 32 random bytes, and the node stores only the cookie's hash.
A login holds no password or token. The login records its user, and every request checks that
the user still exists. Queries and transactions always belong to a login, so a cluster without
users creates anonymous logins.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from time import monotonic
from typing import Final, Protocol

from raftsql.api.web.errors import HttpError, busy
from raftsql.auth.authenticator import Authenticator, Caller
from raftsql.session.loopback import LoopbackCluster
from raftsql.sql.access import Role
from raftsql_driver.connection.aio import AsyncConnection

MAX_LOGINS: Final = 512
"""Maximum number of logins on a node. At the limit, the least recently used login is closed."""
MAX_LOGINS_PER_USER: Final = 64
"""Maximum number of logins per user, so that one user cannot evict everyone else."""
MAX_LOGIN_SECONDS: Final = 12 * 3600.0
"""Maximum lifetime of a login, even if it is in use."""
MAX_TRANSACTIONS: Final = 4
"""Maximum number of open transactions per login."""
TRANSACTION_IDLE_SECONDS: Final = 60.0
"""Idle time after which the console rolls back a transaction. The leader rolls a transaction back
sooner if the transaction holds the write lock and other writers are waiting."""


class Cancelable(Protocol):
    """A running query that can be canceled.

    A login cancels its queries when the login closes.
    """

    def cancel(self) -> None: ...


@dataclass(slots=True)
class OpenTransaction:
    """A transaction that stays open across requests, on a dedicated connection."""

    name: str
    connection: AsyncConnection
    touched: float
    busy: int = 0
    """The number of statements that are running or waiting to run in the transaction."""


class Login:
    """A logged-in browser, with its running queries and open transactions."""

    def __init__(
        self, key: bytes, caller: Caller | None, cluster: LoopbackCluster, now: float
    ) -> None:
        self.key = key
        """The hash of the login cookie."""
        self.caller = caller
        self.user_name = "" if caller is None else caller.name
        self.created = now
        self.touched = now
        self.queries: dict[str, Cancelable] = {}
        """The running queries, by the ID that the browser assigned."""
        self.transactions: dict[str, OpenTransaction] = {}
        self.bookmark = ""
        """The login's latest bookmark, which ensures that a read never returns older data than an
        earlier read."""
        self.ended = asyncio.Event()
        self.listeners: set[asyncio.Event] = set()
        """Events that are set when the login closes, to wake up its event streams."""
        self._cluster = cluster

    def connection(self) -> AsyncConnection:
        self._check()
        connection = self._cluster.connection()
        if self.bookmark:
            connection.bookmark = self.bookmark
        return connection

    @asynccontextmanager
    async def lend(self, transaction: str | None = None) -> AsyncGenerator[AsyncConnection, None]:
        """Yield the connection of the transaction with the ID `transaction`.

        If `transaction` is None, yield a temporary connection.
        """
        if transaction is None:
            connection = self.connection()
            try:
                yield connection
            finally:
                await connection.close()
            return
        entry = self.transaction(transaction)
        entry.busy += 1
        try:
            yield entry.connection
        finally:
            entry.busy -= 1
            entry.touched = monotonic()

    def _check(self) -> None:
        """Reject a request whose login was closed after the request was authorized."""
        if self.ended.is_set():
            raise HttpError(401, "expired", "the login has expired; log in again")

    def keep_bookmark(self, connection: AsyncConnection) -> None:
        """Advance the login's bookmark to the connection's bookmark."""
        if self.bookmark:
            connection.bookmark = self.bookmark  # The setter keeps the later of the two bookmarks.
        self.bookmark = connection.bookmark

    def transaction(self, name: str) -> OpenTransaction:
        transaction = self.transactions.get(name)
        if transaction is None:
            raise HttpError(
                404, "transaction_lost", "the transaction is no longer open; start a new one"
            )
        return transaction

    def adopt(self, connection: AsyncConnection) -> OpenTransaction:
        """Take ownership of a connection with an open transaction, for use by later requests."""
        self._check()
        if len(self.transactions) >= MAX_TRANSACTIONS:
            raise busy(
                f"too many open transactions (limit: {MAX_TRANSACTIONS}); commit or roll back one "
                "of them"
            )
        name = secrets.token_urlsafe(12)
        self.transactions[name] = OpenTransaction(name, connection, monotonic())
        return self.transactions[name]

    async def close_transaction(self, name: str) -> None:
        """Close a transaction's connection, which rolls back any uncommitted changes."""
        transaction = self.transactions.pop(name, None)
        if transaction is not None:
            await transaction.connection.close()

    async def end(self) -> None:
        """Cancel the running queries and roll back the open transactions."""
        self.ended.set()
        for listener in self.listeners:
            listener.set()
        for query in list(self.queries.values()):
            query.cancel()
        for name in list(self.transactions):
            await self.close_transaction(name)


class Logins:
    """The logins of one node, with expiry and least-recently-used eviction."""

    def __init__(
        self,
        authenticator: Authenticator,
        clusters: Mapping[Caller | None, LoopbackCluster],
        *,
        idle_seconds: float,
        clock: Callable[[], float],
    ) -> None:
        self._authenticator = authenticator
        self._clusters = clusters
        self._clock = clock
        self._idle_seconds = idle_seconds
        self._logins: dict[bytes, Login] = {}
        """The logins by key, from least to most recently used."""

    def __len__(self) -> int:
        return len(self._logins)

    def callers(self) -> set[Caller | None]:
        return {login.caller for login in self._logins.values()}

    async def begin(self, caller: Caller | None) -> tuple[str, Login]:
        """Create a login, and return it with its cookie. Only a hash of the cookie is stored."""
        name = "" if caller is None else caller.name
        user_logins = [login for login in self._logins.values() if login.user_name == name]
        if len(user_logins) >= MAX_LOGINS_PER_USER:
            await self.end(user_logins[0])
        if len(self._logins) >= MAX_LOGINS:
            await self.end(next(iter(self._logins.values())))
        cookie = secrets.token_urlsafe(32)
        login = Login(_hashed(cookie), caller, self._clusters[caller], self._clock())
        self._logins[login.key] = login
        return cookie, login

    def find(self, cookie: str) -> Login | None:
        """Return the login that `cookie` identifies, and mark the login as used.

        Return None if the cookie is not valid.
        """
        login = self._logins.get(_hashed(cookie))
        if login is None or self._has_expired(login):
            return None
        login.touched = self._clock()
        self._logins[login.key] = self._logins.pop(login.key)
        return login

    def _has_expired(self, login: Login) -> bool:
        now = self._clock()
        return (
            now - login.touched > self._idle_seconds
            or now - login.created > MAX_LOGIN_SECONDS
            or not self.has_user(login)
        )

    async def end(self, login: Login) -> None:
        self._logins.pop(login.key, None)
        await login.end()

    async def sweep(self) -> None:
        """Close expired logins and roll back idle transactions."""
        for login in list(self._logins.values()):
            if login.queries:
                login.touched = self._clock()  # A login with a running query is not idle.
            if self._has_expired(login):
                await self.end(login)
                continue
            for transaction in list(login.transactions.values()):
                idle = self._clock() - transaction.touched
                if not transaction.busy and idle > TRANSACTION_IDLE_SECONDS:
                    await login.close_transaction(transaction.name)

    def has_user(self, login: Login) -> bool:
        """Return whether the login's user still exists and has not changed their password."""
        # An anonymous login is valid only while authentication is disabled, and vice versa.
        is_user = login.caller is not None
        has_caller = self._authenticator.has_role(login.caller, Role.NONE)
        return has_caller and is_user == self._authenticator.is_required

    async def close(self) -> None:
        for login in list(self._logins.values()):
            await self.end(login)


def _hashed(cookie: str) -> bytes:
    return hashlib.sha256(cookie.encode("utf-8", "surrogatepass")).digest()
