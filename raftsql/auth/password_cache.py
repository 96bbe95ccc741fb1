"""A cache of verified passwords.

gRPC and HTTP clients send their password with every request, and verifying a password deliberately
takes a tenth of a second.
"""

import asyncio
import hmac
import secrets
from collections.abc import Callable, Coroutine
from typing import Any, Final

MAX_PASSWORDS: Final = 1_000


class PasswordCache[T]:
    """Maps a keyed hash of credentials to the result of their successful login."""

    def __init__(
        self, is_valid: Callable[[T], bool], seconds: float, clock: Callable[[], float]
    ) -> None:
        """Create a cache that reuses each login result for up to `seconds`, as long as
        `is_valid(result)` returns True."""
        self._is_valid = is_valid
        self._seconds = seconds
        self._clock = clock
        self._key = secrets.token_bytes(32)
        self._known: dict[bytes, tuple[T, float]] = {}
        """Results with their expiry time, oldest first."""
        self._logins: dict[bytes, asyncio.Task[T]] = {}
        """The logins in flight. Concurrent requests with the same credentials share one login."""

    async def get(self, credentials: str, login: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the cached result for the credentials, or call `login`. Failed logins are not
        cached."""
        digest = hmac.digest(self._key, credentials.encode(), "sha256")
        if digest in self._known:
            result, expires_at = self._known[digest]
            if self._clock() < expires_at and self._is_valid(result):
                return result
            del self._known[digest]
        task = self._logins.get(digest)
        if task is None:
            task = self._logins[digest] = asyncio.create_task(login())
            task.add_done_callback(lambda done: self._store(digest, done))
        return await asyncio.shield(task)

    def _store(self, digest: bytes, done: asyncio.Task[T]) -> None:
        del self._logins[digest]
        # Retrieve the exception here, because all requests that waited for it may have been
        # canceled.
        if done.cancelled() or done.exception() is not None:
            return
        while len(self._known) >= MAX_PASSWORDS:
            del self._known[next(iter(self._known))]
        self._known[digest] = done.result(), self._clock() + self._seconds
