"""A simulated node: the real Raft core with a simulated disk, state machine and clock.

The process handles each `Ready` as the production replica does, but the simulation controls every
delay and crash. A paused process queues its inputs while its clock keeps running. A crashed process
loses everything that is not durable, and can be restarted.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

from raftsql.raft.fitness import OwnWork
from raftsql.raft.leader import Leader
from raftsql.raft.log import Log
from raftsql.raft.membership import Membership, majority
from raftsql.raft.messages import (
    AppendAccepted,
    AppendRejected,
    Entry,
    Envelope,
    HeartbeatResponse,
    InstallSnapshot,
    NodeId,
    Position,
    SnapshotMeta,
    VoteResponse,
)
from raftsql.raft.node import Node
from raftsql.raft.ready import ProposalDropped, ReadGranted, Ready
from tests.simulator.disk import Disk
from tests.simulator.state_machine import StateMachine
from tests.simulator.timeline import MS, Clock

if TYPE_CHECKING:
    from tests.simulator.cluster import Cluster


COMMIT_GROUP_MS = 20
"""The delay in milliseconds for batching commits.

The delay applies only if the `lazy` setting is on, and only to batches with an odd number of
entries.
"""


class WriteWaiter(Protocol):
    """An object that is notified of the outcome of a write."""

    def payload(self) -> bytes: ...
    def acked(self, position: int | None) -> None: ...
    def failed(self) -> None: ...
    def unknown(self) -> None: ...
    def rejected(self, leader: NodeId) -> None: ...


class ReadWaiter(Protocol):
    """An object that is notified of the outcome of a read."""

    def completed(self, machine: StateMachine) -> None: ...
    def rejected(self, leader: NodeId) -> None: ...


HUNG_DISK_US = 10**15
"""The duration of a save on a disk that hangs."""

CHECK_US = 100_000
"""The interval at which a node checks whether it can serve."""


@dataclass(slots=True)
class Seen:
    """The state of the node when the invariants were last checked.

    The record is reset when the node restarts.
    """

    term: int
    vote: NodeId
    committed: int
    applied: int


class Process:
    """A node of the simulated cluster. The attribute `node` is None while the process is down."""

    def __init__(self, sim: Cluster, node_id: NodeId, disk: Disk, clock: Clock) -> None:
        self.id = node_id
        self.sim = sim
        self.rng = sim.rng
        self.timeline = sim.timeline
        self.settings = sim.settings
        self.config = sim.settings.config(node_id)
        self.clock = clock
        self.disk = disk
        disk.on_loss = sim.invariants.lost
        self.disk_us = sim.settings.disk_us
        self.machine = StateMachine()
        self.checkpoint = StateMachine()
        """The durable copy of the state machine, which survives a crash."""
        self.node: Node | None = None
        self.incarnation = 0
        self.paused = False
        self._stopped_at: int | None = None
        """The clock reading at the start of the current pause, or None if the clock keeps running.
        """
        self.disk_lost = False
        """Whether the disk was wiped. Such a node never restarts."""
        self.seen = Seen(0, 0, 0, 0)
        self.granted_votes: set[NodeId] = set()
        """The nodes that granted a vote or pre-vote since this node last campaigned."""
        self.campaign_term = 0
        self.responded_at: dict[tuple[NodeId, int], int] = {}
        """This node's clock when it last read a response, by (sender, term)."""
        self.set_backlog(0)
        self._reset_volatile()

    def _reset_volatile(self) -> None:
        self._inbox: list[tuple[Callable[..., None], tuple[Any, ...]]] = []
        self._pumping = False
        self._timer_at: int | None = None
        self._timer = 0
        self._disk_busy = False
        self._disk_generation = 0
        self._disk_started_us = 0
        self._work: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._working = False
        self._requests: list[WriteWaiter] = []
        self._waiting: dict[int, tuple[int, WriteWaiter]] = {}
        self._read_waiters: dict[int, ReadWaiter] = {}
        self._granted: list[ReadGranted] = []
        self._reads = 0
        self._snapshots: dict[SnapshotMeta, StateMachine] = {}
        self._snapshot_senders: dict[NodeId, Process] = {}

    # Lifecycle.

    @property
    def up(self) -> bool:
        """Whether the process is running or paused."""
        return self.node is not None

    @property
    def leads(self) -> bool:
        """Whether the node considers itself the leader."""
        return self.node is not None and isinstance(self.node.role, Leader)

    def start(self) -> None:
        """Start or restart the node from its durable state."""
        assert self.node is None
        assert not self.disk_lost
        self.incarnation += 1
        self.machine = self.checkpoint.copy()
        applied = self.machine.position
        if not self.disk.holds(applied):
            # It crashed after installing a snapshot, before resetting its log.
            self.disk.reset(applied)
        log = Log(
            base=self.disk.base,
            runs=self.disk.runs(),
            last_index=self.disk.last.index,
            applied=applied.index,
            read=self.disk.read,
        )
        self.node = Node(
            self.config,
            state=self.disk.state,
            log=log,
            membership=self.machine.membership,
            now=self.clock.now(),
            random_below=self.rng.randrange,
        )
        self.seen = Seen(self.node.term, self.node.vote, log.committed, log.applied)
        self.granted_votes.clear()
        self.sim.record("start", self.id)
        self._later(CHECK_US, self._check_fitness)
        self._schedule_pump()

    def crash(self) -> None:
        """Stop immediately, and lose a random part of the state that is not durable."""
        assert self.node is not None
        self.sim.record("crash", self.id)
        self.node = None
        self.incarnation += 1
        self.paused = False
        self.disk.crash(self.rng)
        if self.rng.random() < 0.3 and self.machine.position.index > self.checkpoint.position.index:
            self.checkpoint = self.machine.copy()
        waiting = [waiter for _, waiter in self._waiting.values()]
        requests, readers, senders = self._requests, self._read_waiters, self._snapshot_senders
        self._reset_volatile()
        for waiter in waiting:
            waiter.unknown()
        for writer in requests:
            writer.rejected(0)
        for reader in readers.values():
            reader.rejected(0)
        for sender in senders.values():
            sender.snapshot_failed(self.id)

    def pause(self, *, stop_clock: bool = False) -> None:
        """Pause the process. Its clock keeps running unless `stop_clock` is set."""
        self.sim.record("pause", self.id)
        self.paused = True
        self._stopped_at = self.clock.now() if stop_clock else None

    def resume(self) -> None:
        """Resume the process, and handle its queued inputs in order.

        Sometimes a timer tick is handled before the inputs.
        """
        if not self.paused:
            return
        self.sim.record("resume", self.id)
        self.paused = False
        if self._stopped_at is not None:
            self.clock.resume_from(self._stopped_at)
        inbox, self._inbox = self._inbox, []
        if self.rng.random() < 0.5:
            inbox.insert(0, (self._tick, ()))
        for call, arguments in inbox:
            call(*arguments)
            self.sim.invariants.after_input(self)
        self._schedule_pump()

    # Inputs.

    def post(self, incarnation: int, call: Callable[..., None], *arguments: Any) -> None:
        """Deliver an input to the process, unless the process has crashed since the input was sent.

        `incarnation` identifies the run of the process that the input is meant for.
        """
        if incarnation != self.incarnation or self.node is None:
            return
        if self.paused:
            self._inbox.append((call, arguments))
            return
        call(*arguments)
        self.sim.invariants.after_input(self)
        self._schedule_pump()

    def input(self, call: Callable[..., None], *arguments: Any) -> None:
        """Deliver an input to the currently running process."""
        self.post(self.incarnation, call, *arguments)

    def _later(self, delay_us: int, call: Callable[..., None], *arguments: Any) -> None:
        self.timeline.after(delay_us, self.post, self.incarnation, call, *arguments)

    def set_backlog(self, max_us: int) -> None:
        """Let the time for which messages wait to be read grow gradually to `max_us`."""
        self._max_backlog_us = max_us
        self._backlog_since = self.timeline.now

    def deliver(self, envelope: Envelope) -> None:
        """Read a message from the network, after the backlog."""
        if wait_us := min(self._max_backlog_us, self.timeline.now - self._backlog_since):
            self._later(wait_us, self.receive, envelope, None, None)
        else:
            self.input(self.receive, envelope, None, None)

    def receive(
        self, envelope: Envelope, attached: StateMachine | None, sender: Process | None
    ) -> None:
        """Handle a message. For InstallSnapshot, `attached` is the snapshot's state."""
        node = self.node
        assert node is not None
        message = envelope.message
        if isinstance(message, InstallSnapshot) and attached is not None:
            self._snapshots[message.snapshot] = attached
            if sender is not None:
                self._snapshot_senders[sender.id] = sender
        if isinstance(message, VoteResponse) and message.granted:
            self.granted_votes.add(envelope.source)
        if isinstance(message, AppendAccepted | AppendRejected | HeartbeatResponse):
            self.responded_at[envelope.source, message.term] = self.clock.now()
        node.step(envelope, self.clock.now())

    def write(self, waiter: WriteWaiter) -> None:
        """Queue a write for the next proposal."""
        self._requests.append(waiter)

    def read(self, waiter: ReadWaiter, *, lease: bool) -> None:
        """Start a linearizable read."""
        assert self.node is not None
        self._reads += 1
        self._read_waiters[self._reads] = waiter
        self.node.expect_readers()
        index = self.node.read(self._reads, self.clock.now(), lease=lease)
        if index is not None:
            self._granted.append(ReadGranted(self._reads, index))
            self._serve_reads()

    def peer_exited(self, peer: NodeId) -> None:
        """Report that a peer's process has exited."""
        if self.node is not None:
            self.node.report_process_exit(peer, self.clock.now())

    def snapshot_failed(self, peer: NodeId) -> None:
        """Report that the transport lost a snapshot."""
        self.input(self._snapshot_failed, peer)

    def _snapshot_failed(self, peer: NodeId) -> None:
        if self.node is not None:
            self.node.report_snapshot(peer)

    def snapshot_sent(self, peer: NodeId) -> None:
        """Report that the transport delivered a snapshot."""
        if self.node is not None:
            self.node.report_snapshot(peer)

    def unreachable(self, peer: NodeId) -> None:
        """Report that the transport lost its connection to a peer."""
        if self.node is not None:
            self.node.report_unreachable(peer)

    def _tick(self) -> None:
        assert self.node is not None
        was_leader = self.leads
        self.node.tick(self.clock.now())
        if was_leader and not self.leads:
            self.sim.invariants.leader_timed_out(self)

    def _check_fitness(self) -> None:
        assert self.node is not None
        self._later(CHECK_US, self._check_fitness)
        self.node.check_fitness(
            self.clock.now(), work=OwnWork.SOME if self._working else OwnWork.NONE
        )

    def _timer_fired(self, timer: int) -> None:
        if timer == self._timer:
            self._timer_at = None
            self._tick()

    # Ready handling.

    def _schedule_pump(self) -> None:
        """Schedule `_pump` after a short delay, so that inputs are handled in batches."""
        if not self._pumping:
            self._pumping = True
            delay = self.rng.randrange(self.settings.batch_delay_us)
            self.timeline.after(delay, self._pump, self.incarnation)

    def _pump(self, incarnation: int) -> None:
        node = self.node
        if incarnation != self.incarnation or node is None:
            return
        self._pumping = False
        if self.paused:
            return
        if self._requests:
            self._propose(node)
        lazy = self.settings.lazy
        ready = node.ready(
            take_save=not (lazy and self._disk_busy), take_committed=not (lazy and self._working)
        )
        if ready.role_change is not None:
            self.sim.record("role", self.id, *ready.role_change)
        self.sim.invariants.after_step(self, ready.messages, ready.save)
        for envelope in ready.messages:
            self.sim.send(self, envelope)
        if ready.save is not None:
            self.disk.pending.append(ready.save)
            self._start_disk()
        for peer in ready.snapshots_needed:
            self.sim.send_snapshot(self, peer)
        self._take_work(ready)
        self._take_reads(ready)
        self._set_timer(node)

    def _set_timer(self, node: Node) -> None:
        wake = node.tick_at
        if self._timer_at is None or wake < self._timer_at:
            self._timer_at = wake
            self._timer += 1
            self._later(self.clock.wait_us(wake), self._timer_fired, self._timer)

    def _propose(self, node: Node) -> None:
        requests, self._requests = self._requests, []
        while requests:
            size = self.settings.max_batch_size
            batch, requests = requests[:size], requests[size:]
            if self.settings.lazy:
                node.batch_for(COMMIT_GROUP_MS * (len(batch) % 2))
            try:
                proposed = node.propose([waiter.payload() for waiter in batch])
            except ProposalDropped as error:
                for waiter in batch:
                    waiter.rejected(error.leader)
                continue
            for offset, waiter in enumerate(batch):
                previous = self._waiting.pop(proposed.first + offset, None)
                if previous is not None:
                    previous[1].unknown()
                self._waiting[proposed.first + offset] = (proposed.term, waiter)

    # The disk.

    def set_disk_speed(self, disk_us: int) -> None:
        """Set the mean duration of a save in microseconds.

        The new speed also applies to the save in flight.
        """
        self.disk_us = disk_us
        if self._disk_busy:
            self._disk_busy, started_us = False, self._disk_started_us
            self._start_disk()
            self._disk_started_us = started_us

    def _start_disk(self) -> None:
        if not self._disk_busy and self.disk.pending:
            self._disk_busy, self._disk_started_us = True, self.timeline.now
            self._disk_generation += 1
            delay = 20 + int(self.rng.expovariate(1.0) * self.disk_us)
            self.timeline.after(delay, self._disk_done, self.incarnation, self._disk_generation)

    def _disk_done(self, incarnation: int, generation: int) -> None:
        """Complete a save.

        If the process is paused, the save becomes durable now, but the Raft core is notified only
        after the process resumes.
        """
        if incarnation != self.incarnation or generation != self._disk_generation:
            return
        self._disk_busy = False
        number = self.disk.finish()
        while self.disk.pending and self.rng.random() < 0.4:
            number = self.disk.finish()  # One sync covers several saves.
        duration_ms = (self.timeline.now - self._disk_started_us) // 1000
        self._start_disk()
        self.post(incarnation, self._saved, number, duration_ms)

    def _saved(self, number: int, duration_ms: int) -> None:
        assert self.node is not None
        released = self.node.saved(number, duration_ms)
        self.sim.invariants.after_step(self, released, None)
        for envelope in released:
            self.sim.send(self, envelope)

    def has_durably(self, position: Position) -> bool:
        """Return whether an entry would survive a crash, in the log or in the checkpoint."""
        return (
            self.disk.holds(position)
            or self.checkpoint.position.index >= position.index
            or (self.disk.base.index >= position.index)
        )

    # The state machine.

    def _take_work(self, ready: Ready) -> None:
        if ready.committed:
            self._work.append((self._apply, (ready.committed,)))
            self._schedule_pump()  # More entries may be committed than fit in one batch.
        if ready.install is not None:
            self._work.append((self._install, (ready.install,)))
        self._start_work()

    def _start_work(self) -> None:
        if self._work and not self._working:
            self._working = True
            delay = 10 + int(self.rng.expovariate(1.0) * self.settings.apply_us)
            call, arguments = self._work.popleft()
            self._later(delay, call, *arguments)

    def _apply(self, entries: list[Entry]) -> None:
        node = self.node
        assert node is not None
        self._working = False
        for entry in entries:
            self.sim.invariants.applied(entry)
            result = self.machine.apply(entry)
            waiting = self._waiting.pop(entry.index, None)
            if waiting is not None:
                term, waiter = waiting
                if term == entry.term:
                    waiter.acked(result)
                else:
                    waiter.failed()
        node.applied(entries[-1].index, node.now)
        node.limit_memory()
        if self.rng.random() < self.settings.checkpoint:
            self._checkpoint(node)
        self._serve_reads()
        self._start_work()

    def _checkpoint(self, node: Node) -> None:
        """Make the state machine durable, and compact the log."""
        self.checkpoint = self.machine.copy()
        tail = self.rng.randrange(self.settings.log_tail + 1)
        compact_index = min(self.checkpoint.position.index - tail, node.log.stored)
        if compact_index > node.log.base.index:
            node.compact(compact_index)
            if self.rng.random() < 0.8:
                self.disk.compact(compact_index)

    def _install(self, snapshot: SnapshotMeta) -> None:
        """Durably replace the state machine with a snapshot, and notify the core after a delay."""
        state = self._snapshots.pop(snapshot)
        if self.rng.random() < self.settings.install_failure_probability:
            self._later(100, self._install_failed)
            return
        self.machine = state.copy()
        self.checkpoint = state
        for index in [i for i in self._waiting if i <= snapshot.last.index]:
            self._waiting.pop(index)[1].unknown()
        self._later(self.rng.randrange(2 * MS), self._installed, snapshot)

    def _installed(self, snapshot: SnapshotMeta) -> None:
        assert self.node is not None
        self._working = False
        self._snapshot_senders.clear()
        self.node.installed(snapshot)
        self._serve_reads()
        self._start_work()

    def _install_failed(self) -> None:
        assert self.node is not None
        self._working = False
        self.node.install_failed()
        for sender in self._snapshot_senders.values():
            sender.snapshot_failed(self.id)
        self._snapshot_senders.clear()
        self._start_work()

    # Reads.

    def _take_reads(self, ready: Ready) -> None:
        for request in ready.reads_rejected:
            leader = self.node.leader if self.node else 0
            self._read_waiters.pop(request).rejected(leader)
        if ready.reads:
            self._granted += ready.reads
            self._serve_reads()

    def _serve_reads(self) -> None:
        applied = self.machine.position.index
        waiting = []
        for granted in self._granted:
            if granted.read_index <= applied:
                self._read_waiters.pop(granted.request).completed(self.machine)
            else:
                waiting.append(granted)
        self._granted = waiting

    # Support for the invariant checker.

    def holds_lease(self) -> bool:
        """Return whether the node's lease is valid now, even if the process is paused."""
        node = self.node
        if node is None or not isinstance(node.role, Leader):
            return False
        before, node.now = node.now, max(node.now, self.clock.now())
        try:
            return node.role.lease_valid()
        finally:
            node.now = before

    def check_campaign(self, term: int) -> None:
        """Check that the node won a pre-vote before it campaigned in a new term."""
        assert self.node is not None
        if term == self.campaign_term:
            return
        voters = self.node.membership.voters
        granted = {self.id, *self.granted_votes} & set(voters)
        assert len(granted) >= majority(len(voters)), (
            f"pre-vote: node {self.id} campaigns in term {term} with pre-votes from only "
            f"{sorted(granted)} of voters {voters}"
        )
        self.campaign_term = term
        self.granted_votes.clear()

    def newest_membership(self) -> Membership:
        """Return the node's current membership, or its last applied one if the node is down."""
        if self.node is not None:
            return self.node.membership
        return self.machine.membership
