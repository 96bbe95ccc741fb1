"""A node's connections to the other members: links, addresses and join requests.

`Peers` is the transport of the database, and handles events from the peer service and the
links. A link normally connects to the member's address in the log. If the member has reported a
different address, the link uses the reported address. Without this rule, a cluster whose nodes all
moved at the same time could not elect a leader to update the addresses in the log.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec

from raftsql.cluster.bootstrap import Bootstrap
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.cluster.handshake import introduce, join, separated_message, unless_rejected
from raftsql.cluster.leader_proxy import wait_until_no_quorum
from raftsql.cluster.peer_links import PeerLinks
from raftsql.cluster.settings import ClusterSettings
from raftsql.raft.membership import AddMember, Member, Membership, UpdateMember
from raftsql.raft.messages import NO_NODE, Envelope, NodeId, Removed
from raftsql.raft.ready import ProposalDropped, RoleChange, RoleName
from raftsql.replica.database import Database, RequestError, SoftwareRelease, TransferFailed
from raftsql.util.clock import wall_ms
from raftsql.util.jobs import Job, Jobs
from raftsql_proto import peers_pb2 as wire

log = logging.getLogger("raftsql.cluster")


REPORT_SECONDS = 1.0
"""The delay before a node retries reporting its new address or priority."""

CLOCKS_SECONDS = 10.0
"""The interval at which a node compares its clock with the other voters' clocks."""

NO_LEADER = (
    "no leader is known. If a majority of the voters have lost their data, follow"
    " docs/operations/runbooks/lost-quorum.md"
)


class ServerObserver(Protocol):
    """A listener for changes in a node's state. Its methods must not block."""

    def role_changed(self, change: RoleChange) -> None:
        """Handle a change of the node's role, term or leader."""

    def membership_changed(self, texts: list[str]) -> None:
        """Handle a membership change. `texts` describes each added, removed or changed member."""


class Peers:
    """This node's connections to the other members of the cluster.

    Before `start`, requests may use only `membership`, `cluster_version`, `introduce` and `join`.
    """

    def __init__(
        self,
        settings: ClusterSettings,
        bootstrap: Bootstrap,
        role_changed: Callable[[], None],
        jobs: Jobs,
    ) -> None:
        """Create the transport. `role_changed` is called for each new role, term or leader."""
        self._settings = settings
        self._bootstrap = bootstrap
        self._role_changed = role_changed
        self._jobs = jobs
        self._is_started = False
        self.has_known_leader = False
        """Whether this process has ever known a leader."""
        self.removal_notice = ""
        """The message with which a member has told this node of its removal, if any."""
        self.on_member_changed: Callable[[], None] = lambda: None
        """Called on the leader once it has applied the change that a node has requested."""
        self.observers: list[ServerObserver] = []
        self.releases: dict[NodeId, SoftwareRelease] = {}
        """The release of this node, and of each other node as of its last handshake."""
        self._unlisted: dict[NodeId, Member] = {}
        """Peers that have connected but are not yet members according to this node's log."""
        self._moved: dict[NodeId, tuple[str, Member]] = {}
        """The peers whose address has changed. Each value is a pair of the old address from the log
        and the member with its new address.

        The new address is verified when this node and the peer connect and exchange their
        identities.
        """
        self._logged = Membership()
        self._reporting: Job | None = None
        """The job that reports this node's new address or priority to the cluster."""

    def start(self, database: Database, files: FileTransfer) -> None:
        self.files = files
        self._is_started = True
        me = self._me = self._bootstrap.me
        self.releases[me.node] = SoftwareRelease(me.version, me.fingerprint, me.max_cluster_version)
        self._database = database
        self._group = database.group
        self._group.own_address = me.address
        self.links = PeerLinks(self._me, self, self._jobs)
        self.deliver = database.peers.receive
        self.membership_changed()
        self._jobs.repeat("clock_comparison", self._compare_clocks, CLOCKS_SECONDS)

    async def close(self) -> None:
        if self._is_started:
            await self.links.close()

    def other_addresses(self) -> list[str]:
        """Return the addresses of the other members in the log."""
        members = self._group.membership.members if self._is_started else {}
        return [member.address for node, member in members.items() if node != self._me.node]

    async def _compare_clocks(self) -> None:
        """Request the current time from the other voters."""
        membership = self._group.membership
        others = [node for node in membership.voters if node != self._me.node]
        requests = (introduce(membership.members[node].address, self._me) for node in others)
        responses = await asyncio.gather(*map(unless_rejected, requests))
        for node, peer in zip(others, responses, strict=True):
            if peer is not None and peer.node == node:
                self._database.peers.clock_read(node, peer.clock_ms)
            else:
                self._database.peers.clock_read(node, None)
        for node in self.releases.keys() - self._group.membership.voters:
            self._database.peers.clock_read(node, None)  # Nothing would update its offset.

    # Called by the database.

    def send(self, messages: Sequence[Envelope]) -> None:
        self.links.send(messages)

    def role_changed(self, change: RoleChange) -> None:
        self.has_known_leader |= bool(change.leader)
        self._role_changed()
        for observer in self.observers:
            observer.role_changed(change)
        if change.role is RoleName.REMOVED:
            log.warning(
                "node %d was removed from the cluster and no longer serves requests. Its ID cannot"
                " be reused",
                self._me.node,
            )

    def membership_changed(self) -> None:
        """Write membership changes to the node's log output.

        If the membership has an outdated address for this node, report the current address.
        """
        newest = self._group.membership
        if self._logged is not newest:
            changes = membership_changes(self._logged, newest)
            for change in changes:
                log.info("%s", change)
            for observer in self.observers:
                observer.membership_changed(changes)
            self._logged = newest
            if self._reporting is None or self._reporting.task.done():
                self._reporting = self._jobs.run("address_report", self._report_address)
        self._update_links()

    async def hand_over(self, seconds: float) -> None:
        """Transfer leadership as soon as another voter can serve. Keep trying for `seconds`."""
        group = self._group
        if group.membership.voters == [self._me.node]:
            return
        # The other nodes may be stopping too. Give up once no quorum is left.
        quorum_lost = self._jobs.spawn(wait_until_no_quorum(group, self._me.dialer))
        now = asyncio.get_running_loop().time
        term = 0
        deadline = now() + seconds
        # This node may lose leadership and win it again, because no other node can serve yet.
        while group.leads and group.term != term:
            term = group.term
            try:
                await group.transfer_leadership(
                    NO_NODE, seconds=deadline - now(), give_up=quorum_lost.done
                )
            except (ProposalDropped, TransferFailed) as error:
                if group.leads and group.term == term and not quorum_lost.done():
                    log.warning("stopping without a successor: %s", error)
        quorum_lost.cancel()

    # Addresses.

    def _update_links(self) -> None:
        """Update the connections to use the peers' current addresses.

        The connection to a removed node stays open until the removal is committed, so that the
        leader can notify the removed node.
        """
        newest = self._group.membership
        committed = self._group.committed_membership.members
        for node in [*newest.members, *newest.removed]:
            self._unlisted.pop(node, None)
        moved = {
            node: member
            for node, (address, member) in self._moved.items()
            if node in newest.members and newest.members[node].address == address
        }
        leaving = {node: committed[node] for node in newest.removed if node in committed}
        if leaving or self._unlisted or moved:
            newest = Membership(leaving | self._unlisted | newest.members | moved, newest.removed)
        self.links.membership_changed(newest)

    def _record_address(self, node: NodeId, peer: Member) -> None:
        """Record the address that `peer` reports, unless the membership already lists that
        address."""
        known = self._group.membership.members.get(node)
        if known is None:
            self._unlisted[node] = peer
        elif known.identity != peer.identity:
            return
        elif known.address != peer.address:
            self._moved[node] = known.address, msgspec.structs.replace(known, address=peer.address)
        elif self._moved.pop(node, None) is None:
            return
        self._update_links()

    def _is_listed(self) -> bool:
        """Return whether the membership lists this node's current address and priority.

        Also return True if this node was removed, because it then has nothing to report. Return
        False if this node is otherwise missing from the membership, because the other members may
        have an outdated address.
        """
        me = self._me
        newest = self._group.membership
        known = newest.members.get(me.node)
        if known is None:
            return me.node in newest.removed
        return (known.address, known.priority) == (me.address, self._settings.priority)

    async def _report_address(self) -> None:
        """Report this node's new address or priority, and retry until the membership is updated."""
        me = self._me
        settings = self._settings
        request_join = partial(
            join,
            me=me,
            seconds=REPORT_SECONDS,
            learner=settings.learner,
            priority=settings.priority,
        )
        while not self._is_listed():
            await self._find_others()
            for address in [*self.other_addresses(), *settings.join]:
                response = await unless_rejected(request_join(address))
                if response is not None and response.leader and not response.accepted:
                    response = await unless_rejected(request_join(response.leader))
                if response is not None and response.accepted:
                    return
            if self._group.leads:
                change = UpdateMember(me.node, me.address, settings.priority)
                with suppress(RequestError):
                    await self._group.change_membership(change)
            await asyncio.sleep(REPORT_SECONDS)

    async def _find_others(self) -> None:
        """Discover the members' addresses through --join, in case every address has changed."""
        me = self._me
        requests = (introduce(address, me) for address in self._bootstrap.join_addresses)
        for peer in await asyncio.gather(*map(unless_rejected, requests)):
            if peer is not None and (peer.cluster, peer.recovery) == (me.cluster, me.recovery):
                self._record_address(peer.node, Member(peer.address, peer.identity))

    # Called by the links.

    def unreachable(self, node: NodeId) -> None:
        self._database.peers.unreachable(node)

    def process_ended(self, node: NodeId) -> None:
        self._database.peers.process_ended(node)

    def rejected(self, node: NodeId, reason: str, *, removed: bool) -> None:
        log.warning("cannot connect to node %d: %s", node, reason)
        if removed and node in self._group.membership.members:
            self.removal_notice = reason
            self.deliver(node, [Removed(self._group.term)])

    # Called by the peer service.

    def membership(self) -> Membership:
        return self._group.committed_membership if self._is_started else Membership()

    def cluster_version(self) -> int:
        return self._database.state.cluster_version if self._is_started else 0

    def peer_connected(self, hello: wire.PeerHello) -> None:
        """Record that a peer is alive, and connect to the peer even if it is not a member yet."""
        self._database.peers.connected(hello.node, hello.max_lease_ms)
        self.releases[hello.node] = SoftwareRelease(
            hello.version, hello.fingerprint, hello.max_cluster_version
        )
        self._database.peers.clock_read(hello.node, hello.clock_ms)
        self._record_address(hello.node, Member(hello.address, hello.identity))
        self.links.reconnect(hello.node)

    def introduce(self) -> wire.Introduction:
        me = self._bootstrap.me
        return wire.Introduction(
            cluster=me.cluster,
            node=me.node,
            identity=me.identity,
            recovery=me.recovery,
            address=me.address,
            fingerprint=me.fingerprint,
            expects=self._bootstrap.expects,
            leader=self._leader_address(),
            clock_ms=wall_ms(),
            learner=self._settings.learner,
            process_token=me.process_token,
        )

    def _leader_address(self) -> str:
        return self._group.leader_address if self._is_started else ""

    async def join(self, request: wire.JoinRequest) -> wire.JoinResponse:
        """Add a node to the cluster or update its address. A follower redirects to the leader."""
        # A new node must not learn an outdated address of its leader, and pass it on to clients.
        if not (self._is_started and self._group.leads and self._is_listed()):
            leader = self._leader_address()
            return wire.JoinResponse(leader=leader, retry=True, reason="" if leader else NO_LEADER)
        hello = request.hello
        cluster = self._me.cluster
        if hello.cluster not in (0, cluster):
            reason = f"the node belongs to cluster {hello.cluster:x}, not to cluster {cluster:x}"
            return wire.JoinResponse(reason=reason)
        if hello.recovery != self._me.recovery:
            # A new node may have been redirected by mistake, and then tries its other addresses.
            return wire.JoinResponse(reason=separated_message(self._me, hello), retry=True)
        # Use the committed membership. If an uncommitted entry were truncated after the node was
        # accepted, the node would wait for it forever.
        membership = self._group.committed_membership
        for node, member in membership.members.items():
            if member.identity != hello.identity:
                continue
            if (member.address, member.priority) == (hello.address, request.priority):
                return wire.JoinResponse(accepted=True, cluster=cluster, node=node)
            return await self._change(UpdateMember(node, hello.address, request.priority))
        return await self._add(request)

    async def _add(self, request: wire.JoinRequest) -> wire.JoinResponse:
        """Add a node whose data directory doesn't belong to a member."""
        hello = request.hello
        membership = self._group.committed_membership
        for node, member in membership.members.items():
            # Otherwise the lost node would remain a member and count toward the quorum size.
            if member.address == hello.address and node != hello.node:
                return wire.JoinResponse(
                    reason=f"node {node} is a member at this address with a different data"
                    f" directory. If that directory is lost, run `raftsql remove {node}` and then"
                    " restart this node"
                )
        node = hello.node or max([*membership.members, *membership.removed], default=0) + 1
        change = AddMember(
            node,
            hello.address,
            hello.identity,
            promote=not request.learner,
            priority=request.priority,
        )
        return await self._change(change)

    async def _change(self, change: AddMember | UpdateMember) -> wire.JoinResponse:
        try:
            await self._group.change_membership(change)
        except RequestError as problem:
            return wire.JoinResponse(reason=str(problem), retry=problem.is_transient)
        self.on_member_changed()
        return wire.JoinResponse(accepted=True, cluster=self._me.cluster, node=change.node)


def membership_changes(before: Membership, after: Membership) -> list[str]:
    """Return a log message for each member that was added, removed or changed."""
    old, new = (
        {node: _describe_member(member) for node, member in sorted(membership.members.items())}
        for membership in (before, after)
    )
    return [
        *(f"node {n} joined as {text}" for n, text in new.items() if n not in old),
        *(f"node {n} is now {text}" for n, text in new.items() if old.get(n, text) != text),
        *(f"node {n} was removed" for n in old if n not in new),
    ]


def _describe_member(member: Member) -> str:
    role = "a voter" if member.voter else "a learner"
    priority = f", priority {member.priority}" if member.priority else ""
    return f"{role} at {member.address}{priority}"
