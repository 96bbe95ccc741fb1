"""The sessions that stay open between requests, usually because they have an open transaction.

A client finds its session again with a random token. A token is valid only for the owner that it
was issued to, such as a user or a console login.
"""

import asyncio
import secrets
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftsql.session.sql.errors import Category, SqlSessionError
from raftsql.session.sql.limits import IDLE_SECONDS, STATELESS_IDLE_SECONDS
from raftsql.session.sql.session import SqlSession

REMEMBERED_TOKENS: Final = 1_000
"""The number of expired tokens that are remembered, to tell their clients what has happened."""


@dataclass(slots=True)
class _Entry:
    session: SqlSession
    owner: object
    used_at: float
    borrowers: int = 0
    """The number of running requests that use the session."""


class SqlSessionStore:
    """Keeps sessions between requests, and closes them when they have been idle for too long."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._entries: dict[str, _Entry] = {}
        self._expired: deque[str] = deque(maxlen=REMEMBERED_TOKENS)

    def __len__(self) -> int:
        return len(self._entries)

    def keep(self, session: SqlSession, owner: object) -> str:
        """Take ownership of a session, and return its new token."""
        token = secrets.token_urlsafe(24)
        self._entries[token] = _Entry(session, owner, self._clock())
        return token

    def take(self, token: str, owner: object) -> SqlSession | None:
        """Remove a session and hand it to the caller. Return None if the session is borrowed."""
        if self._find(token, owner).borrowers:
            return None
        return self._entries.pop(token).session

    def borrow(self, token: str, owner: object) -> SqlSession:
        """Return a session, which doesn't expire until the caller calls `give_back`."""
        entry = self._find(token, owner)
        entry.borrowers += 1
        return entry.session

    def give_back(self, token: str) -> None:
        if (entry := self._entries.get(token)) is not None:
            entry.borrowers -= 1
            entry.used_at = self._clock()

    def _find(self, token: str, owner: object) -> _Entry:
        entry = self._entries.get(token)
        if entry is not None and entry.owner == owner:
            return entry
        if token in self._expired:
            raise SqlSessionError(
                "the session was idle for too long, and its transaction was rolled back",
                Category.SESSION_EXPIRED,
            )
        raise SqlSessionError(
            "the session is no longer open; if an earlier request contained a COMMIT, the "
            "transaction may have been committed",
            Category.SESSION_NOT_FOUND,
        )

    async def drop(self, *tokens: str) -> None:
        """Close sessions, which rolls back their transactions."""
        entries = [self._entries.pop(token) for token in tokens if token in self._entries]
        await asyncio.gather(*(entry.session.close() for entry in entries))

    async def drop_owned_by(self, owner: object) -> None:
        await self.drop(*(token for token, entry in self._entries.items() if entry.owner == owner))

    async def expire(self) -> None:
        """Close the sessions that have been idle for too long."""
        tokens = [token for token, entry in self._entries.items() if self._has_expired(entry)]
        self._expired.extend(tokens)
        await self.drop(*tokens)

    def _has_expired(self, entry: _Entry) -> bool:
        timeout = IDLE_SECONDS if entry.session.has_state else STATELESS_IDLE_SECONDS
        return not entry.borrowers and self._clock() - entry.used_at > timeout

    async def close(self) -> None:
        await self.drop(*self._entries)
