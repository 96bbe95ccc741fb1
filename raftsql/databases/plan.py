"""Decides how a database's Raft group follows `main`. This module does no I/O.

Each member of `main` hosts one member of the group. The member's identity begins with its host's
node ID. The two node IDs are normally equal. If a host has lost the database's directory, its
member has forgotten its votes, so the host joins again with a new identity and a new node ID.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import count
from typing import Final, NamedTuple

from msgspec import Struct

from raftsql.raft.membership import (
    Change,
    DemoteMember,
    Membership,
    PromoteMember,
    RemoveMember,
    majority,
)
from raftsql.raft.messages import NO_NODE, NodeId
from raftsql.sql.access import Access, Role

ID_STEP: Final = 1_000
"""The difference between the successive node IDs of one host, as in 2, 1002 and 2002."""


class Plan(Struct, frozen=True):
    """What every database copies from `main`."""

    hosts: dict[NodeId, bool]
    """Whether each member of `main` is a voter."""
    admins: dict[str, tuple[int, bytes]]
    """The administrators of `main`, in the format of `Inherit`."""

    @classmethod
    def of(cls, membership: Membership, access: Access) -> Plan:
        return cls(
            {node: member.voter for node, member in membership.members.items()},
            {u.name: (u.since, u.secret) for u in access.users.values() if u.role is Role.ADMIN},
        )

    def has_admins(self, inherited: Mapping[str, int]) -> bool:
        """Return whether a database's `inherited_admins` need no change."""
        return not self.admins or inherited == {n: since for n, (since, _) in self.admins.items()}

    def changes(self, group: Membership, caught_up: Collection[NodeId]) -> Iterator[Change]:
        """Yield the changes that the group needs. Those that add a vote come first."""
        votes = {node: self.hosts.get(host_of(m.identity)) for node, m in group.members.items()}
        yield from (PromoteMember(n) for n in group.learners if votes[n] and n in caught_up)
        yield from (RemoveMember(node) for node, vote in votes.items() if vote is None)
        yield from (DemoteMember(node) for node in group.voters if votes[node] is False)


class Copies(NamedTuple):
    """The hosts that have a copy of one database."""

    voters: Collection[NodeId]
    """The hosts that vote in the database's group. It is empty if they are unknown."""
    unready: Collection[NodeId]
    """The hosts that are running, but on which the database is not ready."""


def objection(
    databases: Mapping[str, Copies], voters: Collection[NodeId], leaving: NodeId, *, force: bool
) -> str:
    """Return why `leaving` must keep its votes, or an empty string. `voters` are those of `main`.

    The operator sees what the change does to `main`. It must not do more to any other database, so
    each voter that remains has to be a working voter in every database. A majority of them is
    enough in a database that loses no vote, or two nodes without a vote would block each other.
    """
    remaining, problems = {*voters} - {leaving}, []
    for name, copies in databases.items():
        if leaving not in voters and copies.voters and leaving not in copies.voters:
            continue  # A learner of `main` matters only until the database has demoted it too.
        if remaining and {*copies.voters} == {leaving}:
            return (
                f"node {leaving} has the only copy of database {name}. Wait until `raftsql members`"
                " shows that another node votes in that database, or drop the database"
            )
        lacking = sorted(n for n in remaining if n not in copies.voters or n in copies.unready)
        has_majority = len(remaining) - len(lacking) >= majority(len(remaining))
        if lacking and (leaving in copies.voters or not has_majority):
            nodes = ", ".join(f"node {node}" for node in lacking)
            problems.append(f"database {name} has no working voter on {nodes}")
    if force or not problems:
        return ""
    return (
        f"{'; '.join(problems)}. Without the vote of node {leaving}, fewer failures could lose"
        " data. Wait until `raftsql members` reports no such database, or run `raftsql remove` or"
        " `raftsql demote` with --force"
    )


def inherited_admins(access: Access) -> dict[str, int]:
    """Return the password version of each administrator that a database has copied."""
    return {user.name: user.inherited for user in access.users.values() if user.inherited}


def identity_for(host: NodeId, unique: str) -> str:
    """Return a member's identity. `unique` is a random string, or an earlier result."""
    return f"{host}-{unique.rpartition('-')[2]}"


def host_of(identity: str) -> NodeId:
    return int(identity.partition("-")[0])


def members_by_host(group: Membership) -> Mapping[NodeId, NodeId]:
    return {host_of(member.identity): node for node, member in group.members.items()}


def unused_node_id(host: NodeId, group: Membership) -> NodeId:
    return next(n for n in count(host, ID_STEP) if n not in (*group.members, *group.removed))


def preferred_host(main: Membership, slot: int) -> NodeId:
    """Return the host that should lead a database. Voters with the highest priority take turns."""
    priorities = {node: main.members[node].priority for node in main.voters}
    best = [node for node, priority in priorities.items() if priority == max(priorities.values())]
    return best[slot % len(best)] if best else NO_NODE


class Balancer:
    """Decides when to transfer leadership to the preferred member.

    A transfer is due after a restart, or if the preferred member has changed or been unavailable.
    Otherwise an operator's transfer to another member stays in effect.
    """

    def __init__(self) -> None:
        self._satisfied = NO_NODE
        """The preferred member, if it has led since it was last unavailable."""

    def observe(self, preferred: NodeId, leader: NodeId) -> None:
        if leader == preferred:
            self._satisfied = preferred

    def should_transfer(self, preferred: NodeId, *, is_available: bool) -> bool:
        """On the leader, return whether to transfer leadership now."""
        if not is_available:
            self._satisfied = NO_NODE
        return is_available and self._satisfied != preferred
