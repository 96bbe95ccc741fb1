"""Tests of the pace at which HTTP requests start."""

import asyncio
from unittest.mock import Mock

from starlette.types import Receive, Scope, Send

from raftsql.net.http_connections import CONNECTION, MAX_STARTS, HttpConnection, track_requests
from raftsql.util.time_slices import TimeSlices


def request(path: str, *, is_authenticated: bool) -> Scope:
    accepted = Mock(is_authenticated=is_authenticated)
    connection = HttpConnection(accepted, Mock(), TimeSlices(), idle_seconds=60)
    connection.connection_made(Mock(is_closing=lambda: False))
    return {"path": path, "headers": [], "state": {CONNECTION: connection}}


async def test_requests_start_a_few_at_a_time_and_do_not_delay_health_checks() -> None:
    started = []
    may_finish = asyncio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        started.append(scope["path"])
        await may_finish.wait()

    serve = track_requests(app)
    scopes = [request("/query", is_authenticated=True) for _ in range(5 * MAX_STARTS)]
    scopes.append(request("/healthz", is_authenticated=False))
    async with asyncio.timeout(10), asyncio.TaskGroup() as tasks:
        for scope in scopes:
            tasks.create_task(serve(scope, Mock(), Mock()))
        while len(started) < len(scopes):
            before = started.count("/query")
            await asyncio.sleep(0)
            assert started.count("/query") - before <= MAX_STARTS
            assert "/healthz" in started
        may_finish.set()
