"""Cluster membership, membership changes and quorum arithmetic.

Nodes can't all switch to a new membership at the same instant. If the old and the new membership
had disjoint majorities, each could elect a leader. Raft avoids this by changing one node at a time,
because any majority of the old voters then overlaps any majority of the new voters (thesis 4.1).

A membership is an immutable value that is replicated as a log entry. It takes effect on a node as
soon as the entry is in that node's log, even before it commits. If the entry is truncated, the node
reverts to the previous membership, which `History` keeps for that purpose.

A new member starts as a learner, which receives entries but doesn't count toward a quorum. It is
promoted after it has caught up, so adding a node never reduces availability. The IDs of removed
members are kept permanently, so that no ID is reused.
"""

from collections.abc import Collection, Iterable
from functools import cached_property
from typing import assert_never

import msgspec

from raftsql.raft.messages import Entry, EntryKind, NodeId


def majority(voters: int) -> int:
    return voters // 2 + 1


def quorum_value(values: Collection[int]) -> int:
    """Return the highest value that a majority of voters has reached, given one value per voter.

    The result is the lower median of `values`, or 0 if there are no voters.
    """
    return sorted(values)[(len(values) - 1) // 2] if values else 0


def vote_result(votes: Iterable[bool | None]) -> bool | None:
    """Return True if the election is won, False if it is lost, and None if it is undecided."""
    cast = list(votes)
    needed = majority(len(cast))
    if sum(vote is True for vote in cast) >= needed:
        return True
    if sum(vote is not False for vote in cast) < needed:
        return False
    return None


class Member(msgspec.Struct, frozen=True, array_like=True):
    address: str
    """The node's address, as host:port."""
    identity: str
    """The unique identity of the node's data directory, which detects reuse of a node ID."""
    voter: bool = True
    promote: bool = True
    """Whether to promote this learner to voter automatically once it has caught up."""
    priority: int = 0
    """Leadership priority.

    The leader transfers leadership to a caught-up voter with a higher value.
    """


class Membership(msgspec.Struct, frozen=True, array_like=True, dict=True):
    """The current members by ID, and the IDs of removed members.

    `dict=True` is required by `cached_property`.
    """

    members: dict[NodeId, Member] = {}
    removed: tuple[NodeId, ...] = ()

    @cached_property
    def voters(self) -> list[NodeId]:
        """The sorted IDs of the members whose votes and acknowledgments count toward a quorum."""
        return sorted(node for node, member in self.members.items() if member.voter)

    @cached_property
    def learners(self) -> list[NodeId]:
        return sorted(node for node, member in self.members.items() if not member.voter)

    def is_voter(self, node: NodeId) -> bool:
        member = self.members.get(node)
        return member is not None and member.voter

    def encode(self) -> bytes:
        """Encode the membership for a log entry or snapshot.

        Equal memberships produce identical bytes.
        """
        members = dict(sorted(self.members.items()))
        return _encode(Membership(members, tuple(sorted(self.removed))))


_encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Membership).decode


def first_membership_entry(membership: Membership) -> Entry:
    """Return the first log entry of a new cluster, which contains the initial membership."""
    return Entry(term=1, index=1, kind=EntryKind.MEMBERSHIP, payload=membership.encode())


class AddMember(msgspec.Struct, frozen=True, tag=True):
    """Add a node as a learner.

    If `promote` is set, the learner becomes a voter after catching up.
    """

    node: NodeId
    address: str
    identity: str
    promote: bool = True
    priority: int = 0


class PromoteMember(msgspec.Struct, frozen=True, tag=True):
    node: NodeId


class DemoteMember(msgspec.Struct, frozen=True, tag=True):
    node: NodeId


class RemoveMember(msgspec.Struct, frozen=True, tag=True):
    """Remove a node permanently. The node's ID cannot be reused."""

    node: NodeId


class UpdateMember(msgspec.Struct, frozen=True, tag=True):
    node: NodeId
    address: str
    priority: int = 0


MemberChange = PromoteMember | DemoteMember | RemoveMember
"""The changes that an operator can request for a member."""

Change = AddMember | PromoteMember | DemoteMember | RemoveMember | UpdateMember


class InvalidMembershipChange(Exception):
    """The requested change is not valid for the current membership."""


def change_membership(membership: Membership, change: Change) -> Membership:
    """Return the membership after the change, or raise InvalidMembershipChange."""
    members = dict(membership.members)
    node = change.node
    if isinstance(change, AddMember):
        _check_new(membership, change)
        members[node] = Member(
            change.address, change.identity, voter=False,
            promote=change.promote, priority=change.priority,
        )  # fmt: skip
        return Membership(members, membership.removed)
    member = members.get(node)
    if member is None:
        raise InvalidMembershipChange(f"node {node} is not a member")
    match change:
        case PromoteMember():
            if member.voter:
                raise InvalidMembershipChange(f"node {node} is already a voter")
            members[node] = msgspec.structs.replace(member, voter=True)
        case DemoteMember():
            _check_leaves_a_voter(membership, node)
            members[node] = msgspec.structs.replace(member, voter=False, promote=False)
        case RemoveMember():
            _check_leaves_a_voter(membership, node)
            del members[node]
            return Membership(members, (*membership.removed, node))
        case UpdateMember():
            members[node] = msgspec.structs.replace(
                member, address=change.address, priority=change.priority
            )
        case _:
            assert_never(change)
    return Membership(members, membership.removed)


def _check_new(membership: Membership, change: AddMember) -> None:
    if change.node <= 0:
        raise InvalidMembershipChange(f"invalid node ID: {change.node} (must be positive)")
    if change.node in membership.removed:
        raise InvalidMembershipChange(
            f"node {change.node} was removed from this cluster and its ID cannot be reused; "
            "join with a new ID"
        )
    known = membership.members.get(change.node)
    if known is not None and known.identity != change.identity:
        raise InvalidMembershipChange(
            f"node {change.node} is already a member with a different data directory; remove it "
            "first, then join with a new ID"
        )
    if known is not None:
        raise InvalidMembershipChange(f"node {change.node} is already a member")
    for node, member in membership.members.items():
        if member.identity == change.identity:
            raise InvalidMembershipChange(f"this data directory already belongs to node {node}")


def _check_leaves_a_voter(membership: Membership, node: NodeId) -> None:
    if membership.voters == [node]:
        raise InvalidMembershipChange(f"node {node} is the last voter; promote another node first")


class History:
    """The memberships in the log, starting with the membership in effect at the applied index."""

    __slots__ = ("_steps",)

    def __init__(self, index: int, membership: Membership) -> None:
        """Start with the membership in effect at `index`, which must be committed."""
        self._steps: list[tuple[int, Membership]] = [(index, membership)]

    @property
    def current(self) -> Membership:
        return self._steps[-1][1]

    @property
    def index(self) -> int:
        """The index at which the current membership took effect."""
        return self._steps[-1][0]

    def at(self, index: int) -> Membership:
        """Return the membership in effect at `index`.

        Memberships discarded by `release` are unavailable.
        """
        return next(membership for start, membership in reversed(self._steps) if start <= index)

    def since(self, index: int) -> list[Membership]:
        """Return the membership in effect at `index`, followed by all later memberships."""
        first = max(position for position, step in enumerate(self._steps) if step[0] <= index)
        return [membership for _, membership in self._steps[first:]]

    def append(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind is EntryKind.MEMBERSHIP:
                self._steps.append((entry.index, decode(entry.payload)))

    def truncate(self, first: int) -> None:
        while self._steps[-1][0] >= first:
            assert len(self._steps) > 1, "cannot truncate a committed membership"
            del self._steps[-1]

    def release(self, index: int) -> None:
        """Discard the memberships that were superseded at or before the applied index `index`."""
        while len(self._steps) > 1 and self._steps[1][0] <= index:
            del self._steps[0]
