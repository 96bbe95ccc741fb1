"""The leader's tasks in a rolling upgrade: raising the cluster version, and comparing the replicas.

Nodes learn each other's releases from the handshake. The leader raises the cluster version when all
members support a higher one. Learners count like voters, because they apply the same log. A node
that is too old for the cluster version stops before the entry that raises the version.

A node that replays a write of another build may store different values than the leader. Its
database records that it has *unverified writes*. The leader polls the members, and compares their
checksums until no member has unverified writes. Only a verification in which all members are equal
clears the record, so the last write of another build is always followed by a comparison.

See docs/decisions/0030-rolling-upgrades.md.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import Any, Final

from raftsql.net.leader_proxy import ProposalFailed, propose
from raftsql.raft.messages import NodeId
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.repair import RepairStatus
from raftsql.replica.transport import Release
from raftsql.sql.commands import ClusterState, CommandKind, encode

log = logging.getLogger("raftsql.server")

VERSION_POLL_SECONDS: Final = 0.25
"""Interval at which the leader compares the members' releases with the cluster version."""

PROPOSE_SECONDS: Final = 10.0

STATUS_POLL_SECONDS: Final = 2.0
"""Interval at which the leader asks the members whether they have unverified writes."""

IDLE_POLL_SECONDS: Final = 60.0
"""The same interval, once there has been no sign of an upgrade for this long."""

MIN_PAUSE_SECONDS: Final = 4.0
"""The pause after the first verification of unverified writes. Each further one doubles it."""

MAX_PAUSE_SECONDS: Final = 600.0


def next_version(current: int, releases: Collection[Release], members: int) -> int:
    """Return the version for a cluster of `members` nodes whose responsive nodes run `releases`.

    A member that is down may return with any release, so the version then stays the same.
    """
    if len(releases) < members:
        return current
    return max(current, min(release.max_cluster_version for release in releases))


async def track_cluster_version(replica_loop: ReplicaLoop) -> None:
    """Raise the cluster version whenever this node leads. Runs until it is canceled."""
    while True:
        await asyncio.sleep(VERSION_POLL_SECONDS)
        if not replica_loop.replica.is_confirmed_leader:
            continue
        current = replica_loop.machine.cluster.version
        members = replica_loop.node.membership.members
        version = next_version(current, _responsive_releases(replica_loop), len(members))
        if version == current:
            continue
        body = encode(ClusterState(version))
        try:
            await propose(replica_loop, CommandKind.CLUSTER_STATE, body, PROPOSE_SECONDS)
        except ProposalFailed as error:
            log.info("cannot update the cluster version, and will try again: %s", error)
            continue
        log.info("the cluster version is %d", version)


class VerificationSchedule:
    """Decides when the leader verifies the replicas because of unverified writes.

    While builds are mixed, every write is unverified on some node. A checksum reads the whole
    database, so the pause between verifications grows. The pause ends early if a member starts,
    stops, changes its release or begins to wait for a majority.
    """

    def __init__(self) -> None:
        self._members: dict[NodeId, tuple[Release | None, bool]] = {}
        self._pause = MIN_PAUSE_SECONDS
        self._not_before = 0.0
        self._releases: list[Release] = []
        self._polled_at = self._active_at = 0.0

    def should_poll(self, releases: Collection[Release], now: float) -> bool:
        """Return whether to ask the members for their statuses, which opens a connection to each.

        `releases` are the releases of the responsive members.
        """
        if sorted(releases) != self._releases or len(set(releases)) > 1:
            self._releases, self._active_at = sorted(releases), now
        is_idle = now - self._active_at >= IDLE_POLL_SECONDS
        return not is_idle or now - self._polled_at >= IDLE_POLL_SECONDS

    def is_due(
        self, statuses: Collection[RepairStatus], releases: Mapping[NodeId, Release], now: float
    ) -> bool:
        """Return whether to verify now, given the statuses of the members that responded."""
        members = {s.node: (releases.get(s.node), s.awaits_majority) for s in statuses}
        if members != self._members:
            self._members, self._pause, self._not_before = members, MIN_PAUSE_SECONDS, now
        self._polled_at = now
        if not any(s.has_unverified_writes for s in statuses):
            return False
        self._active_at = now
        return now >= self._not_before

    def finished(self, now: float) -> None:
        """Start the pause after a verification."""
        self._not_before = now + self._pause
        self._pause = min(2 * self._pause, MAX_PAUSE_SECONDS)


async def verify_other_builds(
    replica_loop: ReplicaLoop, verify: Callable[[], Awaitable[Mapping[str, Any]]]
) -> None:
    """While this node leads, call `verify` for unverified writes. Runs until it is canceled."""
    schedule = VerificationSchedule()
    while True:
        await asyncio.sleep(STATUS_POLL_SECONDS)
        if not replica_loop.replica.is_confirmed_leader:
            schedule = VerificationSchedule()
            continue
        if not schedule.should_poll(_responsive_releases(replica_loop), time.monotonic()):
            continue
        statuses = await _statuses(replica_loop)
        if not schedule.is_due(statuses, replica_loop.transport.releases, time.monotonic()):
            continue
        try:
            report = await verify()
        except ProposalFailed as error:
            log.info("cannot verify the writes of another build, and will try again: %s", error)
            continue
        schedule.finished(time.monotonic())
        if report["equal"] and report["complete"]:
            log.info(
                "verified the writes of another build: all nodes are equal at entry %d",
                report["index"],
            )


async def _statuses(replica_loop: ReplicaLoop) -> list[RepairStatus]:
    """Return the repair statuses of the leader and of the members that respond."""
    node, files = replica_loop.node, replica_loop.transport.files
    index, others = node.log.applied, [n for n in node.membership.members if n != node.id]
    responses = await asyncio.gather(*(files.repair_status(other, index) for other in others))
    return [replica_loop.repair.status(index), *filter(None, responses)]


def _responsive_releases(replica_loop: ReplicaLoop) -> list[Release]:
    """Return the releases of the leader and of the members that it has heard from recently."""
    status, timeout_ms = replica_loop.node.status(), replica_loop.config.election_timeout_ms
    responsive = {node for node, peer in status.peers.items() if peer.last_contact_ms < timeout_ms}
    return [
        release
        for node, release in replica_loop.transport.releases.items()
        if node in status.membership.members and (node == status.node or node in responsive)
    ]
