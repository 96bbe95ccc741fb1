"""Tests of the follower role that complement the scripts: timeouts, hints and commits."""

import pytest

from raftsql.raft.follower import Follower
from raftsql.raft.messages import (
    ORIGIN,
    Append,
    AppendAccepted,
    AppendRejected,
    Heartbeat,
    HeartbeatResponse,
    Position,
    ReadIndexResponse,
    VoteResponse,
)
from raftsql.raft.node import Node
from raftsql.raft.ready import RoleName
from tests.raft.harness import Cluster, voters
from tests.raft.helpers import (
    behind_if,
    bootstrapped,
    commands,
    follower,
    leading,
    responses,
    vote_request,
)


def deadline(cluster: Cluster, node: int) -> int:
    role = cluster[node].role
    assert isinstance(role, Follower)
    return role.wake_at()


def test_lower_priority_adds_half_an_election_timeout() -> None:
    cluster = bootstrapped(voters(1, 2, 3, n2=1))
    assert [deadline(cluster, node) for node in (1, 2, 3)] == [
        750 + 50 + 375,
        750 + 100,
        750 + 150 + 375,
    ]


def test_learner_priority_is_ignored() -> None:
    cluster = bootstrapped(voters(1, 3, learners=[2], n2=9))
    assert deadline(cluster, 3) == 750 + 150


def test_lagging_follower_delays_campaign(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Node, "impairment", behind_if(lambda node: node.id == 2))
    cluster = bootstrapped(voters(1, 2, 3))
    assert [deadline(cluster, node) for node in (1, 2, 3)] == [
        750 + 50,
        750 + 100 + 750,
        750 + 150,
    ]
    cluster.elect(1)
    heard_at = cluster[2].heard_at
    now = cluster.replicas[2].now
    cluster.do(2, lambda raft: raft.report_process_exit(1, now))
    assert deadline(cluster, 2) == heard_at + 300 + 750


def test_campaign_delay_ends_after_catching_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Under load, all followers lag when the leader fails.

    A follower must campaign as soon as it has caught up.
    """
    behind = {2, 3}
    monkeypatch.setattr(Node, "impairment", behind_if(lambda node: node.id in behind))
    cluster = leading(1, 2, 3)
    cluster.crash(1)
    for node in (2, 3):
        cluster.do(node, lambda raft: raft.report_process_exit(1, cluster.now))
    cluster.advance(100, stabilize=True)
    behind.clear()
    cluster.advance(200, stabilize=True)
    assert cluster.leader == 2


def test_voters_campaign_in_priority_order_after_leader_exits() -> None:
    cluster = bootstrapped(voters(1, 2, 3, n1=1, n3=1))
    cluster.elect(1)
    heard_at = cluster[2].heard_at
    for node in (2, 3):
        now = cluster.replicas[node].now
        cluster.do(node, lambda raft, now=now: raft.report_process_exit(1, now))  # type: ignore[misc]
    assert deadline(cluster, 3) == heard_at + 300
    assert deadline(cluster, 2) == heard_at + 300 + 40


def test_granting_vote_resets_election_timeout() -> None:
    cluster = follower(1, term=2)
    cluster.advance(400)
    responses(cluster, 2, 1, vote_request(2, 1, 1))
    assert deadline(cluster, 1) == 700 + 750 + 50


def test_ignores_exit_of_another_follower() -> None:
    cluster = leading(1, 2, 3)
    before = deadline(cluster, 2)
    cluster.do(2, lambda raft: raft.report_process_exit(3, cluster.now))
    assert deadline(cluster, 2) == before


def test_votes_after_lease_if_leader_exited() -> None:
    cluster = leading(1, 2, 3)
    cluster.crash(1)
    for node in (2, 3):
        cluster.do(node, lambda raft: raft.report_process_exit(1, cluster.now))
    cluster.advance(300, stabilize=True)
    assert cluster.leader == 2


@pytest.mark.parametrize("node", [2, 3])
def test_ignores_votes_for_election_timeout_if_leader_may_be_alive(node: int) -> None:
    cluster = leading(1, 2, 3)
    cluster.crash(1)
    cluster.do(node, lambda raft: raft.report_process_exit(1, cluster.now))
    cluster.advance(600, stabilize=True)
    assert cluster.leader == 0
    cluster.advance(900, stabilize=True)
    assert cluster.leader in (2, 3)


def test_ignores_responses_meant_for_earlier_role() -> None:
    cluster = follower(1)
    for message in (
        AppendAccepted(1, match=1, read_sequence=1),
        AppendRejected(1, 1, ORIGIN, read_sequence=1),
        HeartbeatResponse(1, read_sequence=1),
        VoteResponse(1, True, pre=False),
    ):
        assert responses(cluster, 2, 1, message) == []
    assert cluster[1].status().role is RoleName.FOLLOWER


def test_waits_for_messages_after_process_pause() -> None:
    cluster = leading(1, 2, 3)
    cluster.tick(2, 3000)
    assert cluster[2].status().role is RoleName.FOLLOWER
    cluster.advance(100, stabilize=True)
    assert cluster[2].leader == 1


def test_rejection_hint_is_end_of_short_log() -> None:
    cluster = follower(1, 1)
    (response,) = responses(cluster, 2, 1, Append(2, Position(9, 2), [], 0, read_sequence=0))
    assert response == AppendRejected(2, 9, Position(2, 1), read_sequence=0)


def test_rejection_hint_skips_higher_terms() -> None:
    cluster = follower(1, 2, 4, 4, 4)
    (response,) = responses(cluster, 2, 1, Append(5, Position(5, 3), [], 0, read_sequence=0))
    assert response == AppendRejected(5, 5, Position(2, 2), read_sequence=0)


def test_read_index_commits_only_matched_entries() -> None:
    """Entries after the last matched entry may conflict with the leader's log (scylladb#10578)."""
    cluster = follower(1, 1, 1, 1)
    responses(cluster, 2, 1, Append(2, Position(2, 1), [], 0, read_sequence=0))
    cluster.read(1, 7)
    round_ = cluster[1].read_requests.round
    responses(cluster, 2, 1, ReadIndexResponse(2, round_, index=4))
    assert cluster[1].log.committed == 2
    assert cluster.replicas[1].granted == {7: 4}


def test_matched_index_resets_on_leader_change() -> None:
    cluster = follower(1)
    responses(
        cluster, 2, 1, Append(2, Position(1, 1), commands((2, 2), (3, 2)), 1, read_sequence=0)
    )
    responses(cluster, 3, 1, Heartbeat(3, 1, read_sequence=0))
    cluster.read(1, 7)
    responses(cluster, 3, 1, ReadIndexResponse(3, cluster[1].read_requests.round, index=3))
    assert cluster[1].log.committed == 1


def test_response_to_empty_append_waits_until_term_is_durable() -> None:
    cluster = follower(1)
    cluster.pause_disk(1)
    assert not responses(cluster, 2, 1, Append(2, Position(1, 1), commands((2, 2)), 0, 1))
    assert not responses(cluster, 2, 1, Append(2, Position(2, 2), [], 0, 2))
    cluster.resume_disk(1)
    assert AppendAccepted(2, 2, 2) in [envelope.message for envelope in cluster.network.in_flight]
