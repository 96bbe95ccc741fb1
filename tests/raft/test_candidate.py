"""Tests of the candidate role that complement the scripts."""

import pytest

from raftsql.raft.follower import Candidate
from raftsql.raft.messages import (
    ORIGIN,
    AppendAccepted,
    AppendRejected,
    HeartbeatResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    TimeoutNow,
    VoteResponse,
)
from raftsql.raft.ready import RoleName
from tests.raft.harness import Cluster, voters
from tests.raft.helpers import responses
from tests.raft.network import Pattern


def candidate(*nodes: int) -> Cluster:
    """Return a cluster whose first node has sent pre-vote requests that are still in flight."""
    cluster = Cluster(*nodes)
    cluster.campaign(nodes[0])
    return cluster


def test_requests_votes_from_voters_only() -> None:
    cluster = Cluster()
    cluster.initial_membership = voters(1, 2, learners=[3])
    for node in (1, 2, 3):
        cluster.start(node)
    cluster.campaign(1)
    assert [envelope.target for envelope in cluster.network.in_flight] == [2]


@pytest.mark.parametrize(
    ("others", "role"),
    [
        ((True, True, None, None), RoleName.CANDIDATE),
        ((True, None, None, None), RoleName.CANDIDATE),
        ((False, False, None, None), RoleName.CANDIDATE),
        ((False, False, False, None), RoleName.FOLLOWER),
        ((True, False, False, None), RoleName.CANDIDATE),
        ((True, False, False, False), RoleName.FOLLOWER),
    ],
)
def test_election_ends_once_decided(others: tuple[bool | None, ...], role: RoleName) -> None:
    cluster = candidate(1, 2, 3, 4, 5)
    for voter in (2, 3):
        responses(cluster, voter, 1, VoteResponse(2, True, pre=True))
    assert cluster[1].term == 2
    for voter, vote in enumerate(others, 2):
        if vote is not None:
            responses(cluster, voter, 1, VoteResponse(2, vote, pre=False))
    won = sum(vote is True for vote in others) >= 2
    assert cluster[1].status().role is (RoleName.LEADER if won else role)


def test_duplicate_vote_counts_once() -> None:
    cluster = candidate(1, 2, 3, 4, 5)
    for _ in range(3):
        responses(cluster, 2, 1, VoteResponse(2, True, pre=True))
    assert cluster[1].term == 1


def test_ignores_responses_meant_for_earlier_role() -> None:
    cluster = candidate(1, 2, 3)
    for message in (
        AppendAccepted(1, match=1, read_sequence=1),
        AppendRejected(1, 1, ORIGIN, read_sequence=1),
        HeartbeatResponse(1, read_sequence=1),
        ReadIndexResponse(1, 3, index=9),
        TimeoutNow(1),
    ):
        assert responses(cluster, 2, 1, message) == []
    assert isinstance(cluster[1].role, Candidate)


def test_rejects_reads() -> None:
    cluster = candidate(1, 2, 3)
    assert responses(cluster, 2, 1, ReadIndexRequest(1, 5, lease=False)) == [
        ReadIndexResponse(1, 5, index=0)
    ]
    cluster.read(1, 9)
    assert cluster.replicas[1].rejected == [9]


def test_waits_for_messages_after_process_pause() -> None:
    cluster = candidate(1, 2, 3)
    cluster.network.take(Pattern())
    cluster.tick(1, 5000)
    assert cluster.network.in_flight == []
    cluster.advance(150)
    assert [envelope.target for envelope in cluster.network.in_flight if envelope.source == 1] == [
        2,
        3,
    ]


def test_pre_candidate_can_vote_for_another_node() -> None:
    cluster = candidate(1, 2, 3)
    cluster.campaign(2)
    cluster.network.take(Pattern(sources=frozenset({1})))
    cluster.stabilize()
    assert cluster.leader == 2
    assert cluster[1].vote == 2


@pytest.mark.parametrize("nodes", [3, 5])
def test_retries_quickly_after_split_vote_if_leader_exited(nodes: int) -> None:
    """The vote is split because the messages are delayed until every survivor has campaigned."""
    cluster = Cluster(*range(1, nodes + 1), election_timeout_ms=60_000)
    cluster.advance(60_100, stabilize=True)
    assert cluster.leader == 1
    survivors = range(2, nodes + 1)
    cluster.crash(1)
    for node in survivors:
        cluster.do(node, lambda raft: raft.report_process_exit(1, cluster.now))
    cluster.advance(500)
    cluster.stabilize()
    assert [cluster[node].vote for node in survivors] == list(survivors)
    cluster.advance(40, stabilize=True)
    assert cluster.leader == 2
