"""A property-based test that runs random sequences of events and faults on a small cluster.

The harness checks its own invariants after every step, and this module adds invariants that compare
the nodes' logs. At the end, all faults are healed, and the cluster must converge and commit a new
entry.
"""

from itertools import combinations, pairwise

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from raftsql.raft.membership import (
    AddMember,
    Change,
    DemoteMember,
    InvalidMembershipChange,
    PromoteMember,
    RemoveMember,
)
from raftsql.raft.ready import ProposalDropped, RoleName
from tests.raft.harness import Cluster
from tests.raft.replica import Replica

NODES = st.integers(1, 3)
NEW_NODES = st.integers(4, 5)
POSITIONS = st.integers(0, 1 << 20)


class Histories(RuleBasedStateMachine):
    """A cluster of three initial nodes, and two more that may join."""

    def __init__(self) -> None:
        super().__init__()
        self.cluster = Cluster(
            1, 2, 3, max_append_entries=2, max_inflight_messages=2, max_tail_entries=3,
            max_tail_bytes=20, snapshot_timeout_ms=2000, max_apply_entries=2,
        )  # fmt: skip
        self.requests = 0

    def replica(self, node: int) -> Replica | None:
        member = self.cluster.replicas.get(node)
        return member if member and member.node else None

    # Messages.

    @precondition(lambda self: self.cluster.network.in_flight)
    @rule(position=POSITIONS)
    def deliver_one(self, position: int) -> None:
        in_flight = self.cluster.network.in_flight
        in_flight.insert(0, in_flight.pop(position % len(in_flight)))
        self.cluster.deliver(count=1)

    @rule(count=st.integers(1, 12))
    def deliver_some(self, count: int) -> None:
        self.cluster.deliver(count=count)

    @rule()
    def deliver_all(self) -> None:
        self.cluster.stabilize()

    @precondition(lambda self: self.cluster.network.in_flight)
    @rule(position=POSITIONS)
    def drop_message(self, position: int) -> None:
        in_flight = self.cluster.network.in_flight
        in_flight.pop(position % len(in_flight))

    @precondition(lambda self: self.cluster.network.in_flight)
    @rule(position=POSITIONS)
    def duplicate_message(self, position: int) -> None:
        in_flight = self.cluster.network.in_flight
        in_flight.append(in_flight[position % len(in_flight)])

    @rule(source=NODES, other=NODES)
    def add_partition(self, source: int, other: int) -> None:
        self.cluster.network.partition(source, other)

    @rule()
    def heal_partitions(self) -> None:
        self.cluster.network.heal()

    # Time.

    @rule(ms=st.integers(1, 400), paused=st.sets(NODES, max_size=1))
    def advance_time(self, ms: int, paused: set[int]) -> None:
        self.cluster.advance(ms, paused=paused)

    @rule(node=NODES)
    def campaign(self, node: int) -> None:
        member = self.replica(node)
        if not member or member.status.role is not RoleName.FOLLOWER:
            return
        # A follower doesn't campaign while it is saving its term or its vote.
        if member.running.promotable and member.running.state_is_durable():
            self.cluster.campaign(node)

    @rule(node=NODES, dead=NODES)
    def report_exit(self, node: int, dead: int) -> None:
        if node in self.cluster.replicas and not self.replica(dead):
            now = self.cluster.replicas[node].now
            self.cluster.do(node, lambda raft: raft.report_process_exit(dead, now))

    # Disks and crashes.

    @rule(node=NODES)
    def pause_disk(self, node: int) -> None:
        self.cluster.pause_disk(node)

    @rule(node=NODES)
    def sync_one_write(self, node: int) -> None:
        if self.replica(node) and self.cluster.replicas[node].disk.writing:
            self.cluster.sync(node)

    @rule(node=NODES)
    def resume_disk(self, node: int) -> None:
        self.cluster.resume_disk(node)

    @rule(node=NODES)
    def crash(self, node: int) -> None:
        self.cluster.crash(node)

    @rule(node=NODES, lag=st.integers(0, 3))
    def restart(self, node: int, lag: int) -> None:
        replica = self.cluster.replicas[node]
        if replica.node is None:
            applied = max(replica.machine.position.index - lag, replica.disk.base.index)
            self.cluster.restart(node, applied=applied)

    # Requests.

    @rule(node=NODES, count=st.integers(1, 4))
    def propose(self, node: int, count: int) -> None:
        if self.replica(node):
            try:
                self.cluster.propose(node, *"abcd"[:count])
            except ProposalDropped:
                return

    @rule(node=NODES, lease=st.booleans())
    def read(self, node: int, lease: bool) -> None:
        if self.replica(node):
            self.requests += 1
            self.cluster.read(node, self.requests, lease=lease)

    @rule(node=NODES, other=NODES)
    def transfer_leadership(self, node: int, other: int) -> None:
        self.attempt(node, lambda raft: raft.transfer_leadership(other))

    @rule(node=NODES, other=NODES)
    def report_unreachable(self, node: int, other: int) -> None:
        self.attempt(node, lambda raft: raft.report_unreachable(other))

    @rule(node=NODES, new_node=NEW_NODES, manual=st.booleans())
    def add_member(self, node: int, new_node: int, manual: bool) -> None:
        self.change(node, AddMember(new_node, f"n{new_node}:1", f"d{new_node}", promote=not manual))
        if new_node not in self.cluster.replicas:
            self.cluster.start(new_node, log=())

    @rule(
        node=NODES,
        kind=st.sampled_from([PromoteMember, DemoteMember, RemoveMember]),
        other=st.integers(1, 5),
    )
    def change_member(self, node: int, kind: type[PromoteMember], other: int) -> None:
        self.change(node, kind(other))

    def change(self, node: int, change: Change) -> None:
        self.attempt(node, lambda raft: raft.change(change))

    def attempt(self, node: int, action: object) -> None:
        if self.replica(node):
            try:
                self.cluster.do(node, action)  # type: ignore[arg-type]
            except ProposalDropped, InvalidMembershipChange:
                return

    # Snapshots.

    @rule(node=NODES, kept=st.integers(0, 3))
    def compact(self, node: int, kept: int) -> None:
        member = self.replica(node)
        if member:
            self.cluster.compact(node, max(member.running.log.applied - kept, 0))

    @rule(node=NODES, outcome=st.sampled_from(["delivered", "failed", "lost"]))
    def send_needed_snapshots(self, node: int, outcome: str) -> None:
        member = self.replica(node)
        while member and member.snapshots_needed:
            self.send_snapshot(member, member.snapshots_needed.pop(), outcome)

    def send_snapshot(self, source: Replica, peer: int, outcome: str) -> None:
        if source.status.role is not RoleName.LEADER:
            return  # A new leader will decide for itself whether the peer needs a snapshot.
        if outcome == "delivered":
            self.cluster.send_snapshot(source.id, peer)
            self.cluster.do(source.id, lambda node: node.report_snapshot(peer))
        elif outcome == "failed":
            self.cluster.do(source.id, lambda node: node.report_snapshot(peer))

    @rule(node=NODES, other=NODES)
    def send_unneeded_snapshot(self, node: int, other: int) -> None:
        member = self.replica(node)
        if (
            member
            and member.status.role is RoleName.LEADER
            and node != other
            and member.machine.entries
        ):
            self.cluster.send_snapshot(node, other)

    # Invariants.

    @invariant()
    def no_assertion_failed(self) -> None:
        assert [member.stopped for member in self.cluster.replicas.values() if member.stopped] == []

    @invariant()
    def logs_match(self) -> None:
        """Check Log Matching: if two logs share an entry's index and term, they are identical up to
        that entry.
        """
        for one, other in combinations(self.cluster.live, 2):
            left, right = one.running.log, other.running.log
            first = max(left.base.index, right.base.index)
            last = min(left.last.index, right.last.index)
            same = [left.term(i) == right.term(i) for i in range(first, last + 1)]
            assert same == sorted(same, reverse=True), "logs match again after diverging"

    @invariant()
    def states_are_prefixes_of_each_other(self) -> None:
        machines = sorted(
            (member.machine.entries for member in self.cluster.replicas.values()), key=len
        )
        for shorter, longer in pairwise(machines):
            assert longer[: len(shorter)] == shorter

    @invariant()
    def leader_has_all_committed_entries(self) -> None:
        leading = [member for member in self.cluster.live if member.status.role is RoleName.LEADER]
        newest = max(leading, key=lambda raft: raft.status.term, default=None)
        if newest is None or newest.status.term < max(
            member.disk.state.term for member in self.cluster.replicas.values()
        ):
            return
        log = newest.running.log
        for index, term in self.cluster.invariants.committed.items():
            assert index < log.base.index or log.term(index) == term

    def teardown(self) -> None:
        """Heal all faults, and check that the cluster elects one leader, commits and converges."""
        cluster = self.cluster
        cluster.network.heal()
        for node, replica in cluster.replicas.items():
            if replica.node is None:
                assert not replica.stopped
                cluster.restart(node)
            cluster.resume_disk(node)
        self.run_until_converged()
        leader = cluster.replicas[self.only_leader()]
        cluster.propose(leader.id, "final")
        self.run_until_converged()
        assert b"final" in [entry.payload for entry in leader.machine.entries]
        self.no_assertion_failed()

    def run_until_converged(self) -> None:
        """Run for up to 20 s of simulated time, delivering snapshots, until all nodes agree."""
        for _ in range(40):
            self.cluster.advance(500, stabilize=True)
            for replica in self.cluster.live:
                while replica.snapshots_needed:
                    self.send_snapshot(replica, replica.snapshots_needed.pop(), "delivered")
            if self.has_converged():
                return
        raise AssertionError("the cluster did not converge after healing")

    def has_converged(self) -> bool:
        """Return whether there is a leader and all members have applied the leader's whole log."""
        leader = self.cluster.replicas.get(self.cluster.leader)
        if leader is None or leader.status.applied < leader.status.last.index:
            return False
        if leader.status.transferring_to:
            return False
        members = leader.running.membership.members.keys() & self.cluster.replicas.keys()
        return all(
            self.cluster.replicas[node].machine.entries == leader.machine.entries
            for node in members
        )

    def only_leader(self) -> int:
        roles = {member.id: member.status.role for member in self.cluster.live}
        leaders = [node for node, role in roles.items() if role is RoleName.LEADER]
        assert len(leaders) == 1, f"expected one leader after healing: {roles}"
        return leaders[0]


TestHistories = pytest.mark.slow(pytest.mark.timeout(100)(Histories.TestCase))
TestHistories.settings = settings(
    max_examples=60,
    stateful_step_count=60,
    suppress_health_check=list(HealthCheck),
)
