"""Tests of the replica's main loop: batching, and the order of saving, sending and applying."""

from collections.abc import Sequence

from raftsql.raft.membership import AddMember, RemoveMember
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    AppendRejected,
    Entry,
    InstallSnapshot,
    Position,
    Removed,
    SnapshotMeta,
)
from raftsql.replica import replica
from raftsql.replica.repair_status import Health
from raftsql.replica.replica import FOLLOWER_APPLY_MS, READER_APPLY_MS
from raftsql.replica.requests import RequestError
from raftsql_common.request_options import Consistency
from raftsql_common.stored_types import Done, ErrorCode
from tests.replica.conftest import HarnessFactory
from tests.support.replica_harness import ReplicaHarness, noop

INSERT = "INSERT INTO t (y) VALUES (?)"


def appended(harness: ReplicaHarness, target: int = 2) -> list[int]:
    """Return the number of entries in each append to a peer."""
    messages = [e.message for e in harness.io.sent if e.target == target]
    return [len(m.entries) for m in messages if isinstance(m, Append)]


def test_writes_in_one_turn_form_one_batch(leader: ReplicaHarness) -> None:
    reply = [leader.write(INSERT, n) for n in range(100)]
    leader.pump()
    assert appended(leader) == [100]
    leader.settle()
    assert [h.done.changes for h in reply] == [1] * 100
    assert leader.rows("SELECT y FROM t ORDER BY x") == [[n] for n in range(100)]


def test_leader_replicates_while_its_disk_writes(leader: ReplicaHarness) -> None:
    leader.io.disk_paused = True
    leader.write(INSERT, 1)
    leader.pump()
    assert appended(leader) == [1]


def test_follower_rejects_write_and_names_leader(leader: ReplicaHarness) -> None:
    leader.lose_leadership(leader=3)
    reply = leader.write(INSERT, 1)
    assert reply.error_code is ErrorCode.NOT_LEADER
    assert "node 3" in reply.messages[0]


def test_write_is_not_acknowledged_without_majority(leader: ReplicaHarness) -> None:
    reply = leader.write(INSERT, 1)
    for _ in range(10):
        leader.advance(20)
    assert reply.response_count == 0


def test_command_timestamps_never_decrease(single_node: ReplicaHarness) -> None:
    for wall_ms in (9_000_000, 1_000, 9_000_001):
        single_node.io.wall_ms = wall_ms
        single_node.wrote("INSERT INTO t (y) VALUES (unixepoch('subsec') * 1000)")
    response_count = [y for (y,) in single_node.rows("SELECT CAST(y AS INTEGER) FROM t ORDER BY x")]
    assert response_count == [9_000_000, 9_000_000, 9_000_001]


def test_each_command_has_its_own_seed(single_node: ReplicaHarness) -> None:
    for _ in range(3):
        single_node.write("INSERT INTO t (y) VALUES (random())")
    single_node.settle()
    assert single_node.rows("SELECT count(DISTINCT y) FROM t") == [[3]]


def test_membership_change_completes_when_applied(leader: ReplicaHarness) -> None:
    outcomes: list[RequestError | None] = []
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    leader.pump()
    assert outcomes == []
    leader.settle()
    assert outcomes == [None]


def test_leader_reports_success_of_its_own_removal(make_harness: HarnessFactory) -> None:
    """A leader that removes itself reports success, even though it has already stepped down.

    The leader steps down when its removal commits, before its busy database has applied the entry.
    """
    outcomes: list[RequestError | None] = []
    leader = make_harness(2).lead()
    leader.io.database_paused = True
    leader.replica.change(RemoveMember(1), outcomes.append)
    leader.pump()
    leader.acknowledge(2)
    leader.pump()
    assert not leader.replica.leads
    assert outcomes == []
    leader.io.finish_jobs()
    assert outcomes == [None]


def test_rejected_membership_change_reports_reason(leader: ReplicaHarness) -> None:
    outcomes: list[RequestError | None] = []
    leader.replica.change(RemoveMember(9), outcomes.append)
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    leader.replica.change(AddMember(5, "n5:1", "d5"), outcomes.append)
    assert len(outcomes) == 2
    assert "9" in str(outcomes[0])
    assert "not committed yet" in str(outcomes[1])


def test_leadership_loss_fails_pending_membership_change(
    leader: ReplicaHarness,
) -> None:
    outcomes: list[RequestError | None] = []
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    leader.lose_leadership()
    (error,) = outcomes
    assert "lost leadership" in str(error)


def test_replaced_membership_change_is_not_reported_as_success(leader: ReplicaHarness) -> None:
    """One message deposes the leader, replaces the change's entry, and commits the replacement."""
    outcomes: list[RequestError | None] = []
    before, term = leader.node.log.last, leader.node.term + 1
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    index = before.index + 1
    leader.receive(Append(term, before, [noop(index, term)], commit=index, read_sequence=1), 3)
    leader.advance(FOLLOWER_APPLY_MS)
    assert outcomes == [replica.LEADERSHIP_LOST]


def test_stop_fails_pending_membership_change(leader: ReplicaHarness) -> None:
    outcomes: list[RequestError | None] = []
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    leader.replica.stop()
    assert len(outcomes) == 1


def test_stopped_node_rejects_membership_change(leader: ReplicaHarness) -> None:
    outcomes: list[RequestError | None] = []
    leader.replica.stop()
    last = leader.node.log.last
    leader.replica.change(AddMember(4, "n4:1", "d4"), outcomes.append)
    assert outcomes == [replica.SHUTTING_DOWN_ERROR]
    assert leader.node.log.last == last


def test_removed_node_rejects_reads(leader: ReplicaHarness) -> None:
    leader.lose_leadership(leader=3)
    leader.node.removed = True
    for level in Consistency:
        reply = leader.read("SELECT 1", level)
        assert reply.error_code is ErrorCode.SHUTTING_DOWN
        assert "removed" in reply.messages[0]


def test_removal_rejects_waiting_reads(leader: ReplicaHarness) -> None:
    """A removed node never receives the entries that its pending reads are waiting for."""
    leader.lose_leadership(leader=3)
    waiting = leader.read(
        "SELECT 1", Consistency.SESSION, bookmark_index=leader.node.log.last.index + 9
    )
    leader.pump()
    assert waiting.response_count == 0
    leader.receive(Removed(leader.node.term), source=3)
    assert waiting.error_code is ErrorCode.SHUTTING_DOWN
    assert "removed" in waiting.messages[0]


def test_snapshot_gives_covered_writes_unknown_outcome(leader: ReplicaHarness) -> None:
    reply = leader.write(INSERT, 1)
    leader.pump()
    index = leader.node.log.last.index
    term = leader.node.term + 1
    meta = SnapshotMeta(Position(index + 5, term), leader.node.membership.encode())
    leader.receive(InstallSnapshot(term, meta), source=3)
    assert leader.io.installs == [meta]
    leader.replica.installed(meta)
    assert reply.error_code is ErrorCode.OUTCOME_UNKNOWN


def test_snapshot_is_accepted_again_after_failed_install(leader: ReplicaHarness) -> None:
    term = leader.node.term + 1
    meta = SnapshotMeta(Position(99, term), leader.node.membership.encode())
    leader.receive(InstallSnapshot(term, meta), source=3)
    leader.replica.node.install_failed()
    assert leader.node.installing is None
    leader.receive(InstallSnapshot(term, meta), source=3)
    assert leader.io.installs == [meta, meta]


def compact_log_without_node_3(leader: ReplicaHarness) -> None:
    for number in range(5):
        leader.wrote(INSERT, number)
    leader.node.compact(leader.node.log.applied)


def reject_appends_as_node_3(leader: ReplicaHarness) -> None:
    for _ in range(4):
        leader.advance(80)
        for envelope in list(leader.io.sent):
            if envelope.target == 3 and isinstance(envelope.message, Append):
                message = envelope.message
                rejected = AppendRejected(
                    message.term, message.prev.index, Position(0, 0), message.read_sequence
                )
                leader.io.sent.clear()
                leader.receive(rejected, source=3)
                break
        else:
            leader.acknowledge(3)


def test_sends_snapshot_to_peer_behind_compacted_log(leader: ReplicaHarness) -> None:
    compact_log_without_node_3(leader)
    reject_appends_as_node_3(leader)
    assert leader.io.snapshots_sent == [3]


def test_damaged_leader_steps_down_when_voter_needs_snapshot(leader: ReplicaHarness) -> None:
    compact_log_without_node_3(leader)
    leader.replica.suspend("its data differs from the majority", Health.DAMAGED)
    reject_appends_as_node_3(leader)
    assert leader.io.snapshots_sent == []
    assert not leader.replica.leads


def test_reports_each_role_change_once(leader: ReplicaHarness) -> None:
    roles = [(change.role.value, change.leader) for change in leader.io.roles]
    # A node is a candidate twice: for the pre-vote in the old term, and then in the new term.
    assert roles == [("follower", 0), ("candidate", 0), ("candidate", 0), ("leader", 1)]
    leader.lose_leadership(leader=3)
    leader.replicate(noop(leader.node.log.last.index + 1, leader.node.term))
    assert leader.io.roles[-1].leader == 3


def test_single_node_commits_only_after_disk_write(single_node: ReplicaHarness) -> None:
    single_node.io.disk_paused = True
    reply = single_node.write(INSERT, 1)
    single_node.pump()
    assert reply.response_count == 0
    single_node.io.finish_saves()
    single_node.pump()
    assert reply.done == Done(1, 1)


def test_rejects_write_after_stop(single_node: ReplicaHarness) -> None:
    single_node.replica.stop()
    assert single_node.write(INSERT, 1).error_code is ErrorCode.SHUTTING_DOWN


def idle(follower: ReplicaHarness) -> None:
    """Advance time until the follower has applied its log and its delay between applies has
    expired.
    """
    for _ in range(2):
        follower.advance(FOLLOWER_APPLY_MS)


def test_follower_acknowledges_before_applying(
    make_harness: HarnessFactory,
) -> None:
    follower = make_harness(3)
    follower.replicate(noop(2, 5))
    prev = follower.node.log.last
    follower.receive(Append(5, prev, [noop(3, 5)], commit=2, read_sequence=9), 3)
    sent_before_apply: list[int] = []
    apply = follower.io.apply

    def watched(entries: Sequence[Entry]) -> None:
        sent = [e.message for e in follower.io.sent]
        sent_before_apply.append(max(m.match for m in sent if isinstance(m, AppendAccepted)))
        apply(entries)

    idle(follower)
    follower.io.apply = watched  # type: ignore[method-assign]
    follower.receive(Append(5, follower.node.log.last, [noop(4, 5)], commit=3, read_sequence=9), 3)
    assert sent_before_apply == [4]


def test_follower_batches_applies(make_harness: HarnessFactory) -> None:
    follower = make_harness(3)
    follower.replicate(noop(2, 5))
    idle(follower)
    applied: list[int] = []
    apply = follower.io.apply

    def watched(entries: Sequence[Entry]) -> list[bytes | None] | None:
        applied.append(len(entries))
        return apply(entries)

    follower.io.apply = watched  # type: ignore[method-assign]
    for index in (3, 4, 5, 6):
        prev = follower.node.log.last
        follower.receive(Append(5, prev, [noop(index, 5)], commit=index, read_sequence=9), 3)
    assert applied == [1], "only the first entry is applied without delay"
    follower.advance(FOLLOWER_APPLY_MS)
    assert applied == [1, 3]


def test_follower_applies_sooner_while_it_has_readers(make_harness: HarnessFactory) -> None:
    follower = make_harness(3)

    def applies_soon(index: int) -> bool:
        """Commit two entries, and return whether both are applied after the shorter interval."""
        idle(follower)
        for i in (index - 1, index):
            prev = follower.node.log.last
            follower.receive(Append(5, prev, [noop(i, 5)], commit=i, read_sequence=9), 3)
        follower.advance(READER_APPLY_MS)
        return follower.node.log.applied == index

    assert not applies_soon(3)
    follower.read("SELECT 1", Consistency.STALE)
    assert applies_soon(5)
    follower.advance(follower.node.config.reader_memory_ms)
    assert not applies_soon(7)


def test_read_ends_deferred_apply_on_follower(make_harness: HarnessFactory) -> None:
    follower = make_harness(3)
    follower.replicate(noop(2, 5))
    for index in (3, 4):
        prev = follower.node.log.last
        follower.receive(Append(5, prev, [noop(index, 5)], commit=index, read_sequence=9), 3)
    assert follower.node.log.applied < 4
    read = follower.read("SELECT 1", Consistency.SESSION, bookmark_index=4)
    follower.pump()
    assert read.rows == [[1]]
