"""Browser logins, with their running queries and open transactions.

A login is identified by a cookie of 32 random bytes, and the node stores only the cookie's hash.
A login holds no password or token. The login records its user, and every request checks that
the user still exists. Queries and transactions always belong to a login, so a cluster without
users creates anonymous logins.
"""

import asyncio
import hashlib
import secrets
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from typing import Final, Protocol

from raftsql.api.common.errors import HttpError
from raftsql.auth.authenticator import Authenticator, Caller
from raftsql.session.sql.service import SqlSessions
from raftsql.session.sql.session import SqlSession
from raftsql.sql.access import Role, share_left

MAX_LOGINS: Final = 512
"""Maximum number of logins on a node. The rule of each user's quota applies (`share_left`)."""
MAX_LOGIN_SECONDS: Final = 12 * 3600.0
"""Maximum lifetime of a login, even if it is in use."""


class Cancelable(Protocol):
    """A running query that can be canceled.

    A login cancels its queries when the login closes.
    """

    def cancel(self) -> None: ...


class BrowserLogin:
    """A logged-in browser, with its running queries and open transactions."""

    def __init__(
        self, key: bytes, caller: Caller | None, sessions: SqlSessions, now: float
    ) -> None:
        self.key = key
        """The hash of the login cookie."""
        self.caller = caller
        self.user_name = "" if caller is None else caller.name
        self.created = now
        self.touched = now
        self.queries: dict[str, Cancelable] = {}
        """The running queries, by the ID that the browser assigned."""
        self.bookmark = ""
        """The login's latest bookmark, which ensures that a read never returns older data than an
        earlier read."""
        self.ended = asyncio.Event()
        self.listeners: set[asyncio.Event] = set()
        """Events that are set when the login closes, to wake up its event streams."""
        self.parser = sessions.parser(caller)
        self._sessions = sessions

    def _open_session(self) -> SqlSession:
        self._check()
        session = self._sessions.open(self.caller, "console")
        session.configure(bookmark=self.bookmark)
        return session

    def keep(self, session: SqlSession) -> str:
        """Keep a session's transaction open for later requests, and return the transaction's ID."""
        self._check()
        return self._sessions.store.keep(session, self)

    def borrow(self, transaction: str | None) -> SqlSession:
        """Return the session of a transaction, or a new session if `transaction` is None."""
        if transaction is None:
            return self._open_session()
        return self._sessions.store.borrow(transaction, self)

    async def give_back(self, session: SqlSession, transaction: str | None) -> None:
        """Finish using a session, and close it unless it has a kept, open transaction."""
        session.configure(bookmark=self.bookmark)  # The session keeps the later bookmark.
        self.bookmark = session.bookmark
        if transaction is None:
            await session.close()
        elif session.in_transaction and not session.transaction_lost:
            self._sessions.store.give_back(transaction)
        else:
            await self._sessions.store.drop(transaction)

    @asynccontextmanager
    async def lend(self, transaction: str | None = None) -> AsyncGenerator[SqlSession]:
        """Borrow a session for the duration of a block."""
        session = self.borrow(transaction)
        try:
            yield session
        finally:
            await self.give_back(session, transaction)

    def _check(self) -> None:
        """Reject a request whose login was closed after the request was authorized."""
        if self.ended.is_set():
            raise HttpError(401, "expired", "the login has expired; log in again")

    async def end(self) -> None:
        """Cancel the running queries and roll back the open transactions."""
        self.ended.set()
        for listener in self.listeners:
            listener.set()
        for query in list(self.queries.values()):
            query.cancel()
        await self._sessions.store.drop_owned_by(self)


class Logins:
    """The logins of one node, with expiry and least-recently-used eviction."""

    def __init__(
        self,
        authenticator: Authenticator,
        sessions: SqlSessions,
        *,
        idle_seconds: float,
        clock: Callable[[], float],
    ) -> None:
        self._authenticator = authenticator
        self._sessions = sessions
        self._clock = clock
        self._idle_seconds = idle_seconds
        self._logins: dict[bytes, BrowserLogin] = {}
        """The logins by key, from least to most recently used."""

    def __len__(self) -> int:
        return len(self._logins)

    async def begin(self, caller: Caller | None) -> tuple[str, BrowserLogin]:
        """Create a login, and return it with its cookie. Only a hash of the cookie is stored."""
        name = "" if caller is None else caller.name
        user_logins = [login for login in self._logins.values() if login.user_name == name]
        if share_left(len(user_logins), len(self._logins), MAX_LOGINS) <= 0:
            # Close the user's least recently used login, or another user's if this user has none.
            await self.end(next(iter(user_logins or self._logins.values())))
        cookie = secrets.token_urlsafe(32)
        login = BrowserLogin(_hashed(cookie), caller, self._sessions, self._clock())
        self._logins[login.key] = login
        return cookie, login

    def find(self, cookie: str) -> BrowserLogin | None:
        """Return the login that `cookie` identifies, and mark the login as used.

        Return None if the cookie is not valid.
        """
        login = self._logins.get(_hashed(cookie))
        if login is None or self._has_expired(login):
            return None
        login.touched = self._clock()
        self._logins[login.key] = self._logins.pop(login.key)
        return login

    def _has_expired(self, login: BrowserLogin) -> bool:
        now = self._clock()
        return (
            now - login.touched > self._idle_seconds
            or now - login.created > MAX_LOGIN_SECONDS
            or not self.has_user(login)
        )

    async def end(self, login: BrowserLogin) -> None:
        self._logins.pop(login.key, None)
        await login.end()

    async def sweep(self) -> None:
        """Close expired logins."""
        for login in list(self._logins.values()):
            if login.queries:
                login.touched = self._clock()  # A login with a running query is not idle.
            if self._has_expired(login):
                await self.end(login)

    def has_user(self, login: BrowserLogin) -> bool:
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
