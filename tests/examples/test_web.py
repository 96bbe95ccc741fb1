"""Tests that the box office example never sells a seat twice, even during a failover."""

import asyncio
import json
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from threading import Event
from typing import Any

import pytest

from tests.support.ports import free_port

pytest.importorskip("sqlalchemy")

import raftsql
from tests.examples.conftest import Start
from tests.support.admin_cluster import AdminCluster
from tests.support.nodes import Cluster
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def send(port: int, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    """Send a request, and return the response's status and JSON body."""
    connection = HTTPConnection("127.0.0.1", port, timeout=60)
    try:
        connection.request(method, path, body if isinstance(body, str) else json.dumps(body))
        response = connection.getresponse()
        return response.status, json.loads(response.read())
    finally:
        connection.close()


def is_serving(port: int) -> bool:
    try:
        return send(port, "GET", "/seats")[0] == 200
    except OSError:
        return False


def test_imported_application_ignores_raftsql_url(
    nodes: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`uvicorn examples.web:app` starts the application without `main()`."""
    from examples import web

    async def serve() -> None:
        async with web.lifespan(web.app):
            pass

    monkeypatch.setenv("RAFTSQL_URL", nodes.url)
    monkeypatch.delenv("EXAMPLE_URL", raising=False)
    with pytest.raises(KeyError, match="EXAMPLE_URL"):
        asyncio.run(serve())


def test_bookings_match_responses_during_failover(cluster: Cluster, start: Start) -> None:
    cluster.start_nodes(3)
    port = free_port()
    start("web", "--port", str(port), url=cluster.url)
    wait_until(lambda: is_serving(port), "the first page")
    in_progress = Event()

    def visitor(name: str) -> list[tuple[int, list[int]]]:
        """Try to book every pair of adjacent seats, in random order."""
        pairs = [[number, number + 1] for number in range(1, 61)]
        random.Random(name).shuffle(pairs)
        results = []
        for count, pair in enumerate(pairs):
            status, _ = send(port, "POST", "/bookings", {"name": name, "seats": pair})
            results.append((status, pair))
            if count == 10:
                in_progress.set()
        return results

    with ThreadPoolExecutor() as pool:
        visitors = {name: pool.submit(visitor, name) for name in ("Ada", "Barbara", "Grace")}
        assert in_progress.wait(WAIT_TIMEOUT_SECONDS)
        cluster.leader().kill()
        results = {name: future.result() for name, future in visitors.items()}

    statuses = Counter(status for attempts in results.values() for status, _ in attempts)
    assert set(statuses) == {201, 409}, "a request failed"
    sold = [
        (number, name)
        for name, attempts in results.items()
        for status, pair in attempts
        if status == 201
        for number in pair
    ]
    assert len(sold) == len(dict(sold)), "a seat was sold twice"
    _, seats = send(port, "GET", "/seats")
    assert {int(number): name for number, name in seats.items() if name} == dict(sold)
    with raftsql.connect(cluster.url) as connection:
        count = connection.execute("SELECT count(*) FROM booking").fetchone()
    assert count == (statuses[201],), "a booking was stored twice"


def test_rejected_booking_changes_nothing(nodes: AdminCluster, start: Start) -> None:
    port = free_port()
    start("web", "--port", str(port), url=nodes.url)
    wait_until(lambda: is_serving(port), "the first page")
    assert send(port, "POST", "/bookings", {"name": "Ada", "seats": [7, 8]})[0] == 201
    for seats in ([8, 9], [101]):
        status, response = send(port, "POST", "/bookings", {"name": "Grace", "seats": seats})
        assert status == 409
        assert "not available" in response["error"]
    for body in ("", "[]", '{"name": "Grace"}', '{"name": "Grace", "seats": ["best"]}'):
        assert send(port, "POST", "/bookings", body)[0] == 400
    _, seats = send(port, "GET", "/seats")
    assert {number for number, name in seats.items() if name} == {"7", "8"}
