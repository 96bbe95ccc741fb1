"""Planned handovers, planned stops and VACUUMs in the replica simulator, and their invariants.

The replica's own `Handover` and `VacuumRound` make all decisions. This module takes the place of
the coroutines around them, and checks that:

- A node never starts a VACUUM while another one runs it, unless a leader couldn't reach that node.
- A planned successor has applied the whole log before it is told to take over.
- The write lock is closed only during a handover, and every handover ends.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from raftsql.raft.messages import NO_NODE, Envelope, NodeId, TimeoutNow
from raftsql.raft.ready import ProposalDropped
from raftsql.replica.handover import Handover, HandoverPhase
from raftsql.replica.limitations import Limitation
from raftsql.replica.requests import RequestError
from raftsql.replica.vacuum import VacuumStatus
from raftsql.replica.vacuum_round import Finish, StartPeer, VacuumRound
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

HAND_OVER_MS = 2_000
POLL_US = 500 * MS
CALL_TIMEOUT_US = 2_000 * MS

Respond = Callable[[VacuumStatus | None], None]


class Maintenance:
    """The operators and the VACUUM clients of one simulation."""

    def __init__(self, sim: ReplicaSimulation) -> None:
        self._sim = sim
        self.vacuums: set[int] = set()
        """The indexes of the VACUUMs whose clients are still polling."""
        self.outcomes: Counter[str] = Counter()
        self.start_delay_us = 0
        """The added latency of the next call that starts a VACUUM."""
        self.delayed_node = NO_NODE
        """The target of that call, once it is under way."""
        self._unreached: dict[NodeId, set[NodeId]] = {}
        """For each node's latest run, the peers that its leader could not reach beforehand."""

    @property
    def is_idle(self) -> bool:
        replicas = [p.replica for p in self._sim.processes.values() if p.replica is not None]
        return not self.vacuums and not any(replica.handovers for replica in replicas)

    # Handovers.

    def hand_over(
        self, process: Process, target: NodeId, then: Callable[[], None] = lambda: None
    ) -> Handover | None:
        """Begin a handover if the node leads, and call `then` afterward in any case."""

        def done(failure: str) -> None:
            self._sim.record("handed over", process.id, failure)
            self.outcomes["failed handover" if failure else "handover"] += 1
            then()

        assert process.replica is not None
        with suppress(ProposalDropped):
            return process.replica.hand_over(target, HAND_OVER_MS, give_up=lambda: False, done=done)
        then()
        return None

    def stop(self, process: Process) -> None:
        """Stop a node as a signal does. It restarts a while later."""

        def exit_process() -> None:
            assert process.replica is not None
            process.replica.stop()
            assert not process.replica.lock.is_closed, "handover: a stop left the write lock closed"
            self._sim.crashed(process)

        assert process.replica is not None
        process.replica.limitations.set(Limitation.STOPPING, True)
        self.hand_over(process, NO_NODE, partial(process.later, MS, exit_process))

    def check_sent(self, process: Process, envelope: Envelope) -> None:
        if isinstance(envelope.message, TimeoutNow) and _is_in(process, HandoverPhase.TRANSFERRING):
            node, successor = process.node, self._sim.processes[envelope.target]
            assert node is not None
            has_stepped_down = node.leader != node.id
            assert has_stepped_down or successor.highest_applied >= node.log.last.index, (
                f"handover: node {successor.id} is told to take over before it has applied the log"
            )

    def check_lock(self, process: Process) -> None:
        assert process.replica is not None
        if process.replica.lock.is_closed:
            assert _is_in(process, HandoverPhase.DRAINING, HandoverPhase.TRANSFERRING), (
                f"handover: the write lock of node {process.id} stays closed"
            )

    # VACUUM.

    def vacuum(self) -> None:
        """Begin a VACUUM, whose client polls the leader until it has a result."""
        leader = self._sim.leader()
        if leader is not None and leader.applied not in self.vacuums:
            self.vacuums.add(leader.applied)
            self._poll(leader.applied)

    def _poll(self, index: int) -> None:
        if index in self.vacuums:
            self._sim.timeline.after(POLL_US, self._poll, index)
            if (leader := self._sim.leader()) is not None:
                leader.post(leader.incarnation, partial(self._polled, leader, index))

    def _polled(self, leader: Process, index: int) -> None:
        assert leader.replica is not None
        if index in leader.rounds:
            leader.rounds[index].polled_ms = leader.now_ms()
        else:
            self._ask_peers(leader, VacuumRound(leader.replica, index, leader.rounds))

    def _ask_peers(self, leader: Process, round_: VacuumRound) -> None:
        peers = round_.peers()
        responses: dict[NodeId, VacuumStatus | None] = {}

        def responded(peer: NodeId, status: VacuumStatus | None) -> None:
            responses[peer] = status
            if len(responses) == len(peers):
                self._step(leader, round_, responses)

        for peer in peers:
            self._call(leader, round_, peer, partial(responded, peer))
        if not peers:
            self._step(leader, round_, responses)

    def _step(
        self, leader: Process, round_: VacuumRound, responses: dict[NodeId, VacuumStatus | None]
    ) -> None:
        step = round_.next(responses, leader.now_ms())
        if isinstance(step, Finish):
            round_.close()
            if not isinstance(step.result, RequestError):
                self._sim.record("vacuum finished", round_.index, step.result)
                self.vacuums.discard(round_.index)
                self.outcomes["vacuum"] += 1
            return
        pause = partial(leader.later, step.ms * MS, partial(self._ask_peers, leader, round_))
        if isinstance(step, StartPeer):
            unreached = {n for n in self._sim.processes if n != leader.id and not responses.get(n)}
            self._call(leader, round_, step.node, lambda _: pause(), start=unreached)
        else:
            pause()

    def _call(
        self,
        leader: Process,
        round_: VacuumRound,
        node: NodeId,
        respond: Respond,
        start: set[NodeId] | None = None,
    ) -> None:
        """Call a peer. To start the peer, pass the nodes that the leader couldn't reach."""
        sim, peer, incarnation = self._sim, self._sim.processes[node], leader.incarnation
        is_open = True

        def finish(status: VacuumStatus | None) -> None:
            nonlocal is_open
            if is_open:
                is_open = False
                leader.post(incarnation, partial(respond, status))

        def handle() -> None:
            assert peer.replica is not None
            if not is_open:
                return  # The peer was paused beyond the call's deadline.
            was_running = peer.is_vacuuming
            status = peer.replica.vacuum.respond(round_.index, round_.term, start=start is not None)
            if peer.is_vacuuming and not was_running:
                self._check_start(peer, start or set())
            if sim.network.reaches(node, leader.id):
                sim.timeline.after(sim.network_us(), finish, status)

        def arrive() -> None:
            if peer.replica is None:
                finish(None)
            elif sim.network.reaches(leader.id, node):
                peer.post(peer.incarnation, handle)

        delay_us = sim.network_us()
        if start is not None and self.start_delay_us:
            delay_us, self.start_delay_us, self.delayed_node = self.start_delay_us, 0, node
        sim.timeline.after(delay_us, arrive)
        sim.timeline.after(CALL_TIMEOUT_US, finish, None)

    def _check_start(self, process: Process, unreached: set[NodeId]) -> None:
        self._sim.record("vacuum", process.id)
        self._unreached[process.id] = unreached
        for other in self._sim.processes.values():
            if other is not process and other.is_vacuuming:
                assert other.id in unreached or process.id in self._unreached[other.id], (
                    f"vacuum: node {process.id} starts while node {other.id} is running"
                )


def _is_in(process: Process, *phases: HandoverPhase) -> bool:
    assert process.replica is not None
    return any(handover.phase in phases for handover in process.replica.handovers)
