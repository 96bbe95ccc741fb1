"""Helpers for tests that run one node and send it messages on behalf of its peers."""

from collections.abc import Callable

from raftsql.raft.membership import Membership
from raftsql.raft.messages import Entry, EntryKind, Impairment, Message, Position, VoteRequest
from raftsql.raft.node import Node
from tests.raft.harness import Cluster
from tests.raft.network import Pattern


def command(index: int, term: int) -> Entry:
    """Return a command entry with this index and term."""
    return Entry(term, index, EntryKind.COMMAND, f"{index}@{term}".encode())


def commands(*positions: tuple[int, int]) -> list[Entry]:
    """Return a command entry for each (index, term) pair."""
    return [command(index, term) for index, term in positions]


def terms(cluster: Cluster, node: int) -> list[int | None]:
    """Return the term of each entry in a node's log."""
    log = cluster[node].log
    return [log.term(index) for index in range(1, log.last.index + 1)]


def responses(cluster: Cluster, source: int, target: int, message: Message) -> list[Message]:
    """Deliver a message, and return the messages that the recipient sends in response."""
    cluster.network.take(Pattern())
    cluster.message(source, target, message)
    return [envelope.message for envelope in cluster.network.take(Pattern())]


def follower(*log: int, term: int | None = None, vote: int = 0) -> Cluster:
    """Start only node 1 of a three-node cluster, and advance time until the node may grant
    votes.
    """
    cluster = Cluster()
    cluster.initial_membership = Cluster(1, 2, 3).initial_membership
    cluster.start(1, log=log, term=term, vote=vote)
    cluster.advance(300)
    return cluster


def bootstrapped(members: Membership) -> Cluster:
    """Return a cluster of nodes 1 to 3 with this membership, all started at time 0."""
    cluster = Cluster()
    cluster.initial_membership = members
    for node in (1, 2, 3):
        cluster.start(node)
    return cluster


def leading(*nodes: int) -> Cluster:
    """Return a cluster in which the first of these nodes is the leader in term 2."""
    cluster = Cluster(*nodes)
    cluster.elect(nodes[0])
    return cluster


def vote_request(term: int, index: int, last_term: int) -> VoteRequest:
    """Return a vote request from a candidate whose log ends at (`index`, `last_term`)."""
    return VoteRequest(term, Position(index, last_term), pre=False, forced=False)


def behind_if(condition: Callable[[Node], bool]) -> property:
    """Return a replacement for `Node.impairment` under which the matching nodes are behind."""
    return property(lambda node: Impairment.BEHIND if condition(node) else Impairment.NONE)
