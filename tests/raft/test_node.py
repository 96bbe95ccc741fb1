"""Tests of the contract between `Node` and its caller: Ready, saves and timers."""

from collections.abc import Sequence

import pytest

from raftsql.raft.config import RaftConfig
from raftsql.raft.log import Log
from raftsql.raft.membership import Membership, RemoveMember, first_membership_entry
from raftsql.raft.messages import (
    Append,
    AppendAccepted,
    Entry,
    EntryKind,
    Envelope,
    HardState,
    Heartbeat,
    HeartbeatResponse,
    Impairment,
    InstallSnapshot,
    Message,
    Position,
    SnapshotMeta,
    VoteRequest,
    VoteResponse,
)
from raftsql.raft.node import Node
from raftsql.raft.ready import Ready, RoleName, Save
from tests.raft.harness import entries, voters
from tests.raft.helpers import commands

THREE = voters(1, 2, 3)


def make_node(*terms: int, members: Membership = THREE, applied: int = 0, **settings: int) -> Node:
    """Return node 1, started from a stored log with entries of these terms."""
    disk = entries(terms, members)
    runs: list[Position] = []
    for entry in disk:
        if not runs or runs[-1].term != entry.term:
            runs.append(Position(entry.index, entry.term))

    def read(first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        return disk[first - 1 : last]

    new_node = Node(
        RaftConfig(node=1, cluster=7, **settings),
        state=HardState(max(terms, default=0), 0),
        log=Log(runs=runs, last_index=len(disk), applied=applied, read=read),
        membership=members if applied else Membership(),
        now=0,
        random_below=lambda below: 50 % below,
    )
    new_node.ready()
    return new_node


def receive(raft: Node, message: Message, *, source: int = 2, now: int = 300) -> Ready:
    raft.step(Envelope(7, source, 1, message), now)
    return raft.ready()


def messages(ready: Ready) -> list[Message]:
    return unwrap(ready.messages)


def unwrap(envelopes: Sequence[Envelope]) -> list[Message]:
    return [envelope.message for envelope in envelopes]


def single() -> Node:
    """Return the leader of a single-node cluster, with its whole log stored and applied."""
    raft = make_node(1, members=voters(1))
    raft.tick(1)
    while work(raft):
        pass
    assert raft.status().role is RoleName.LEADER
    return raft


def work(raft: Node) -> bool:
    ready = raft.ready()
    if ready.save:
        raft.saved(ready.save.number)
    if ready.committed:
        raft.applied(ready.committed[-1].index, raft.now)
    return bool(ready.save or ready.committed)


def test_ready_returns_work_once() -> None:
    raft = make_node(1)
    first = receive(raft, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=0))
    assert first.save == Save(1, HardState(2, 0), commands((2, 2)), None)
    assert raft.ready() == Ready()


def test_saves_are_numbered_and_incremental() -> None:
    raft = make_node(1)
    receive(raft, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=0))
    second = receive(raft, Append(2, Position(2, 2), commands((3, 2)), 1, read_sequence=0))
    assert second.save == Save(2, None, commands((3, 2)), None)


def test_save_after_truncation_starts_at_conflict() -> None:
    raft = make_node(1)
    receive(raft, Append(2, Position(1, 1), commands((2, 2), (3, 2)), 1, read_sequence=0))
    third = receive(raft, Append(3, Position(1, 1), commands((2, 3)), 1, read_sequence=0), source=3)
    assert third.save == Save(2, HardState(3, 0), commands((2, 3)), None)


def test_rejects_unrequested_save_or_apply() -> None:
    raft = make_node(1)
    with pytest.raises(AssertionError, match="never issued"):
        raft.saved(1)
    with pytest.raises(AssertionError, match="not returned"):
        raft.applied(1, raft.now)


def test_rejects_unrequested_install() -> None:
    with pytest.raises(AssertionError, match="not returned"):
        make_node(1).installed(SnapshotMeta(Position(9, 1), THREE.encode()))


def test_acknowledgments_for_one_save_are_coalesced() -> None:
    raft = make_node(1)
    raft.step(
        Envelope(7, 2, 1, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=3)), 300
    )
    raft.step(
        Envelope(7, 2, 1, Append(2, Position(2, 2), commands((3, 2)), 1, read_sequence=4)), 300
    )
    ready = raft.ready()
    assert messages(ready) == []
    assert ready.save
    assert unwrap(raft.saved(ready.save.number)) == [AppendAccepted(2, match=3, read_sequence=4)]


def test_acknowledgments_follow_save_order() -> None:
    raft = make_node(1)
    first = receive(raft, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=0))
    second = receive(raft, Append(2, Position(2, 2), commands((3, 2)), 1, read_sequence=0))
    assert first.save
    assert second.save
    assert unwrap(raft.saved(first.save.number)) == [AppendAccepted(2, match=2, read_sequence=0)]
    assert unwrap(raft.saved(second.save.number)) == [AppendAccepted(2, match=3, read_sequence=0)]


def test_heartbeat_response_does_not_wait_for_entries() -> None:
    """If the response waited for the save, a follower's slow disk could make the leader lose its
    quorum.
    """
    raft = make_node(1)
    ready = receive(raft, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=0))
    assert ready.save
    raft.saved(ready.save.number)
    receive(raft, Append(2, Position(2, 2), commands((3, 2)), 1, read_sequence=0))
    assert HeartbeatResponse(2, 9) in messages(receive(raft, Heartbeat(2, 2, read_sequence=9)))


def test_heartbeat_response_reports_apply_backlog() -> None:
    raft = make_node(1)
    ready = receive(
        raft, Append(1, Position(1, 1), commands((2, 1), (3, 1), (4, 1)), 4, read_sequence=0)
    )
    raft.check_fitness(raft.now)
    raft.check_fitness(raft.now + raft.config.max_lag_ms + 1)
    behind = HeartbeatResponse(1, 9, impairment=Impairment.BEHIND, disk_ms=401)
    assert behind in messages(receive(raft, Heartbeat(1, 4, read_sequence=9)))
    assert ready.save
    raft.saved(ready.save.number)
    raft.ready()
    raft.applied(4, raft.now)
    assert messages(receive(raft, Heartbeat(1, 4, read_sequence=10))) == [
        HeartbeatResponse(1, 10, applied=4)
    ]


def test_heartbeat_response_waits_for_new_term() -> None:
    raft = make_node(1)
    ready = receive(raft, Heartbeat(2, 0, read_sequence=9))
    assert messages(ready) == []
    assert ready.save
    assert unwrap(raft.saved(ready.save.number)) == [HeartbeatResponse(2, 9)]


def test_pre_vote_response_does_not_wait_for_disk() -> None:
    raft = make_node(1)
    ready = receive(raft, VoteRequest(2, Position(1, 1), pre=True, forced=False))
    assert messages(ready) == [VoteResponse(2, True, pre=True)]
    assert ready.save is None


def test_committed_entries_are_returned_once_in_limited_batches() -> None:
    raft = make_node(1, 1, 1, 1, 1, max_apply_entries=2)
    ready = receive(raft, Append(1, Position(5, 1), [], 5, read_sequence=0))
    batches = [[entry.index for entry in ready.committed]]
    while committed := raft.ready().committed:
        batches.append([entry.index for entry in committed])
    assert batches == [[1, 2], [3, 4], [5]]


def test_deferred_saves_form_one_batch() -> None:
    raft = make_node(1)
    raft.step(
        Envelope(7, 2, 1, Append(2, Position(1, 1), commands((2, 2)), 1, read_sequence=0)), 300
    )
    assert raft.ready(take_save=False).save is None
    ready = receive(raft, Append(2, Position(2, 2), commands((3, 2)), 1, read_sequence=0))
    assert ready.save == Save(1, HardState(2, 0), commands((2, 2), (3, 2)), None)


def test_deferred_applies_form_one_batch() -> None:
    raft = make_node(1, 1, 1)
    raft.step(Envelope(7, 2, 1, Append(1, Position(3, 1), [], 1, read_sequence=0)), 300)
    assert raft.ready(take_committed=False).committed == ()
    ready = receive(raft, Append(1, Position(3, 1), [], 3, read_sequence=0))
    assert [entry.index for entry in ready.committed] == [1, 2, 3]


def test_recovers_unapplied_memberships_from_log() -> None:
    """Uncommitted memberships are recovered too, because they take effect when they are
    appended."""
    smaller = Membership({2: THREE.members[2]}, (1,))
    disk = [*entries((1, 2), THREE), Entry(2, 3, EntryKind.MEMBERSHIP, smaller.encode())]

    def read(first: int, last: int, max_bytes: int) -> Sequence[Entry]:
        return disk[first - 1 : last][:1]

    restarted = Node(
        RaftConfig(node=1, cluster=7),
        state=HardState(2, 1),
        log=Log(runs=[Position(1, 1), Position(2, 2)], last_index=3, applied=1, read=read),
        membership=THREE,
        now=0,
        random_below=lambda below: 0,
    )
    assert restarted.membership == smaller
    assert not restarted.removed, "the removal is not committed yet"


@pytest.mark.parametrize(
    "envelope",
    [
        Envelope(8, 2, 1, Heartbeat(9, 0, read_sequence=0)),
        Envelope(7, 2, 3, Heartbeat(9, 0, read_sequence=0)),
    ],
    ids=["another cluster", "another target"],
)
def test_ignores_misaddressed_messages(envelope: Envelope) -> None:
    raft = make_node(1)
    raft.step(envelope, 300)
    assert raft.ready() == Ready()
    assert raft.term == 1


def test_time_never_moves_backward() -> None:
    raft = make_node(1)
    raft.tick(700)
    raft.tick(100)
    assert raft.now == 700


def test_no_work_before_tick_deadline() -> None:
    for raft in (make_node(1), single(), make_node(1, members=voters(2, 3))):
        while raft.now < 4000:
            due = raft.tick_at
            assert due > raft.now
            raft.tick(due - 1)
            assert raft.ready() == Ready()
            raft.tick(due)
            while work(raft):
                pass


def test_only_voter_is_promotable() -> None:
    assert make_node(1).promotable
    assert not make_node(1, members=voters(2, 3)).promotable
    assert not make_node(1, members=voters(2, 3, learners=[1])).promotable


def test_reports_role_change_once() -> None:
    raft = make_node(1)
    ready = receive(raft, Heartbeat(2, 0, read_sequence=0), source=3)
    assert ready.role_change == (RoleName.FOLLOWER, 2, 3, "")
    assert receive(raft, Heartbeat(2, 0, read_sequence=0), source=3).role_change is None


def test_status_reflects_node_state() -> None:
    raft = single()
    status = raft.status()
    assert (status.node, status.role, status.term, status.vote, status.leader) == (
        1, RoleName.LEADER, 2, 1, 1,
    )  # fmt: skip
    assert (status.last, status.stored, status.committed, status.applied) == (
        Position(2, 2), 2, 2, 2,
    )  # fmt: skip
    assert status.lease_valid
    assert status.peers == {}


def test_snapshot_resets_log_and_journal() -> None:
    raft = make_node(1, 1)
    meta = SnapshotMeta(Position(9, 1), voters(1, 4).encode())
    assert receive(raft, InstallSnapshot(1, meta)).install == meta
    raft.installed(meta)
    ready = raft.ready()
    assert ready.save == Save(1, None, (), Position(9, 1))
    assert messages(ready) == [], "the acknowledgment must wait for the journal reset"
    assert unwrap(raft.saved(1)) == [AppendAccepted(1, match=9, read_sequence=0)]
    assert raft.membership.voters == [1, 4]


def test_install_waits_for_previous_journal_reset() -> None:
    raft = make_node(1, 1)
    first, second = (SnapshotMeta(Position(last, 1), THREE.encode()) for last in (9, 12))
    assert receive(raft, InstallSnapshot(1, first)).install == first
    raft.installed(first)
    ready = receive(raft, InstallSnapshot(1, second))
    assert ready.save == Save(1, None, (), Position(9, 1))
    assert ready.install is None, "a crash now would leave the database and journal inconsistent"
    raft.saved(1)
    assert raft.ready().install == second


def test_failed_install_leaves_node_unchanged() -> None:
    raft = make_node(1, 1)
    receive(raft, InstallSnapshot(1, SnapshotMeta(Position(9, 1), THREE.encode())))
    raft.install_failed()
    assert raft.log.last == Position(2, 1)
    assert raft.promotable
    append = Append(1, Position(2, 1), commands((3, 1)), 0, read_sequence=0)
    assert receive(raft, append).save == Save(1, None, commands((3, 1)), None)


def test_last_voter_cannot_be_removed() -> None:
    raft = single()
    with pytest.raises(Exception, match="last voter"):
        raft.change(RemoveMember(1))


def test_first_entry_contains_initial_membership() -> None:
    entry = first_membership_entry(THREE)
    assert (entry.term, entry.index, entry.kind) == (1, 1, EntryKind.MEMBERSHIP)
    assert entry.payload == THREE.encode()
