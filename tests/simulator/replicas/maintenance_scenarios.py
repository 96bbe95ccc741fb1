"""Directed scenarios that interrupt a handover or a VACUUM at a chosen moment."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from raftsql.raft.messages import NO_NODE
from raftsql.replica.handover import GRACE_MS, MAX_DRAIN_MS, HandoverPhase
from raftsql.replica.requests import Write
from raftsql.replica.write_queue.scheduled_transaction import (
    LockMode,
    ScheduledTransaction,
    TransactionRequest,
)
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import Done, Settings, Statement
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS
from tests.support.replica_harness import RecordingReply

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation


def crash_leader_during_vacuum(sim: ReplicaSimulation) -> None:
    _await_vacuum(sim)
    sim.crashed(_leader(sim))


def stop_during_vacuum(sim: ReplicaSimulation) -> None:
    """Stop the leader while a follower vacuums, and then a follower during its own run."""
    _await_vacuum(sim)
    _stop(sim, _leader(sim))
    sim.settle()
    _stop(sim, _await_vacuum(sim))


def crash_successor(sim: ReplicaSimulation) -> None:
    """Crash the successor in each phase of a handover, and once more when it campaigns."""
    for phase in (
        HandoverPhase.FINDING,
        HandoverPhase.GRACE,
        HandoverPhase.DRAINING,
        HandoverPhase.TRANSFERRING,
        None,
    ):
        _crash_successor_in(sim, phase)
        sim.settle()


def _crash_successor_in(sim: ReplicaSimulation, phase: HandoverPhase | None) -> None:
    leader = _leader(sim)
    successor = next(p for p in sim.processes.values() if p is not leader)
    if phase is HandoverPhase.FINDING:
        successor.pause()
        sim.advance(200)
    blocker = _begin(leader)  # An open transaction prolongs GRACE and DRAINING.
    handover = sim.maintenance.hand_over(leader, successor.id)
    assert handover is not None
    leader.pump()
    for passed in (HandoverPhase.GRACE, HandoverPhase.DRAINING):
        if phase is HandoverPhase.FINDING:
            break
        _step_until(sim, partial(lambda wanted: handover.phase is wanted, passed), passed.name)
        if phase is passed:
            break
        ending, blocker = blocker, _begin(leader)
        leader.post(leader.incarnation, ending.rollback)
    if phase is None:
        _step_until(sim, partial(_has_left_term, successor, leader.term), "the campaign")
    else:
        _step_until(sim, lambda: handover.phase is phase, phase.name)
    sim.crashed(successor)
    leader.post(leader.incarnation, blocker.rollback)


def delay_start_of_vacuum(sim: ReplicaSimulation) -> None:
    """Deliver a leader's order to start a VACUUM after the next leader has started another node."""
    maintenance, leader = sim.maintenance, _leader(sim)
    maintenance.start_delay_us, sim.vacuum_us = 1_500 * MS, 2_000 * MS
    maintenance.vacuum()
    _step_until(sim, lambda: maintenance.delayed_node != NO_NODE, "the order to start")
    maintenance.hand_over(leader, maintenance.delayed_node)
    sim.advance(1_500)
    assert any(p.is_vacuuming for p in sim.processes.values()), (
        "scenario: the next leader has started no node"
    )
    sim.vacuum_us = MS


def write_throughout_vacuum(sim: ReplicaSimulation) -> None:
    """Keep a write open for longer than a handover waits, when only the leader is left."""
    sim.workload_running, sim.vacuum_us = False, MS
    sim.wait(lambda: not sim.active_clients, "all clients to finish")
    leader, reply = _leader(sim), RecordingReply()
    transaction = _begin(leader, LockMode.IMMEDIATE)
    request = TransactionRequest([Statement("UPDATE ballast SET v = 7")], RecordingReply())
    leader.post(leader.incarnation, partial(transaction.execute, request, None))
    sim.maintenance.vacuum()
    sim.advance(GRACE_MS + MAX_DRAIN_MS + 2_000)
    assert sim.vacuums == len(sim.processes) - 1 or not leader.leads, "scenario: no VACUUM ran"
    commit = Write(CommandKind.WRITE, b"", reply)
    leader.post(leader.incarnation, partial(transaction.commit, commit))
    sim.wait(lambda: reply.response_count, "the COMMIT")
    assert [type(result) for result in reply.results] == [Done], (
        "vacuum: the handover has rolled back a long write"
    )


def replay_slowly_during_handover(sim: ReplicaSimulation) -> None:
    """Delay the successor's replay of the writes that follow its choice."""
    leader = _leader(sim)
    blocker = _begin(leader)
    handover = sim.maintenance.hand_over(leader, NO_NODE)
    assert handover is not None
    _step_until(sim, lambda: handover.phase is HandoverPhase.GRACE, "a successor")
    successor = sim.processes[handover.successor]
    successor.submit_to_writer(lambda: None, short=False, duration_us=350 * MS)
    sim.advance(100)
    leader.post(leader.incarnation, blocker.rollback)


def _leader(sim: ReplicaSimulation) -> Process:
    leader = sim.leader()
    assert leader is not None, "scenario: there is no leader"
    return leader


def _begin(leader: Process, mode: LockMode = LockMode.DEFERRED) -> ScheduledTransaction:
    assert leader.replica is not None
    return leader.replica.scheduler.begin(Settings.FOREIGN_KEYS, mode=mode)


def _has_left_term(process: Process, term: int) -> bool:
    return process.term > term


def _stop(sim: ReplicaSimulation, process: Process) -> None:
    incarnation = process.incarnation
    process.post(incarnation, partial(sim.maintenance.stop, process))
    sim.wait(lambda: process.incarnation != incarnation, "the node to stop")


def _await_vacuum(sim: ReplicaSimulation) -> Process:
    """Begin a VACUUM, and return the first node that runs it."""
    sim.vacuum_us = 600 * MS
    sim.maintenance.vacuum()
    sim.wait(lambda: any(p.is_vacuuming for p in sim.processes.values()), "a VACUUM")
    return next(p for p in sim.processes.values() if p.is_vacuuming)


def _step_until(sim: ReplicaSimulation, done: Callable[[], bool], what: str) -> None:
    """Run the simulation in steps that are shorter than any message takes."""
    deadline_us = sim.timeline.now + 5_000 * MS
    while not done():
        assert sim.timeline.now < deadline_us, f"scenario: timed out waiting for {what}"
        sim.advance(0.05)
