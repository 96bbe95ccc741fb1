"""Admin commands through one forwarded port that leads to a follower.

The client can't use the addresses that the nodes advertise, as with Docker or an SSH tunnel.
"""

import json
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import raftsql
from raftsql.backup.restore import MAX_PART_BYTES
from raftsql.cli.main import main
from raftsql_driver.conninfo import ConnInfo, parse
from raftsql_shell import admin
from raftsql_shell.admin import AdminClient, ClusterUnreachable
from raftsql_shell.channels import connect
from raftsql_shell.output import CommandError
from tests.support.nodes import NO_ELECTIONS, STABLE_LEADER, Cluster, Nodes
from tests.support.secure_cluster import Secured
from tests.support.waiting import WAIT_TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.e2e

FORWARDED = "localhost:1"
UNRESOLVABLE = "node.invalid:4001"

Run = Callable[..., Any]


def forward_port(monkeypatch: pytest.MonkeyPatch, node: str, others: str = UNRESOLVABLE) -> None:
    """Redirect the admin client's connections.

    The address FORWARDED connects to `node`, and every other address connects to `others`.
    """

    def connect_routed(address: ConnInfo, nodes: list[str], *options: Any) -> Any:
        names = {node if name == FORWARDED else others: name for name in nodes}
        reached, channel = connect(address, list(names), *options)
        return names[reached], channel

    monkeypatch.setattr(admin, "connect", connect_routed)


def query(url: str, sql: str) -> list[Any]:
    with raftsql.connect(url, autocommit=True) as connection:
        return connection.execute(sql).fetchall()


def make_database(path: Path) -> str:
    """Create a database that is larger than a flow-control window."""
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE restored AS SELECT randomblob(8000000) AS data")
    return str(path)


def follower_of(nodes: Nodes) -> int:
    number = nodes.wait_for_leader() % 3 + 1
    nodes.wait_until(lambda: nodes.status(number).get("leader"), "a follower with a leader")
    return number


@pytest.fixture(scope="module")
def nodes() -> Iterator[Nodes]:
    with Nodes(3, *NO_ELECTIONS) as nodes:
        yield nodes


@pytest.fixture
def follower(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> int:
    """The ID of the node that the forwarded port leads to."""
    number = follower_of(nodes)
    node_id = nodes.status(number)["node_id"]
    forward_port(monkeypatch, nodes.addresses[number - 1])
    return int(node_id)


@pytest.fixture
def run(capsys: pytest.CaptureFixture[str]) -> Run:
    def run(*command: str, url: str = FORWARDED) -> Any:
        code = main([*command, "--json", "--url", url])
        printed = capsys.readouterr()
        assert code == 0, printed.err
        return json.loads(printed.out)

    return run


def test_backup_contains_acknowledged_writes(
    nodes: Nodes, follower: int, run: Run, tmp_path: Path
) -> None:
    query(nodes.url, "CREATE TABLE acknowledged AS SELECT 42")
    run("backup", str(tmp_path / "copy.db"))
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert copy.execute("SELECT * FROM acknowledged").fetchall() == [(42,)]


def test_restore_is_relayed_to_leader(
    nodes: Nodes, follower: int, run: Run, tmp_path: Path
) -> None:
    run("restore", make_database(tmp_path / "new.db"), "--yes", "--foreign")
    assert query(nodes.url, "SELECT length(data) FROM restored") == [(8_000_000,)]


def test_relayed_restore_reports_rejection_and_can_be_cancelled(follower: int) -> None:
    client, chunk = AdminClient(parse(FORWARDED)), bytes(1 << 19)

    def problems() -> Any:
        return list(client.restore(iter([chunk] * 8)))[-1].problems

    def problems_unless_busy() -> Any:
        try:
            return problems()
        except CommandError:
            return None

    def stalled_chunks() -> Iterator[bytes]:
        yield chunk
        cancelled.wait(WAIT_TIMEOUT_SECONDS)

    cancelled = Event()
    with closing(client.restore(stalled_chunks())) as stalled:
        next(stalled)
        with pytest.raises(CommandError, match="another restore"):
            problems()
    cancelled.set()
    assert wait_until(problems_unless_busy, "the leader to accept another restore")


@pytest.mark.slow
def test_relayed_restore_reports_rejection_during_upload(follower: int) -> None:
    """The leader's rejection races with the follower's next write to the stream, so the test
    repeats the upload.
    """
    chunks = [bytes(MAX_PART_BYTES)] * 20
    chunks[2] += b"too large"
    for _ in range(20):
        with pytest.raises(CommandError, match=str(MAX_PART_BYTES)):
            list(AdminClient(parse(FORWARDED)).restore(iter(chunks)))


def test_other_commands(follower: int, run: Run, tmp_path: Path) -> None:
    assert run("status")["node_id"] == follower
    assert len(run("members")) == 3
    assert run("verify")["equal"]
    assert run("unlock") == {"rolled_back": None, "canceled": None}
    assert run("clock")["now_ms"]
    assert "compacted_index" in run("compact")
    assert len(run("promote", str(follower))) == 3
    assert run("backup", str(tmp_path / "copy.db"), "--node", str(follower))["index"]
    assert run("transfer", str(follower)) == {"leader": follower}


def test_statuses_list_each_member_once(follower: int) -> None:
    statuses = AdminClient(parse(FORWARDED)).statuses()
    assert sorted(each.state["node_id"] for each in statuses) == [1, 2, 3]


def test_ignores_other_cluster_at_advertised_addresses(
    nodes: Nodes, cluster: Cluster, run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """When the client connects through a tunnel, a node's advertised loopback address may belong to
    a different cluster on the client's machine.
    """
    local, number = cluster.bootstrap(), follower_of(nodes)
    leader = nodes.status(number)["leader"]
    forward_port(monkeypatch, nodes.addresses[number - 1], others=local.address)
    run("restore", make_database(tmp_path / "new.db"), "--yes", "--foreign")
    assert query(local.url, "SELECT name FROM sqlite_schema WHERE name = 'restored'") == []
    assert len(run("members")) == 3
    client = AdminClient(parse(FORWARDED))
    assert client.call("Status", member=client.address_of(leader))["node_id"] == leader


def test_leader_failure_during_relayed_upload_restores_nothing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def endless_chunks() -> Iterator[bytes]:
        while not finished.wait(0.01):
            yield bytes(1024)

    finished = Event()
    with Nodes(3, *STABLE_LEADER) as nodes:
        leader = nodes.wait_for_leader()
        forward_port(monkeypatch, nodes.addresses[follower_of(nodes) - 1])
        stages = AdminClient(parse(FORWARDED)).restore(endless_chunks())
        try:
            next(stages)
            nodes.kill(leader)
            with pytest.raises(ClusterUnreachable, match="nothing was restored"):
                list(stages)
        finally:
            finished.set()


@pytest.mark.slow
def test_backup_and_restore_with_tls_and_users(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    secured = Secured(tmp_path, 2, *NO_ELECTIONS)
    try:
        secured.start().with_users()
        (follower,) = (node for node in secured.nodes if not node.is_leader())
        forward_port(monkeypatch, follower.address)
        url = follower.url.replace(follower.address, FORWARDED)
        run("restore", make_database(tmp_path / "new.db"), "--yes", "--foreign", url=url)
        assert run("backup", str(tmp_path / "copy.db"), url=url)["size_bytes"] > 8_000_000
    finally:
        secured.stop()
