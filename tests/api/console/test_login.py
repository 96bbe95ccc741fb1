"""Tests for the console's login, logout and sessions."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from raftsql.api.console import sessions as module
from raftsql.api.console.sessions import BrowserSessions
from raftsql.api.web.errors import HttpError
from raftsql.auth.authenticator import Audit, Authenticator, Caller
from raftsql.sql.access import Access, User
from tests.support.console import Browser, served


async def test_creates_anonymous_session_without_users(tmp_path: Path) -> None:
    async with served(tmp_path) as node:
        browser = Browser(node.address)
        response = await browser.get("/api/me")
        assert response.status == 200
        assert response.json | {"address": 0, "keywords": [], "functions": []} == {
            "user": None, "role": None, "users": False, "node_id": 1, "address": 0,
            "keywords": [], "functions": [], "archive": False,
        }  # fmt: skip
        cookie = response.headers["set-cookie"]
        assert "HttpOnly" in cookie
        assert "SameSite=strict" in cookie
        assert "Path=/console" in cookie
        assert "Secure" not in cookie
        again = await browser.get("/api/me")
        assert "set-cookie" not in again.headers
        assert (await browser.post("/api/logout")).status == 200
        assert (await browser.get("/api/timeline")).status == 401


class Clock:
    """A clock that the test advances manually."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


class Harness:
    """A session store with a fake clock and a user list that the test controls."""

    def __init__(self, *names: str, idle_seconds: float = 60.0) -> None:
        self.users = {name: User(n, name, b"", since=1) for n, name in enumerate(names, 1)}
        self.authenticator = Authenticator(Audit())
        self.authenticator.attach(lambda: Access(users=self.users))
        self.clock = Clock()
        clusters: Any = defaultdict(lambda: None)
        self.sessions = BrowserSessions(
            self.authenticator, clusters, idle_seconds=idle_seconds, clock=self.clock
        )

    def caller(self, name: str) -> Caller:
        user = self.users[name]
        return Caller(user.name, user.number, user.since)


async def test_finds_session_by_cookie_and_stores_only_hash() -> None:
    harness = Harness("ann")
    cookie, session = await harness.sessions.begin(harness.caller("ann"))
    assert harness.sessions.find(cookie) is session
    assert len(cookie) >= 43
    assert cookie.encode() not in session.key
    assert len(session.key) == 32
    for wrong in ("", cookie[:-1], cookie + "x", "\ud800", "x" * 10_000):
        assert harness.sessions.find(wrong) is None
    other, _ = await harness.sessions.begin(harness.caller("ann"))
    assert other != cookie


async def test_session_does_not_expire_while_query_runs() -> None:
    harness = Harness("ann", idle_seconds=60)
    cookie, session = await harness.sessions.begin(harness.caller("ann"))
    session.queries["long"] = None
    harness.clock.now += 3_000
    await harness.sessions.sweep()
    assert harness.sessions.find(cookie) is session
    del session.queries["long"]
    harness.clock.now += 61
    assert harness.sessions.find(cookie) is None


async def test_session_expires_after_idle_timeout_or_maximum_age() -> None:
    harness = Harness("ann", idle_seconds=60)
    cookie, session = await harness.sessions.begin(harness.caller("ann"))
    for _ in range(10):
        harness.clock.now += 59
        assert harness.sessions.find(cookie) is session
    harness.clock.now += 61
    assert harness.sessions.find(cookie) is None
    await harness.sessions.sweep()
    assert session.ended.is_set()
    assert len(harness.sessions) == 0
    cookie, session = await harness.sessions.begin(harness.caller("ann"))
    for _ in range(int(module.MAX_SESSION_SECONDS / 50)):
        harness.clock.now += 50
        harness.sessions.find(cookie)
    harness.clock.now += 50
    assert harness.sessions.find(cookie) is None, "the maximum age applies to active sessions too"


async def test_session_expires_when_user_changes() -> None:
    harness = Harness("ann", "eva")
    _, session = await harness.sessions.begin(harness.caller("ann"))
    _, other = await harness.sessions.begin(harness.caller("eva"))
    assert harness.sessions.has_user(session)
    harness.users["ann"] = User(1, "ann", b"", since=2)
    assert not harness.sessions.has_user(session), "the password has changed"
    await harness.sessions.sweep()
    assert (session.ended.is_set(), other.ended.is_set()) == (True, False)
    del harness.users["eva"]
    assert not harness.sessions.has_user(other)


async def test_anonymous_session_is_valid_only_without_users() -> None:
    harness = Harness()
    _, session = await harness.sessions.begin(None)
    assert harness.sessions.has_user(session)
    harness.users["root"] = User(1, "root", b"", since=1)
    assert not harness.sessions.has_user(session)


async def test_one_user_cannot_evict_all_other_sessions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_SESSIONS_PER_USER", 3)
    monkeypatch.setattr(module, "MAX_SESSIONS", 5)
    harness = Harness("ann", "eva", "rea")
    anns, _ = await harness.sessions.begin(harness.caller("ann"))
    evas = [(await harness.sessions.begin(harness.caller("eva")))[0] for _ in range(10)]
    assert harness.sessions.find(anns) is not None
    assert [harness.sessions.find(cookie) is not None for cookie in evas] == [False] * 7 + [
        True
    ] * 3
    for _ in range(2):
        await harness.sessions.begin(harness.caller("rea"))
    assert len(harness.sessions) == 5
    assert harness.sessions.find(anns) is None, "the least recently used session is evicted"


async def test_transactions_are_limited_and_private_to_session() -> None:
    harness = Harness()
    _, session = await harness.sessions.begin(None)
    connection: Any = None
    opened = [session.adopt(connection) for _ in range(module.MAX_TRANSACTIONS)]
    with pytest.raises(HttpError) as caught:
        session.adopt(connection)
    assert caught.value.status == 429
    assert session.transaction(opened[0].name) is opened[0]
    _, other = await harness.sessions.begin(None)
    with pytest.raises(HttpError) as caught:
        other.transaction(opened[0].name)
    assert caught.value.status == 404


async def test_closed_session_rejects_new_work() -> None:
    """A request may have been authorized just before its session closed.

    If the request still ran, its transaction would stay open forever.
    """
    harness = Harness()
    _, session = await harness.sessions.begin(None)
    await harness.sessions.end(session)
    connection: Any = None
    with pytest.raises(HttpError, match="log in again"):
        session.adopt(connection)
    with pytest.raises(HttpError, match="log in again"):
        session.connection()
