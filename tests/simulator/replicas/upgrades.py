"""The automatic verification and the operator, for runs in which nodes change their builds."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from raftsql.net.backup_service import NodeChecksum, comparison_report, repair_report
from raftsql.replica.repair import Divergence
from raftsql.replica.requests import CommandReply, Write
from raftsql.sql.commands import CommandKind, build_of
from tests.simulator.replicas.builds import BUILDS, EQUIVALENT_BUILDS
from tests.simulator.replicas.process import Process, lost_rows
from tests.simulator.timeline import MS

if TYPE_CHECKING:
    from tests.simulator.replicas.simulation import ReplicaSimulation

VERIFY_MS: Final = 400
COLLECT_MS: Final = 100
"""The time that the leader waits for the checksums."""
OPERATOR_POLL_MS: Final = 3_000


class Verifier:
    """Compares the replicas while a node has unverified writes, as `verify_other_builds` does."""

    def __init__(self, sim: ReplicaSimulation) -> None:
        self._sim = sim
        self.has_majority = False
        """Whether a verification has found a majority since the operator last looked."""

    def run(self) -> None:
        self._sim.timeline.after(VERIFY_MS * MS, self.run)
        leader = self._sim.leader()
        if leader is None or leader.replica is None:
            return
        members = [leader, *self._sim.reachable_peers(leader)]
        if any(member.repair.status(0).has_unverified_writes for member in members):
            write = Write(CommandKind.VERIFY, b"", CommandReply(partial(self._applied, leader)))
            leader.post(leader.incarnation, partial(leader.replica.write, write))

    def _applied(self, leader: Process, _result: bytes, index: int) -> None:
        collect = partial(self._collect, leader, index)
        self._sim.timeline.after(COLLECT_MS * MS, leader.post, leader.incarnation, collect)

    def _collect(self, leader: Process, index: int) -> None:
        members = [leader, *self._sim.reachable_peers(leader)]
        checksums = [NodeChecksum(p.id, "", p.checksums.get(index)) for p in members]
        comparison = comparison_report(checksums, voters=self._sim.processes, leader=leader.id)
        report = repair_report(index, checksums, comparison)
        self._sim.record("verified", index, report)
        if report is not None:
            self.has_majority = True
            for member in members:
                deliver = partial(member.handle_report, report)
                self._sim.timeline.after(
                    self._sim.network_us(), member.post, member.incarnation, deliver
                )


class Operator:
    """Follows docs/operations/upgrade.md, but only if no verification can find a majority."""

    def __init__(self, sim: ReplicaSimulation, verifier: Verifier) -> None:
        self._sim = sim
        self._verifier = verifier
        self._was_stuck = False
        self._survivor: Process | None = None
        """The node whose data the operator keeps. It is the only voter until the others rejoin."""

    def run(self) -> None:
        sim, processes = self._sim, list(self._sim.processes.values())
        sim.timeline.after(OPERATOR_POLL_MS * MS, self.run)
        has_majority, self._verifier.has_majority = self._verifier.has_majority, False
        is_stuck = not has_majority and any(
            p.repair.awaits_majority or p.machine.has_unverified_writes for p in processes
        )
        was_stuck, self._was_stuck = self._was_stuck, is_stuck
        if not is_stuck or any(self._restart_with_build_of_entry(p) for p in processes):
            self._was_stuck = False
        elif (survivor := self._survivor) is not None and survivor.repair.awaits_majority:
            survivor.post(survivor.incarnation, survivor.keep_data)
        elif was_stuck and all(not p.is_repairing or p.repair.awaits_majority for p in processes):
            self._keep_one_node(processes)

    def _restart_with_build_of_entry(self, process: Process) -> bool:
        """Restart a node that has stopped at another build's write. Return False if it has not."""
        fault = process.repair.fault
        if not (isinstance(fault, Divergence) and fault.is_other_build):
            return False
        (entry,) = process.journal.read(fault.index, fault.index, max_bytes=0)
        self._record("operator restarts", process)
        process.crash()
        process.build = next(build for build in BUILDS if build.id == build_of(entry.payload))
        process.start()
        return True

    def _keep_one_node(self, processes: list[Process]) -> None:
        """Copy the data of a healthy node to the others, because all nodes differ."""
        assert self._sim.builds != EQUIVALENT_BUILDS or self._sim.corruption_spread, (
            "builds: the majority did not repair a corrupted node"
        )
        survivor = min(processes, key=lambda p: (lost_rows(p.database), p.is_repairing))
        self._survivor = survivor
        self._record("operator keeps", survivor)
        if survivor.is_repairing:
            survivor.post(survivor.incarnation, survivor.keep_data)
        for process in processes:
            if process is not survivor:
                process.post(process.incarnation, partial(process.discard_data, survivor.id))

    def _record(self, action: str, process: Process) -> None:
        assert self._sim.builds != EQUIVALENT_BUILDS or self._sim.corrupt_node, (
            "builds: a routine upgrade needed an operator"
        )
        self._sim.record(action, process.id)
        self._sim.interventions += 1
