"""Tests of `PendingWrites`: ordering, limits, and exactly one accurate response per write."""

import pytest

from raftsql.raft.messages import Entry, EntryKind
from raftsql.raft.ready import Proposed
from raftsql.replica import requests
from raftsql.replica.requests import PendingWrites, Write
from raftsql.replica.write_queue.lock import WriteLock
from raftsql.sql.commands import CommandKind, encode
from raftsql_common.stored_types import Done, ErrorCode
from tests.support.replica_harness import RecordingReply, ReplicaHarness, command, noop

DONE = encode(Done(1, 0))


def make_write(body: bytes = b"x", *, session: int = 0, deadline_ms: int = 0) -> Write:
    return Write(
        CommandKind.WRITE, body, RecordingReply(), session=session, deadline_ms=deadline_ms
    )


def reply_of(write: Write) -> RecordingReply:
    assert isinstance(write.reply, RecordingReply)
    return write.reply


def entry(index: int, term: int) -> Entry:
    return Entry(term, index, EntryKind.COMMAND, b"")


def propose(pending: PendingWrites, *writes: Write, first: int = 5, term: int = 2) -> None:
    for write in writes:
        pending.enqueue(write)
    batch = pending.take_batch(max_entries=100, max_bytes=1 << 20)
    pending.proposed(batch, Proposed(first, term))


def test_writes_are_taken_in_arrival_order() -> None:
    pending = PendingWrites()
    writes = [make_write() for _ in range(5)]
    for write in writes:
        pending.enqueue(write)
    assert pending.take_batch(max_entries=3, max_bytes=100) == writes[:3]
    assert pending.take_batch(max_entries=3, max_bytes=100) == writes[3:]


def test_batch_is_limited_in_bytes_but_never_empty() -> None:
    pending = PendingWrites()
    for size in (100, 4, 4, 4):
        pending.enqueue(make_write(b"x" * size))
    sizes = []
    while pending.queued:
        batch = pending.take_batch(max_entries=100, max_bytes=8)
        sizes.append([len(w.body) for w in batch])
    assert sizes == [[100], [4, 4], [4]]


def test_rejects_write_beyond_queue_length_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MAX_QUEUED_WRITES", 2)
    pending = PendingWrites()
    writes = [make_write() for _ in range(3)]
    for write in writes:
        pending.enqueue(write)
    assert [reply_of(w).error_codes for w in writes] == [[], [], [ErrorCode.OVERLOADED]]


def test_queued_bytes_are_limited_and_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "MAX_QUEUED_WRITE_BYTES", 10)
    pending = PendingWrites()
    pending.enqueue(make_write(b"x" * 8))
    late = make_write(b"x" * 8)
    pending.enqueue(late)
    assert reply_of(late).error_code is ErrorCode.OVERLOADED
    pending.take_batch(max_entries=9, max_bytes=99)
    again = make_write(b"x" * 8)
    pending.enqueue(again)
    assert reply_of(again).response_count == 0


def test_accepts_oversized_write_if_queue_is_empty(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "MAX_QUEUED_WRITE_BYTES", 10)
    pending = PendingWrites()
    pending.enqueue(make_write(b"x" * 100))
    assert len(pending.queued) == 1


def test_applied_entry_completes_its_write() -> None:
    pending, write = PendingWrites(), make_write()
    propose(pending, write)
    pending.respond([entry(4, 2), entry(5, 2)], [None, DONE])
    assert reply_of(write).done == Done(1, 0)
    assert reply_of(write).indexes == [5]
    assert len(pending) == 0


def test_overwritten_entry_rejects_its_write() -> None:
    pending, write = PendingWrites(), make_write()
    propose(pending, write)
    pending.respond([entry(5, 3)], [DONE])
    assert reply_of(write).error_code is ErrorCode.NOT_LEADER


def test_entry_without_result_has_unknown_outcome() -> None:
    """A write gets OUTCOME_UNKNOWN if its entry is committed but has no result.

    The result is missing if the entry reached this node as part of a snapshot.
    """
    pending, write = PendingWrites(), make_write()
    propose(pending, write)
    pending.respond([entry(5, 2)], [None])
    assert reply_of(write).error_code is ErrorCode.OUTCOME_UNKNOWN


def test_leadership_loss_rejects_queued_writes_only() -> None:
    pending = PendingWrites()
    proposed = make_write(session=8)
    propose(pending, proposed)
    queued = make_write(session=8)
    pending.enqueue(queued)
    pending.leadership_lost(3)
    assert reply_of(queued).error_code is ErrorCode.NOT_LEADER
    assert reply_of(proposed).error_code is ErrorCode.OUTCOME_UNKNOWN


def test_write_without_session_waits_for_its_outcome() -> None:
    pending, write = PendingWrites(), make_write()
    propose(pending, write)
    pending.leadership_lost(3)
    assert reply_of(write).response_count == 0
    pending.respond([entry(5, 2)], [DONE])
    assert reply_of(write).done == Done(1, 0)


def test_reused_index_gives_old_write_unknown_outcome() -> None:
    """A pending write gets OUTCOME_UNKNOWN if a new write takes its log index.

    The old entry was truncated on this node, but it may survive in another node's log.
    """
    pending, old, new = PendingWrites(), make_write(), make_write()
    propose(pending, old, first=5, term=2)
    pending.leadership_lost(0)
    propose(pending, new, first=5, term=4)
    assert reply_of(old).error_code is ErrorCode.OUTCOME_UNKNOWN
    pending.respond([entry(5, 4)], [DONE])
    assert reply_of(new).done == Done(1, 0)


def test_snapshot_gives_covered_writes_unknown_outcome() -> None:
    pending, below, above = PendingWrites(), make_write(), make_write()
    propose(pending, below, above)
    pending.skipped(5)
    assert reply_of(below).error_code is ErrorCode.OUTCOME_UNKNOWN
    assert reply_of(above).response_count == 0


def test_timeout_before_and_after_proposal() -> None:
    pending = PendingWrites()
    proposed = make_write(deadline_ms=100)
    propose(pending, proposed)
    queued, patient = make_write(deadline_ms=100), make_write()
    pending.enqueue(queued)
    pending.enqueue(patient)
    pending.expire(99, committed=4, describe_wait=WriteLock().describe_wait)
    assert reply_of(queued).response_count == reply_of(proposed).response_count == 0
    pending.expire(100, committed=4, describe_wait=WriteLock().describe_wait)
    assert reply_of(queued).error_code is ErrorCode.TIMEOUT
    assert "database is locked" in reply_of(queued).messages[0]
    assert reply_of(proposed).error_code is ErrorCode.OUTCOME_UNKNOWN
    assert list(pending.queued) == [patient]


def test_timeout_message_distinguishes_apply_from_replication() -> None:
    """If the write timed out because applying is slow, the error must not suggest that nodes have
    failed.
    """
    pending, stored, sent = (
        PendingWrites(),
        make_write(deadline_ms=100),
        make_write(deadline_ms=100),
    )
    propose(pending, stored, sent, first=5)
    pending.expire(100, committed=5, describe_wait=WriteLock().describe_wait)
    assert "applied" in reply_of(stored).messages[0]
    assert "majority" in reply_of(sent).messages[0]


def test_stop_responds_to_every_write_once() -> None:
    pending = PendingWrites()
    proposed = make_write(session=1)
    propose(pending, proposed)
    queued = make_write()
    pending.enqueue(queued)
    pending.stop()
    pending.stop()
    assert reply_of(queued).error_code is ErrorCode.SHUTTING_DOWN
    assert reply_of(proposed).error_code is ErrorCode.OUTCOME_UNKNOWN


def test_deposed_leaders_write_can_commit_under_new_leader(leader: ReplicaHarness) -> None:
    write = leader.write("INSERT INTO t (y) VALUES ('mine')")
    leader.pump()
    position = leader.node.log.last
    kept = leader.node.log.slice(position.index, position.index, max_bytes=1 << 20, max_entries=1)
    leader.lose_leadership()
    assert write.response_count == 0
    leader.replicate(noop(position.index + 1, leader.node.term))
    assert write.done.changes == 1
    assert leader.rows("SELECT y FROM t") == [["mine"]]
    assert kept[0].term < leader.node.term


def test_write_overwritten_by_new_leader_is_rejected(leader: ReplicaHarness) -> None:
    write = leader.write("INSERT INTO t (y) VALUES ('mine')")
    leader.pump()
    index = leader.node.log.last.index
    leader.lose_leadership()
    leader.replicate(
        noop(index, leader.node.term),
        command(index + 1, leader.node.term, "INSERT INTO t (y) VALUES ('theirs')"),
    )
    assert write.error_code is ErrorCode.NOT_LEADER
    assert leader.rows("SELECT y FROM t") == [["theirs"]]


def test_write_beyond_new_leaders_log_is_rejected(leader: ReplicaHarness) -> None:
    """Without the rejection, the client would wait until the new leader's log reached the write's
    index.
    """
    writes = [leader.write(f"INSERT INTO t (y) VALUES ({n})") for n in range(3)]
    leader.pump()
    index = leader.node.log.last.index - 2
    leader.lose_leadership()
    assert [write.response_count for write in writes] == [0, 0, 0]
    leader.replicate(noop(index, leader.node.term))
    assert [write.error_code for write in writes] == [ErrorCode.NOT_LEADER] * 3
    assert len(leader.replica.writes) == 0


class RecordingObserver:
    """A `RequestObserver` that records each stage that a request reaches."""

    def __init__(self) -> None:
        self.stages: list[tuple[requests.RequestStage, int]] = []

    def reached(self, stage: requests.RequestStage, index: int = 0) -> None:
        self.stages.append((stage, index))


def test_observer_sees_each_stage_once() -> None:
    pending, first, second = PendingWrites(), make_write(), make_write()
    first.observer, second.observer = RecordingObserver(), RecordingObserver()
    propose(pending, first, second, first=5)
    for upto in (4, 5, 5, 9):
        pending.committed(upto)
    assert first.observer.stages == [
        (requests.RequestStage.PROPOSED, 5),
        (requests.RequestStage.COMMITTED, 0),
    ]
    assert second.observer.stages == [
        (requests.RequestStage.PROPOSED, 6),
        (requests.RequestStage.COMMITTED, 0),
    ]
    assert pending.traced == []


def test_observer_sees_no_commit_after_leadership_loss() -> None:
    pending, write = PendingWrites(), make_write(session=1)
    write.observer = RecordingObserver()
    propose(pending, write, first=5)
    pending.leadership_lost(2)
    pending.committed(5)
    assert write.observer.stages == [(requests.RequestStage.PROPOSED, 5)]
