"""One test for each rule that raftsql takes from Ongaro's dissertation.

"Raft thesis" refers to Consensus: Bridging Theory and Practice (Stanford, 2014).
"""

import pytest

from raftsql.raft.membership import AddMember, RemoveMember
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    EntryKind,
    Position,
    VoteRequest,
    VoteResponse,
)
from raftsql.raft.ready import ProposalDropped, RoleName
from tests.raft.harness import Cluster
from tests.raft.helpers import follower, leading, responses, vote_request
from tests.raft.network import Pattern

# Membership changes (thesis chapter 4, paper section 6).


def test_membership_takes_effect_on_append() -> None:
    """Raft thesis, section 4.1: "a server always uses the latest configuration in its log"."""
    cluster = leading(1, 2, 3)
    cluster.do(1, lambda node: node.change(RemoveMember(3)))
    assert cluster[1].membership.voters == [1, 2]
    assert cluster[1].log.committed == 2
    append = next(sent.message for sent in cluster.network.in_flight if sent.target == 2)
    responses(cluster, 1, 2, append)
    assert cluster[2].membership.voters == [1, 2]


def test_rejects_overlapping_membership_changes() -> None:
    """Raft thesis, section 4.1: single-server changes may not overlap."""
    cluster = leading(1, 2, 3)
    cluster.do(1, lambda node: node.change(AddMember(4, "n4", "d4")))
    with pytest.raises(ProposalDropped, match="not committed yet"):
        cluster.do(1, lambda node: node.change(AddMember(5, "n5", "d5")))


def test_rejects_change_before_commit_in_current_term() -> None:
    """The rule comes from the correction to section 4.1 of the thesis (raft-dev mailing list, July
    2015).
    """
    cluster = Cluster(1, 2, 3)
    cluster.network.hold(Pattern(kinds=frozenset({"AppendAccepted"})))
    cluster.campaign(1)
    cluster.stabilize()
    with pytest.raises(ProposalDropped, match="own term"):
        cluster.do(1, lambda node: node.change(RemoveMember(3)))


def test_new_node_catches_up_before_voting() -> None:
    """Raft thesis, section 4.2.1; Raft paper, section 6."""
    cluster = leading(1, 2, 3)
    cluster.start(4, log=())
    cluster.do(1, lambda node: node.change(AddMember(4, "n4:1", "d4")))
    assert cluster[1].membership.voters == [1, 2, 3]
    cluster.advance(1000, stabilize=True)
    assert cluster[4].membership.voters == [1, 2, 3, 4]
    assert cluster[4].log.last == cluster[1].log.last


def test_removed_leader_leads_until_commit() -> None:
    """Raft thesis, section 4.2.2; Raft paper, section 6."""
    cluster = leading(1, 2, 3)
    cluster.do(1, lambda node: node.change(RemoveMember(1)))
    responses(cluster, 2, 1, AppendAccepted(2, match=3, read_sequence=0))
    assert cluster[1].status().role is RoleName.LEADER, "the leader must not count itself"
    responses(cluster, 3, 1, AppendAccepted(2, match=3, read_sequence=0))
    assert cluster[1].status().role is RoleName.REMOVED


def test_ignores_vote_requests_while_leader_is_alive() -> None:
    """Raft thesis, section 4.2.3; Raft paper, section 6: a server neither updates its term nor
    grants its vote.
    """
    cluster = leading(1, 2, 3)
    assert responses(cluster, 3, 2, vote_request(9, 9, 9)) == []
    assert cluster[2].term == 2


# Client interaction (thesis chapter 6, paper section 8).


def test_new_leader_commits_no_op_entry() -> None:
    """Raft paper, section 8."""
    cluster = leading(1, 2, 3)
    entry = cluster.replicas[1].machine.entries[-1]
    assert (entry.term, entry.index, entry.kind) == (2, 2, EntryKind.NOOP)


def test_read_waits_for_first_commit_of_term() -> None:
    """Raft thesis, section 6.4, step 1."""
    cluster = Cluster(1, 2, 3)
    cluster.network.hold(Pattern(kinds=frozenset({"AppendAccepted"})))
    cluster.campaign(1)
    cluster.stabilize()
    cluster.read(1, 7)
    cluster.stabilize()
    assert cluster.replicas[1].granted == {}
    cluster.network.release(reverse=False)
    cluster.stabilize()
    assert cluster.replicas[1].granted == {7: 2}


def test_read_index_is_commit_index_at_arrival() -> None:
    """Raft thesis, section 6.4, steps 2 to 4; Raft paper, section 8."""
    cluster = leading(1, 2, 3)
    cluster.read(1, 7)
    cluster.propose(1, "a")
    cluster.deliver(Pattern(kinds=frozenset({"Append", "AppendAccepted"})))
    assert cluster.replicas[1].granted == {}
    cluster.stabilize()
    assert cluster.replicas[1].granted == {7: 2}


def test_lease_read_sends_no_messages() -> None:
    """Raft thesis, section 6.4.1."""
    cluster = leading(1, 2, 3)
    cluster.read(1, 7, lease=True)
    assert cluster.replicas[1].granted == {7: 2}
    assert cluster.network.in_flight == []


# Thesis: extensions.


def test_transfer_waits_for_target_to_catch_up() -> None:
    """Raft thesis, section 3.10."""
    cluster = leading(1, 2, 3)
    cluster.propose(1, "a")
    held = cluster.network.take(Pattern())
    cluster.do(1, lambda node: node.transfer_leadership(2))
    assert cluster.network.in_flight == []
    cluster.network.in_flight = held
    cluster.stabilize()
    assert cluster.leader == 2
    assert cluster.now < 1000, "the transfer must not wait for an election timeout"


def test_rejects_proposals_during_transfer() -> None:
    """Raft thesis, section 3.10. The transfer is aborted after one election timeout."""
    cluster = leading(1, 2, 3)
    cluster.network.hold(Pattern(kinds=frozenset({"TimeoutNow"})))
    cluster.do(1, lambda node: node.transfer_leadership(2))
    with pytest.raises(ProposalDropped, match="transferred"):
        cluster.propose(1, "a")
    cluster.advance(900, stabilize=True)
    cluster.propose(1, "a")
    assert cluster[1].log.last == Position(3, 2)


def test_pre_vote_does_not_change_voter_state() -> None:
    """Raft thesis, section 9.6."""
    cluster = follower(1)
    request = VoteRequest(2, Position(1, 1), pre=True, forced=False)
    assert responses(cluster, 2, 1, request) == [VoteResponse(2, True, pre=True)]
    assert (cluster[1].term, cluster[1].vote) == (1, 0)
    assert responses(cluster, 3, 1, request) == [VoteResponse(2, True, pre=True)]


def test_failed_pre_vote_does_not_increase_term() -> None:
    """Raft thesis, section 9.6: a partitioned server does not increase its term."""
    cluster = leading(1, 2, 3)
    cluster.network.partition(3, 1)
    cluster.network.partition(3, 2)
    cluster.network.partition(1, 3)
    cluster.network.partition(2, 3)
    cluster.advance(20_000, stabilize=True)
    assert cluster[3].term == 2


def test_leader_writes_in_parallel_with_replication() -> None:
    """Raft thesis, section 10.2.1. The leader may even commit before its own write has finished."""
    cluster = leading(1, 2, 3)
    cluster.pause_disk(1)
    cluster.propose(1, "a")
    cluster.stabilize()
    assert cluster.replicas[1].disk.last == 2
    assert cluster[1].log.committed == 3


def test_appends_are_pipelined() -> None:
    """Raft thesis, section 10.2.2, pipelining."""
    cluster = leading(1, 2)
    cluster.propose(1, "a")
    cluster.propose(1, "b")
    prevs = [
        sent.message.prev.index
        for sent in cluster.network.in_flight
        if isinstance(sent.message, Append)
    ]
    assert prevs == [2, 3]
