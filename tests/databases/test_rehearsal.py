"""`raftsql recover` on a copy of a node's disk, which can reach the cluster that it came from."""

import shutil
from contextlib import closing
from typing import Any

import pytest

from raftsql import connect
from raftsql.server.logs import NEEDS_REPLACEMENT
from tests.databases.hosts import healthy, kill, query, start_with_orders
from tests.support.nodes import Cluster, Node, raftsql, status_of

pytestmark = pytest.mark.e2e


def members(url: str) -> list[tuple[int, str]]:
    return [(member["node_id"], member["address"]) for member in status_of(url)["members"]]


def recovery_in_welcome(node: Node) -> int:
    with closing(connect(node.url)) as connection:
        return int(connection._cluster.welcome.recovery)


@pytest.mark.slow
@pytest.mark.parametrize("is_original_running", [False, True])
def test_recovered_copy_leaves_cluster_alone(cluster: Cluster, is_original_running: bool) -> None:
    one, two, original = start_with_orders(cluster)
    healthy(original, "orders", voters=[1, 2, 3])
    urls = [node.url + name for node in (one, two) for name in ("main", "orders")]
    before = members(one.url)
    kill(original)
    copy = cluster.node(*original.flags, name="copy")
    shutil.copytree(original.directory, copy.directory)
    if is_original_running:
        original.start().wait_until_ready()

    # The command and `--join` are those of the original, as in the runbook.
    arguments = "--data-dir", str(copy.directory), "--members", f"3={original.address}", "--yes"
    raftsql("recover", *arguments).check_returncode()

    def has_moved(status: dict[str, Any]) -> bool:
        return [member["address"] for member in status["members"]] == [copy.address]

    copy.start().wait_for(has_moved, "the copy to record its address")
    healthy(cluster.node("--join", copy.address).start(), "orders", voters=[3, 4])
    query(copy.url + "orders", "INSERT INTO t VALUES ('rehearsal')")

    for url in urls:
        assert status_of(url)["role"] != "removed"
        assert members(url) == before
    query(one.url + "orders", "INSERT INTO t VALUES ('production')")
    assert query(one.url + "orders", "SELECT x FROM t") == [("orders",), ("production",)]

    for name in ("main", "orders"):
        both = f"raftsql://{copy.address},{one.address}/{name}"
        assert raftsql("status", "--url", both).stdout.startswith("split")
    assert not raftsql("status", "--url", one.url).stdout.startswith("split")
    assert (recovery_in_welcome(one), bool(recovery_in_welcome(copy))) == (0, True)


def recover(node: Node, node_id: int) -> None:
    arguments = "--data-dir", str(node.directory), "--members", f"{node_id}={node.address}"
    result = raftsql("recover", *arguments, "--yes")
    assert result.returncode == 0, result.stderr


def start_voter(node: Node) -> Node:
    node.start().wait_for(lambda status: status["ready"], "the node to vote")
    return node


def test_recovered_copy_of_removed_node_stays_out_of_cluster(cluster: Cluster) -> None:
    one = cluster.bootstrap()
    original = start_voter(cluster.node("--join", one.address, "--auto-replace"))
    copy = cluster.node(*original.flags, name="copy")
    original.kill()
    shutil.copytree(original.directory, copy.directory)
    start_voter(original)
    raftsql("remove", "2", "--yes", "--url", one.url).check_returncode()
    recover(copy, 2)
    assert start_voter(copy).status()["node_id"] == 2
    assert members(one.url) == [(1, one.address)]


def test_rejects_recovered_copy_that_advertises_running_original(cluster: Cluster) -> None:
    """The copy would send the rehearsal's clients and commands to the original."""
    one = cluster.bootstrap()
    original = start_voter(cluster.node("--join", one.address))
    copy = cluster.node("--advertise", original.address, name="copy")
    original.kill()
    shutil.copytree(original.directory, copy.directory)
    start_voter(original)
    recover(copy, 2)
    assert copy.start().wait_for_exit() == NEEDS_REPLACEMENT


def test_old_member_replaces_itself_after_each_recovery(cluster: Cluster) -> None:
    one = cluster.bootstrap()
    two = start_voter(cluster.node("--join", one.address, "--auto-replace"))
    for new_id in (3, 4):
        two.kill()
        one.kill()
        recover(one, 1)
        one.start().wait_until_ready()
        assert start_voter(two).status()["node_id"] == new_id
