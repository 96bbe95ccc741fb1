"""`Ready`: the contract between the Raft core and its caller.

The core performs no I/O. After passing inputs to a `Node`, the caller calls `node.ready()` for as
long as `node.has_ready` is set. It processes each `Ready` in this order:

1. Send `messages`. They depend only on state that is already durable.
2. Write `save` to disk, and call `saved(number)` when it is durable. Saves must complete in order.
   `saved` returns the acknowledgments and votes that were waiting for the save, unless the term has
   changed in the meantime. Send those too.
3. Install the snapshot in `install`, and call `installed(snapshot)` when it is durable.
4. Apply the entries in `committed` in order, and call `applied(index)`.
5. Serve each read in `reads` once its read index has been applied.

The caller may take the next `Ready` before this work has finished. Any input that creates work sets
`has_ready`. `ready()` clears it unless work remains, for example because the caller passed
`take_save=False` or `take_committed=False`.

The caller also calls `check_fitness` and `limit_memory` about ten times per second.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import NamedTuple

from msgspec import Struct

from raftsql.raft.membership import Membership
from raftsql.raft.messages import (
    Entry,
    Envelope,
    HardState,
    Impairment,
    NodeId,
    Position,
    SnapshotMeta,
)


class Save(Struct, frozen=True):
    """Hard state and entries that must become durable together.

    If `reset` is set, the caller first empties the journal and makes `reset` the journal's base.
    The entries replace any stored entries at or after the first entry's index.

    A save that contains nothing is a probe. The caller writes and syncs anything, to time the disk.
    """

    number: int
    state: HardState | None
    entries: Sequence[Entry]
    reset: Position | None


class ReadGranted(Struct, frozen=True, gc=False):
    """A read that may be served once the state machine has applied `read_index`."""

    request: int
    read_index: int


class RoleName(StrEnum):
    LEADER = "leader"
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEARNER = "learner"
    REMOVED = "removed"


class RoleChange(NamedTuple):
    """A node's role, term and leader, reported whenever any of the three changes."""

    role: RoleName
    term: int
    leader: NodeId
    step_down_reason: str = ""
    """Why the node is no longer the leader, if it has stepped down since the previous report."""


class Ready(Struct, frozen=True):
    """The messages to send, state to save, entries to apply and reads to serve."""

    messages: Sequence[Envelope] = ()
    save: Save | None = None
    install: SnapshotMeta | None = None
    committed: Sequence[Entry] = ()
    reads: Sequence[ReadGranted] = ()
    reads_rejected: Sequence[int] = ()
    """Reads that no leader could confirm. The caller may retry them when a leader is known."""
    snapshots_needed: Sequence[NodeId] = ()
    """Peers that need a snapshot.

    The caller sends the snapshot and then calls `report_snapshot`.
    """
    role_change: RoleChange | None = None


NOTHING = Ready()
"""The empty `Ready`, returned when a node has no work for its caller."""


class Proposed(Struct, frozen=True, gc=False):
    """The log position of a batch of proposed entries: the first entry's index, and the term.

    A proposal is lost if an entry from a different term commits at its index.
    """

    first: int
    term: int


class DropReason(StrEnum):
    NOT_LEADER = "not the leader"
    TRANSFERRING = "leadership is being transferred"
    OVERLOADED = "too many writes are waiting to be committed"
    BEHIND = "too many writes are waiting to be applied; try again later"
    CHANGE_PENDING = "another membership change is not committed yet"
    TERM_NOT_COMMITTED = "the leader has not committed an entry of its own term yet"
    TOO_FEW_VOTERS = "too few of the remaining voters are reachable to elect a leader"
    NO_DATA = "none of the remaining voters can serve yet; try again later"
    NOT_A_VOTER = "the target is not a voter of this cluster"
    STUCK = "the target is waiting for a repair"
    NO_LEADER = "no leader is known"


class ProposalDropped(Exception):
    """A proposal was rejected and had no effect. `leader` is the current leader, if known."""

    def __init__(self, reason: DropReason, leader: NodeId) -> None:
        super().__init__(reason.value)
        self.reason = reason
        self.leader = leader


class PeerStatus(NamedTuple):
    match: int
    next_index: int
    state: str
    last_contact_ms: int
    round_trip_ms: int | None
    impairment: Impairment
    is_disk_low: bool
    applied: int

    @property
    def is_stuck(self) -> bool:
        return self.impairment is Impairment.STUCK


class RaftStatus(Struct, frozen=True):
    """A copy of a node's Raft state, for monitoring and tests."""

    node: NodeId
    role: RoleName
    term: int
    vote: NodeId
    leader: NodeId
    base: Position
    last: Position
    stored: int
    committed: int
    applied: int
    membership: Membership
    lease_valid: bool
    transferring_to: NodeId
    peers: Mapping[NodeId, PeerStatus]
