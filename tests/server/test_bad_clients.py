"""Misbehaving clients get an error or a closed connection, and do not affect other clients."""

import http.client
import os
import random
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

import raftsql as client
from raftsql_common import frames
from raftsql_common.frames import CloseReason
from raftsql_common.request_options import StatementOptions
from raftsql_common.stored_types import ErrorCode, Many, Statement, Work
from tests.support import usage
from tests.support.nodes import Cluster, Node
from tests.support.raw_client import RawClient, greeting, message

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node that all tests in this module share.

    Each test must leave the node in working order.
    """
    cluster = Cluster(tmp_path_factory.mktemp("bad"))
    first = cluster.bootstrap()
    with client.connect(first.url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
    yield first
    cluster.close()


@contextmanager
def other_clients_work(node: Node) -> Iterator[None]:
    """Assert that a well-behaved client works before and after the block."""
    with client.connect(node.url, autocommit=True, timeout=10) as connection:
        connection.execute("INSERT INTO t (y) VALUES (1)")
        yield
        connection.execute("INSERT INTO t (y) VALUES (2)")
        assert connection.execute("SELECT 1").fetchall() == [(1,)]


class BlockedTime:
    """The longest time for which a busy node blocked a client's trivial query.

    Only time during which both this process and the node were running is counted. Otherwise, an
    overloaded machine would look like a blocked event loop.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._ran = 0.0
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.worst = 0.0

    def __enter__(self) -> BlockedTime:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        last_tick = time.monotonic()
        while not self._stop.wait(0.01):
            now = time.monotonic()
            self._ran += min(now - last_tick, 0.05)
            last_tick = now

    def _node_cpu_seconds(self) -> float:
        """Return the CPU time that the node has used, in seconds."""
        assert self._node.process is not None
        stat = Path(f"/proc/{self._node.process.pid}/stat").read_text()
        user, system = stat.rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def probe(self, connection: Any, **options: str) -> None:
        """Run a trivial query, and record how long it was blocked."""
        ran = self._ran
        cpu_seconds = self._node_cpu_seconds()
        connection.execute("SELECT 1", **options).fetchall()
        self.worst = max(self.worst, min(self._ran - ran, self._node_cpu_seconds() - cpu_seconds))


def exchange(node: Node, *requests: frames.Run) -> list[Any]:
    """Send requests in one message, and return their responses."""
    with RawClient(node.address) as raw:
        raw.handshake().send(*requests)
        return [raw.receive() for _ in requests]


def violation(node: Node, data: bytes, *, handshake: bool = True) -> str:
    """Send bytes that violate the protocol, and return the node's error message."""
    with RawClient(node.address) as raw:
        if handshake:
            raw.handshake()
        raw.socket.sendall(data)
        fatal = raw.fatal()
    assert fatal.reason == CloseReason.PROTOCOL
    return fatal.message


def noise(size: int) -> bytes:
    return random.Random(size).randbytes(size)


def test_closes_connection_that_sends_garbage(node: Node) -> None:
    host, port = node.address.split(":")
    with other_clients_work(node):
        for garbage in (b"GET / HTTP/1.1\r\n\r\n", b"\x00" * 100, noise(100_000), b"PRI * "):
            peer = socket.create_connection((host, int(port)), timeout=10)
            with peer, suppress(OSError):
                peer.sendall(garbage)
                peer.shutdown(socket.SHUT_WR)
                while peer.recv(4096):
                    pass


def test_garbage_gets_an_error_frame(node: Node) -> None:
    assert "must begin with" in violation(node, b"\0" * 100, handshake=False)


def test_http_request_gets_an_http_response(node: Node) -> None:
    with closing(http.client.HTTPConnection(node.address, timeout=10)) as connection:
        connection.request("POST", "/query", b"SELECT 1")
        response = connection.getresponse()
        assert response.status == 400
        assert b"--http" in response.read()


def test_malformed_frame_closes_connection(node: Node) -> None:
    bad = [b"", b"\xc1", noise(1000), msgspec.msgpack.encode([[99, 1]]), b"\x91" * 5000]
    with other_clients_work(node):
        for payload in bad:
            assert "invalid message" in violation(node, message(payload))


def test_truncated_message_gets_an_error_frame(node: Node) -> None:
    with other_clients_work(node), RawClient(node.address) as raw:
        raw.handshake().socket.sendall(message(b"x" * 100)[:50])
        raw.socket.shutdown(socket.SHUT_WR)
        assert raw.fatal().reason == CloseReason.PROTOCOL


def test_rejects_connection_without_hello(node: Node) -> None:
    data = frames.PREAMBLE + frames.encode_message([frames.Cancel(1)])
    assert "Hello" in violation(node, data, handshake=False)


def test_rejects_unknown_protocol_version(node: Node) -> None:
    assert "77" in violation(node, greeting(frames.Hello(77)), handshake=False)


def test_rejects_out_of_range_session_fields(node: Node) -> None:
    with other_clients_work(node):
        body = frames.encode(Statement("INSERT INTO t (y) VALUES (1)"))
        for fields in ([-1, 1, 1], [1, -1, 1], [1, 1, -1], [2**64 - 1, 1, 1]):
            (rejected,) = exchange(node, frames.Run(1, 1, body, *fields))
            assert rejected.error_code == ErrorCode.UNREADABLE_REQUEST
        (rejected,) = exchange(node, frames.OpenWriteSession(1, b"nonce", 2**63))
        assert rejected.error_code == ErrorCode.UNREADABLE_REQUEST


def test_rejects_unknown_enum_values_per_request(node: Node) -> None:
    body = frames.encode(Statement("SELECT 1"))
    with other_clients_work(node):
        responses = exchange(
            node,
            frames.Run(1, 77, body),
            frames.Run(2, 1, body, options=StatementOptions(consistency=9)),
            frames.Run(3, 1, body, transaction=1, begin=9),
            frames.Run(4, 1, body),
        )
        rejected = {f.id: f for f in responses if isinstance(f, frames.ErrorResponse)}
        assert sorted(rejected) == [1, 2, 3]
        assert all("unknown" in f.message or "upgrade" in f.message for f in rejected.values())


def test_oversized_message_closes_connection(node: Node) -> None:
    with other_clients_work(node):
        assert "too large" in violation(node, (frames.MAX_REQUEST_BYTES + 1).to_bytes(4, "big"))


def test_rejects_50_mb_statement(node: Node) -> None:
    sql = "SELECT '" + "x" * (50 << 20) + "'"
    with other_clients_work(node):
        (rejected,) = exchange(node, frames.Run(1, 1, frames.encode(Statement(sql))))
        assert "characters of SQL" in rejected.message


def test_rejects_too_many_parameters(node: Node) -> None:
    with (
        other_clients_work(node),
        client.connect(node.url, timeout=30) as connection,
        pytest.raises(client.Error, match="32766"),
    ):
        connection.execute("SELECT ?", [1] * 1_000_000)


def worst_wait(node: Node, batch: list[Any]) -> float:
    """Send `batch`, and return the longest time that another client is blocked meanwhile."""
    with other_clients_work(node), RawClient(node.address) as raw:
        raw.handshake().send(*batch)
        with client.connect(node.url, autocommit=True) as connection, BlockedTime(node) as blocked:
            for _ in range(20):
                blocked.probe(connection)
    return blocked.worst


def test_parsing_long_statement_does_not_block_others(node: Node) -> None:
    long = "SELECT 1" + " + 1" * 400_000
    run = frames.Run(1, 1, frames.encode(Statement(long)))
    assert worst_wait(node, [run]) < 0.5


def test_query_with_expensive_steps_does_not_block_others(node: Node) -> None:
    """A query with few but slow steps doesn't block other clients.

    Each row copies a large value, so the query is slow even though it runs few VM steps.
    """
    long = (
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000)"
        " SELECT sum(length(x || i)) FROM n, (SELECT zeroblob(20000000) AS x)"
    )
    run = frames.Run(1, 1, frames.encode(Statement(long)), timeout_ms=3_000)
    assert worst_wait(node, [run]) < 1


def test_many_statements_in_one_message_do_not_block_others(node: Node) -> None:
    """Each statement is short enough to parse in the event loop, but parsing all of the statements
    takes minutes.
    """
    texts = [frames.Validate(n + 1, f"INSERT INTO t{n} VALUES" + "(" * 16_000) for n in range(400)]
    assert worst_wait(node, texts) < 1


def test_rejects_oversized_list_before_decoding_it(node: Node) -> None:
    """A request with millions of list items is rejected before it is decoded.

    An empty row of parameters takes one byte in a message, but 70 bytes in memory.
    """
    number = 5_000_000
    head = b"\xdd" + number.to_bytes(4, "big")
    rows = frames.encode(Many("INSERT INTO t DEFAULT VALUES", []))[:-1] + head
    runs = [
        frames.Run(1, Work.MANY, rows + b"\x90" * number),
        frames.Run(2, Work.SCRIPT, head + b"\x91\xa0" * number),
    ]
    with other_clients_work(node):
        assert node.process is not None
        usage.reset_peaks([node.process.pid])
        before = usage.resident_mb(node.process.pid)
        for run in runs:
            (rejected,) = exchange(node, run)
            assert rejected.error_code == ErrorCode.BAD_REQUEST
            assert "100000" in rejected.message
        many_frames = message(head + b"\x80" * number)
        assert "too many values" in violation(node, many_frames)
        assert usage.peak_mb(node.process.pid) - before < 150


def test_limits_memory_for_client_that_never_reads(node: Node) -> None:
    """The node's memory stays limited if a client sends queries but never reads the results."""
    sql = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 200)"
    body = frames.encode(Statement(f"{sql} SELECT hex(zeroblob(500)) FROM n"))
    before = memory_bytes(node)
    with other_clients_work(node), RawClient(node.address) as raw:
        raw.handshake().socket.settimeout(1)
        with suppress(OSError):  # The node stops reading, and the buffers fill.
            for first in range(1, 400_000, 100):
                raw.send(*[frames.Run(first + k, 1, body) for k in range(100)])
        # Each response has 200 KB.
        assert memory_bytes(node) - before < 300 << 20


def memory_bytes(node: Node) -> int:
    assert node.process is not None
    pages = int(Path(f"/proc/{node.process.pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def test_accepts_clients_despite_many_idle_connections(node: Node) -> None:
    host, port = node.address.split(":")
    with other_clients_work(node), ExitStack() as stack:
        for _ in range(800):
            try:
                stack.enter_context(socket.create_connection((host, int(port)), timeout=5))
            except OSError:
                break
        with client.connect(node.url, autocommit=True) as connection:
            connection.execute("SELECT 1")


def test_accepts_clients_despite_many_open_streams(node: Node) -> None:
    with other_clients_work(node), ExitStack() as stack:
        for _ in range(800):
            stack.enter_context(RawClient(node.address)).handshake()
        with RawClient(node.address) as raw:
            raw.handshake().send(frames.Validate(1, "SELECT 1"))
            assert isinstance(raw.response(1), frames.ValidationResult)


def test_disconnect_during_transaction_releases_write_lock(node: Node) -> None:
    inside = {"transaction": 1, "begin": frames.Begin.IMMEDIATE}
    body = frames.encode(Statement("INSERT INTO t (y) VALUES ('never')"))
    with other_clients_work(node), RawClient(node.address) as raw:
        raw.handshake().send(frames.Run(1, 1, body, **inside))
        assert isinstance(raw.response(1), frames.Result)
    with client.connect(node.url, autocommit=True) as connection:
        count = connection.execute("SELECT count(*) FROM t WHERE y = 'never'").fetchone()
    assert count == (0,)


def test_long_write_does_not_cause_election(node: Node) -> None:
    term = node.status()["term"]
    heavy = (
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1000000) "
        "INSERT INTO t (y) SELECT i FROM n WHERE i < 0"
    )
    with client.connect(node.url, autocommit=True, timeout=60) as writer:
        thread = threading.Thread(target=lambda: writer.execute(heavy))
        thread.start()
        with (
            client.connect(node.url, autocommit=True, timeout=60) as reader,
            BlockedTime(node) as blocked,
        ):
            while thread.is_alive():
                blocked.probe(reader, consistency="stale")
        thread.join()
    assert blocked.worst < 1.0, f"another client waited {blocked.worst:.2f} s"
    assert node.status()["term"] == term
