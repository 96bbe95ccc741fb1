"""`raftsql recover` on a copy of a node's disk, which can reach the cluster that it came from."""

from __future__ import annotations

import shutil
from typing import Any

import pytest

from tests.databases.hosts import healthy, kill, query, start_with_orders
from tests.support.nodes import Cluster, raftsql, status_of

pytestmark = pytest.mark.e2e


def members(url: str) -> list[tuple[int, str]]:
    return [(member["node_id"], member["address"]) for member in status_of(url)["members"]]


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
