"""Bootstrap: once all expected nodes are present, exactly one node creates the cluster."""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftsql.cluster import bootstrap
from raftsql.cluster.bootstrap import Bootstrap, JoinError
from raftsql.cluster.handshake import HandshakeRejected
from raftsql.cluster.peer_service import PeerService
from raftsql.raft.membership import Member, Membership
from raftsql.server.node import NodeServer, Tls
from raftsql.server.settings import ServeSettings
from raftsql.storage.datadir import DataDir, Identity, check_free
from raftsql.storage.errors import DataDirError
from raftsql.storage.files import Files
from raftsql_proto.peers_pb2 import Introduction
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss
from tests.support.fake_nodes import DIALER, Node, me
from tests.support.server import parse_settings, running, wait_until_leader
from tests.support.waiting import WAIT_TIMEOUT_SECONDS


def waiting_node(directory: Path, number: int, *flags: str) -> Bootstrap:
    address = f"h{number}:1"
    others = ",".join(f"h{n}:1" for n in (1, 2, 3))
    settings: ServeSettings = parse_settings(
        "--data-dir", str(directory / str(number)), "--listen", f"127.0.0.1:{number}",
        "--advertise", address, "--bootstrap-expect", "3", "--join", others, *flags,
    )  # fmt: skip
    return Bootstrap(settings, Files(), "same", DIALER)


def introduction(node: Bootstrap, **fields: Any) -> Introduction:
    defaults: dict[str, Any] = {
        "cluster": 0,
        "node": node.me.node,
        "identity": node.me.identity,
        "address": node.me.address,
        "fingerprint": node.me.fingerprint,
        "expects": node.expects,
    }
    return Introduction(**(defaults | fields))


@pytest.mark.parametrize("numbers", [(), (1,), (1, 2, 3), (3, 2)])
def test_exactly_one_waiting_node_bootstraps(tmp_path: Path, numbers: tuple[int, ...]) -> None:
    nodes = [
        waiting_node(tmp_path, position, *(["--node-id", str(number)] if number else []))
        for position, number in itertools.zip_longest((1, 2, 3), numbers)
    ]
    bootstrappers = [
        node
        for node in nodes
        if node._may_bootstrap([introduction(other) for other in nodes if other is not node])
    ]
    assert len(bootstrappers) == 1
    if numbers:
        assert bootstrappers[0].me.node == min(numbers)


def test_learner_leaves_bootstrapping_to_voter(tmp_path: Path) -> None:
    learner = waiting_node(tmp_path, 1, "--node-id", "1", "--learner")
    two, three = (waiting_node(tmp_path, n, "--node-id", str(n)) for n in (2, 3))
    assert not learner._may_bootstrap([introduction(two), introduction(three)])
    assert two._may_bootstrap([introduction(learner, learner=True), introduction(three)])


def test_does_not_bootstrap_before_all_nodes_respond(tmp_path: Path) -> None:
    nodes = [waiting_node(tmp_path, number) for number in (1, 2, 3)]
    for one, other in itertools.permutations(nodes, 2):
        assert not one._may_bootstrap([introduction(other)])
        assert not one._may_bootstrap([introduction(other), introduction(other)]), (
            "a node counts once"
        )


def test_ignores_nodes_that_expect_different_size(tmp_path: Path) -> None:
    nodes = [waiting_node(tmp_path, number) for number in (1, 2, 3)]
    for node in nodes:
        rest = [introduction(other, expects=5) for other in nodes if other is not node]
        assert not node._may_bootstrap(rest)


def test_does_not_bootstrap_if_cluster_exists(tmp_path: Path) -> None:
    nodes = [waiting_node(tmp_path, number) for number in (1, 2, 3, 4)]
    existing = introduction(nodes[0], cluster=7, expects=0)
    for node in nodes[1:]:
        rest = [introduction(other) for other in nodes[1:] if other is not node]
        assert not node._may_bootstrap([existing, *rest])


def test_waits_for_all_join_addresses_beyond_expected_count(tmp_path: Path) -> None:
    """If any three of five nodes were enough, two different groups could each bootstrap a
    cluster."""
    five = ("--join", ",".join(f"h{n}:1" for n in range(1, 6)))
    nodes = [
        waiting_node(tmp_path, number, "--node-id", str(number), *five) for number in range(1, 6)
    ]
    for some in itertools.combinations(nodes, 3):
        assert not some[0]._may_bootstrap([introduction(other) for other in some[1:]])
    assert nodes[0]._may_bootstrap([introduction(other) for other in nodes[1:]])


def test_bootstraps_if_join_uses_aliases_of_advertised_addresses(tmp_path: Path) -> None:
    """Exactly one node bootstraps if --join lists aliases of the advertised addresses.

    If --join lists different host names from those that the nodes advertise, each node also
    connects to itself.
    """
    named = ("--join", "db1:1,db2:1,db3:1")
    nodes = [waiting_node(tmp_path, number, *named) for number in (1, 2, 3)]
    for some in itertools.combinations(nodes, 2):
        assert not any(node._may_bootstrap([introduction(one) for one in some]) for node in some)
    introductions = [introduction(node) for node in nodes]
    assert [node._may_bootstrap(introductions) for node in nodes].count(True) == 1


def test_node_missing_from_join_list_does_not_bootstrap(tmp_path: Path) -> None:
    """A node that the other nodes' --join lists omit doesn't bootstrap, despite its lowest ID."""
    nodes = [waiting_node(tmp_path, n, "--node-id", str(5 - n)) for n in (1, 2, 3, 4)]
    assert not nodes[3]._may_bootstrap([introduction(other) for other in nodes[:3]])
    assert nodes[2]._may_bootstrap([introduction(other) for other in nodes[:2]])


async def test_does_not_bootstrap_again_while_existing_members_restart(tmp_path: Path) -> None:
    """A node that has lost its disk doesn't bootstrap while the other members are restarting."""
    for number in (2, 3):
        (tmp_path / str(number)).mkdir()
        waiting_node(tmp_path, number)._bootstrap().close()
    members = [
        NodeServer(node._settings, node, Tls(DIALER))
        for node in (waiting_node(tmp_path, n) for n in (2, 3))
    ]
    lost = waiting_node(tmp_path, 1, "--node-id", "1")
    assert not lost._may_bootstrap([server.peers.introduce() for server in members])
    for server in members:
        datadir = await server.bootstrap.data_dir()
        assert server.peers.introduce().cluster == datadir.identity.cluster
        datadir.close()
    assert not lost._may_bootstrap([server.peers.introduce() for server in members])


def test_rejects_duplicate_node_id(tmp_path: Path) -> None:
    one, two, three = (waiting_node(tmp_path, n, "--node-id", "4") for n in (1, 2, 3))
    with pytest.raises(JoinError, match="--node-id 4"):
        one._may_bootstrap([introduction(two), introduction(three)])


def test_keeps_identity_after_crash_while_joining(tmp_path: Path) -> None:
    first = waiting_node(tmp_path, 1)
    (tmp_path / "1").mkdir()
    first._write_marker(bootstraps=False)
    assert waiting_node(tmp_path, 1).me.identity == first.me.identity
    assert waiting_node(tmp_path, 2).me.identity != first.me.identity


async def test_reports_data_directory_that_cannot_be_created(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataDirError, match=r"cannot create .*file/1: .*--data-dir"):
        await waiting_node(tmp_path / "file", 1).data_dir()


DIRECTORY = Path("/d")


def start_on(files: MemoryFiles) -> Bootstrap:
    """Simulate a start of the node whose data directory is in `files`."""
    return Bootstrap(parse_settings("--data-dir", str(DIRECTORY)), files, "same", DIALER)


@pytest.fixture
def files() -> MemoryFiles:
    memory = MemoryFiles()
    memory.make_directory(DIRECTORY)
    return memory


async def test_finishes_bootstrap_after_crash_before_journal_exists(tmp_path: Path) -> None:
    settings = parse_settings("--data-dir", str(tmp_path / "node"))
    (await Bootstrap(settings, Files(), "same", DIALER).data_dir()).close()
    assert (tmp_path / "node" / "bootstrap").exists()
    for _ in range(2):
        async with running(tmp_path) as server:
            await wait_until_leader(server)
            assert server.peers.membership().voters == [1]
        assert not (tmp_path / "node" / "bootstrap").exists()


async def test_restart_does_not_wait_for_lookup_of_own_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bootstrap, "INTRODUCE_SECONDS", 0.01)
    monkeypatch.setattr(bootstrap, "introduce", lambda *_: asyncio.Event().wait())
    settings = parse_settings("--data-dir", str(tmp_path / "node"), "--advertise", "node:4001")
    for _ in range(2):
        async with asyncio.timeout(WAIT_TIMEOUT_SECONDS):
            (await Bootstrap(settings, Files(), "same", DIALER).data_dir()).close()


def test_marker_survives_power_loss(files: MemoryFiles) -> None:
    first = start_on(files)
    first._write_marker(bootstraps=True)
    files.crash(Random(1))
    assert start_on(files)._read_marker() == {"identity": first.me.identity, "bootstraps": True}


@pytest.mark.parametrize("call", range(1, 8))
@pytest.mark.parametrize("seed", range(5))
def test_marker_write_is_atomic(files: MemoryFiles, call: int, seed: int) -> None:
    first = start_on(files)
    files.fail_at(call, Fault.POWER)
    try:
        first._write_marker(bootstraps=True)
    except PowerLoss:
        files.crash(Random(seed))
    files.forget_faults()
    assert start_on(files)._read_marker() in (
        {},
        {"identity": first.me.identity, "bootstraps": True},
    )


def test_rejects_corrupted_marker(files: MemoryFiles) -> None:
    start_on(files)._write_marker(bootstraps=True)
    files.flip(DIRECTORY / "bootstrap", 5, 0)
    with pytest.raises(DataDirError, match="Empty"):
        start_on(files)


def test_directory_with_only_marker_counts_as_empty(files: MemoryFiles) -> None:
    start_on(files)._write_marker(bootstraps=True)
    check_free(DIRECTORY, files)
    DataDir.create(DIRECTORY, files, Identity(1, 1, "identity")).close()


def peer_service(members: int) -> PeerService:
    """Return the peer service of node 1 in a cluster with `members` nodes."""
    known = {n: Member(f"127.0.0.1:{n}", f"id{n}") for n in range(1, members + 1)}
    node = Node(me(1, 5001), Membership(known))
    return PeerService(node.me, node, Path("/data"))


def warning_after_handshake(service: PeerService, cluster: int) -> str:
    """Simulate a handshake from node 2 of `cluster`, and return node 1's resulting warning."""
    with suppress(HandshakeRejected):
        service.check(replace(me(2, 5002), cluster=cluster).hello(1))
    return service.foreign_cluster_warning


def test_single_node_warns_when_contacted_by_another_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    alone = peer_service(1)
    assert warning_after_handshake(alone, alone.me.cluster) == ""
    for _ in range(3):
        warning = warning_after_handshake(alone, 0xBAD)
        assert "raftsql remove 1 --url 127.0.0.1:5002" in warning
        assert warning.endswith("--join 127.0.0.1:5002")
    assert len(caplog.records) == 1, "the warning must be logged only once"


def test_multi_node_cluster_ignores_contact_from_another_cluster(
    caplog: pytest.LogCaptureFixture,
) -> None:
    assert warning_after_handshake(peer_service(3), 0xBAD) == ""
    assert not caplog.records
