"""Raises the cluster version at the end of a rolling upgrade.

Nodes learn each other's releases from the handshake. The leader raises the cluster version when all
members support a higher one. Learners count like voters, because they apply the same log. A node
that is too old for the cluster version stops before the entry that raises the version.

See docs/decisions/0030-rolling-upgrades.md.
"""

import logging
from collections.abc import Collection
from functools import partial
from typing import Final

from raftsql.replica.database import Database, RaftGroup, RequestError, SoftwareRelease
from raftsql.sql.commands import ClusterState, CommandKind, encode
from raftsql.util.jobs import Jobs

log = logging.getLogger("raftsql.cluster")

VERSION_POLL_SECONDS: Final = 0.25
"""Interval at which the leader compares the members' releases with the cluster version."""

PROPOSE_SECONDS: Final = 10.0


def next_version(current: int, releases: Collection[SoftwareRelease], members: int) -> int:
    """Return the version for a cluster of `members` nodes whose responsive nodes run `releases`.

    A member that is down may return with any release, so the version then stays the same.
    """
    if len(releases) < members:
        return current
    return max(current, min(release.max_cluster_version for release in releases))


def track_cluster_version(database: Database, jobs: Jobs) -> None:
    """Start the job that raises the cluster version whenever this node leads."""
    jobs.repeat("cluster_version", partial(_raise_version, database), VERSION_POLL_SECONDS)


async def _raise_version(database: Database) -> None:
    if not database.group.is_confirmed_leader:
        return
    current = database.state.cluster_version
    members = database.group.membership.members
    version = next_version(current, _responsive_releases(database.group), len(members))
    if version == current:
        return
    body = encode(ClusterState(version))
    try:
        await database.propose(CommandKind.CLUSTER_STATE, body, PROPOSE_SECONDS)
    except RequestError as error:
        log.info("cannot update the cluster version, and will try again: %s", error)
        return
    log.info("the cluster version is %d", version)


def _responsive_releases(group: RaftGroup) -> list[SoftwareRelease]:
    """Return the releases of the leader and of the members that it has heard from recently."""
    responsive = group.membership.members.keys() - group.silent_peers(election_timeouts=1)
    return [release for node, release in group.releases.items() if node in responsive]
