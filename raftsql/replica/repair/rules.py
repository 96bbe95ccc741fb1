"""Decides how a node with a faulty database is repaired. This module does no I/O.

Such a node still has a healthy journal. It keeps voting and storing entries, but it applies
nothing, doesn't campaign, and forwards its clients' requests. The leader keeps serving.

If an entry fails, the node reopens its database and tries once more. If the entry fails again, the
node is *stuck*. Its own data may be the correct data, so it fetches a snapshot only if one of these
conditions holds:

* A majority of voters has applied the entry. A voter counts only if it executed the entry with the
  same effects as the leader. A voter that received the effects in a snapshot doesn't count,
  because a faulty leader could otherwise create its own majority.
* An operator has chosen another node's data. The choice is a KEEP_DATA entry in the log, which only
  the chosen node can apply. That node replays the earlier entries without comparing their effects.
  Every other node gets stuck at the entry or before it, and fetches a snapshot that includes it.

A node is *damaged* if a page checksum fails, or if a verification puts it in the minority. Its data
is known to be wrong, so it fetches a snapshot from a healthy node. A node that a verification has
found corrupted is damaged too, but it keeps serving unless a majority has intact data.

A snapshot has any damage of its source. A node that has installed one is therefore a *copy*, which
has no vote until a verification finds it equal to a majority, or to all nodes that are readable.

`Repair` holds this state. Its driver repeatedly collects the members' statuses, passes them to
`next_action`, and carries out the result. The driver is `runner.py` in production, and the
simulator in tests. See docs/decisions/0015-divergence.md.
"""

import logging
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftsql.engine.errors import DatabaseCorrupted, Diverged, is_repairable
from raftsql.raft.interface import RepairInputs
from raftsql.raft.messages import NodeId
from raftsql.replica.repair.lookahead import Lookahead
from raftsql.replica.repair_status import Health, RepairStatus
from raftsql.replica.replica import Replica
from raftsql.sql.access import Access
from raftsql.storage.datadir import RepairRecord

log = logging.getLogger("raftsql.replica")

POLL_MS: Final = 500
"""Interval between two attempts while a repair is blocked."""

BACKOFF_MS: Final = 1_000
"""Pause between a repair that replaced the database and the next one. Each repair doubles it."""

MAX_BACKOFF_MS: Final = 60_000

CONSECUTIVE_MS: Final = 600_000
"""Time without a repair after which the pause is reset."""


class Fault(Struct, frozen=True):
    health: Health
    reason: str
    majority: Sequence[NodeId] = ()
    """The nodes with other data, if a verification has put this node in the minority."""


class WaitAndRetry(Struct, frozen=True):
    """Call `next_action` again after a delay."""

    ms: int


class FetchSnapshot(Struct, frozen=True):
    """Replace the database with a snapshot that includes entry `index`, fetched from `nodes`."""

    nodes: Sequence[NodeId]
    index: int


class Reopen(Struct, frozen=True):
    """Save the repair record, and reopen the database."""


type Action = WaitAndRetry | FetchSnapshot | Reopen


class Comparison(NamedTuple):
    """The result of comparing the nodes' data at entry `position`."""

    position: int
    majority: Sequence[NodeId]
    """The nodes that have the same data as a majority of voters."""
    differing: Sequence[NodeId]
    """The nodes with other or corrupted data. A node that wasn't checked is in neither list."""


class Repair:
    """The repair state of one node.

    The caller performs all I/O. After `begin`, the caller closes the database and saves `record`.
    It then performs the actions from `next_action` until the database is open again, and calls
    `finish`. If an action fails, the caller passes the reason to `wait_for`. A snapshot from the
    leader can also end a repair.
    """

    def __init__(self, replica: Replica, record: RepairRecord) -> None:
        self._replica = replica
        self._node: RepairInputs = replica.node
        self._record = record
        self.lookahead = Lookahead(self._node.log)
        self.fault: Fault | None = None
        self.blocked_by = ""
        """The reason why the repair can't proceed, or an empty string."""
        self.count = 0
        """Number of repairs that have begun since the node started."""
        self.differed_at = 0
        """The latest index at which any node is known to have differed from a majority."""
        self._failed_after = -1
        """The applied index at the time of the last failed entry."""
        self._faulty = replica.io.machine
        """The database that `fault` refers to. A snapshot replaces it before `finish` is called."""
        self._has_source = False
        self._replaced_ms = self._backoff_ms = 0
        if record.failed <= self._node.log.last.index:
            self._node.commit(record.failed)  # Retry the entry now, even if there is no leader.
        machine = replica.io.machine
        if machine.applied.index < record.foreseen <= self._node.log.last.index:
            # Don't authenticate any client with users that were already outdated before a restart.
            self._node.commit(record.foreseen)
            while not self.lookahead.read(machine.applied.index, machine.access):
                pass

    @property
    def reason(self) -> str:
        """The reason why this node doesn't serve requests itself. Empty if it is healthy."""
        if self.fault is None:
            return ""
        blocked = f". The repair is blocked: {self.blocked_by}" if self.blocked_by else ""
        return f"the node is repairing its database: {self.fault.reason}{blocked}"

    @property
    def rejects_snapshots(self) -> bool:
        """Whether a snapshot from the leader could overwrite the only correct copy of the data."""
        # Staged chunks count: the write that they belong to may not be in this node's log.
        has_failed = self._replica.io.machine.last_processed.index < self._record.failed
        return has_failed and not self._has_source

    @property
    def access(self) -> Access:
        """The current users and grants, including changes that this node could not apply."""
        machine = self._replica.io.machine
        lookahead = self.lookahead
        return lookahead.access if lookahead.index > machine.applied.index else machine.access

    def status(self) -> RepairStatus:
        machine = self._replica.io.machine if self.fault is None else self._faulty
        record = self._record
        health = Health.DAMAGED if record.corruption else self._replica.health
        return RepairStatus(
            self._node.id,
            machine.applied.index,
            health,
            max(record.copied, record.keep_until),
            machine.kept_index,
            self._node.log.committed,
            self.reason or record.corruption,
            self.lookahead.statement if health is Health.STUCK else "",
            tuple(machine.discarded),
            record.copied > record.confirmed,
        )

    # Detecting faults.

    def fault_of_error(self, error: BaseException) -> Fault | None:
        """Return the fault that caused a state machine error, or None if no repair can help."""
        if self.fault is not None:
            return None
        if not is_repairable(error):
            return self.fault_of_corruption(error)
        if not (self._has_peers or isinstance(error, Diverged)):
            return None
        applied = self._replica.io.machine.applied.index
        applying = self._node.applying_index
        if applying > applied:
            self._record.failed = applying
            if self._failed_after == applied:
                return Fault(Health.STUCK, f"it cannot apply entry {applied + 1}: {error}")
            self._failed_after = applied
        return Fault(Health.REOPENING, str(error))

    def fault_of_corruption(self, error: BaseException) -> Fault | None:
        """Return the fault for a corrupted file, or None if no other node can provide a copy."""
        if isinstance(error, DatabaseCorrupted) and self._has_peers:
            return Fault(Health.DAMAGED, error.problem)
        return None

    @property
    def _has_peers(self) -> bool:
        return any(member != self._node.id for member in self._node.membership.members)

    def handle_report(self, report: Comparison) -> Fault | None:
        """Record the result of a comparison, and return the new fault that it implies, if any."""
        index = report.position
        machine = self._replica.io.machine
        if report.differing:
            self.differed_at = max(self.differed_at, index)
        is_outdated = index <= max(self._record.copied, machine.kept_index)
        if self._node.id not in report.differing or self.fault is not None or is_outdated:
            return None
        names = ", ".join(f"node {node}" for node in report.majority)
        reason = f"its data differs from the majority ({names}) at entry {index}"
        return Fault(Health.DAMAGED, self._record.corruption or reason, report.majority)

    def confirm_copy(self, report: Comparison) -> bool:
        """Give this node its vote back if `report` confirms its data. Return whether to save."""
        record, copied = self._record, self._record.copied
        is_new = record.confirmed < copied < report.position and self._node.id in report.majority
        if is_new:
            record.confirmed = copied
        return is_new

    # Resolving faults.

    def begin(self, fault: Fault) -> None:
        """Stop applying entries and serving requests."""
        self.count += 1
        self._faulty = self._replica.io.machine
        self.fault = fault
        self._has_source = fault.health is Health.DAMAGED
        self._replica.suspend(self.reason, fault.health)

    def read_ahead(self) -> bool:
        """Read some of the committed entries that this node can't apply, if it is stuck or damaged.

        Return whether all of them have been read, which must be true before `next_action`.
        """
        if not self._node.is_stuck:
            return True
        machine = self._replica.io.machine
        return self.lookahead.read(machine.applied.index, machine.access)

    def update_record(self) -> bool:
        """Record how far a restarted node must read ahead. Return whether to save the record.

        The commit index is not durable, and a restarted node may have no leader to learn it from.
        """
        index = self.lookahead.last_change
        is_new = self._record.foreseen < index <= self._node.log.stored
        if is_new:
            self._record.foreseen = index
        return is_new

    def polled(self) -> list[NodeId]:
        """Return the nodes whose statuses `next_action` needs."""
        members = self._node.membership.members if self._node.is_stuck else ()
        return [member for member in members if member != self._node.id]

    def next_action(self, statuses: Collection[RepairStatus], now_ms: int) -> Action:
        """Return the next action, given the statuses of the polled nodes that responded."""
        fault = self.fault
        choice = self.lookahead.choice
        assert fault is not None, "no repair is in progress"
        if fault.health is Health.REOPENING:
            return Reopen()
        applied = self._replica.io.machine.applied.index
        # Healthy nodes come first, because a stuck node's snapshot would get this node stuck too.
        peers = [peer for peer in statuses if peer.health is not Health.DAMAGED]
        peers.sort(key=lambda peer: peer.health is not Health.HEALTHY)
        chosen_at = max(choice.index if choice else 0, applied + 1)
        if sources := [peer.node for peer in peers if peer.kept >= chosen_at]:
            self._has_source = True
            return FetchSnapshot(sources, chosen_at)
        if fault.health is Health.DAMAGED:
            return self._replace_damaged(fault, peers, applied, now_ms)
        if choice is None or choice.index <= applied:
            return self._follow_majority(peers, applied + 1, now_ms)
        if choice.node != self._node.id:
            if any(p.node == choice.node and p.committed < choice.index for p in statuses):
                self._node.allow_campaign()  # Only a leader can tell that node about the choice.
            return self.wait_for(f"node {choice.node} has not applied entry {choice.index} yet")
        if choice.index == self._record.keep_until:
            return self.wait_for("the entry fails even without a comparison. Run `raftsql repair`")
        self._record.keep_until = choice.index
        return Reopen()

    def _follow_majority(self, peers: list[RepairStatus], index: int, now_ms: int) -> Action:
        voters = self._node.membership.voters
        witnesses = [peer for peer in peers if peer.node in voters and not peer.is_copy]
        sources = [peer.node for peer in witnesses if peer.unchecked < index <= peer.applied]
        if 2 * len(sources) <= len(voters):
            return self.wait_for(
                f"no majority of voters has applied entry {index}, not counting unconfirmed copies."
                " Start any voter that is down, or run `raftsql repair`"
            )
        self._has_source = True
        return self._after_backoff(FetchSnapshot(sources, index), now_ms)

    def _replace_damaged(
        self, fault: Fault, peers: list[RepairStatus], applied: int, now_ms: int
    ) -> Action:
        if fault.majority:
            peers = [peer for peer in peers if peer.node in fault.majority]
        else:
            peers = [peer for peer in peers if peer.health is Health.HEALTHY]
        # The snapshot must contain every write that this node may have acknowledged.
        if sources := [peer.node for peer in peers if peer.applied >= applied]:
            return self._after_backoff(FetchSnapshot(sources, applied), now_ms)
        if peers and all(peer.health is Health.STUCK for peer in peers):
            return Reopen()  # The majority can't replay those writes, so this node must serve.
        return self.wait_for(f"no healthy node has applied entry {applied}")

    def _after_backoff(self, fetch: FetchSnapshot, now_ms: int) -> Action:
        self.blocked_by = ""
        remaining_ms = self._replaced_ms + self._backoff_ms - now_ms
        return (
            WaitAndRetry(min(remaining_ms, POLL_MS))
            if self._backoff_ms and remaining_ms > 0
            else fetch
        )

    def wait_for(self, problem: str) -> WaitAndRetry:
        """Record why the repair can't proceed, and return the delay before the next attempt."""
        if problem != self.blocked_by:
            self.blocked_by = problem
            log.warning("the repair is blocked: %s", problem)
        return WaitAndRetry(POLL_MS)

    def finish(self, now_ms: int, *, was_replaced: bool) -> None:
        """Resume applying entries and serving requests, after the database has been reopened."""
        self.fault = None
        self.blocked_by = ""
        self._has_source = False
        if was_replaced:
            is_consecutive = now_ms - self._replaced_ms < CONSECUTIVE_MS
            doubled = 2 * self._backoff_ms if is_consecutive else 0
            self._backoff_ms = min(max(doubled, BACKOFF_MS), MAX_BACKOFF_MS)
            self._replaced_ms = now_ms
        event = "repair finished" if was_replaced else "reopened the database"
        log.warning("%s: continuing after entry %d", event, self._replica.io.machine.applied.index)
        self._replica.resume()
