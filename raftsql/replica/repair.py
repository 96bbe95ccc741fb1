"""Decides how a node with a faulty database is repaired. This module does no I/O.

A node with a faulty database still has a healthy journal. It continues to vote and to store
entries, but it applies nothing and serves no requests until the fault is resolved. `Repair` holds
that state. Its driver repeatedly collects the voters' statuses, passes them to `next_action`, and
carries out the result. The driver is `repair_runner.py` in production, and the simulator in tests.

There are four kinds of fault:

* `StuckReader`: another process keeps the WAL from restarting. The data is correct, so the node
  only reopens its database (see `server/local_reads.py`).
* `ApplyFailed`: SQLite failed while applying an entry. The node reopens its database and tries
  again. If that fails too, it fetches a snapshot from any node that has applied the entry.
* `Outvoted`: a majority of voters has reported that this node's data differs from theirs. The node
  fetches a snapshot from one of them.
* `Divergence`: an entry produced a different result here than on its leader. Either node can be the
  corrupt one, so the voters decide.

In a divergence, a node that stopped at the entry votes with the checksum of its data. A node that
has applied the entry votes for the leader's data, because it got the leader's result.

* If no majority agrees, the node keeps its data and waits for a missing voter or an operator.
* If the majority has different data, the node fetches a snapshot from the majority.
* If the node is part of the majority, the leader's data was corrupt. The leader's writes are
  committed and may have been acknowledged, so the majority applies them to its own data without
  comparing their results. If one of those writes fails, the node waits for an operator instead of
  discarding the write.

In the last case, the nodes of the majority store their agreed checksum in the database
(`OutvotedLeader`), and keep voting with that checksum. Otherwise, a voter that reaches the entry
later would see that they have applied it, and count them as agreeing with the leader.

Different builds add two rules, because a healthy node can then get a different result:

* If another build executed the entry, the node never outvotes the leader. The write may have been
  acknowledged, and the leader's data may be correct.
* If the node or a member of the majority has unverified writes, the vote doesn't show that the
  majority's data is healthy. The node then waits until a verification finds a majority that has
  applied the entry and has equal checksums (see `server/upgrades.py`).

See docs/decisions/0015-divergence.md and docs/decisions/0030-rolling-upgrades.md.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple, TypeAlias

from msgspec import Struct

from raftsql.engine.errors import BuildMismatch, Diverged, is_repairable
from raftsql.engine.system_tables import OutvotedLeader
from raftsql.raft.membership import decode
from raftsql.raft.messages import NodeId
from raftsql.replica.replica import Replica

log = logging.getLogger("raftsql.replica")

POLL_MS: Final = 500
"""Interval between two attempts while a repair is waiting."""

BACKOFF_MS: Final = 1_000
"""Delay in milliseconds before the second consecutive repair. Each further repair doubles it."""

MAX_BACKOFF_MS: Final = 60_000

CONSECUTIVE_MS: Final = 600_000
"""Maximum time in milliseconds between two repairs that count as consecutive."""

ADVICE_AFTER: Final = 4
"""Number of consecutive repairs after which the status includes advice for an operator."""

ADVICE: Final = (
    "This node has been repaired {count} times in a row. If the other nodes are healthy, replace it"
    " (docs/operations/runbooks/divergence.md). If all nodes report this, restore the latest backup"
    " into a new cluster"
)

NO_MAJORITY: Final = (
    "no majority of voters agrees on the data before entry {index}. Start any voter that is down,"
    " or decide which node is correct (docs/operations/runbooks/divergence.md)"
)

CONFLICT: Final = (
    "entry {index} was committed by a corrupt leader, and can't be applied to the majority's data."
    " Decide which data to keep (docs/operations/runbooks/divergence.md)"
)

OTHER_BUILD: Final = (
    "no majority of voters has applied entry {index} and agrees on a checksum yet. If this"
    " persists, start any voter that is down, or restart this node with the build that executed"
    " the entry (docs/operations/upgrade.md)"
)


class RepairStatus(NamedTuple):
    """A node's state with respect to a divergence at a given entry."""

    node: NodeId
    applied: int
    vote: bytes | None
    """An identifier of the node's data. Nodes with equal votes have equal data.

    The vote is None if the node has not reached the entry, or if the node's data is known to be
    wrong.
    """
    has_unverified_writes: bool = False
    """Whether the node has replayed a write of another build since the last verification."""
    awaits_majority: bool = False
    """Whether the node has stopped at any entry, and waits for a majority."""


# Faults.


class ApplyFailed(Struct, frozen=True):
    reason: str
    index: int
    """The index of the last entry in the failed batch."""


class Outvoted(Struct, frozen=True):
    reason: str
    majority: Sequence[NodeId]


class Divergence(Struct):
    reason: str
    index: int
    term: int
    """The term of the diverging entry. The term identifies the leader that executed the entry."""
    is_other_build: bool
    """Whether that leader ran a different build than this node."""
    checksum: bytes | None = None
    """The checksum of this node's data, which is used as its vote. None until computed."""
    verified_majority: Sequence[NodeId] = ()
    """The majority that had equal checksums in the latest verification after the entry."""
    has_source: bool = False
    """Whether a majority agrees on different data, so this node's data may be replaced."""


class StuckReader(Struct, frozen=True):
    reason: str = (
        "another process has held a read snapshot for too long, so the WAL keeps growing. The"
        " process may be suspended, or stuck in a Python function of a local read"
    )


Fault: TypeAlias = StuckReader | ApplyFailed | Outvoted | Divergence


# Actions.


class Wait(Struct, frozen=True):
    """Call `next_action` again after a delay."""

    ms: int


class ComputeChecksum(Struct, frozen=True):
    """Compute the database's checksum, and pass it to `checksum_computed`."""


class Fetch(Struct, frozen=True):
    """Replace the database with a snapshot that includes entry `index`, fetched from `nodes`."""

    nodes: Sequence[NodeId]
    index: int


class Reopen(Struct, frozen=True):
    """Reopen the database.

    If `outvoted` is set, also record in the database that a majority found the data of the leader
    `outvoted` to be corrupt.
    """

    outvoted: OutvotedLeader | None = None
    evicts_readers: bool = False
    """Whether to invalidate the read snapshots of other processes."""


Action: TypeAlias = Wait | ComputeChecksum | Fetch | Reopen


class Report(NamedTuple):
    """The result of comparing the nodes' data at entry `position`."""

    position: int
    majority: Sequence[NodeId]
    """The nodes that have the same data as a majority of voters."""
    differing: Sequence[NodeId]
    """The nodes that have other data. A node that was not compared is in neither list."""


class Repair:
    """The repair state of one node.

    The caller performs all I/O. After `begin`, the caller closes the database, performs the actions
    from `next_action` until the database is open again, and calls `finish`. If an action fails, the
    caller passes the reason to `wait_for`. A snapshot from the leader can also end a repair.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._node = replica.node
        self.fault: Fault | None = None
        self.count = 0
        """Number of repairs that have begun since the node started."""
        self.differed_at = 0
        """The latest index at which any node is known to have differed from a majority."""
        self._waits_for = ""
        self._consecutive = 0
        self._not_before_ms = 0
        self._finished_ms = 0
        self._repaired_index = 0
        """The applied index at the end of the last repair that replaced the database."""
        self._reports: list[Report] = []

    @property
    def reason(self) -> str:
        """The reason why this node rejects requests, with advice for the operator.

        Empty if healthy.
        """
        if self.fault is None:
            return ""
        parts = [f"the node is repairing its database: {self.fault.reason}"]
        if self._waits_for:
            parts.append(f"The repair is blocked: {self._waits_for}")
        if self._consecutive >= ADVICE_AFTER:
            parts.append(ADVICE.format(count=self._consecutive))
        return ". ".join(parts)

    @property
    def awaits_majority(self) -> bool:
        """Whether the repair is waiting for a majority to agree on different data.

        Until then, this node's data may be the only correct copy and must not be replaced.
        """
        return isinstance(self.fault, Divergence) and not self.fault.has_source

    def status(self, index: int) -> RepairStatus:
        """Return this node's status with respect to a divergence at entry `index`."""
        machine, fault = self._replica.io.machine, self.fault
        vote = None
        if isinstance(fault, Divergence) and fault.index == index:
            vote = fault.checksum
        elif machine.applied.index >= index and not isinstance(fault, Outvoted):
            vote = machine.outvoted.checksum
        return RepairStatus(
            self._node.id,
            machine.applied.index,
            vote,
            machine.has_unverified_writes,
            self.awaits_majority,
        )

    # Detecting faults.

    def fault_of_error(self, error: BaseException) -> Fault | None:
        """Return the fault that caused a state machine error, or None if no repair can help."""
        node, machine = self._node, self._replica.io.machine
        # Count the former voters too. `raftsql recover` can make a node the only voter while its
        # repair is waiting, and that repair must still finish.
        former = decode(machine.membership).voters if machine.membership else ()
        has_peers = bool({*node.membership.voters, *former} - {node.id})
        is_other_build = isinstance(error, BuildMismatch)
        if self.fault is not None or not (is_other_build or (has_peers and is_repairable(error))):
            return None
        applied = machine.applied.index
        if not isinstance(error, Diverged):
            return ApplyFailed(str(error), max(node.applying_index, applied))
        term = node.log.term(applied + 1)
        assert term is not None, "the entry being applied must be in the log"
        fault = Divergence(str(error), applied + 1, term, is_other_build)
        if fault.term == machine.outvoted.term:
            fault.checksum = machine.outvoted.checksum
        return fault

    def handle_report(self, report: Report) -> Fault | None:
        """Record the result of a comparison, and return the new fault that it implies, if any."""
        index, fault, me = report.position, self.fault, self._node.id
        members = [node for node in report.majority if node in self._node.membership.members]
        if report.differing:
            self.differed_at = max(self.differed_at, index)
        if set(members) == set(self._node.membership.members):
            self._replica.io.machine.verified_index = index
        if not members or me in members:
            return None
        if isinstance(fault, Divergence) and fault.index <= index:
            fault.verified_majority = members
        if fault is not None or self._replica.stopped:
            return None
        if me not in report.differing or self._repaired_index >= index:
            return None
        names = ", ".join(f"node {node}" for node in members)
        return Outvoted(f"its data differs from the majority ({names}) at entry {index}", members)

    # Resolving faults.

    def begin(self, fault: Fault, now_ms: int) -> None:
        """Stop applying entries and serving requests."""
        is_consecutive = self.count and now_ms - self._finished_ms < CONSECUTIVE_MS
        self._consecutive = self._consecutive + 1 if is_consecutive else 1
        self._not_before_ms = now_ms
        if self._consecutive > 1:
            self._not_before_ms += min(BACKOFF_MS << (self._consecutive - 2), MAX_BACKOFF_MS)
        self.count += 1
        self.fault, self._waits_for = fault, ""
        self._replica.suspend(self.reason, is_outvoted=isinstance(fault, Outvoted))

    def poll(self) -> tuple[int, list[NodeId]]:
        """Return the index of the diverging entry, and the nodes to ask for their repair status.

        The list is empty if `next_action` needs no statuses.
        """
        fault, me, membership = self.fault, self._node.id, self._node.membership
        if not isinstance(fault, Divergence) or fault.checksum is None:
            return 0, []
        return fault.index, [node for node in membership.voters if node != me]

    def next_action(self, statuses: Collection[RepairStatus], now_ms: int) -> Action:
        """Return the next action, given the statuses of the polled nodes that responded."""
        fault, node = self.fault, self._node
        assert fault is not None, "no repair is in progress"
        if isinstance(fault, Divergence) and fault.checksum is None:
            return ComputeChecksum()  # Without backoff: other nodes may need this vote.
        if isinstance(fault, StuckReader):
            return Reopen(evicts_readers=True)  # Without backoff: the node itself is healthy.
        if now_ms < self._not_before_ms:
            return Wait(self._not_before_ms - now_ms)
        match fault:
            case Divergence():
                return self._resolve(fault, [self.status(fault.index), *statuses])
            case Outvoted():
                # The snapshot must contain every write that this node may have acknowledged.
                return Fetch(fault.majority, self._replica.io.machine.applied.index)
            case ApplyFailed() if self._consecutive > 1 and not self._waits_for:
                others = [member for member in node.membership.members if member != node.id]
                return Fetch(sorted(others, key=lambda other: other != node.leader), fault.index)
            case _:
                return Reopen()

    def _resolve(self, fault: Divergence, statuses: Collection[RepairStatus]) -> Action:
        fault.has_source = bool(fault.verified_majority)
        if fault.verified_majority:
            return Fetch(fault.verified_majority, fault.index)
        if fault.is_other_build:
            return self.wait_for(OTHER_BUILD.format(index=fault.index))
        voters = self._node.membership.voters
        majority = majority_of(statuses, voters)
        ahead = [status for status in statuses if status.applied >= fault.index]
        if not majority:
            return self.wait_for(NO_MAJORITY.format(index=fault.index))
        if self._node.id in majority:
            self.differed_at = max(self.differed_at, fault.index)
            differing = [s.node for s in ahead if s.vote is not None and s.node not in majority]
            if differing:
                self._reports.append(Report(fault.index, majority, differing))
            if fault.term != self._replica.io.machine.outvoted.term:
                assert fault.checksum is not None, "this node must have voted"
                log.error(
                    "the leader of term %d had corrupt data: its writes from entry %d on are"
                    " applied to the majority's data, and their results can differ from those that"
                    " clients received", fault.term, fault.index,
                )  # fmt: skip
                return Reopen(OutvotedLeader(fault.term, fault.checksum))
            # Results were not compared, so a statement has failed only here or only on the leader.
            majority = majority_of(ahead, voters)
            if not majority:
                return self.wait_for(CONFLICT.format(index=fault.index))
        if any(s.has_unverified_writes for s in statuses if s.node in (self._node.id, *majority)):
            return self.wait_for(NO_MAJORITY.format(index=fault.index))
        fault.has_source = True
        return Fetch(majority, fault.index)

    def wait_for(self, problem: str) -> Wait:
        """Record why the repair can't proceed, and return the delay before the next attempt."""
        if problem != self._waits_for:
            self._waits_for = problem
            log.warning("the repair is blocked: %s", problem)
        return Wait(POLL_MS)

    def take_reports(self) -> list[Report]:
        """Return the reports that the caller must send to their differing nodes."""
        reports, self._reports = self._reports, []
        return reports

    def checksum_computed(self, checksum: bytes) -> None:
        assert isinstance(self.fault, Divergence), "only a divergence needs a checksum"
        self.fault.checksum = checksum

    def finish(self, now_ms: int, *, was_replaced: bool) -> None:
        """Resume applying entries and serving requests, after the database has been reopened."""
        node, machine = self._node, self._replica.io.machine
        self.fault, self._finished_ms = None, now_ms
        if was_replaced:
            self._repaired_index = machine.applied.index
        if node.term == machine.outvoted.term:
            node.step_down()  # The results of new writes must be compared again.
        log.warning("repair finished: continuing after entry %d", machine.applied.index)
        self._replica.resume()


def majority_of(statuses: Collection[RepairStatus], voters: Collection[NodeId]) -> list[NodeId]:
    """Return the voters that agree and form a majority, or an empty list if there are none."""
    groups: dict[bytes, list[NodeId]] = defaultdict(list)
    for status in statuses:
        if status.vote is not None and status.node in voters:
            groups[status.vote].append(status.node)
    return next((nodes for nodes in groups.values() if 2 * len(nodes) > len(voters)), [])
