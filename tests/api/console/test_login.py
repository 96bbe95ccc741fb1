"""Tests for the console's logins, and for logging in and out."""

from pathlib import Path
from typing import Any

import pytest

from raftsql.api.common.errors import HttpError
from raftsql.api.console import logins as module
from raftsql.api.console.logins import Logins
from raftsql.auth.authenticator import Audit, Authenticator, Caller
from raftsql.session.client_service import ClientService
from raftsql.session.sql.service import SqlSessions
from raftsql.sql.access import Access, User
from tests.support.console import Browser, served


async def test_creates_anonymous_login_without_users(tmp_path: Path) -> None:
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
    """A login store with a fake clock and a user list that the test controls."""

    def __init__(self, *names: str, idle_seconds: float = 60.0) -> None:
        self.users = {name: User(n, name, b"", since=1) for n, name in enumerate(names, 1)}
        self.authenticator = Authenticator(Audit())
        self.authenticator.attach(lambda: Access(users=self.users))
        self.clock = Clock()
        sessions = SqlSessions(ClientService(self.authenticator))
        self.logins = Logins(
            self.authenticator, sessions, idle_seconds=idle_seconds, clock=self.clock
        )

    def caller(self, name: str) -> Caller:
        user = self.users[name]
        return Caller(user.name, user.number, user.since)


async def test_finds_login_by_cookie_and_stores_only_hash() -> None:
    harness = Harness("ann")
    cookie, login = await harness.logins.begin(harness.caller("ann"))
    assert harness.logins.find(cookie) is login
    assert len(cookie) >= 43
    assert cookie.encode() not in login.key
    assert len(login.key) == 32
    for wrong in ("", cookie[:-1], cookie + "x", "\ud800", "x" * 10_000):
        assert harness.logins.find(wrong) is None
    other, _ = await harness.logins.begin(harness.caller("ann"))
    assert other != cookie


async def test_login_does_not_expire_while_query_runs() -> None:
    harness = Harness("ann", idle_seconds=60)
    cookie, login = await harness.logins.begin(harness.caller("ann"))
    login.queries["long"] = None
    harness.clock.now += 3_000
    await harness.logins.sweep()
    assert harness.logins.find(cookie) is login
    del login.queries["long"]
    harness.clock.now += 61
    assert harness.logins.find(cookie) is None


async def test_login_expires_after_idle_timeout_or_maximum_age() -> None:
    harness = Harness("ann", idle_seconds=60)
    cookie, login = await harness.logins.begin(harness.caller("ann"))
    for _ in range(10):
        harness.clock.now += 59
        assert harness.logins.find(cookie) is login
    harness.clock.now += 61
    assert harness.logins.find(cookie) is None
    await harness.logins.sweep()
    assert login.ended.is_set()
    assert len(harness.logins) == 0
    cookie, login = await harness.logins.begin(harness.caller("ann"))
    for _ in range(int(module.MAX_LOGIN_SECONDS / 50)):
        harness.clock.now += 50
        harness.logins.find(cookie)
    harness.clock.now += 50
    assert harness.logins.find(cookie) is None, "the maximum age applies to active logins too"


async def test_login_expires_when_user_changes() -> None:
    harness = Harness("ann", "eva")
    _, login = await harness.logins.begin(harness.caller("ann"))
    _, other = await harness.logins.begin(harness.caller("eva"))
    assert harness.logins.has_user(login)
    harness.users["ann"] = User(1, "ann", b"", since=2)
    assert not harness.logins.has_user(login), "the password has changed"
    await harness.logins.sweep()
    assert (login.ended.is_set(), other.ended.is_set()) == (True, False)
    del harness.users["eva"]
    assert not harness.logins.has_user(other)


async def test_anonymous_login_is_valid_only_without_users() -> None:
    harness = Harness()
    _, login = await harness.logins.begin(None)
    assert harness.logins.has_user(login)
    harness.users["root"] = User(1, "root", b"", since=1)
    assert not harness.logins.has_user(login)


async def test_one_user_cannot_evict_all_other_logins(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_LOGINS", 4)
    harness = Harness("ann", "eva", "rea", "zoe")
    anns, _ = await harness.logins.begin(harness.caller("ann"))
    evas = [(await harness.logins.begin(harness.caller("eva")))[0] for _ in range(10)]
    assert harness.logins.find(anns) is not None
    assert [harness.logins.find(cookie) is not None for cookie in evas] == [False] * 8 + [True] * 2
    for name in ("rea", "zoe"):
        await harness.logins.begin(harness.caller(name))
    assert len(harness.logins) == 4
    assert harness.logins.find(anns) is None, "the least recently used login is evicted"


async def test_closed_login_rejects_new_work() -> None:
    """A request may have been authorized just before its login closed.

    If the request still ran, its transaction would stay open forever.
    """
    harness = Harness()
    _, login = await harness.logins.begin(None)
    await harness.logins.end(login)
    session: Any = None
    with pytest.raises(HttpError, match="log in again"):
        login.keep(session)
    with pytest.raises(HttpError, match="log in again"):
        login.borrow(None)
