"""Tests of consistency levels: each read waits only as long as its level requires."""

import pytest

from raftsql.raft.messages import Append, Heartbeat, Impairment, ReadIndexRequest, ReadIndexResponse
from raftsql.replica import requests
from raftsql_common.request_options import Consistency
from raftsql_common.stored_types import ErrorCode
from tests.support.replica_harness import ReplicaHarness, command, noop

COUNT = "SELECT count(*) FROM t"


def follower(harness: ReplicaHarness) -> ReplicaHarness:
    """Make the node a follower of node 3, and apply every committed entry."""
    harness.lose_leadership(leader=3)
    harness.replicate(noop(harness.node.log.last.index + 1, harness.node.term))
    harness.io.sent.clear()
    return harness


def reply_to_reads(harness: ReplicaHarness, index: int) -> None:
    """Respond to the follower's ReadIndex requests with this index."""
    requested = [e.message for e in harness.io.sent if isinstance(e.message, ReadIndexRequest)]
    harness.io.sent.clear()
    for request in requested:
        harness.receive(ReadIndexResponse(harness.node.term, request.round, index), source=3)


def test_quorum_read_waits_for_majority_despite_valid_lease(leader: ReplicaHarness) -> None:
    assert leader.node.status().lease_valid
    reply = leader.read(COUNT, Consistency.QUORUM)
    leader.pump()
    assert reply.response_count == 0
    leader.settle()
    assert reply.rows == [[0]]


def test_concurrent_reads_share_one_round(leader: ReplicaHarness) -> None:
    reply = [leader.read(COUNT, Consistency.QUORUM) for _ in range(50)]
    leader.pump()
    assert sum(isinstance(e.message, Heartbeat) for e in leader.io.sent if e.target == 2) == 1
    leader.settle()
    assert [h.rows for h in reply] == [[[0]]] * 50


def test_linearizable_read_sees_acknowledged_writes(leader: ReplicaHarness) -> None:
    for count in range(1, 4):
        leader.wrote("INSERT INTO t DEFAULT VALUES")
        reply = leader.read(COUNT)
        leader.settle()
        assert reply.rows == [[count]]


def test_follower_read_waits_until_read_index_is_applied(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    reply = harness.read(COUNT)
    harness.pump()
    index = harness.node.log.last.index + 1
    reply_to_reads(harness, index)
    assert reply.response_count == 0, "the follower is one entry behind the read index"
    harness.replicate(command(index, harness.node.term, "INSERT INTO t DEFAULT VALUES"))
    assert reply.rows == [[1]]


def test_partitioned_leader_rejects_quorum_read(leader: ReplicaHarness) -> None:
    reply = leader.read(COUNT, Consistency.QUORUM)
    for _ in range(40):
        leader.advance(50)
    assert reply.response_count == 1
    assert reply.error_code is ErrorCode.NOT_LEADER


def test_read_ends_deferred_apply(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    for _ in range(2):
        last = harness.node.log.last
        entry = noop(last.index + 1, harness.node.term)
        harness.receive(
            Append(harness.node.term, last, [entry], commit=entry.index, read_sequence=9), source=3
        )
    assert harness.node.log.applied < harness.node.log.committed, "expected a deferred apply"
    harness.read(COUNT)
    harness.pump()
    assert harness.node.log.applied == harness.node.log.committed


def test_default_read_uses_lease_until_it_expires(leader: ReplicaHarness) -> None:
    leader.advance(80)
    leader.settle()
    reply = leader.read(COUNT)
    assert reply.rows == [[0]], "a lease read must complete immediately"
    leader.advance(400)
    late = leader.read(COUNT)
    leader.pump()
    assert late.response_count == 0, "after the lease expires, the read must wait for a quorum"
    leader.settle()
    assert late.rows == [[0]]


@pytest.mark.parametrize(
    ("levels", "lease"),
    [
        ([Consistency.LINEARIZABLE], True),
        ([Consistency.QUORUM], False),
        ([Consistency.LINEARIZABLE, Consistency.QUORUM], False),
    ],
)
def test_follower_accepts_lease_unless_a_quorum_read_waits(
    leader: ReplicaHarness, levels: list[Consistency], lease: bool
) -> None:
    harness = follower(leader)
    for level in levels:
        harness.read(COUNT, level)
    harness.pump()
    requested = [e.message for e in harness.io.sent if isinstance(e.message, ReadIndexRequest)]
    assert [request.lease for request in requested] == [lease]


def test_session_read_waits_only_for_its_bookmark(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    last = harness.node.log.last.index
    now = harness.read(COUNT, Consistency.SESSION, bookmark_index=last)
    assert now.rows == [[0]]
    later = harness.read(COUNT, Consistency.SESSION, bookmark_index=last + 1)
    harness.pump()
    assert later.response_count == 0
    harness.replicate(command(last + 1, harness.node.term, "INSERT INTO t DEFAULT VALUES"))
    assert later.rows == [[1]]
    assert later.indexes[0] >= last + 1


def test_stale_read_does_not_wait(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    assert harness.read(COUNT, Consistency.STALE).rows == [[0]]


def test_age_is_unknown_before_contact_with_leader(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.reads.caught_up_at_ms = None
    assert harness.read(COUNT, Consistency.STALE).ages == [-1]


def test_age_is_measured_from_request_to_leader(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.reads.refresh_commit_index()
    harness.advance(30)
    reply_to_reads(harness, harness.node.log.applied)
    harness.advance(70)
    assert harness.read(COUNT, Consistency.STALE).ages == [100]


def test_age_is_known_only_after_read_index_is_applied(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.reads.caught_up_at_ms = None
    last = harness.node.log.last.index
    harness.replica.reads.refresh_commit_index()
    harness.pump()
    reply_to_reads(harness, last + 1)
    harness.advance(10)
    assert harness.read(COUNT, Consistency.STALE).ages == [-1]
    harness.replicate(noop(last + 1, harness.node.term))
    harness.advance(10)
    assert harness.read(COUNT, Consistency.STALE).ages == [20]


def test_age_includes_process_pause(leader: ReplicaHarness) -> None:
    """The data age that a stale read reports includes the time that the process was paused.

    The read arrives right after a pause, before a tick has given the Raft core the new time.
    """
    harness = follower(leader)
    harness.replica.reads.refresh_commit_index()
    harness.pump()
    reply_to_reads(harness, harness.node.log.applied)
    harness.io.now += 5_000
    assert harness.read(COUNT, Consistency.STALE).ages == [5_000]
    assert harness.read(COUNT, Consistency.STALE, max_staleness_ms=1_000).response_count == 0


def test_stale_read_within_max_staleness_is_served_immediately(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.reads.refresh_commit_index()
    harness.pump()
    reply_to_reads(harness, harness.node.log.applied)
    harness.advance(100)
    assert harness.read(COUNT, Consistency.STALE, max_staleness_ms=100).rows == [[0]]
    old = harness.read(COUNT, Consistency.STALE, max_staleness_ms=99)
    harness.pump()
    assert old.response_count == 0, "the read must wait for the leader"
    reply_to_reads(harness, harness.node.log.applied)
    assert old.rows == [[0]]


def test_stale_read_beyond_max_staleness_fails_without_leader(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.reads.refresh_commit_index()
    harness.pump()
    reply_to_reads(harness, harness.node.log.applied)
    reply = None
    for _ in range(60):
        harness.advance(50)
        reply = reply or harness.read(COUNT, Consistency.STALE, max_staleness_ms=10)
    assert reply is not None
    assert reply.error_code is ErrorCode.TOO_STALE
    assert "10 ms" in reply.messages[0]


def test_read_is_rejected_if_leader_is_unreachable(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    reply = harness.read(COUNT)
    for _ in range(60):
        harness.advance(50)
    assert reply.error_code is ErrorCode.NOT_LEADER


@pytest.mark.parametrize(
    "level", [Consistency.LINEARIZABLE, Consistency.QUORUM, Consistency.SESSION]
)
def test_read_times_out(leader: ReplicaHarness, level: Consistency) -> None:
    leader.advance(500)
    leader.io.sent.clear()
    reply = leader.read(COUNT, level, bookmark_index=1 << 40, deadline_ms=leader.now + 100)
    leader.advance(99)
    assert reply.response_count == 0
    leader.advance(1)
    assert reply.error_code is ErrorCode.TIMEOUT
    leader.settle()
    assert reply.response_count == 1
    assert len(leader.replica.reads) == 0


def test_wait_for_bookmark_beyond_the_log_is_limited(leader: ReplicaHarness) -> None:
    leader.advance(1)
    reply = leader.read(COUNT, Consistency.SESSION, bookmark_index=1 << 40)
    leader.replica.reads.expire(leader.now + requests.MAX_BOOKMARK_WAIT_MS)
    assert reply.response_count == 0
    leader.replica.reads.expire(leader.now + requests.MAX_BOOKMARK_WAIT_MS + 1)
    assert reply.error_code is ErrorCode.OVERLOADED
    assert len(leader.replica.reads) == 0


def test_follower_returns_waiting_read_once_it_has_lost_the_leader(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    reply = harness.read(COUNT, Consistency.SESSION, bookmark_index=1 << 40, is_forwardable=True)
    harness.advance(50)
    assert reply.response_count == 0
    for _ in range(60):
        harness.advance(50)
    assert reply.error_code is ErrorCode.NOT_LEADER


@pytest.mark.parametrize("level", [Consistency.SESSION, Consistency.LINEARIZABLE])
def test_spread_read_stops_waiting_for_lagging_follower(
    leader: ReplicaHarness, level: Consistency
) -> None:
    harness = follower(leader)
    reply = harness.read(COUNT, level, bookmark_index=1 << 40, wait_deadline_ms=harness.now + 100)
    harness.pump()
    harness.advance(99)
    assert reply.response_count == 0
    harness.advance(1)
    assert reply.error_code is ErrorCode.OVERLOADED
    assert len(harness.replica.reads) == 0


def test_follower_that_cannot_serve_rejects_spread_read(leader: ReplicaHarness) -> None:
    harness = follower(leader)
    harness.replica.node.report_impairment(Impairment.VACUUM)
    reply = harness.read(COUNT, Consistency.STALE, wait_deadline_ms=harness.now + 100)
    assert reply.error_code is ErrorCode.OVERLOADED


def test_stop_rejects_every_read_once(leader: ReplicaHarness) -> None:
    requested = leader.read(COUNT, Consistency.QUORUM)
    leader.pump()
    queued = leader.read(COUNT, Consistency.QUORUM)
    waiting = leader.read(COUNT, Consistency.SESSION, bookmark_index=1 << 40)
    leader.replica.stop()
    late = leader.read(COUNT, Consistency.QUORUM)
    for reply in (requested, queued, waiting, late):
        assert reply.error_code is ErrorCode.SHUTTING_DOWN
