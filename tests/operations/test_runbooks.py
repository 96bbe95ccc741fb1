"""Follows the runbooks for a lost node and a lost quorum on real nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

import raftsql
from tests.operations.documented import documented, voters
from tests.operations.page import Operator, block
from tests.support.nodes import Cluster, Node
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(180)]

ROWS = 300
LOST_QUORUM = "runbooks/lost-quorum.md"
REPLACE_NODE = "runbooks/replace-node.md"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with documented(tmp_path) as cluster:
        with raftsql.connect(cluster.url, autocommit=True) as connection:
            connection.execute("CREATE TABLE item(id INTEGER PRIMARY KEY)")
            connection.executemany("INSERT INTO item VALUES (?)", [(n,) for n in range(ROWS)])
        yield cluster


def operator_on(cluster: Cluster, node: Node, substitutions: dict[str, str]) -> Operator:
    """Return a shell on the node's simulated machine."""

    def systemctl(verb: str) -> None:
        if verb == "start":
            node.start()
        elif node.process is not None:
            assert node.stop() == 0

    directory = cluster.directory / f"operator{len(list(cluster.directory.glob('operator*')))}"
    data_dir = {"/var/lib/raftsql/data": str(node.directory)}
    return Operator(directory, substitutions | data_dir, systemctl)


def assert_complete_and_writable(cluster: Cluster) -> None:
    with raftsql.connect(cluster.url, autocommit=True, timeout=20) as connection:
        row = connection.execute("SELECT count(*) FROM item WHERE id < ?", (ROWS,)).fetchone()
        assert row == (ROWS,)
        connection.execute("CREATE TABLE written(a)")


def test_recovers_from_lost_quorum_with_one_survivor(cluster: Cluster) -> None:
    survivor, *lost = cluster.nodes
    index = cluster.leader().status()["commit_index"]
    wait_until(lambda: survivor.status()["applied_index"] >= index, "the survivor to catch up")
    node_id = survivor.status()["node_id"]
    for node in lost:
        node.kill()
    substitutions = {
        "--node 2": f"--node {node_id}",
        "2=10.0.0.2:4001": f"{node_id}={survivor.address}",
        "10.0.0.2:4001": survivor.address,
    }
    operator = operator_on(cluster, survivor, substitutions)

    (status,) = operator.run_all(block(LOST_QUORUM, "raftsql status --json"))
    assert '"last_index"' in status.stdout
    operator.run_all(block(LOST_QUORUM, "raftsql backup"))
    operator.run_all(block(LOST_QUORUM, "systemctl stop"))
    (preview,) = block(LOST_QUORUM, "raftsql recover")
    assert "--yes" in operator.run_all([preview])[0].stdout
    operator.run_all(block(LOST_QUORUM, f"{preview} --yes"))
    wait_until(survivor.is_leader, "the survivor to become the leader")
    (verify,) = block(LOST_QUORUM, "raftsql verify")
    operator.run_all([f"{verify} --file rescued.db"])

    for node in lost:
        operator_on(cluster, node, {}).run_all(block(LOST_QUORUM, "mv /var/lib/raftsql/data"))
        node.wait_until_ready()
    wait_until(lambda: len(voters(survivor)) == 3, "three voters")
    assert set(voters(survivor)).isdisjoint({1, 2, 3} - {node_id})
    assert_complete_and_writable(cluster)
    operator.run_all([verify])


def test_replaces_node_after_machine_is_lost(cluster: Cluster) -> None:
    first, _, lost = cluster.nodes
    node_id = lost.status()["node_id"]
    lost.kill()
    substitutions = {
        "remove 3": f"remove {node_id} --url {first.address}",
        "members": f"members --url {first.address}",
    }
    operator = operator_on(cluster, lost, substitutions)
    for prefix in ("raftsql members", "raftsql remove", "systemctl stop"):
        operator.run_all(block(REPLACE_NODE, prefix))
    wait_until(lambda: len(set(voters(first)) - {node_id}) == 3, "the new node to become a voter")
    assert node_id not in voters(first)
    assert_complete_and_writable(cluster)


def test_removed_node_reports_removal_and_is_not_ready(cluster: Cluster) -> None:
    first, _, removed = cluster.nodes
    node_id = removed.status()["node_id"]
    substitutions = {"remove 3": f"remove {node_id} --url {first.address}"}
    operator_on(cluster, first, substitutions).run_all(block(REPLACE_NODE, "raftsql remove"))
    wait_until(
        lambda: "removed from the cluster" in removed.output(), "the node to log its removal"
    )
    status = removed.status()
    assert status["role"] == "removed"
    assert not status["ready"]
