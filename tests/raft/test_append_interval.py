"""The leader sends entries immediately to a quorum, and in periodic batches to its other peers."""

from __future__ import annotations

import pytest

from raftsql.raft.messages import Append
from tests.raft.harness import Cluster
from tests.raft.network import Pattern

INTERVAL_MS = 20


def busy_cluster(*nodes: int) -> Cluster:
    """Return a cluster whose leader, node 1, has just sent an entry to every peer.

    The peers have acknowledged the entry in the order of their IDs.
    """
    cluster = Cluster(*nodes, append_interval_ms=INTERVAL_MS)
    cluster.elect(1)
    wait_one_interval(cluster)
    cluster.propose(1, "first")
    assert appends(cluster) == dict.fromkeys(nodes[1:], 1)
    cluster.stabilize()
    return cluster


def wait_one_interval(cluster: Cluster) -> None:
    cluster.advance(INTERVAL_MS, stabilize=True)
    cluster.tick(1, 0)  # The leader learns the time only from its inputs.


def appends(cluster: Cluster) -> dict[int, int]:
    """Return the number of entries in the append that is in flight to each peer."""
    return {
        envelope.target: len(envelope.message.entries)
        for envelope in cluster.network.in_flight
        if isinstance(envelope.message, Append)
    }


def is_committed(cluster: Cluster) -> bool:
    return cluster[1].log.committed == cluster[1].log.last.index


@pytest.mark.parametrize(
    ("nodes", "quorum", "others"), [((1, 2, 3), [2], [3]), ((1, 2, 3, 4, 5), [2, 3], [4, 5])]
)
def test_peers_outside_quorum_receive_one_batch_per_interval(
    nodes: tuple[int, ...], quorum: list[int], others: list[int]
) -> None:
    cluster = busy_cluster(*nodes)
    for text in "abc":
        cluster.propose(1, text)
        assert appends(cluster) == dict.fromkeys(quorum, 1)
        cluster.stabilize()
        assert is_committed(cluster)
    cluster.advance(INTERVAL_MS - 1)
    assert appends(cluster) == {}
    cluster.advance(1)
    assert appends(cluster) == dict.fromkeys(others, 3)


def test_infrequent_writes_reach_every_peer_immediately() -> None:
    cluster = busy_cluster(1, 2, 3)
    wait_one_interval(cluster)
    cluster.propose(1, "a")
    assert appends(cluster) == {2: 1, 3: 1}


def test_stalled_voter_delays_only_one_write_by_one_interval() -> None:
    cluster = busy_cluster(1, 2, 3)
    cluster.pause_disk(2)
    cluster.propose(1, "a")
    cluster.stabilize()
    assert not is_committed(cluster)
    wait_one_interval(cluster)
    assert is_committed(cluster)
    cluster.propose(1, "b")
    cluster.stabilize()
    assert is_committed(cluster)


def test_faster_voter_replaces_slower_voter_in_quorum() -> None:
    cluster = busy_cluster(1, 2, 3)
    wait_one_interval(cluster)
    cluster.propose(1, "a")
    cluster.deliver(Pattern(targets=frozenset({3})))
    cluster.deliver(Pattern(sources=frozenset({3})))
    cluster.stabilize()
    cluster.propose(1, "b")
    assert appends(cluster) == {3: 1}


@pytest.mark.parametrize("lease", [True, False])
def test_follower_read_does_not_wait_for_interval(lease: bool) -> None:
    cluster = busy_cluster(1, 2, 3)
    cluster.propose(1, "a")
    cluster.stabilize()
    assert cluster[3].log.last.index < cluster[1].log.committed
    cluster.read(3, 1, lease=lease)
    cluster.stabilize()
    assert cluster[3].log.applied == cluster[1].log.committed


def test_leadership_transfer_does_not_wait_for_interval() -> None:
    cluster = busy_cluster(1, 2, 3)
    cluster.propose(1, "a")
    cluster.stabilize()
    cluster.do(1, lambda node: node.transfer_leadership(3))
    cluster.stabilize()
    assert cluster.leader == 3
