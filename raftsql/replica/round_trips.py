"""What a leader concludes from the round trips of its heartbeats."""

from __future__ import annotations

from raftsql.raft.interface import NodeView
from raftsql.raft.membership import majority


def majority_round_trip_ms(node: NodeView) -> int:
    """Return the leader's round trip to the nearest majority, or 0 if `node` doesn't lead.

    A silent voter doesn't count, because its latest measurement is out of date.
    """
    voters = node.membership.voters
    round_trips = sorted(
        status.round_trip_ms or 0
        for peer, status in node.status().peers.items()
        if peer in voters and status.last_contact_ms <= node.config.election_timeout_ms
    )
    needed = majority(len(voters)) - (node.id in voters)
    return max(round_trips[:needed], default=0)
