"""SQL over HTTP while a node of a three-node cluster fails or stops."""

import http.client
import json
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

import raftsql
from tests.api.http.client import SECONDS, Client, execute
from tests.databases.hosts import call, query
from tests.support.nodes import STABLE_LEADER, Nodes
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


class HttpNodes(Nodes):
    """A cluster in which every node serves SQL over HTTP."""

    def __init__(self, directory: Path, count: int) -> None:
        super().__init__(count, directory=directory)
        self.clients = [Client(f"127.0.0.1:{port}") for port in free_ports(count)]

    def start(self, number: int) -> None:
        self._flags = (*STABLE_LEADER, "--http", self.clients[number - 1].address, "--http-sql")
        super().start(number)


class WriterThread(threading.Thread):
    """A thread that inserts rows without idempotency keys, and relies on the node to retry each
    insert.
    """

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._connection = http.client.HTTPConnection(client.address, timeout=SECONDS)
        self._stopping = False
        self.done = 0
        self.start()

    def run(self) -> None:
        while not self._stopping:
            body = json.dumps({"sql": "INSERT INTO u VALUES (?)", "params": [self.done]})
            self._connection.request("POST", "/query", body)
            response = self._connection.getresponse()
            assert (response.status, response.read()[:12]) == (200, b'{"changes":1')
            self.done += 1

    def end(self) -> None:
        """Stop after the current request."""
        self._stopping = True
        self.join()
        self._connection.close()


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[HttpNodes]:
    with HttpNodes(tmp_path / "nodes", 3) as counted:
        yield counted


def test_writes_apply_exactly_once_when_leader_is_killed(nodes: HttpNodes) -> None:
    """Writes with idempotency keys are applied once, although the leader is killed.

    If the connection fails, the write is retried on a surviving node with the same key. The write
    is then repeated on another node.
    """
    leader = nodes.wait_for_leader(voters=3)
    dying = nodes.clients[leader - 1]
    first, second = (client for client in nodes.clients if client is not dying)
    dying.query("CREATE TABLE t(x)")
    baton, _ = first.pipeline(execute("BEGIN"), execute("INSERT INTO t VALUES (-1)"))
    killing = threading.Thread(target=nodes.kill, args=(leader,))
    second.query("CREATE TABLE u(x)")
    writer = WriterThread(second)
    for number in range(30):
        if number == 10:
            killing.start()  # A write may be in flight at this point.
        key = f"write {number}"
        insert = "INSERT INTO t VALUES (?) RETURNING rowid"
        target = dying if number < 13 else first
        try:
            result = target.query(insert, number, idempotency_key=key)
        except OSError, http.client.HTTPException:
            assert number >= 10
            result = first.query(insert, number, idempotency_key=key)
        assert second.query(insert, number, idempotency_key=key) == result
    killing.join()
    writer.end()
    assert [x for [x] in second.rows("SELECT x FROM u ORDER BY x")] == list(range(writer.done))
    assert second.rows("SELECT x FROM t ORDER BY x") == [[number] for number in range(30)]
    _, (lost, _, counted) = first.pipeline(
        execute("COMMIT"), execute("ROLLBACK"), execute("SELECT count(*) FROM t"), baton=baton
    )
    assert lost["extended_code"] == "SQLITE_ABORT_ROLLBACK"
    assert counted["result"]["rows"] == [[{"type": "integer", "value": "30"}]]


@pytest.mark.parametrize("database", ["main", "orders"])
def test_stopping_node_finishes_a_running_request(nodes: HttpNodes, database: str) -> None:
    """The request's second statement begins after the node has stopped accepting requests."""
    follower = nodes.wait_for_leader(voters=3) % 3 + 1
    node, client = nodes.node(follower), nodes.clients[follower - 1]
    url, path = nodes.url + database, f"/db/{database}"
    if database != "main":
        call(nodes.url, "CreateDatabase", name=database)

    def passes(check: str) -> bool:
        with suppress(OSError):
            return client.send(f"{path}/{check}")[0] == 200
        return False

    wait_until(lambda: passes("readyz"), "the node to be ready")
    assert client.post(f"{path}/query", {"sql": "CREATE TABLE t(x)"})[0] == 200
    requests = [execute("INSERT INTO t VALUES (1)"), execute("INSERT INTO t VALUES (2)")]
    with ThreadPoolExecutor() as pool, closing(raftsql.connect(url)) as holder:
        holder.execute("BEGIN IMMEDIATE")
        response = pool.submit(client.post, f"{path}/v3/pipeline", {"requests": requests})
        wait_until(lambda: "INSERT" in str(call(url, "Activity")), "the first INSERT to wait")
        node.end_with(signal.SIGTERM)
        wait_until(lambda: not passes("livez"), "the node to refuse new requests")
        holder.rollback()
        status, body = response.result()
    assert status == 200, body
    assert [result["type"] for result in body["results"]] == ["ok", "ok"]
    assert node.wait_for_exit() == 0
    assert query(url, "SELECT x FROM t") == [(1,), (2,)]
