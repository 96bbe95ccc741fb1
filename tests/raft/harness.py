"""A deterministic, single-threaded Raft cluster for scripts and tests.

Messages stay in flight until they are delivered, and clocks move only when the test advances them.
Disk writes complete immediately unless the disk is paused. Raft's invariants are checked across all
nodes after every step.
"""

from collections.abc import Callable, Iterable, Sequence

from raftsql.raft.config import RaftConfig
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import (
    Entry,
    EntryKind,
    Envelope,
    HardState,
    InstallSnapshot,
    Message,
    NodeId,
    Position,
)
from raftsql.raft.node import Node
from raftsql.raft.ready import RoleName
from tests.raft.disk import Disk
from tests.raft.invariants import Invariants
from tests.raft.network import Network, Pattern
from tests.raft.replica import Replica
from tests.raft.state_machine import Machine

CLUSTER = 7
MAX_ROUNDS = 2000
"""Maximum number of delivery rounds or ticks before a helper gives up."""
CHECK_MS = 100
"""The interval at which a node checks whether it can serve, as in production."""


def voters(*nodes: NodeId, learners: Iterable[NodeId] = (), **priority: int) -> Membership:
    """Return a membership with these voters. A keyword such as `n2=5` sets a node's priority."""
    members = {
        node: Member(f"n{node}:1", f"d{node}", node in nodes, False, priority.get(f"n{node}", 0))
        for node in sorted({*nodes, *learners})
    }
    return Membership(members)


def entries(terms: Sequence[int], initial_membership: Membership) -> list[Entry]:
    """Return a log with one entry for each item of `terms`.

    The first entry holds the initial membership.
    """
    log_entries = [
        Entry(term, index, EntryKind.COMMAND, f"{index}@{term}".encode())
        for index, term in enumerate(terms, 1)
    ]
    if log_entries:
        log_entries[0] = Entry(terms[0], 1, EntryKind.MEMBERSHIP, initial_membership.encode())
    return log_entries


class Cluster:
    """A set of nodes, each with its own clock, and the network between them."""

    def __init__(self, *nodes: NodeId, log: Sequence[int] = (1,), **settings: int) -> None:
        """Bootstrap a cluster of these nodes. `log` has the term of each initial entry."""
        self.replicas: dict[NodeId, Replica] = {}
        self.network = Network()
        self.events: list[str] = []
        self.settings = {"commit_notice_ms": 2, **settings}
        self.initial_membership = voters(*nodes)
        self.snapshots: dict[Position, Machine] = {}
        self.random_values: dict[NodeId, int] = {}
        self.now = 0
        self.invariants = Invariants()
        for node in nodes:
            self.start(node, log=log)

    def __getitem__(self, node: NodeId) -> Node:
        """Return the running node with this ID."""
        return self.replicas[node].running

    def start(
        self,
        node: NodeId,
        *,
        log: Sequence[int] = (1,),
        term: int | None = None,
        vote: NodeId = 0,
        base: int = 0,
        applied: int | None = None,
    ) -> Replica:
        """Start a node.

        `log` lists the term of each entry, and the log is compacted up to index `base`.
        """
        log_entries = entries(log, self.initial_membership)
        state = HardState(max(log, default=0) if term is None else term, vote)
        machine = Machine(log_entries[: base if applied is None else applied])
        base_position = Position(base, log_entries[base - 1].term if base else 0)
        self.replicas[node] = Replica(
            RaftConfig(node=node, cluster=CLUSTER, **self.settings),
            Disk(state, log_entries[base:], base_position),
            machine,
            now=self.now,
            random_below=lambda below: self.random_values.get(node, 50 * node) % below,
            send=self._send,
            snapshots=self.snapshots,
            log_event=self.events.append,
        )
        return self.replicas[node]

    def _send(self, envelopes: list[Envelope]) -> None:
        for envelope in envelopes:
            self.invariants.sent(envelope)
        self.network.send(envelopes)

    def do(self, node: NodeId, action: Callable[[Node], object]) -> None:
        """Pass an input to one node, and check the invariants of the whole cluster."""
        replica = self.replicas[node]
        before = replica.node.log.committed if replica.node else 0
        replica.do(action)
        if replica.node and replica.node.log.committed > before:
            self.events.append(f"n{node} commits {replica.node.log.committed}")
        self.invariants.check(self.replicas)

    @property
    def live(self) -> list[Replica]:
        """The running nodes, in order of ID."""
        return [replica for _, replica in sorted(self.replicas.items()) if replica.node]

    # Messages.

    def message(self, source: NodeId, target: NodeId, message: Message, cluster: int = 7) -> None:
        """Deliver a handwritten message immediately."""
        envelope = Envelope(cluster, source, target, message)
        self.do(target, lambda node: node.step(envelope, self.replicas[target].now))

    def deliver(self, pattern: Pattern = Pattern(), count: int | None = None) -> list[Envelope]:  # noqa: B008
        """Deliver the matching messages in order. Any responses stay in flight."""
        taken = self.network.take(pattern, count)
        for envelope in taken:
            if envelope.target in self.replicas:
                replica = self.replicas[envelope.target]
                self.do(envelope.target, lambda node, e=envelope, r=replica: node.step(e, r.now))  # type: ignore[misc]
        return taken

    def stabilize(self) -> None:
        """Deliver messages until none are in flight."""
        for _ in range(MAX_ROUNDS):
            if not self.network.in_flight:
                return
            self.deliver()
        raise AssertionError("the cluster did not stabilize")

    # Time.

    def tick(self, node: NodeId, ms: int) -> None:
        """Advance one node's clock, and tick that node."""
        replica = self.replicas[node]
        replica.now += ms
        self.do(node, lambda raft: raft.tick(replica.now))

    def advance(self, ms: int, *, stabilize: bool = False, paused: Iterable[NodeId] = ()) -> None:
        """Advance all clocks by `ms`, and tick each node exactly at its timer deadlines.

        Nodes in `paused` are not ticked. If `stabilize` is set, messages are delivered immediately.
        """
        end = self.now + ms
        while True:
            if stabilize:
                self.stabilize()
            awake = [replica for replica in self.live if replica.id not in paused]
            due = min((max(r.running.tick_at - r.now, 1) for r in awake), default=ms + 1)
            step = min(due, end - self.now)
            if step <= 0:
                return
            self.now += step
            for replica in self.replicas.values():
                replica.now += step
            for replica in awake:
                if replica.node and self.now // CHECK_MS > (self.now - step) // CHECK_MS:
                    self.do(replica.id, lambda raft, r=replica: raft.check_fitness(r.now))  # type: ignore[misc]
                if replica.node and replica.now >= replica.node.tick_at:
                    self.do(replica.id, lambda raft, r=replica: raft.tick(r.now))  # type: ignore[misc]

    def campaign(self, node: NodeId) -> None:
        """Advance time until this node campaigns, without ticking the other nodes."""
        for _ in range(MAX_ROUNDS):
            if self[node].role.__class__.__name__ != "Follower":
                return
            self.now += 25
            for replica in self.replicas.values():
                replica.now += 25
            self.do(node, lambda raft: raft.tick(self.replicas[node].now))
        raise AssertionError(f"node {node} did not campaign")

    def elect(self, node: NodeId) -> None:
        """Elect `node`, and wait until all nodes know that the first entry of its term is
        committed.
        """
        self.campaign(node)
        self.stabilize()
        assert self.leader == node, f"node {node} was not elected"
        self.advance(self[node].config.commit_notice_ms, stabilize=True)

    @property
    def leader(self) -> NodeId:
        """The ID of the leader with the highest term, or 0 if there is no leader."""
        leading = [r.status for r in self.live if r.status.role is RoleName.LEADER]
        return max(leading, key=lambda status: status.term).node if leading else 0

    # Client requests and snapshots.

    def propose(self, node: NodeId, *texts: str) -> None:
        """Propose one command for each text."""
        self.do(node, lambda raft: raft.propose([text.encode() for text in texts]))

    def read(self, node: NodeId, request: int, *, lease: bool = False) -> None:
        """Request a read index on a node."""
        self.invariants.asked(node, request)
        self.do(node, lambda raft: self.replicas[node].read(raft, request, lease=lease))

    def compact(self, node: NodeId, upto: int) -> None:
        """Compact a node's log up to index `upto`, in memory and on disk."""
        self.do(node, lambda raft: raft.compact(upto))
        self.replicas[node].disk.compact(upto)

    def send_snapshot(self, source: NodeId, target: NodeId) -> None:
        """Send a snapshot of the leader's state machine to another node."""
        replica = self.replicas[source]
        assert replica.status.role is RoleName.LEADER, "only a leader can send a snapshot"
        snapshot = replica.machine.snapshot()
        self.snapshots[snapshot.last] = replica.machine.copy()
        install = InstallSnapshot(replica.running.term, snapshot)
        self.network.send([Envelope(CLUSTER, source, target, install)])

    # Disks and crashes.

    def pause_disk(self, node: NodeId) -> None:
        """Keep a node's writes pending instead of completing them."""
        self.replicas[node].disk_paused = True

    def resume_disk(self, node: NodeId) -> None:
        """Complete a node's pending writes, and complete later writes immediately."""
        replica = self.replicas[node]
        replica.disk_paused = False
        self.do(node, replica.sync_all)

    def sync(self, node: NodeId) -> None:
        """Complete a node's oldest pending write."""
        replica = self.replicas[node]
        assert replica.disk.writing, f"node {node} has no pending write"
        self.do(node, replica.sync)

    def crash(self, node: NodeId) -> None:
        """Crash a node, which loses its pending writes."""
        self.replicas[node].crash()

    def restart(self, node: NodeId, *, applied: int | None = None) -> None:
        """Restart a node from its durable state.

        If `applied` is given, first roll the state machine back to that index.
        """
        replica = self.replicas[node]
        assert replica.node is None, f"node {node} is already running"
        if applied is not None:
            assert applied >= replica.disk.base.index, "cannot roll back compacted entries"
            replica.machine.forget_after(applied)
        replica.disk_paused = replica.apply_paused = replica.install_paused = False
        replica.now = max(replica.now, self.now)
        replica.start()
        self.invariants.restarted(replica)
        self.invariants.check(self.replicas)
