"""The verification and the operator, for runs with corruption or with different builds."""

from functools import partial
from typing import TYPE_CHECKING, Final

from raftsql.backup.backups import NodeChecksum, comparison_report, repair_report
from raftsql.replica.repair_status import Health
from raftsql.replica.requests import CommandReply, Write
from raftsql.sql.commands import CommandKind, encode
from tests.simulator.replicas.process import Process
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

VERIFY_MS: Final = 1_000
COLLECT_MS: Final = 100
"""The time that the leader waits for the checksums."""
OPERATOR_MS: Final = 1_000
"""Interval at which the operator looks at the cluster."""
IMPATIENCE: Final = 0.4
"""Probability that the operator acts on a blocked repair while faults are still being injected."""
PATIENCE: Final = 4
"""Number of times that the operator finds a repair blocked before acting, after the last fault."""


class Verifier:
    """Compares the replicas periodically, as `raftsql verify` does."""

    def __init__(self, sim: ReplicaSimulation) -> None:
        self._sim = sim
        self.lacks_majority = False
        """Whether the last verification compared all nodes, and found no majority."""

    def run(self) -> None:
        self._sim.timeline.after(VERIFY_MS * MS, self.run)
        leader = self._sim.leader()
        if leader is not None and leader.replica is not None:
            write = Write(CommandKind.VERIFY, b"", CommandReply(partial(self._applied, leader)))
            leader.post(leader.incarnation, partial(leader.replica.write, write))

    def _applied(self, leader: Process, _result: bytes, index: int) -> None:
        collect = partial(self._collect, leader, index)
        self._sim.timeline.after(COLLECT_MS * MS, leader.post, leader.incarnation, collect)

    def _collect(self, leader: Process, index: int) -> None:
        members = [leader, *self._sim.reachable_peers(leader)]
        checksums = [NodeChecksum(p.id, "", p.checksums.get(index)) for p in members]
        copies = [p.id for p in members if p.repair.status().is_copy]
        comparison = comparison_report(
            checksums, voters=self._sim.processes, leader=leader.id, copies=copies
        )
        report = repair_report(index, checksums, comparison)
        self._sim.record("verified", index, report)
        is_complete = comparison["complete"] and len(members) == len(self._sim.processes)
        self.lacks_majority = is_complete and report is None
        for member in members if report is not None else ():
            deliver = partial(member.handle_report, report)
            self._sim.timeline.after(
                self._sim.network_us(), member.post, member.incarnation, deliver
            )


class Operator:
    """Runs `raftsql repair --keep NODE` with a random node, if a repair is blocked.

    After the last fault, the operator acts only when it is certain that the cluster can't repair
    itself. As long as one node is healthy, the operator first waits for all clients to finish. That
    node must therefore become the leader, and serve the clients alone.
    """

    def __init__(self, sim: ReplicaSimulation, verifier: Verifier) -> None:
        self._sim = sim
        self._verifier = verifier
        self._times_blocked = 0
        self._repairable: set[tuple[int, int]] = set()
        """The ID and applied index of each blocked node that had a majority at the last look."""

    def run(self) -> None:
        sim = self._sim
        sim.timeline.after(OPERATOR_MS * MS, self.run)
        running = [p for p in sim.processes.values() if p.replica is not None]
        blocked = [p for p in running if p.repair.blocked_by]
        self._times_blocked = self._times_blocked + 1 if blocked else 0
        earlier, self._repairable = self._repairable, set()
        if sim.workload_running:
            if blocked and sim.rng.random() < IMPATIENCE:
                self._keep_one_of(running)
        elif self._times_blocked >= PATIENCE:
            self._repairable = {(p.id, p.applied) for p in blocked if self._has_majority(p)}
            # A node notices a new majority only at its next poll, which is before the next look.
            assert earlier.isdisjoint(self._repairable), (
                "repair: a node waits although a majority has applied its entry"
            )
            if not self._repairable and (not sim.active_clients or len(blocked) == len(running)):
                self._keep_one_of(running)
        elif self._verifier.lacks_majority:
            self._keep_one_of(running)

    def _has_majority(self, stuck: Process) -> bool:
        index, others = stuck.machine.applied.index + 1, self._sim.processes.values()
        if any(p.replica is None for p in others):  # A shutdown can outlast the faults.
            return False
        if any(p is not stuck and p.repair.status().is_copy for p in others):
            return False
        return stuck.health is Health.STUCK and all(
            p is stuck or (p.health is Health.HEALTHY and p.checked_after < index <= p.applied)
            for p in others
        )

    def _keep_one_of(self, running: list[Process]) -> None:
        sim, leader = self._sim, self._sim.leader()
        if leader is None or leader.replica is None:
            for process in running:
                assert process.node is not None
                process.node.allow_campaign()
            return
        base = leader.replica.node.log.base.index
        usable = [
            p for p in running
            if p.health is not Health.DAMAGED and p.repair.status().committed >= base
        ]  # fmt: skip
        if not usable:
            return
        chosen = sim.rng.choice(usable)
        sim.record("operator keeps", chosen.id)
        sim.interventions += 1
        self._times_blocked, self._verifier.lacks_majority = 0, False
        write = Write(CommandKind.KEEP_DATA, encode(chosen.id), CommandReply())
        leader.post(leader.incarnation, partial(leader.replica.write, write))
