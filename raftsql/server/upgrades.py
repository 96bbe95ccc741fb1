"""Keeps the cluster version and the mixed-builds flag in the log up to date.

Nodes learn each other's releases from the handshake. The leader periodically derives a
`ClusterState` from those releases, and proposes the state if it has changed. Learners count like
voters, because they apply the same log.

Safety doesn't depend on this information being current. A node that is too old for the cluster
version stops before the entry that raises the version, and a node never commits another build's
write unchecked. See docs/decisions/0030-rolling-upgrades.md.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from raftsql.net.leader_proxy import ProposalFailed, propose
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.transport import Release
from raftsql.sql.commands import ClusterState, CommandKind, encode

log = logging.getLogger("raftsql.server")

POLL_SECONDS: Final = 0.25
"""Interval at which the leader compares the members' releases with the cluster state."""

PROPOSE_SECONDS: Final = 10.0


def next_state(
    current: ClusterState, releases: Collection[Release], *, is_complete: bool
) -> ClusterState:
    """Return the state for a cluster whose responsive members run `releases`.

    `is_complete` is true if every member is responsive. A member that is down may return with any
    release, so the version then stays the same, and builds that were mixed still count as mixed.
    """
    is_mixed = len({release.fingerprint for release in releases}) > 1
    if not is_complete:
        return ClusterState(current.version, is_mixed or current.has_mixed_builds)
    supported = min(release.max_cluster_version for release in releases)
    return ClusterState(max(current.version, supported), is_mixed)


async def track_releases(replica_loop: ReplicaLoop, on_uniform: Callable[[], object]) -> None:
    """Update the cluster state whenever this node leads. Runs until it is canceled.

    `on_uniform` is called after this node has recorded that builds are no longer mixed.
    """
    while True:
        await asyncio.sleep(POLL_SECONDS)
        if not replica_loop.replica.is_confirmed_leader:
            continue
        current, releases = replica_loop.machine.cluster, _responsive_releases(replica_loop)
        is_complete = len(releases) == len(replica_loop.node.membership.members)
        state = next_state(current, releases, is_complete=is_complete)
        if state == current:
            continue
        try:
            await propose(replica_loop, CommandKind.CLUSTER_STATE, encode(state), PROPOSE_SECONDS)
        except ProposalFailed as error:
            log.info("cannot update the cluster version, and will try again: %s", error)
            continue
        builds = "different builds" if state.has_mixed_builds else "the same build"
        log.info("the cluster version is %d, and the members run %s", state.version, builds)
        if current.has_mixed_builds and not state.has_mixed_builds:
            on_uniform()


def _responsive_releases(replica_loop: ReplicaLoop) -> list[Release]:
    """Return the releases of the leader and of the members that it has heard from recently."""
    status, timeout_ms = replica_loop.node.status(), replica_loop.config.election_timeout_ms
    responsive = {node for node, peer in status.peers.items() if peer.last_contact_ms < timeout_ms}
    return [
        release
        for node, release in replica_loop.transport.releases.items()
        if node in status.membership.members and (node == status.node or node in responsive)
    ]
