"""A simulated Raft cluster that runs in one thread and is fully determined by a seed.

A simulation has two phases. In the safety phase, the nemesis (the fault injector) disrupts the
cluster. In the liveness phase, all faults are healed and the cluster must recover within a time
limit. An invariant violation raises AssertionError at the step where it occurs.
"""

import zlib
from collections.abc import Callable
from random import Random

from raftsql.raft.membership import Member, Membership, RemoveMember, first_membership_entry
from raftsql.raft.messages import (
    Envelope,
    HardState,
    InstallSnapshot,
    NodeId,
    SnapshotMeta,
    VoteResponse,
)
from tests.simulator.clients import Client
from tests.simulator.disk import Disk
from tests.simulator.invariants import Invariants
from tests.simulator.network import Network
from tests.simulator.oracle import Oracle
from tests.simulator.process import Process
from tests.simulator.settings import CLUSTER, Settings, random_settings
from tests.simulator.state_machine import StateMachine
from tests.simulator.timeline import MS, Clock, Timeline

MAX_STEPS = 150_000
"""Maximum number of events in a simulation. More events than this indicate a message storm."""


class Cluster:
    """The nodes, network, clients and checkers of one simulation."""

    def __init__(self, seed: int, *, settings: Settings | None = None, trace: bool = False) -> None:
        self.seed = seed
        self.rng = Random(seed)
        self.settings = settings or random_settings(self.rng)
        self.timeline = Timeline()
        self.network = Network(self.timeline, self.rng, self._arrive)
        self.network.conditions = self.settings.conditions
        self.oracle = Oracle()
        self.processes: dict[NodeId, Process] = {}
        self.values = 0
        self.sessions = 1000
        """The last session ID allocated for a background write."""
        self.workload_running = True
        """Whether clients keep starting operations."""
        self.quiet_until = 0
        """Time until which clients send no requests.

        Without new writes, partitioned nodes don't fall behind.
        """
        self.digest = 0
        """Digest of all recorded events. Two runs of the same seed have the same digest."""
        self.trace = trace
        self.on_vote: Callable[[Process], None] = lambda voter: None
        """Hook that is called when a node grants a vote.

        The nemesis uses the hook to crash the voter.
        """
        self.last_id = 0
        self.wiped: NodeId | None = None
        """A member that has lost its disk and has not been removed yet."""
        initial_nodes = range(1, self.settings.initial_nodes + 1)
        members = {node: Member(f"n{node}", f"d{node}") for node in initial_nodes}
        entry = first_membership_entry(Membership(members))
        self.invariants = Invariants(entry)
        for _ in initial_nodes:
            self.add_process(Disk(HardState(1, 0), [entry])).start()
        self.clients = [Client(self, number) for number in range(1, self.settings.clients + 1)]
        for client in self.clients:
            client.begin()

    def record(self, *event: object) -> None:
        """Add an event to the digest, and print it if tracing is enabled."""
        line = f"{self.timeline.now} {event}"
        self.digest = zlib.crc32(line.encode(), self.digest)
        if self.trace:
            print(f"{self.timeline.now / MS:10.2f}  {' '.join(map(str, event))}")

    # Processes.

    def add_process(self, disk: Disk) -> Process:
        """Create a node with a new ID and a randomly skewed clock."""
        self.last_id += 1
        skew = 1 + self.rng.choice([-1, 1, self.rng.uniform(-1, 1)]) * self.settings.drift
        clock = Clock(self.timeline, self.rng.randrange(1_000_000), skew)
        process = Process(self, self.last_id, disk, clock)
        self.processes[process.id] = process
        self.invariants.processes.append(process)
        return process

    def wiped_node_removal(self, leader: Process) -> RemoveMember | None:
        """Return the change that removes the wiped member, or None if no removal is needed."""
        assert leader.node is not None
        if self.wiped is None:
            return None
        committed_membership = leader.node.history.at(leader.node.log.committed)
        if self.wiped in committed_membership.removed:
            self.wiped = None
            return None
        return RemoveMember(self.wiped)

    def background_write(self, client: Client, target: Process | None = None) -> None:
        """Start a background write, unless the workload has stopped."""
        if self.workload_running:
            client.write_in_background(target)

    def alive(self) -> list[Process]:
        """Return the nodes whose disks have not been wiped, including nodes that are down."""
        return [process for process in self.processes.values() if not process.disk_lost]

    def leader(self) -> Process | None:
        """Return the leader with the highest term, if any."""
        leaders = [p for p in self.processes.values() if p.leads]
        return max(leaders, key=lambda p: p.node.term if p.node else 0, default=None)

    # Messages.

    def send(self, sender: Process, envelope: Envelope) -> None:
        """Send a message.

        If the message is dropped, sometimes tell the sender that the target is unreachable.
        """
        message = envelope.message
        if isinstance(message, VoteResponse) and message.granted and not message.pre:
            self.on_vote(sender)
        if not self.network.send(envelope) and self.rng.random() < 0.1:
            self.timeline.after(
                self.rng.randrange(300 * MS), sender.input, sender.unreachable, envelope.target
            )

    def _arrive(self, envelope: Envelope) -> None:
        target = self.processes.get(envelope.target)
        if target is None or not target.up:
            return
        message = envelope.message
        self.record(envelope.source, envelope.target, type(message).__name__, message.term)
        target.deliver(envelope)

    def send_snapshot(self, sender: Process, peer: NodeId) -> None:
        """Take a snapshot of the sender's state machine, and start sending it to a peer."""
        assert sender.node is not None
        state = sender.machine.copy()
        meta = SnapshotMeta(state.position, state.membership.encode())
        message = InstallSnapshot(sender.node.term, meta)
        envelope = Envelope(CLUSTER, sender.id, peer, message)
        delay = self.rng.randrange(1, 120) * MS
        self.timeline.after(
            delay, self._snapshot_arrived, sender, sender.incarnation, envelope, state
        )

    def _snapshot_arrived(
        self, sender: Process, incarnation: int, envelope: Envelope, state: StateMachine
    ) -> None:
        peer, rng = envelope.target, self.rng
        if sender.incarnation != incarnation:
            return
        target = self.processes[peer]
        lost = not target.up or not self.network.reaches(sender.id, peer)
        if lost or rng.random() < self.settings.snapshot_loss_probability:
            if rng.random() < 0.9:  # Otherwise the loss is not reported.
                sender.snapshot_failed(peer)
            return
        if rng.random() < 0.3:
            sender.input(self._report_snapshot_progress, sender, peer)
        copies = 2 if rng.random() < self.settings.conditions.duplicate else 1
        for _ in range(copies):
            delay = rng.randrange(1, 30) * MS if copies == 1 else rng.randrange(600 * MS)
            self.timeline.after(delay, self._deliver_snapshot, sender, envelope, state)
        if rng.random() < 0.9:
            # The transport may report completion before or after the follower responds.
            self.timeline.after(rng.randrange(60 * MS), sender.input, sender.snapshot_sent, peer)

    def _deliver_snapshot(self, sender: Process, envelope: Envelope, state: StateMachine) -> None:
        target = self.processes[envelope.target]
        if not target.up:
            sender.snapshot_failed(target.id)
            return
        self.record(sender.id, target.id, "InstallSnapshot", envelope.message.term)
        target.input(target.receive, envelope, state, sender)

    def _report_snapshot_progress(self, sender: Process, peer: NodeId) -> None:
        if sender.node is not None:
            sender.node.report_snapshot_progress(peer, sender.clock.now())

    def run(self, duration_ms: int) -> None:
        """Advance the simulation by `duration_ms`."""
        self.timeline.run(self.timeline.now + duration_ms * MS, max_steps=MAX_STEPS)
