"""What a leader concludes from the round trips of its heartbeats."""

from raftsql.raft.interface import NodeView
from raftsql.raft.membership import majority


def majority_round_trip_ms(node: NodeView) -> int | None:
    """Return the leader's round trip to the nearest majority, or None if it is unknown.

    Unlike a commit, a heartbeat doesn't wait until the log is on disk. A silent voter doesn't
    count, because its latest measurement is out of date.
    """
    measured = {node.id: 0}
    for peer, status in node.status().peers.items():
        is_silent = status.last_contact_ms > node.config.election_timeout_ms
        if status.round_trip_ms is not None and not is_silent:
            measured[peer] = status.round_trip_ms
    voters = node.membership.voters
    nearest = sorted(measured[voter] for voter in voters if voter in measured)
    needed = majority(len(voters))
    return nearest[needed - 1] if len(nearest) >= needed else None
