"""Tests that floods of HTTP/2 frames, gRPC calls and connections don't harm a node.

A flood must not cause an election, a crash or large memory growth, and must not lock out other
clients.
"""

import base64
import gzip
import resource
import selectors
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count, cycle
from typing import Any

import h2.connection
import h2.events
import pytest

import raftsql
from raftsql.net.dialer import host_and_port
from raftsql_proto import users_pb2
from tests.support import raw_http2 as http2
from tests.support import usage
from tests.support.nodes import Node
from tests.support.raw_http2 import END_HEADERS, END_STREAM, frame
from tests.support.secure_cluster import OFFSET, Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.nightly]

FLOOD_SECONDS = 1.6
"""Duration of each flood in seconds, which exceeds the longest election timeout."""

NETWORKS = count(1)
"""A counter that gives each test new source addresses to attack from.

A test that reused an address would inherit the penalties of an earlier test. The nodes and their
legitimate clients use 127.0.0.1.
"""

CONNECTIONS = 32
MAX_GROWTH_MB = 200
MAX_LOG_BYTES = 100_000

STATUS = "/raftsql.v1.Admin/Status"
WATCH = "/grpc.health.v1.Health/Watch"


@dataclass
class Target:
    cluster: Secured
    tls: ssl.SSLContext | None
    bearer: str
    """The authorization header of a user without permissions."""
    sources: Iterator[tuple[str, int]] = field(init=False)

    def connect(self, node: Node) -> socket.socket:
        connection = socket.create_connection(host_and_port(node.address), 30, next(self.sources))
        if self.tls is None:
            return connection
        return self.tls.wrap_socket(connection, server_hostname="127.0.0.1")

    def log_bytes(self) -> int:
        return sum(path.stat().st_size for path in self.cluster.directory.glob("*.log"))


@pytest.fixture(scope="module", params=["plain", "tls"])
def target(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    cluster = Secured(tmp_path_factory.mktemp(request.param), 3, tls=request.param == "tls")
    try:
        cluster.start().with_users()
        tls = None
        if cluster.has_tls:
            tls = ssl.create_default_context(cafile=str(cluster.clients.certificate))
            tls.set_alpn_protocols(["h2"])
        yield Target(cluster, tls, f"Bearer {cluster.token('eva')}")
    finally:
        cluster.stop()


@pytest.fixture
def leader(target: Target) -> Iterator[Node]:
    """The leader node. The test fails if the node's role or term has changed afterward."""
    network = next(NETWORKS)
    target.sources = cycle([(f"127.0.{network}.{host}", 0) for host in range(1, 5)])
    nodes = target.cluster.nodes
    leader = wait_until(
        lambda: next((node for node in nodes if node.is_leader()), None), "a leader"
    )
    assert leader.process is not None
    pid = leader.process.pid
    term = leader.status()["term"]
    usage.reset_peaks([pid])
    resident_mb = usage.resident_mb(pid)
    log_bytes = target.log_bytes()
    yield leader
    assert [wait_until(node.status, "a status")["term"] for node in nodes] == [term] * 3
    assert usage.peak_mb(pid) - resident_mb < MAX_GROWTH_MB
    assert target.log_bytes() - log_bytes < MAX_LOG_BYTES


@contextmanager
def running(attack: Callable[[], None]) -> Iterator[None]:
    """Repeat `attack` for `FLOOD_SECONDS` before entering the block, and continue until the block
    exits.
    """
    stop = threading.Event()

    def repeat() -> None:
        while not stop.is_set():
            attack()

    with ThreadPoolExecutor(1) as pool:
        attacker = pool.submit(repeat)
        try:
            wait([attacker], FLOOD_SECONDS)
            yield
        finally:
            stop.set()
        attacker.result()


def check_serves_clients(target: Target, node: Node) -> None:
    """Check that a new driver connection can write, and that a new gRPC connection gets a
    status."""
    with raftsql.connect(node.url, autocommit=True, timeout=30, connect_timeout=30) as root:
        root.execute("INSERT INTO orders(what) VALUES ('during a flood')")
    wait_until(node.status, "a status", seconds=20)


# Each flood returns the bytes that follow the preface and one ordinary call.

Flood = Callable[[str], bytes]


def calls(method: str, authorization: str, tail: Callable[[int], bytes], **more: str) -> bytes:
    first, again = http2.call_headers(method, authorization, **more)
    return b"".join(
        frame(http2.HEADERS, END_HEADERS, stream, first if stream == 3 else again) + tail(stream)
        for stream in range(3, 10_000, 2)
    )


def request(payload: bytes = b"") -> Callable[[int], bytes]:
    return lambda stream: frame(http2.DATA, END_STREAM, stream, http2.message(payload))


def reset(stream: int) -> bytes:
    return frame(http2.RST_STREAM, 0, stream, (8).to_bytes(4))


def header_blocks(authorization: str) -> bytes:
    """Return HTTP/2 header blocks in which each byte expands to a header of 3,000 bytes."""
    first, _ = http2.call_headers(WATCH, authorization, x="v" * 3_000)
    blocks = (frame(http2.HEADERS, END_HEADERS, n, b"\xbe" * 8_000) for n in range(5, 100, 2))
    return frame(http2.HEADERS, END_HEADERS, 3, first) + b"".join(blocks)


def wrong_passwords(_: str) -> bytes:
    first, again = http2.call_headers(STATUS)
    blocks = []
    for n in range(3, 2_000, 2):
        login = base64.b64encode(f"user{n}:guess".encode()).decode()
        block = (first if n == 3 else again) + http2.header("authorization", f"Basic {login}")
        blocks.append(frame(http2.HEADERS, END_HEADERS, n, block) + request()(n))
    return b"".join(blocks)


READ_PRICES = users_pb2.GrantPermission(role="ROLE_READ", table="prices")
WRONG_PROOF = users_pb2.LoginRequest(user="ann", proof=bytes(32)).SerializeToString()

FLOODS: dict[str, list[Flood]] = {
    "frames": [
        lambda _: frame(http2.PING, payload=bytes(8)) * 20_000,
        lambda _: frame(http2.SETTINGS, payload=b"\0\4\0\1\0\0") * 20_000,
        lambda _: frame(0x42) * 40_000,
        lambda _: frame(http2.HEADERS, 0, 3) + frame(http2.CONTINUATION, 0, 3) * 40_000,
    ],
    "headers": [
        header_blocks,
        lambda login: calls(WATCH, login, request(), x="v" * 3_000),
        lambda login: calls(STATUS, login, reset),
    ],
    "calls": [
        lambda login: calls(STATUS, login, request()),
        lambda login: calls("/raftsql.v1.Admin/Backup", login, request()),
        lambda _: calls("/raftsql.v1.Users/Login", "", request(WRONG_PROOF)),
        wrong_passwords,
    ],
}


def drain(connection: socket.socket) -> bool:
    """Discard the data that a non-blocking socket has received.

    Return whether the socket is still open.
    """
    try:
        while connection.recv(1 << 16):
            pass
    except BlockingIOError, ssl.SSLWantReadError:
        return True
    except OSError:
        pass
    return False


@pytest.mark.parametrize("attacker", ["anonymous", "user"])
@pytest.mark.parametrize("flood", FLOODS)
def test_flood(target: Target, leader: Node, attacker: str, flood: str) -> None:
    login = target.bearer if attacker == "user" else ""
    first, _ = http2.call_headers(STATUS, login)
    opening = http2.PREFACE + frame(http2.HEADERS, END_HEADERS, 1, first) + request()(1)
    payloads = cycle([frame(http2.SETTINGS, http2.ACK) + item(login) for item in FLOODS[flood]])

    def attack() -> None:
        with ExitStack() as stack:
            connections = [stack.enter_context(target.connect(leader)) for _ in range(CONNECTIONS)]
            for connection in connections:
                connection.sendall(opening)
            for connection in connections:
                until_responded(connection)
            for connection in connections:
                connection.settimeout(0.01)
                with suppress(OSError):
                    connection.sendall(next(payloads))
                connection.setblocking(False)
            for _ in range(50):
                connections = [item for item in connections if drain(item)]
                time.sleep(0.02)

    with running(attack):
        check_serves_clients(target, leader)


def until_responded(connection: socket.socket) -> None:
    """Wait for the response to the first call, after which the connection counts as
    authenticated.
    """
    while b"grpc-status" not in (data := connection.recv(1 << 16)):
        assert data, "the node closed the connection"


class Uploader:
    """A client that obeys flow control, and sends as much of its requests as the node accepts."""

    def __init__(self, connection: socket.socket, login: str, bodies: list[Any], **more: str):
        self._connection = connection
        self._h2 = h2.connection.H2Connection()
        self._h2.initiate_connection()
        self._unsent = dict(zip(count(1, 2), map(memoryview, bodies)))
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": STATUS,
            ":authority": "node",
            "te": "trailers",
            "content-type": "application/grpc",
            "authorization": login or "none",
        } | {name.replace("_", "-"): value for name, value in more.items()}
        for stream in self._unsent:
            self._h2.send_headers(stream, list(headers.items()))
        connection.settimeout(0.01)
        self._output = b""

    def step(self) -> None:
        for stream, body in self._unsent.items():
            while not self._output and (
                size := min(len(body), self._h2.local_flow_control_window(stream), 16_384)
            ):
                self._h2.send_data(stream, bytes(body[:size]))
                body = self._unsent[stream] = body[size:]
                self._flush()
        self._flush()
        with suppress(OSError):
            for event in self._h2.receive_data(self._connection.recv(1 << 16)):
                if isinstance(event, h2.events.StreamReset | h2.events.StreamEnded):
                    self._unsent.pop(event.stream_id, None)
                elif isinstance(event, h2.events.ConnectionTerminated):
                    self._unsent.clear()

    def _flush(self) -> None:
        self._output += self._h2.data_to_send()
        with suppress(OSError):
            while self._output:
                self._output = self._output[self._connection.send(self._output) :]


def upload(target: Target, node: Node, login: str, bodies: list[Any], **more: str) -> None:
    with ExitStack() as stack:
        connections = [stack.enter_context(target.connect(node)) for _ in range(2)]
        uploaders = [Uploader(item, login, bodies, **more) for item in connections]

        def attack() -> None:
            for uploader in uploaders:
                uploader.step()

        with running(attack):
            check_serves_clients(target, node)


@pytest.mark.parametrize("attacker", ["anonymous", "user"])
def test_large_incomplete_messages(target: Target, leader: Node, attacker: str) -> None:
    bodies = [b"\0" + (mb << 20).to_bytes(4) + bytes(6 << 20) for mb in (2_000, 60, 7)]
    upload(target, leader, target.bearer if attacker == "user" else "", bodies * 30)


def test_compressed_messages(target: Target, leader: Node) -> None:
    bomb = http2.message(gzip.compress(bytes(300 << 20), 1), compressed=True)
    upload(target, leader, target.bearer, [bomb] * 4, grpc_encoding="gzip")


@contextmanager
def connection_flood(
    target: Target, address: str, first_bytes: bytes, size: int = 2_000
) -> Iterator[None]:
    """Keep many connections open, and open a new connection whenever the node closes one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 2 * size)), hard))
    selector = selectors.DefaultSelector()

    def attack() -> None:
        while len(selector.get_map()) < size:
            connection = socket.socket()
            connection.setblocking(False)
            connection.bind(next(target.sources))
            connection.connect_ex(host_and_port(address))
            selector.register(connection, selectors.EVENT_WRITE)
        for key, events in selector.select(0.05):
            ready: Any = key.fileobj
            if events & selectors.EVENT_WRITE:
                with suppress(OSError):
                    ready.send(first_bytes)
                selector.modify(ready, selectors.EVENT_READ)
            elif not drain(ready):
                selector.unregister(ready)
                ready.close()

    try:
        attack()
        with running(attack):
            yield
    finally:
        for key in list(selector.get_map().values()):
            socket.close(key.fileobj.detach())  # type: ignore[union-attr]
        selector.close()


FIRST_BYTES: dict[str, Callable[[], bytes]] = {
    "idle": lambda: b"",
    "handshakes": http2.client_hello,
    # The invalid record makes the node close the connection, so the next handshake starts at once.
    "failed handshakes": lambda: http2.client_hello() + b"\x17\x03\x03\0\x20" + bytes(32),
}


@pytest.mark.parametrize("kind", FIRST_BYTES)
def test_connection_flood(target: Target, leader: Node, kind: str) -> None:
    """A restarted follower can reconnect to a leader that is flooded with connections, on its
    client port or on its peer port."""
    follower = next(node for node in target.cluster.nodes if node is not leader)
    host, client_port = host_and_port(leader.address)
    ports = [client_port, client_port + OFFSET] if target.cluster.has_tls else [client_port]
    for port in ports:
        follower.stop()
        with connection_flood(target, f"{host}:{port}", FIRST_BYTES[kind]()):
            follower.start().wait_until_ready()
            check_serves_clients(target, follower)
            target.cluster.change("eva", port=host_and_port(follower.address)[1], grant=READ_PRICES)
            check_serves_clients(target, leader)
