"""Tests that nodes deny access while starting or joining, and recheck permissions during a call."""

import base64
import http.client
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc
import pytest

import raftsql as driver
from raftsql.api.console.app import CSRF_HEADER
from raftsql_proto import admin_pb2
from tests.support.nodes import Cluster, Node, raftsql
from tests.support.ports import free_port
from tests.support.secure_cluster import Secured
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

PASSWORD = "long-password"
BOSS = [("authorization", "Basic " + base64.b64encode(f"boss:{PASSWORD}".encode()).decode())]
BACKUP = "/raftsql.v1.Admin/Backup"
REJECTED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.UNAVAILABLE)


def as_root(node: Node) -> str:
    return f"raftsql://root:{PASSWORD}@{node.address}/"


def command(node: Node, *arguments: str) -> None:
    done = raftsql(*arguments, "--url", as_root(node), stdin=f"{PASSWORD}\n")
    assert done.returncode == 0, done.stderr


def node_with_data(cluster: Cluster, megabytes: int, *flags: str) -> Node:
    node = cluster.bootstrap(*flags)
    command(node, "user", "add", "root", "--role", "admin")
    with driver.connect(as_root(node), autocommit=True) as root:
        root.execute("CREATE TABLE private(data)")
        for _ in range(megabytes):
            root.execute("INSERT INTO private VALUES (zeroblob(1000000))")
    return node


def http_flags() -> tuple[str, list[str]]:
    address = f"127.0.0.1:{free_port()}"
    return address, ["--http", address, "--http-sql", "--console"]


def accepts_connections(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(address.rpartition(":")[2]))) == 0


def entry_points_open_to_anonymous(node: Node, http_address: str) -> list[str]:
    wait_until(lambda: accepts_connections(http_address), "the HTTP port")
    open_paths = []
    with grpc.insecure_channel(node.address) as channel:
        for method in (
            "Admin/Metrics", "Admin/Backup", "Admin/RemoveMember", "Users/List", "Users/Change",
            "Database/Execute",
        ):  # fmt: skip
            result: Any = channel.unary_stream(f"/raftsql.v1.{method}")(b"", timeout=20)
            if result.exception() is None or result.code() not in REJECTED:
                open_paths.append(method)
    try:
        with driver.connect(node.url, connect_timeout=1, timeout=1):
            open_paths.append("driver")
    except driver.Unavailable, driver.AuthenticationFailed:
        pass
    for verb, path, body in (
        ("POST", "/query", {"sql": "SELECT 1", "consistency": "stale"}),
        ("POST", "/v2/pipeline", {"requests": [{"type": "close"}]}),
        ("GET", "/console/api/me", None),
        ("POST", "/console/api/login", {"user": "", "password": ""}),
        ("GET", "/console/api/backup", None),
    ):
        headers = {"content-type": "application/json", CSRF_HEADER: "1"}
        with closing(http.client.HTTPConnection(http_address, timeout=20)) as client:
            client.request(verb, path, body and json.dumps(body), headers)
            if (status := client.getresponse().status) not in (401, 503):
                open_paths.append(f"{path}: {status}")
    return open_paths


def test_node_without_a_cluster_rejects_anonymous_clients(cluster: Cluster) -> None:
    http_address, flags = http_flags()
    node = cluster.node("--join", f"127.0.0.1:{free_port()}", *flags).start()
    assert entry_points_open_to_anonymous(node, http_address) == []


def test_node_waiting_for_its_snapshot_rejects_anonymous_clients(cluster: Cluster) -> None:
    slow = ("--transfer-bytes-per-second", "1000000", "--max-log-entries", "200")
    leader = node_with_data(cluster, 30, *slow, "--log-tail-entries", "10")
    with driver.connect(as_root(leader), autocommit=True) as root:
        for _ in range(50):
            root.execute("INSERT INTO private VALUES (1)")
    command(leader, "compact")
    http_address, flags = http_flags()
    joining = cluster.node("--join", leader.address, *flags).start()
    wait_until(lambda: "led by" in joining.output(), "contact with the leader")
    assert entry_points_open_to_anonymous(joining, http_address) == []
    assert "installed a snapshot" not in joining.output()


class OpenBackup:
    """A `Backup` call that has sent its headers but has not sent its request message yet."""

    def __init__(self, channel: grpc.Channel, metadata: Any) -> None:
        self._requests: SimpleQueue[bytes | None] = SimpleQueue()
        self.call: Any = channel.stream_stream(
            BACKUP, response_deserializer=admin_pb2.BackupPart.FromString
        )(iter(self._requests.get, None), metadata=metadata, timeout=60)

    def send_request(self) -> None:
        self._requests.put(b"")
        self._requests.put(None)


@pytest.fixture
def channel_to() -> Iterator[Any]:
    """Open a channel with a small flow-control window, which keeps the node from sending far ahead
    of the reader.
    """
    channels = []

    def connect(node: Node) -> grpc.Channel:
        channels.append(grpc.insecure_channel(node.address, [("grpc.http2.bdp_probe", 0)]))
        return channels[-1]

    yield connect
    for channel in channels:
        channel.close()


@pytest.mark.parametrize(
    ("change", "status"),
    [
        (("remove", "boss"), grpc.StatusCode.UNAUTHENTICATED),
        (("revoke", "boss"), grpc.StatusCode.PERMISSION_DENIED),
    ],
    ids=["removed", "demoted"],
)
def test_former_administrator_loses_open_calls(
    cluster: Cluster, channel_to: Any, change: tuple[str, ...], status: grpc.StatusCode
) -> None:
    node = node_with_data(cluster, 16)
    command(node, "user", "add", "boss", "--role", "admin")
    waiting = OpenBackup(channel_to(node), BOSS)
    wait_until(lambda: '"user": "boss"' in node.output(), "the login")
    streaming = OpenBackup(channel_to(node), BOSS)
    streaming.send_request()
    assert any(part.data for part in streaming.call)
    command(node, "user", *change)
    waiting.send_request()
    for backup, max_bytes in ((waiting, 0), (streaming, 8_000_000)):
        parts: list[Any] = []
        with pytest.raises(grpc.RpcError):
            parts.extend(backup.call)
        assert backup.call.code() is status
        assert sum(len(part.data) for part in parts) <= max_bytes


def test_leader_audits_a_forwarded_call_as_its_user(cluster: Cluster) -> None:
    leader = node_with_data(cluster, 0)
    follower = cluster.node("--join", leader.address).start()
    wait_until(lambda: "node 2 is now a voter" in follower.output(), "a second voter")
    command(follower, "verify")
    wait_until(lambda: '"event": "verify"' in leader.output(), "the audit record")
    (record,) = (line for line in leader.output().splitlines() if '"event": "verify"' in line)
    assert '"user": "root"' in record


REMOTE_CLIENT = """
import sys
from pathlib import Path
from subprocess import Popen, run, PIPE
from tests.support.nodes import Cluster, PROGRAM

def shell(text):
    run(text, shell=True, check=True)

def add_root(address, *prefix):
    words = [*prefix, *PROGRAM, "user", "add", "root", "--role", "admin", "--url", address]
    done = run(words, input="long-password\\n", text=True, capture_output=True)
    print(done.returncode, "remote address" in done.stderr)

remote = Popen(["unshare", "-n", "sh", "-c", "echo; cat"], stdin=PIPE, stdout=PIPE)
remote.stdout.readline()
enter = ["nsenter", "-n", "-t", str(remote.pid)]
shell(f"ip link add near type veth peer name far netns {remote.pid} && ip link set lo up")
shell("ip address add 192.0.2.1/24 dev near && ip link set near up")
shell(" ".join(enter) + " sh -c 'ip address add 192.0.2.2/24 dev far && ip link set far up'")
Path("/proc/sys/net/ipv4/ip_nonlocal_bind").write_text("1")
cluster = Cluster(Path(sys.argv[1]))
try:
    leader = cluster.node("--insecure", address="192.0.2.1:4001").start().wait_until_ready()
    follower = cluster.node("--insecure", "--join", leader.address, address="192.0.2.1:4002")
    follower.start().wait_for(lambda status: status["role"] == "follower", "a follower")
    add_root(leader.address, *enter)
    add_root(follower.address, *enter)
    add_root(follower.address)
finally:
    cluster.close()
    remote.communicate()
"""
"""A script that runs two nodes in one network namespace, and their client in a second namespace."""


def test_remote_client_cannot_create_the_first_user(tmp_path: Path) -> None:
    isolated = ["unshare", "--map-root-user", "--net"]
    probe = f"{' '.join(isolated)} sh -c 'ip link add type veth && nsenter --version'"
    if subprocess.run(probe, shell=True, capture_output=True, check=False).returncode:
        pytest.skip("needs network namespaces, veth and iproute2")
    done = subprocess.run(
        [*isolated, sys.executable, "-c", REMOTE_CLIENT, str(tmp_path)],
        cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout.splitlines() == ["1 True", "1 True", "0 False"], done.stderr


def test_query_with_python_function_needs_same_permissions(secured: Secured) -> None:
    with closing(secured.connect("ann")) as ann:
        ann.create_function("same", 1, lambda value: value)
        ann.create_function("lower", 1, str.lower)  # This makes the driver check the schema.
        assert ann.execute("SELECT same(price) AS secrets FROM prices").fetchall() == [(7,)]
        for sql in ("SELECT same(what) FROM secrets", "SELECT same(count(*)) FROM secrets"):
            with pytest.raises(driver.ProgrammingError, match="secrets"):
                ann.execute(sql)
