"""`Database.group` and `Database.peers`: this node's part in the Raft group."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from raftsql.raft.membership import Change, Membership
from raftsql.raft.messages import NO_NODE, NodeId
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.interface.proposals import Proposals
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import RequestError
from raftsql.replica.transport import Release
from raftsql.sql.commands import CommandKind, ErrorCode, encode
from raftsql.util.clock import until

MAX_CHANGE_SECONDS = 10.0
"""Maximum time to commit a change of the membership or the clock."""

MAX_DRAIN_SECONDS: Final = 2.0
"""Maximum time that a leadership transfer waits for open transactions before rolling them back."""


class RaftGroup:
    """The members of the Raft group and its leader, as far as this node knows them."""

    def __init__(self, loop: ReplicaLoop, proposals: Proposals) -> None:
        self._loop = loop
        self._proposals = proposals
        self._replica = loop.replica
        self._node = loop.node
        self.node_id = loop.node.id
        self.cluster_id = f"{loop.node.config.cluster:016x}"

    # Leadership.

    @property
    def term(self) -> int:
        return self._node.term

    @property
    def leader(self) -> NodeId:
        """The leader, or NO_NODE if none is known."""
        return self._replica.known_leader

    @property
    def leader_address(self) -> str:
        """The leader's address, or an empty string."""
        leader = self._node.membership.members.get(self._replica.known_leader)
        return "" if leader is None else leader.address

    @property
    def leads(self) -> bool:
        return self._replica.leads

    @property
    def is_confirmed_leader(self) -> bool:
        """Whether this node is the leader and has committed an entry of its term."""
        return self._replica.is_confirmed_leader

    def best_successor(self) -> NodeId:
        """Return the responsive voter that is best suited to become the leader, or NO_NODE.

        Voters are ranked by whether they have caught up, then by priority, then by log length.
        """
        status, timeout_ms = self._node.status(), self._node.config.election_timeout_ms
        voters = [
            (not peer.is_behind, status.membership.members[node].priority, peer.match, node)
            for node, peer in status.peers.items()
            if status.membership.is_voter(node)
            and peer.last_contact_ms < timeout_ms
            and not peer.is_stuck
        ]
        return max(voters, default=(False, 0, 0, NO_NODE))[3]

    async def transfer_leadership(
        self, target: NodeId, *, seconds: float, give_up: Callable[[], bool] = lambda: False
    ) -> bool:
        """Transfer leadership, and return whether another node became the leader within `seconds`.

        Stop waiting early if `give_up` returns True. Raises ProposalDropped.
        """
        replica, node = self._replica, self._node
        if not node.membership.is_voter(target):
            raise ProposalDropped(DropReason.NOT_A_VOTER, node.id)
        replica.scheduler.close()
        try:
            await until(
                lambda: not (replica.leads and replica.scheduler.is_busy), MAX_DRAIN_SECONDS
            )
            node.transfer_leadership(target)
            self._loop.wake()
            await until(lambda: self._has_transfer_ended() or give_up(), seconds)
            return self.leader not in (NO_NODE, node.id)
        finally:
            replica.scheduler.reopen()
            self._loop.wake()

    def _has_transfer_ended(self) -> bool:
        """Return whether a transfer has succeeded, or has been abandoned by the Raft core."""
        status = self._node.status()
        still_leads = status.leader == status.node and status.transferring_to == NO_NODE
        return still_leads or self.leader not in (NO_NODE, status.node)

    def announce_shutdown(self) -> None:
        """Report this node as not ready, and keep its priority from winning it the leadership."""
        self._node.is_leaving = True

    # Members.

    @property
    def membership(self) -> Membership:
        """The newest membership in this node's log, which may be uncommitted."""
        return self._node.membership

    @property
    def committed_membership(self) -> Membership:
        return self._node.committed_membership

    @property
    def releases(self) -> Mapping[NodeId, Release]:
        """The release of this node, and of each peer as of its last handshake."""
        return self._loop.transport.releases

    def silent_peers(self, election_timeouts: int) -> set[NodeId]:
        """On the leader, return the peers that have sent nothing for so many election timeouts."""
        limit_ms = election_timeouts * self._node.config.election_timeout_ms
        peers = self._node.status().peers
        return {node for node, peer in peers.items() if peer.last_contact_ms >= limit_ms}

    def lagging_peers(self) -> set[NodeId]:
        """On the leader, return the peers that have reported that they are unfit to lead."""
        return {node for node, peer in self._node.status().peers.items() if peer.is_behind}

    async def change_membership(self, change: Change) -> None:
        """Commit and apply a membership change on the leader. Raises RequestError."""
        done: asyncio.Future[RequestError | None] = self._loop.loop.create_future()

        def finish(error: RequestError | None) -> None:
            if not done.done():
                done.set_result(error)

        self._replica.change(change, finish)
        self._loop.wake()
        try:
            async with asyncio.timeout(MAX_CHANGE_SECONDS):
                error = await done
        except TimeoutError:
            error = RequestError(
                ErrorCode.OUTCOME_UNKNOWN,
                "timed out waiting for a majority to commit the membership change; it may still be"
                " applied",
            )
        if error is not None:
            raise RequestError(error.error_code, str(error))  # The replica's errors are shared.

    # The clock.

    def clock_ms(self) -> int:
        """Return the wall-clock time that the members agree on."""
        return self._loop.clock.now_ms()

    async def set_log_clock(self, now_ms: int) -> None:
        """On the leader, move the log's clock to `now_ms`, even backward. Raises RequestError."""
        self._replica.proposer.reset_clock()
        await self._proposals.apply(CommandKind.SET_CLOCK, encode(now_ms), MAX_CHANGE_SECONDS)


class PeerInput:
    """Everything that the `Transport` learns from other nodes."""

    def __init__(self, loop: ReplicaLoop) -> None:
        self._loop = loop
        self.receive = loop.receive
        """Handle a peer's Raft messages. Return False if the peer was removed from the cluster."""

    def connected(self, peer: NodeId, max_lease_ms: int) -> None:
        """Record a peer's handshake, which states the longest lease that the peer honors."""
        self._loop.node.report_max_lease(peer, max_lease_ms)

    def unreachable(self, peer: NodeId) -> None:
        """Record that messages to a peer may have been lost."""
        self._loop.node.report_unreachable(peer)
        self._loop.wake()

    def process_ended(self, peer: NodeId) -> None:
        """Record that a peer's process has exited. If the peer led, an election starts early."""
        self._loop.node.report_process_exit(peer, self._loop.now_ms())
        self._loop.wake()

    def clock_read(self, peer: NodeId, wall_ms: int | None) -> None:
        """Record the time on a peer's wall clock, or None if the peer did not respond."""
        if wall_ms is None:
            self._loop.clock.forget(peer)
        else:
            self._loop.clock.observe(peer, wall_ms)
