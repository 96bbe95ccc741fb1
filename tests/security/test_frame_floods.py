"""Tests that floods of driver messages cause no election, crash or large memory growth."""

import ssl
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass

import apsw
import pytest

from raftsql_common import frames
from raftsql_common.stored_types import ErrorCode, Statement, Work, decode_result
from tests.support import usage
from tests.support.nodes import Cluster, Node
from tests.support.raw_client import RawClient, greeting, message
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180), pytest.mark.nightly]

FLOOD_SECONDS = 3.0
"""Duration of each flood in seconds, which is twice the longest election timeout."""

CONNECTIONS = 48

EMPTY_MESSAGES = frames.encode_message([]) * 50_000
MANY_FRAMES = frames.encode_message([frames.Release(1)] * frames.MAX_FRAMES) * 5


@dataclass
class Target:
    nodes: list[Node]
    tls: ssl.SSLContext | None = None
    token: str = ""
    """The token of a user without permissions, if the cluster has users."""

    def connect(self, node: Node) -> RawClient:
        return RawClient(node.address, self.tls)

    def log_in(self, node: Node) -> RawClient:
        client = self.connect(node)
        client.socket.sendall(greeting(frames.Hello(frames.PROTOCOL, token=self.token)))
        assert isinstance(client.receive(), frames.Welcome)
        return client


@pytest.fixture(scope="module", params=["plain", "tls"])
def target(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Target]:
    directory = tmp_path_factory.mktemp(request.param)
    with ExitStack() as stack:
        if request.param == "plain":
            cluster = Cluster(directory)
            stack.callback(cluster.close)
            yield Target(cluster.start_nodes(3, "--election-timeout-ms", "750"))
        else:
            secured = Secured(directory, 3)
            stack.callback(secured.stop)
            secured.start().with_users()
            tls = ssl.create_default_context(cafile=str(secured.clients.certificate))
            yield Target(secured.nodes, tls, secured.token("eva"))


@contextmanager
def unharmed_leader(target: Target, growth_mb: int) -> Iterator[Node]:
    """Yield the leader, and check afterward that its role and term are unchanged."""
    leader = wait_until(
        lambda: next((node for node in target.nodes if node.is_leader()), None), "a leader"
    )
    assert leader.process is not None
    pid = leader.process.pid
    term = leader.status()["term"]
    usage.reset_peaks([pid])
    before = usage.resident_mb(pid)
    yield leader
    followers = [node for node in target.nodes if node is not leader]
    assert [node.status()["term"] for node in followers] == [term] * 2
    with target.log_in(leader) as client:
        client.send(frames.Validate(1, "SELECT 1"))
        assert isinstance(client.response(1), frames.ValidationResult)
    assert usage.peak_mb(pid) - before < growth_mb


def repeat(attack: Callable[[], None], threads: int) -> None:
    deadline = time.monotonic() + FLOOD_SECONDS

    def loop() -> None:
        while time.monotonic() < deadline:
            attack()

    with ThreadPoolExecutor(threads) as pool:
        for running in [pool.submit(loop) for _ in range(threads)]:
            running.result()


def test_unauthenticated_flood(target: Target) -> None:
    payloads = [EMPTY_MESSAGES, MANY_FRAMES, (64 << 20).to_bytes(4, "big") + bytes(1 << 20)]
    with unharmed_leader(target, growth_mb=100) as leader:

        def attack() -> None:
            for payload in payloads:
                with suppress(OSError), target.connect(leader) as client:
                    client.socket.settimeout(0.2)
                    client.socket.sendall(frames.PREAMBLE + payload)

        repeat(attack, threads=16)


def test_unauthenticated_connections_hold_little_memory(target: Target) -> None:
    """Unauthenticated connections can't make the leader buffer much data.

    Each connection announces a large message, and sends as much of it as the node accepts.
    """
    start = frames.PREAMBLE + (64 << 20).to_bytes(4, "big") + bytes(8 << 20)
    with unharmed_leader(target, growth_mb=100) as leader, ExitStack() as stack:
        for _ in range(CONNECTIONS):
            client = stack.enter_context(target.connect(leader))
            client.socket.settimeout(0.05)
            with suppress(OSError):
                client.socket.sendall(start)


def test_authenticated_flood(target: Target) -> None:
    with unharmed_leader(target, growth_mb=150) as leader, ExitStack() as stack:
        clients = [stack.enter_context(target.log_in(leader)) for _ in range(CONNECTIONS)]
        unsent = [b""] * CONNECTIONS
        for client in clients:
            client.socket.settimeout(0.005)

        def attack() -> None:
            for number, client in enumerate(clients):
                data = unsent[number] or (EMPTY_MESSAGES, MANY_FRAMES)[number % 2]
                sent = 0
                with suppress(TimeoutError):
                    sent = client.socket.send(data)
                unsent[number] = data[sent:]

        repeat(attack, threads=1)


def array(length: int, item: bytes) -> bytes:
    return b"\xdd" + length.to_bytes(4) + item * length


def test_body_with_millions_of_values(target: Target) -> None:
    """The request is a single statement, which the node decodes even if the user can't write."""
    body = b"\x92\xa1x\x91" + array(8_000_000, b"\x90")
    with unharmed_leader(target, growth_mb=150) as leader, target.log_in(leader) as client:
        client.send(frames.Run(1, Work.EXECUTE, body))
        assert client.response(1).error_code == ErrorCode.BAD_REQUEST


@pytest.mark.parametrize("shape", ["padded frame", "several frames"])
def test_large_message_must_be_one_exact_frame(target: Target, shape: str) -> None:
    if shape == "padded frame":
        payload = b"\x91\xdf" + (8_000_000).to_bytes(4) + b"\xa2id\x07" * 8_000_000
    else:
        payload = frames.encode([frames.Run(n, 1, bytes(4 << 20)) for n in (1, 2)])
    with unharmed_leader(target, growth_mb=150) as leader, target.log_in(leader) as client:
        client.socket.sendall(message(payload))
        assert client.fatal().reason == frames.CloseReason.PROTOCOL


@pytest.mark.parametrize("prefix", ["", "a"])
def test_long_non_ascii_error_logs_no_traceback(target: Target, prefix: str) -> None:
    """A long error message with non-ASCII text doesn't make the node log a traceback.

    SQLite truncates the message for its error log, and may cut a multibyte character in half.
    """
    body = frames.encode(Statement(f"SELECT {prefix}{'é' * 20_000}"))
    with unharmed_leader(target, growth_mb=150) as leader, target.log_in(leader) as client:
        client.send(frames.Run(1, Work.EXECUTE, body))
        failed = decode_result(client.response(1).payload)
        assert (failed.error_code, failed.code) == (ErrorCode.SQL, apsw.SQLITE_ERROR)
