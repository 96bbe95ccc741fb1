"""Leases remain safe while the nodes of a cluster have different values of `lease_ms`."""

from functools import partial

import pytest

from tests.support.nodes import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

ONE_HOUR_LEASE = ("--lease-ms", "3600000", "--election-timeout-ms", "3600000")


def test_leader_uses_the_shorter_lease_of_a_follower(cluster: Cluster) -> None:
    leader = cluster.bootstrap(*ONE_HOUR_LEASE)
    follower = cluster.node("--join", leader.address).start().wait_until_ready()
    leader.wait_for(lambda s: sum(m["voter"] for m in s["members"]) == 2, "two voters")
    leader.wait_for(lambda s: s["lease_valid"], "a lease")
    follower.pause()
    status = leader.wait_for(lambda s: not s["lease_valid"], "the end of the lease")
    follower.resume()
    assert status["role"] == "leader"


def test_node_honors_its_previous_lease_after_restarting_with_a_shorter_one(
    cluster: Cluster,
) -> None:
    node = cluster.bootstrap(*ONE_HOUR_LEASE)
    node.kill()
    node.flags = []

    def has_started(times: int) -> bool:
        return node.output().count("lease_ms") == times or node.is_leader()

    for starts in (1, 2):  # An interrupted wait doesn't count.
        node.start()
        wait_until(partial(has_started, starts), "the start")
        assert not node.is_leader()
        assert node.stop() == 0


def test_node_waits_only_once_after_its_lease_is_lowered(cluster: Cluster) -> None:
    node = cluster.bootstrap("--lease-ms", "400")
    node.flags = []
    for _ in range(2):
        node.kill()
        node.start().wait_until_ready()
    assert node.output().count("lease_ms") == 1
