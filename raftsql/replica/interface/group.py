"""`Database.group` and `Database.peers`: this node's part in the Raft group."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from typing import Final

from raftsql.raft.membership import Change, Membership
from raftsql.raft.messages import NO_NODE, Impairment, NodeId
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.condition import Limitation, describe_impairment
from raftsql.replica.interface.proposals import Proposals
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import RequestError
from raftsql.replica.transport import Release
from raftsql.sql.commands import CommandKind, ErrorCode, encode
from raftsql.util.clock import until

log = logging.getLogger("raftsql.replica")

MAX_CHANGE_SECONDS = 10.0
"""Maximum time to commit a change of the membership or the clock."""

MAX_HAND_OVER_SECONDS: Final = 60.0
"""Maximum time that a planned stop or transfer waits for a voter that can serve."""

GRACE_SECONDS: Final = 3.0
"""Maximum time that a transfer waits for the open transactions, while new ones may still begin."""

MAX_DRAIN_SECONDS: Final = 1.0
"""Maximum time for which a transfer then holds back new transactions, to let those finish too."""


class TransferFailed(Exception):
    """No other voter has taken over the leadership. The message says why."""


class RaftGroup:
    """The members of the Raft group and its leader, as far as this node knows them."""

    def __init__(self, loop: ReplicaLoop, proposals: Proposals) -> None:
        self._loop = loop
        self._proposals = proposals
        self._replica = loop.replica
        self._node = loop.node
        self.node_id = loop.node.id
        self.cluster_id = f"{loop.node.config.cluster:016x}"
        self._transferring = asyncio.Lock()
        self.awaited = ""
        """What a planned transfer is waiting for, or an empty string."""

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

    async def transfer_leadership(
        self, target: NodeId, *, seconds: float, give_up: Callable[[], bool] = lambda: False
    ) -> None:
        """Transfer leadership to `target`, or to the best voter if `target` is NO_NODE.

        This node keeps serving until the successor can serve, and short transactions may finish.

        Raises:
            ProposalDropped: This node doesn't lead, or `target` can't.
            TransferFailed: No voter took over within `seconds`, or `give_up` returned True.
        """
        node = self._node
        if not self.leads:
            raise ProposalDropped(DropReason.NOT_LEADER, self.leader)
        if target != NO_NODE and not node.membership.is_voter(target):
            raise ProposalDropped(DropReason.NOT_A_VOTER, node.id)
        deadline_ms = self._loop.now_ms() + seconds * 1000
        obstacle = "the transfer was canceled"

        def is_over() -> bool:
            return not self.leads or give_up()

        async with self._transferring:
            try:
                while not is_over() and self._loop.now_ms() < deadline_ms:
                    if successor := await self._find_successor(target, is_over):
                        await self._transfer_to(successor, give_up)
                        obstacle = f"node {successor} did not take over in time"
                    elif not is_over():
                        obstacle, may_recover = self._describe_voters(target)
                        # A leader that can't serve helps no client by waiting.
                        if node.is_stuck or not may_recover:
                            break
                        self._wait_for(f"a successor: {obstacle}")
            finally:
                self.awaited = ""
        await until(lambda: self.leader != NO_NODE or give_up(), self._election_seconds)
        if self.leader in (NO_NODE, node.id):
            raise TransferFailed(obstacle)

    @property
    def _election_seconds(self) -> float:
        return 3 * self._node.config.election_timeout_ms / 1000

    async def _find_successor(self, target: NodeId, is_over: Callable[[], bool]) -> NodeId:
        """Return a voter that applies the committed entries without delay, or NO_NODE.

        A voter that has just begun a long replay doesn't report an impairment yet.
        """
        node, committed = self._node, self._node.log.committed

        def best() -> NodeId:
            fit = (peer for peer in node.successors(applied=committed) if target in (NO_NODE, peer))
            return next(fit, NO_NODE)

        seconds = (node.config.max_lag_ms + 2 * node.config.heartbeat_interval_ms) / 1000
        await until(lambda: bool(best()) or is_over(), seconds)
        return best()

    def _describe_voters(self, target: NodeId) -> tuple[str, bool]:
        """Return why no voter can take over, and whether that may change soon."""
        node, reasons, may_recover = self._node, [], False
        for peer, status in sorted(node.status().peers.items()):
            if not node.membership.is_voter(peer) or target not in (NO_NODE, peer):
                continue
            # A voter whose disk is saturated by a long replay can be silent for a moment.
            if status.last_contact_ms >= self._election_seconds * 1000:
                reasons.append(f"node {peer} is not responding")
            else:
                impairment = status.impairment or Impairment.BEHIND
                reasons.append(f"node {peer} {describe_impairment(impairment)}")
                may_recover |= impairment.is_temporary
        return ", and ".join(reasons) or "there is no other voter", may_recover

    def _wait_for(self, what: str) -> None:
        if what != self.awaited:
            self.awaited = what
            log.info("the leadership transfer is waiting for %s", what)

    async def _transfer_to(self, successor: NodeId, give_up: Callable[[], bool]) -> None:
        """Let the open transactions finish, and make one attempt to transfer leadership."""
        node, scheduler = self._node, self._replica.scheduler
        transactions = scheduler.transactions.keys()
        earlier = set(transactions)
        if earlier:
            self._wait_for("open transactions")
        await until(lambda: transactions.isdisjoint(earlier) or give_up(), GRACE_SECONDS)
        if not self.leads or give_up():
            return
        scheduler.close()
        try:
            await until(
                lambda: (transactions <= earlier and not scheduler.is_committing) or give_up(),
                MAX_DRAIN_SECONDS,
            )
            if self.leads and not give_up():
                node.transfer_leadership(successor, applied=node.log.last.index)
                self._loop.wake()
                await until(lambda: self._has_transfer_ended() or give_up(), self._election_seconds)
        finally:
            scheduler.reopen()
            self._loop.wake()

    def _has_transfer_ended(self) -> bool:
        """Return whether a transfer has succeeded, or has been abandoned by the Raft core."""
        status = self._node.status()
        still_leads = status.leader == status.node and status.transferring_to == NO_NODE
        return still_leads or self.leader not in (NO_NODE, status.node)

    def announce_shutdown(self) -> None:
        """Report this node as not ready, and keep its priority from winning it the leadership."""
        self._replica.condition.set(Limitation.STOPPING, True)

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

    def impaired_peers(self) -> set[NodeId]:
        """On the leader, return the peers that have reported that they can't serve."""
        return {node for node, peer in self._node.status().peers.items() if peer.impairment}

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
