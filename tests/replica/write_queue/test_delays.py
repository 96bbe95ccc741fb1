"""Writers that flow control delays, whatever the followers report."""

from collections.abc import Mapping

import pytest

from raftsql.raft.flow_control import MAX_DELAY_MS, DelayReason, Pace
from raftsql.raft.messages import Append, AppendAccepted, Heartbeat, HeartbeatResponse, NodeId
from raftsql_common.stored_types import ErrorCode
from tests.support.replica_harness import RecordingReply, ReplicaHarness

INSERT = "INSERT INTO t (y) VALUES (1)"

ABSURD = {2: 2**64 - 1, 3: 2**64 - 1}

STEP_MS = 50


def run_for(leader: ReplicaHarness, ms: int, paces: Mapping[NodeId, int]) -> None:
    """Advance the clock, while node 2 stores all entries, and these followers report a pace."""
    for _ in range(ms // STEP_MS):
        for node, pace_us in paces.items():
            leader.receive(HeartbeatResponse(leader.node.term, 1, pace_us=pace_us), node)
        leader.advance(STEP_MS)
        leader.io.sent = [each for each in leader.io.sent if isinstance(each.message, Append)]
        leader.acknowledge()


@pytest.fixture
def delaying(leader: ReplicaHarness) -> ReplicaHarness:
    """A leader that has just written, and whose followers ask for an absurd pace."""
    leader.wrote(INSERT)
    run_for(leader, STEP_MS, ABSURD)
    return leader


def waiting_write(leader: ReplicaHarness, **fields: int) -> RecordingReply:
    reply = leader.write(INSERT, **fields)
    run_for(leader, 2 * STEP_MS, ABSURD)
    assert reply.response_count == 0
    assert leader.replica.cause_of_delay is not None
    assert leader.replica.cause_of_delay.follower == 2
    return reply


def test_absurd_pace_cannot_stop_writes(delaying: ReplicaHarness) -> None:
    first, second = waiting_write(delaying), delaying.write(INSERT)
    run_for(delaying, MAX_DELAY_MS, ABSURD)
    assert (first.done.changes, second.response_count) == (1, 0)
    run_for(delaying, MAX_DELAY_MS, ABSURD)
    assert second.done.changes == 1


def test_one_follower_without_a_backlog_ends_the_delay(delaying: ReplicaHarness) -> None:
    reply = waiting_write(delaying)
    run_for(delaying, 2 * STEP_MS, ABSURD | {3: 0})
    assert reply.done.changes == 1


def test_follower_that_stops_reporting_ends_the_delay(delaying: ReplicaHarness) -> None:
    for _ in range(2 * MAX_DELAY_MS // STEP_MS):  # Only acknowledgments keep the leader in office.
        delaying.receive(AppendAccepted(delaying.node.term, delaying.node.log.last.index, 1), 2)
        run_for(delaying, STEP_MS, {})
    replies = [delaying.write(INSERT) for _ in range(5)]
    run_for(delaying, STEP_MS, {})
    assert [reply.done.changes for reply in replies] == [1] * 5
    assert delaying.replica.cause_of_delay is None


def test_delay_continues_while_the_other_follower_is_down(delaying: ReplicaHarness) -> None:
    run_for(delaying, 2 * MAX_DELAY_MS, {2: ABSURD[2]})
    replies = [delaying.write(INSERT) for _ in range(5)]
    run_for(delaying, STEP_MS, {2: ABSURD[2]})
    assert sum(reply.response_count for reply in replies) == 1


def test_delayed_write_obeys_its_timeout(delaying: ReplicaHarness) -> None:
    reply = waiting_write(delaying, deadline_ms=delaying.now + 4 * STEP_MS)
    run_for(delaying, 4 * STEP_MS, ABSURD)
    assert reply.error_code is ErrorCode.TIMEOUT
    assert "node 2" in reply.messages[0]
    run_for(delaying, 2 * MAX_DELAY_MS, ABSURD)
    assert delaying.rows("SELECT count(*) FROM t") == [[1]]


def test_delayed_write_can_be_canceled(delaying: ReplicaHarness) -> None:
    reply = waiting_write(delaying)
    delaying.replica.writes.queued[0].cancelled = True
    run_for(delaying, STEP_MS, ABSURD)
    assert reply.error_code is ErrorCode.CANCELLED


def test_delayed_transaction_obeys_its_timeout(delaying: ReplicaHarness) -> None:
    client = delaying.begin()
    reply = client.execute(INSERT, deadline_ms=delaying.now + 2 * STEP_MS)
    assert client.state == "waiting"
    run_for(delaying, 4 * STEP_MS, ABSURD)
    assert reply.error_code is ErrorCode.TIMEOUT


def test_writes_wait_during_a_transfer_and_continue_if_it_fails(leader: ReplicaHarness) -> None:
    node = leader.node
    node.transfer_leadership(2, applied=node.log.last.index, extra_ms=3 * MAX_DELAY_MS)
    reply = leader.write(INSERT)
    run_for(leader, 3 * MAX_DELAY_MS, {2: 0})
    assert reply.response_count == 0
    assert leader.replica.cause_of_delay == Pace(2, reason=DelayReason.TAKING_OVER)
    run_for(leader, node.config.election_timeout_ms + 2 * STEP_MS, {2: 0})
    assert reply.done.changes == 1


def test_silent_successor_ends_the_delay(leader: ReplicaHarness) -> None:
    node = leader.node
    run_for(leader, STEP_MS, {2: 0, 3: 0})
    node.transfer_leadership(3, applied=node.log.last.index, extra_ms=60_000)
    reply = leader.write(INSERT)
    run_for(leader, node.config.election_timeout_ms + 4 * STEP_MS, {2: 0})
    assert reply.done.changes == 1


def test_silent_follower_has_missed_only_what_was_committed_without_it(
    leader: ReplicaHarness,
) -> None:
    node = leader.node
    leader.wrote(INSERT)
    for _ in range(2 * node.config.election_timeout_ms // STEP_MS):
        leader.receive(AppendAccepted(node.term, node.log.last.index, 1), 2)
        leader.advance(STEP_MS)
    missed = {
        each.target: each.message.missed_index
        for each in leader.io.sent
        if isinstance(each.message, Heartbeat)
    }
    assert missed[2] < missed[3] == node.log.committed


def test_lost_leadership_ends_the_delay(delaying: ReplicaHarness) -> None:
    reply = waiting_write(delaying)
    delaying.lose_leadership()
    assert reply.error_code is ErrorCode.NOT_LEADER
    assert delaying.replica.cause_of_delay is None
    delaying.advance(STEP_MS)
    assert not delaying.replica.has_work
