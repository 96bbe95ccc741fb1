"""Nodes whose state machine can't apply entries still vote and store entries, but don't lead."""

import pytest

from raftsql.raft.messages import Impairment
from raftsql.raft.ready import DropReason, ProposalDropped, RoleName
from tests.raft.harness import Cluster
from tests.raft.helpers import leading

LONG_MS = 8_000


def with_stuck_followers() -> Cluster:
    cluster = leading(1, 2, 3)
    cluster[2].report_impairment(Impairment.STUCK)
    cluster[3].report_impairment(Impairment.STUCK)
    cluster.advance(200, stabilize=True)
    return cluster


def test_leader_commits_but_keeps_its_log_and_its_leadership() -> None:
    cluster = with_stuck_followers()
    cluster.propose(1, "a")
    cluster.stabilize()
    assert cluster[1].log.committed == cluster[1].log.last.index
    assert cluster[1].has_stuck_peer
    with pytest.raises(ProposalDropped) as dropped:
        cluster[1].transfer_leadership(2)
    assert dropped.value.reason is DropReason.STUCK


def test_stuck_nodes_campaign_only_if_they_are_needed() -> None:
    cluster = with_stuck_followers()
    term = cluster[1].term
    cluster.crash(1)
    cluster.advance(LONG_MS, stabilize=True)
    assert cluster[2].term == cluster[3].term == term
    cluster[2].allow_campaign()
    cluster.advance(LONG_MS, stabilize=True)
    assert cluster[2].status().role is RoleName.LEADER


def test_healthy_node_with_a_shorter_log_becomes_the_leader() -> None:
    cluster = with_stuck_followers()
    cluster.pause_disk(1)
    cluster.propose(1, "stored only by the followers")
    cluster.stabilize()
    cluster.crash(1)
    cluster.restart(1)
    assert cluster[1].log.last.index < cluster[2].log.last.index
    cluster.advance(LONG_MS, stabilize=True)
    assert cluster.leader == 1


def test_stuck_leader_transfers_leadership_to_a_healthy_voter() -> None:
    cluster = leading(1, 2, 3)
    cluster[1].report_impairment(Impairment.STUCK)
    cluster[2].report_impairment(Impairment.STUCK)
    cluster.advance(LONG_MS, stabilize=True)
    assert cluster.leader == 3


def test_transfer_ends_when_its_target_gets_stuck() -> None:
    cluster = leading(1, 2, 3)
    cluster[2].report_impairment(Impairment.STUCK)
    cluster.do(1, lambda raft: raft.transfer_leadership(2))
    cluster.advance(200, stabilize=True)
    assert (cluster.leader, cluster[1].status().transferring_to) == (1, 0)


def with_slow_leader(*slow: int) -> Cluster:
    """Elect node 2 while it and the nodes in `slow` are still applying an entry."""
    cluster = leading(1, 2, 3)
    for node in 2, *slow:
        cluster.replicas[node].apply_paused = True
    cluster.propose(1, "slow")
    cluster.do(1, lambda raft: raft.transfer_leadership(2))
    cluster.advance(200, stabilize=True)
    assert cluster.leader == 2
    return cluster


def test_leader_in_a_long_replay_transfers_to_the_voter_that_has_finished() -> None:
    cluster = with_slow_leader(3)
    term = cluster[2].term
    cluster.advance(LONG_MS, stabilize=True)
    assert (cluster.leader, cluster[1].term) == (1, term + 1)


def test_leader_in_a_long_replay_stays_if_no_voter_has_finished() -> None:
    cluster = with_slow_leader(1, 3)
    term = cluster[2].term
    cluster.advance(LONG_MS, stabilize=True)
    assert (cluster.leader, cluster[2].term) == (2, term)
