"""Runs one seed: a safety phase with faults, then a liveness phase that checks recovery."""

import traceback
from dataclasses import dataclass

from raftsql.raft.membership import RemoveMember
from tests.simulator.clients import Client, ReadOperation, WriteOperation, submit_read
from tests.simulator.cluster import Cluster
from tests.simulator.nemesis import Nemesis
from tests.simulator.process import HUNG_DISK_US, Process
from tests.simulator.state_machine import Write

MAX_PAUSE_MS = 2_000
MAX_RECOVERY_MS = 15_000
"""Time limit in milliseconds for the liveness phase.

The limit allows for several elections, and for one snapshot transfer that fails silently and has to
time out.
"""


@dataclass(slots=True)
class Outcome:
    """The result and the statistics of one simulation."""

    seed: int
    failure: str | None
    digest: int
    steps: int
    commits: int
    reads: int
    elections: int
    details: str = ""
    suspend: bool = False
    """Whether the nemesis also suspended machines."""

    @property
    def check(self) -> str:
        """The name of the violated invariant."""
        return (self.failure or "").split(":")[0]


def simulate(seed: int, *, trace: bool = False, suspend: bool = False) -> Outcome:
    """Simulate one seed. With `suspend`, the nemesis also suspends machines."""
    sim = Cluster(seed, trace=trace)
    if suspend:
        sim.settings.faults["suspend"] = sum(sim.settings.faults.values()) // 3
    failure, details = None, ""
    try:
        nemesis = Nemesis(sim)
        nemesis.begin()
        sim.run(sim.settings.safety_ms)
        nemesis.heal_all()
        Recovery(sim, nemesis).run()
    except AssertionError as error:
        failure, details = (
            str(error) or "assertion failed without a message",
            traceback.format_exc(),
        )
    except Exception as error:
        failure, details = f"crash: {type(error).__name__}: {error}", traceback.format_exc()
    return Outcome(
        seed=seed, failure=failure, digest=sim.digest, steps=sim.timeline.steps,
        commits=len(sim.invariants.committed), reads=sim.oracle.reads,
        elections=len(sim.invariants.leaders), details=details, suspend=suspend,
    )  # fmt: skip


class Recovery:
    """The liveness phase, which checks that the cluster recovers after all faults are healed."""

    def __init__(self, sim: Cluster, nemesis: Nemesis) -> None:
        self.sim = sim
        self.nemesis = nemesis
        self.remaining_ms = MAX_RECOVERY_MS

    def run(self) -> None:
        """Check that the cluster elects a leader, converges, and serves writes and reads."""
        self._wait(self._one_leader, "a leader that all members follow")
        self._remove_wiped_node()
        self.sim.workload_running = False
        self._wait(self._converged, "equal logs")
        self._write()
        self._wait(self._converged, "equal logs after a new write")
        self._read_everywhere()
        # A leadership transfer may have added an entry in the meantime.
        self._wait(self._converged, "equal logs at the end")
        self._check_end()
        self._survive_hung_disk()

    def _survive_hung_disk(self) -> None:
        """Check that writes resume within two seconds after the leader's disk has stopped."""
        leader = self._leader()
        assert leader.node is not None
        if len(leader.node.membership.voters) < 3:
            return
        self.remaining_ms = MAX_RECOVERY_MS

        def all_can_serve() -> bool:
            nodes = [process.node for process in self._members(self._leader())]
            return all(node is not None and not node.impairment for node in nodes)

        self._wait(lambda: self._converged() and all_can_serve(), "all nodes to recover")
        leader = self._leader()
        leader.set_disk_speed(HUNG_DISK_US)
        # A clock that runs slow stretches the timeouts.
        self.remaining_ms = round(MAX_PAUSE_MS / (1 - self.sim.settings.drift))
        self._write("a write after the leader's disk has hung")

    def _wait(self, done: object, description: str) -> None:
        assert callable(done)
        while not done():
            assert self.remaining_ms > 0, f"liveness: timed out waiting for {description}"
            self.remaining_ms -= 50
            self.sim.run(50)

    def _leader(self) -> Process:
        leader = self.sim.leader()
        assert leader is not None, "liveness: the leader was lost without any fault"
        return leader

    def _members(self, leader: Process) -> list[Process]:
        assert leader.node is not None
        return [self.sim.processes[node] for node in leader.node.membership.members]

    def _one_leader(self) -> bool:
        leader = self.sim.leader()
        if leader is None or leader.node is None:
            return False
        return all(
            p.disk_lost or (p.node is not None and p.node.leader == leader.id)
            for p in self._members(leader)
        )

    def _remove_wiped_node(self) -> None:
        def removed() -> bool:
            leader = self.sim.leader()
            if leader is None:
                return False
            change = self.sim.wiped_node_removal(leader)
            if change is None:
                return True
            leader.input(self._propose_removal, leader, change)
            return False

        self._wait(removed, "removal of the wiped member")

    def _propose_removal(self, leader: Process, change: RemoveMember) -> None:
        if leader.leads:
            self.nemesis.propose(leader, change)

    def _converged(self) -> bool:
        """Return whether all members follow one leader and have applied its entire log."""
        if not self._one_leader():
            return False
        leader = self._leader()
        assert leader.node is not None
        last = leader.node.log.last
        status = leader.node.status()
        if status.transferring_to or status.committed != last.index:
            return False
        if any(
            peer.match != last.index or peer.state != "replicating"
            for peer in status.peers.values()
        ):
            return False
        learners = [m for m in status.membership.learners if status.membership.members[m].promote]
        return not learners and all(
            p.node is not None and p.node.log.last == last and p.node.log.applied == last.index
            for p in self._members(leader)
        )

    def _write(self, description: str = "a new write") -> None:
        """Wait until the leader acknowledges a new write."""
        client = Client(self.sim, 999)
        values: list[int] = []

        def acknowledged() -> bool:
            if values and values[-1] in self.sim.oracle.acknowledged:
                return True
            leader = self.sim.leader()
            if leader is not None:
                self.sim.values += 1
                value = self.sim.values
                values.append(value)
                self.sim.sessions += 1
                operation = WriteOperation(client, Write(self.sim.sessions, 1, 0, value))
                operation.background = True
                operation.attempts = 8  # Don't retry. The next poll sends a new write.
                operation.begin_at(leader)
            return False

        self._wait(acknowledged, description)

    def _read_everywhere(self) -> None:
        """Check that every member serves a quorum read and a lease read."""
        for process in self._members(self._leader()):
            for lease in (False, True):
                self._read_at(process, lease=lease)

    def _read_at(self, process: Process, *, lease: bool) -> None:
        client = Client(self.sim, 999)
        before = self.sim.oracle.reads
        operations: list[ReadOperation] = []

        def completed() -> bool:
            if self.sim.oracle.reads > before:
                return True
            if not operations or operations[-1].rejections:
                operation = ReadOperation(client, 0)
                operation.background = True
                operations.append(operation)
                process.input(submit_read, process, operation, lease)
            return False

        self._wait(completed, f"a read on node {process.id}")

    def _check_end(self) -> None:
        members = self._members(self._leader())
        for process in members:
            self.sim.oracle.end(process.machine.lists)
        first = members[0].machine
        for process in members[1:]:
            assert process.machine == first, "applied: two nodes have different states"
