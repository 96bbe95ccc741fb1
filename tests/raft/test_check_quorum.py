"""Tests of which responses keep a leader in office, and of what it reports about them."""

import pytest

from raftsql.raft.messages import (
    AppendAccepted,
    Envelope,
    HeartbeatResponse,
    Message,
    ReadIndexRequest,
    VoteRequest,
)
from raftsql.raft.node import Node
from tests.raft.harness import CLUSTER, voters
from tests.raft.helpers import bootstrapped, leading
from tests.raft.network import Pattern


def after_hearing_only(source: int, message: Message) -> Node:
    """Return the leader of term 2 after it has received only this message for a second."""
    cluster = bootstrapped(voters(1, 2, learners=[3]))
    cluster.elect(1)
    for _ in range(20):
        cluster.tick(1, 50)
        cluster.message(source, 1, message)
    return cluster[1]


@pytest.mark.parametrize("late", [HeartbeatResponse(2, 1), AppendAccepted(2, 1, 2)])
def test_late_and_duplicate_responses_keep_leader_but_not_its_lease(late: Message) -> None:
    node = after_hearing_only(2, late)
    assert node.leader == 1
    assert not node.status().lease_valid


@pytest.mark.parametrize(
    ("source", "message"),
    [
        pytest.param(3, HeartbeatResponse(2, 1), id="learner"),
        pytest.param(9, HeartbeatResponse(2, 1), id="stranger"),
        pytest.param(2, HeartbeatResponse(1, 1), id="earlier term"),
        pytest.param(2, ReadIndexRequest(2, 1, lease=True), id="not a response"),
    ],
)
def test_other_messages_do_not_count_toward_quorum(source: int, message: Message) -> None:
    assert after_hearing_only(source, message).leader == 0


def step_down_reason(node: Node) -> str:
    change = node.ready().role_change
    assert change is not None
    return change.step_down_reason


def test_reports_silent_majority() -> None:
    node = leading(1, 2, 3)[1]
    while node.leader == 1:
        node.tick(node.tick_at)
    assert "majority" in step_down_reason(node)


def test_reports_higher_term() -> None:
    node = leading(1, 2, 3)[1]
    node.step(Envelope(CLUSTER, 3, 1, HeartbeatResponse(5, 0)), node.now)
    assert "node 3 has a higher term" in step_down_reason(node)


def test_reports_transfer() -> None:
    node = leading(1, 2, 3)[1]
    node.transfer_leadership(2)
    request = VoteRequest(3, node.log.last, pre=False, forced=True)
    node.step(Envelope(CLUSTER, 2, 1, request), node.now)
    assert "handed over to node 2" in step_down_reason(node)


def test_lost_heartbeat_does_not_count_as_long_round_trip() -> None:
    cluster = leading(1, 2, 3)
    cluster.tick(1, 75)
    cluster.network.take(Pattern())
    for expected_ms in (0, 20):
        cluster.tick(1, 75)
        cluster.tick(1, 20)
        cluster.stabilize()
        assert cluster[1].status().peers[2].round_trip_ms == expected_ms
