"""Replaces a member that has returned with an empty data directory (`auto_replace`).

The leader of `main` follows the runbook: it removes the old member, with the checks of `raftsql
remove`, and the node then joins as a learner with a new ID. The node never gets the old member's
identity or vote.
"""

import logging
from typing import Final

from raftsql.auth.authenticator import CallRejected
from raftsql.cluster.handshake import introduce, unless_rejected
from raftsql.cluster.peers import Peers
from raftsql.databases.service import CatalogService
from raftsql.raft.membership import RemoveMember, majority
from raftsql.raft.messages import NodeId
from raftsql.replica.database import RequestError
from raftsql_proto import peers_pb2 as wire

log = logging.getLogger("raftsql.cluster")

SILENT_TIMEOUTS: Final = 2
"""The number of election timeouts without a message after which a member may be replaced."""


class HostPeers(Peers):
    """The peers of `main`."""

    catalog: CatalogService

    async def _add(self, request: wire.JoinRequest) -> wire.JoinResponse:
        hello, members = request.hello, self._group.committed_membership.members
        previous = next((n for n, member in members.items() if member.address == hello.address), 0)
        if not (previous and self._settings.auto_replace) or hello.node:
            return await super()._add(request)
        change = RemoveMember(previous)
        try:
            await self._check_is_lost(previous, hello)
            async with self.catalog.changing_member(change, force=False):
                await self._group.change_membership(change)
                log.warning(
                    "removed node %d, because the node at %s has returned without its data",
                    previous, hello.address,
                )  # fmt: skip
        except (CallRejected, RequestError) as error:
            return wire.JoinResponse(retry=True, reason=f"cannot replace node {previous}: {error}")
        return wire.JoinResponse(retry=True, reason=f"node {previous} has just been removed")

    async def _check_is_lost(self, node: NodeId, successor: wire.PeerHello) -> None:
        """Raise CallRejected unless `successor` has the member's address, and the others work."""
        resident = await unless_rejected(introduce(successor.address, self._me))
        if resident is None or resident.identity != successor.identity:
            raise CallRejected(f"its address, {successor.address}, does not lead to this process")
        silent, voters = self._group.silent_peers(SILENT_TIMEOUTS), self._group.membership.voters
        if node not in silent:
            raise CallRejected("it has responded recently")
        if len({*voters} - silent) < majority(len(voters)):
            raise CallRejected("a majority of the voters is not responding")
