"""GET /watch, which streams changes as server-sent events."""

import http.client
import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.api.http.client import SECONDS, Client
from tests.support.nodes import Node
from tests.support.ports import free_port

pytestmark = pytest.mark.e2e


@pytest.fixture
def client(tmp_path: Path) -> Iterator[Client]:
    address = f"127.0.0.1:{free_port()}"
    node = Node(tmp_path / "node", "--http", address, "--http-sql").start()
    try:
        node.wait_until_ready()
        client = Client(address)
        client.query("CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
        yield client
    finally:
        node.close()


@contextmanager
def events(client: Client, path: str, last: str = "") -> Iterator[Iterator[dict[str, str]]]:
    """Open an event stream as a browser would, and yield an iterator over its events."""
    connection = http.client.HTTPConnection(client.address, timeout=SECONDS)
    connection.request("GET", path, headers={"last-event-id": last} if last else {})
    with closing(connection), connection.getresponse() as response:
        assert response.status == 200
        assert response.headers["content-type"].startswith("text/event-stream")
        yield fields(response)


def fields(response: http.client.HTTPResponse) -> Iterator[dict[str, str]]:
    """Yield each event in a response as a dict of its fields."""
    event: dict[str, str] = {}
    for line in iter(response.readline, b""):
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name:
            event[name] = value
        else:
            yield event
            event = {}


def test_resumes_after_last_event_id(client: Client) -> None:
    with events(client, "/watch?table=t&column=x") as stream:
        initial = next(stream)
        client.query("INSERT INTO t VALUES (1, ?)", {"blob": "AAE="})
        client.query("INSERT INTO t VALUES (2, 'b')")
        first = next(stream)
    data = json.loads(first["data"])
    assert data["changes"] == [
        {"kind": "insert", "table": "t", "old": None, "new": {"x": {"blob": "AAE="}}}
    ]
    assert data["position"] == first["id"]
    assert initial["id"] != first["id"]
    with events(client, "/watch?table=t", first["id"]) as resumed:
        assert next(resumed) == {"id": first["id"]}
        assert json.loads(next(resumed)["data"])["changes"][0]["new"] == {"id": 2, "x": "b"}


def test_reports_invalid_table_parameter_and_position(client: Client) -> None:
    for query, data in (("table=u", b"no such table: u"), ("tabel=t", b"parameter: tabel")):
        status, content = client.send(f"/watch?{query}")
        assert status == 400
        assert data in content
    with events(client, "/watch?table=t&since=") as stream:
        lost = next(stream)
    assert lost["event"] == "problem"
    assert json.loads(lost["data"])["code"] == "CHANGES_LOST"
