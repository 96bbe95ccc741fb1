"""One node: `NodeServer` assembles storage, replica, network and pages, and starts and stops them.

One port serves peers and clients. With TLS there are two: peers must show certificates, while
clients may use passwords instead (decision 0130).
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from datetime import datetime
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

import msgspec
from grpc_health.v1 import health, health_pb2_grpc

from raftsql.net.admin_service import AdminService, best_successor, change_membership
from raftsql.net.auth import Audit, Authenticator
from raftsql.net.client_service import ClientService
from raftsql.net.dialer import PLAIN, Dialer, SecretRefused, listen, new_server
from raftsql.net.file_transfer import FileTransfer
from raftsql.net.handshake import introduce, join
from raftsql.net.leader_proxy import (
    NotProposed,
    catch_up,
    transfer_leadership,
    wait_until_no_quorum,
)
from raftsql.net.peer_links import PeerLinks
from raftsql.net.peer_service import PeerService
from raftsql.net.secret import ClusterSecret
from raftsql.net.tls import HTTP2, BadCertificates, Certificates
from raftsql.net.users_service import UsersService
from raftsql.raft.config import Config
from raftsql.raft.membership import AddMember, Member, Membership, UpdateMember
from raftsql.raft.messages import Envelope, Message, NodeId, Removed
from raftsql.raft.ready import ProposalRefused, RoleChange, RoleName
from raftsql.replica.compaction import LogBounds
from raftsql.replica.loop import ReplicaLoop, wall_ms
from raftsql.replica.requests import StepLimits
from raftsql.replica.stores import found_cluster, open_stores
from raftsql.server.bootstrap import Bootstrap, end_bootstrap
from raftsql.server.logs import ExitContext, LogContext
from raftsql.server.settings import ServeSettings, demands_users, is_loopback
from raftsql.server.status import describe
from raftsql.sql.classify import Mode
from raftsql.sql.commands import STEPS_PER_UNIT
from raftsql.storage.datadir import DataDir
from raftsql.storage.files import Files
from raftsql_proto import peers_pb2 as wire
from raftsql_proto.admin_pb2_grpc import add_AdminServicer_to_server
from raftsql_proto.client_pb2_grpc import add_ClientServicer_to_server
from raftsql_proto.peers_pb2_grpc import add_PeersServicer_to_server
from raftsql_proto.users_pb2_grpc import add_UsersServicer_to_server
from raftsql_wire.server import Server

if TYPE_CHECKING:
    from raftsql.server.archiver import Archiver

log = logging.getLogger("raftsql.server")

T = TypeVar("T")

HAND_OVER_SECONDS = 2.0

RETURN_SECONDS = 1.0
"""The pause before the node reports its new address or priority again."""

CLOCKS_SECONDS = 10.0
"""How often a node asks the others for their clocks."""

LOOK_SECONDS = 1.0
"""How often a node looks whether a comparison of the rows is due."""

VERIFY_AGAIN_SECONDS = 5
"""Before the first comparison after a difference; twice as long before each further one."""

VERIFY_DOUBLINGS_MAX = 10

VERIFY_SECONDS_MAX = 86_400.0
"""How long the nodes may take for one comparison: they work on it with a tenth of a core."""

HEAR_SECONDS = 1.0
"""The time that a login with a wrong password waits for the newest users."""


class ServerObserver(Protocol):
    """Is informed about changes of a node. Its methods return at once."""

    def role_changed(self, change: RoleChange) -> None:
        """The node has another role, term or leader."""

    def membership_changed(self, texts: list[str]) -> None:
        """Members were added, removed or changed, as these sentences say."""


class NodeServer:
    """One node of a cluster, which can be asked for its identity before `start`."""

    def __init__(
        self, settings: ServeSettings, bootstrap: Bootstrap, tls: Tls | None = None
    ) -> None:
        self.settings = settings
        self.tls = tls or Tls()
        self.bootstrap = bootstrap
        self.replica_loop: ReplicaLoop | None = None
        self.links: PeerLinks | None = None
        self.file_transfer: FileTransfer | None = None
        self.peers = PeerService(
            bootstrap.me, self, settings.data_dir, allow_fingerprint=settings.allow_fingerprint
        )
        self.audit = Audit(settings.audit_log)
        self.authenticator = Authenticator(
            self.audit, self.tls.dialer.secret, always_required=demands_users(settings)
        )
        self.admin = AdminService(lambda: describe(self), self.authenticator)
        self.clients = ClientService(settings.mode, self.authenticator)
        self.users = UsersService(self.authenticator)
        self.started_at = time.time()
        self.deliver: Callable[[NodeId, Sequence[Message]], bool] = lambda _, __: True
        """Handles messages of a peer; returns False if the cluster has removed it."""
        self.send: Callable[[Sequence[Envelope]], None] = lambda _: None
        """Sends messages to peers. Both are methods of the parts that `start` makes."""
        self.observers: list[ServerObserver] = []
        self.stopping = False
        """The node transfers its work, and should get no new requests."""
        self._warned_of_open_peers = False
        self._tasks: set[asyncio.Task[None]] = set()
        self.archiver: Archiver | None = None
        self._archiving: asyncio.Task[None] | None = None
        self._unlisted: dict[NodeId, Member] = {}
        """Peers that this node's log does not contain yet."""
        self._moved: dict[NodeId, tuple[str, Member]] = {}
        """Peers that report another address than the log: the log's address, and the reported one.

        A connection there shows whether it is true, since both sides name their directories.
        """
        self._logged = Membership()
        self._reporting: asyncio.Task[None] | None = None
        """Reports this node's new address or priority to the cluster."""

    def start(self, datadir: DataDir, files: Files) -> ReplicaLoop:
        _restrict(datadir.folder)
        stores = open_stores(datadir, files)
        if self.bootstrap.founding is not None and stores.journal.last.index == 0:
            found_cluster(stores, self.bootstrap.founding)
        end_bootstrap(datadir.folder, files)
        settings, me = self.settings, self.bootstrap.me
        config = Config(
            node=me.node,
            cluster=me.cluster,
            heartbeat_ms=settings.heartbeat_ms,
            election_ms=settings.election_ms,
            lease_ms=settings.lease_ms,
            drift_ms=settings.drift_ms,
        )
        replica_loop = self.replica_loop = ReplicaLoop(config, stores)
        self._configure(replica_loop)
        self.peers.me = me
        self.links = PeerLinks(me, self)
        self.deliver, self.send = replica_loop.receive, self.links.send
        self.membership_changed()
        self.file_transfer = self.peers.file_transfer = FileTransfer(
            me,
            replica_loop,
            restore_bytes_per_second=settings.restore_bytes_per_second,
            ship_bytes_per_second=settings.ship_bytes_per_second,
        )
        replica_loop.repair.peers = self.file_transfer
        replica_loop.ship = self.file_transfer.send_snapshot
        replica_loop.installer.fetch = self.file_transfer.fetch
        self.admin.attach(replica_loop, self.file_transfer, Mode(settings.mode))
        self.audit.node = me.node
        access = partial(attrgetter("machine.writer.access"), stores)
        self.authenticator.attach(access, self._catch_up)
        self.clients.attach(replica_loop, me.dialer)
        self.users.attach(replica_loop, me.dialer)
        replica_loop.start(self)
        self._archive(replica_loop)
        self._task(self._compare_clocks(replica_loop))
        self._task(self._compare_rows(replica_loop))
        return replica_loop

    async def _compare_clocks(self, replica_loop: ReplicaLoop) -> None:
        """Learn now and then what the other voters' clocks show, and whether there are users."""
        while True:
            await asyncio.sleep(CLOCKS_SECONDS)
            self._warn_of_open_peers()
            members, me = replica_loop.node.membership, self.bootstrap.me
            others = [node for node in members.voters if node != me.node]
            found = await asyncio.gather(
                *(introduce(members.members[node].address, me) for node in others)
            )
            for node, one in zip(others, found, strict=True):
                if one is not None and one.node == node:
                    replica_loop.clock.heard(node, one.clock_ms)
                else:
                    replica_loop.clock.forget(node)

    async def _compare_rows(self, replica_loop: ReplicaLoop) -> None:
        """Compare the rows of all nodes now and then, while this node leads. The time counts from
        the last comparison in the log, so that a new leader neither repeats nor misses one. Nodes
        that differ from a majority repair themselves; after that all are compared again, until a
        comparison finds them equal."""
        equal_at = tries = 0
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            due = every = self.settings.verify_every_seconds
            if replica_loop.repair.differed_at > equal_at:
                again = VERIFY_AGAIN_SECONDS * 2 ** min(tries, VERIFY_DOUBLINGS_MAX)
                due = min(again, every) if every else again
            passed = time.monotonic() - replica_loop.installer.checksums.newest_at
            if not (replica_loop.replica.leads and 0 < due < passed):
                continue
            tries += 1
            try:
                report = await self.admin.verify(VERIFY_SECONDS_MAX, gently=True)
            except NotProposed as error:
                log.info("the nodes were not compared: %s", error)
                continue
            if report["equal"] and report["complete"]:
                equal_at, tries = report["index"], 0

    async def _catch_up(self) -> None:
        if self.replica_loop is not None:
            with suppress(NotProposed):
                await catch_up(self.replica_loop, HEAR_SECONDS)

    def reconfigure(self, settings: ServeSettings) -> None:
        before, self.settings = self.settings, settings
        try:
            self.audit.reopen(settings.audit_log)
        except OSError as error:
            log.error("the audit log stays where it is: %s", error)
        self.clients.request_metrics.set_slow_ms(settings.slow_statement_ms)
        self.clients.step_limits = StepLimits(
            settings.write_steps_max // STEPS_PER_UNIT, settings.schema_steps_max // STEPS_PER_UNIT
        )
        self.peers.allow_fingerprint = settings.allow_fingerprint
        if self.replica_loop is None:
            return
        self._configure(self.replica_loop)
        if _archive_plan(settings) != _archive_plan(before):
            self._archive(self.replica_loop)

    def _configure(self, replica_loop: ReplicaLoop) -> None:
        settings = self.settings
        replica_loop.log_compaction.bounds = LogBounds(
            settings.log_entries_max, settings.log_tail_entries, settings.log_bytes_max
        )
        replica_loop.replica.scheduler.hold_ms_max = settings.transaction_timeout_ms
        replica_loop.free_bytes_min = settings.free_bytes_min

    def exit_context(self) -> ExitContext:
        settings, me = self.settings, self.bootstrap.me
        join = [place for place in settings.join if place != settings.advertise]
        members = self._newest_membership().members if self.replica_loop is not None else {}
        others = [member.address for node, member in members.items() if node != me.node]
        return ExitContext(
            settings.data_dir, me.node, others or join, bool(join), settings.node_id is not None
        )

    def where(self) -> LogContext:
        term = self.replica_loop.node.term if self.replica_loop is not None else 0
        return LogContext(self.bootstrap.me.node, term)

    def _archive(self, replica_loop: ReplicaLoop) -> None:
        """Begin to archive as the settings say now."""
        if self._archiving is not None:
            self._archiving.cancel()
        self._archiving = self.archiver = None
        settings, backups = self.settings, self.admin.backups
        if not settings.archive_to:
            return
        # Imported here, because most nodes have no archive and start faster without them.
        from raftsql.server.archiver import Archiver
        from raftsql.server.backup_files import destination

        assert backups is not None, "a running node gives backups"
        self.archiver = Archiver(
            replica_loop,
            backups,
            destination(settings.archive_to),
            every_seconds=settings.archive_every_seconds,
            keep_seconds=settings.archive_keep_days * 86_400,
        )
        self._archiving = self._task(self.archiver.run())

    def _task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("background work has ended by an error of raftsql", exc_info=error)

    def _is_listed(self) -> bool:
        """Whether the log has this node's address and priority, or has removed the node.

        A member that is not known yet has to report itself: the others may have an address at which
        it can't be reached.
        """
        me, named = self.bootstrap.me, self._newest_membership()
        known = named.members.get(me.node)
        if known is None:
            return me.node in named.removed
        return (known.address, known.priority) == (me.address, self.settings.priority)

    async def _report_address(self) -> None:
        """Report a new address or priority to the cluster until it is in the log."""
        replica_loop, me, settings = self.replica_loop, self.bootstrap.me, self.settings
        assert replica_loop is not None
        while not self._is_listed():
            await self._find_others()
            members = replica_loop.node.membership.members
            places = [m.address for node, m in members.items() if node != me.node]
            ask = partial(
                join, me=me, seconds=RETURN_SECONDS,
                learner=settings.learner, priority=settings.priority,
            )  # fmt: skip
            for address in [*places, *settings.join]:
                answer = await _answered(ask(address))
                if answer is not None and answer.leader and not answer.accepted:
                    answer = await _answered(ask(answer.leader))
                if answer is not None and answer.accepted:
                    return
            if replica_loop.replica.leads:
                await change_membership(
                    replica_loop, UpdateMember(me.node, me.address, settings.priority)
                )
            await asyncio.sleep(RETURN_SECONDS)

    async def _find_others(self) -> None:
        """Find the other nodes by the settings: if all have moved, none can be elected before
        that."""
        places = [place for place in self.settings.join if place != self.bootstrap.me.address]
        for one in await asyncio.gather(
            *(_answered(introduce(p, self.bootstrap.me)) for p in places)
        ):
            if one is not None and one.cluster == self.bootstrap.me.cluster:
                self._note_address(one.node, Member(one.address, one.identity))

    # Called by the replica's loop.

    def role_changed(self, change: RoleChange) -> None:
        self.clients.role_changed()
        for observer in self.observers:
            observer.role_changed(change)
        if change.role is RoleName.REMOVED:
            log.warning(
                "node %d was removed from the cluster, and serves no requests. Its number can't be"
                " used again", self.bootstrap.me.node,
            )  # fmt: skip

    def _warn_of_open_peers(self) -> None:
        if self._warned_of_open_peers or not self.authenticator.access().on:
            return
        self._warned_of_open_peers, listen = True, self.settings.listen
        if self.bootstrap.me.dialer.certificates is None and not is_loopback(
            listen.rpartition(":")[0]
        ):
            log.warning(
                "this cluster has users, and its nodes have no certificates: rows and tokens travel"
                " in the clear, and a program that listens on the network of %s can pose as a user"
                " or a node. Give the nodes certificates (docs/security.md), or close that network"
                " to strangers", listen,
            )  # fmt: skip

    async def hand_over(self) -> None:
        """Let another voter lead, if one can."""
        assert self.replica_loop is not None, "a node that leads is running"
        if target := best_successor(self.replica_loop):
            # The others may be about to stop as well: then none is left to wait for.
            last = self._task(wait_until_no_quorum(self.replica_loop, self.bootstrap.me.dialer))
            with suppress(ProposalRefused):
                await transfer_leadership(
                    self.replica_loop, target, seconds=HAND_OVER_SECONDS, give_up=last.done
                )
            last.cancel()

    # Called by the peer service and the links.

    def membership(self) -> Membership:
        return (
            Membership()
            if self.replica_loop is None
            else self.replica_loop.node.committed_membership
        )

    def peer_connected(self, hello: wire.PeerHello) -> None:
        """Note that a peer is alive. It needs answers even if the log does not contain it yet."""
        if self.links is None or self.replica_loop is None:
            return
        self.replica_loop.versions[hello.node] = hello.version
        self.replica_loop.clock.heard(hello.node, hello.clock_ms)
        self._note_address(hello.node, Member(hello.address, hello.identity))
        self.links.reconnect(hello.node)

    def _note_address(self, node: NodeId, peer: Member) -> None:
        """Remember the address that a peer reports, if the log has another one or none."""
        known = self._newest_membership().members.get(node)
        if known is None:
            self._unlisted[node] = peer
        elif known.identity != peer.identity:
            return
        elif known.address != peer.address:
            self._moved[node] = (
                known.address,
                msgspec.structs.replace(known, address=peer.address),
            )
        elif self._moved.pop(node, None) is None:
            return
        self.membership_changed()

    def _newest_membership(self) -> Membership:
        assert self.replica_loop is not None, "peers are named by the log"
        return self.replica_loop.node.membership

    def membership_changed(self) -> None:
        """Tell the links the peers' addresses: those of the log, or else those that the peers
        report. A removed node keeps its link until the removal is committed: the leader tells it
        then."""
        assert self.links is not None, "a running node has links"
        assert self.replica_loop is not None
        named, committed = self._newest_membership(), self.replica_loop.node.committed_membership
        if self._logged is not named:
            news = membership_changes(self._logged, named)
            for change in news:
                log.info("%s", change)
            for observer in self.observers:
                observer.membership_changed(news)
            self._logged = named
            if self._reporting is None or self._reporting.done():
                self._reporting = self._task(self._report_address())
        for node in [*named.members, *named.removed]:
            self._unlisted.pop(node, None)
        moved = {
            node: member
            for node, (address, member) in self._moved.items()
            if node in named.members and named.members[node].address == address
        }
        leaving = {
            node: committed.members[node] for node in named.removed if node in committed.members
        }
        if leaving or self._unlisted or moved:
            members = {**leaving, **self._unlisted, **named.members, **moved}
            named = Membership(members, named.removed)
        self.links.membership_changed(named)

    def unreachable(self, node: NodeId) -> None:
        assert self.replica_loop is not None
        self.replica_loop.node.report_unreachable(node)
        self.replica_loop.wake()

    def process_ended(self, node: NodeId) -> None:
        assert self.replica_loop is not None
        self.replica_loop.node.report_process_exit(node, self.replica_loop.now_ms())
        self.replica_loop.wake()

    def refused(self, node: NodeId, reason: str, *, removed: bool) -> None:
        log.warning("node %d refuses this node: %s", node, reason)
        if removed and self.replica_loop is not None:
            self.replica_loop.receive(node, [Removed(self.replica_loop.node.term)])

    def introduce(self) -> wire.Introduction:
        me = self.bootstrap.me
        return wire.Introduction(
            cluster=me.cluster,
            node=me.node,
            identity=me.identity,
            address=me.address,
            fingerprint=me.fingerprint,
            expects=self.bootstrap.expects,
            leader=self.clients.leader_address() if self.replica_loop is not None else "",
            clock_ms=wall_ms(),
        )

    async def join(self, request: wire.JoinRequest) -> wire.JoinReply:
        """Give a node its place in the cluster, or send it to the leader."""
        replica_loop, hello = self.replica_loop, request.hello
        if replica_loop is None or not replica_loop.replica.leads:
            leader = self.clients.leader_address() if replica_loop is not None else ""
            return wire.JoinReply(leader=leader, retry=True, reason="no leader is known")
        if hello.cluster not in (0, own := self.bootstrap.me.cluster):
            reason = f"the node belongs to cluster {hello.cluster:x}, this one is {own:x}"
            return wire.JoinReply(reason=reason)
        # Only a committed place counts: a node would wait forever for one that is taken back.
        membership = self.membership()
        for node, member in membership.members.items():
            if member.identity != hello.identity:
                continue
            if (member.address, member.priority) == (hello.address, request.priority):
                return self._accepted(node)
            return await self._joined(UpdateMember(node, hello.address, request.priority))
        for node, member in membership.members.items():
            # Else the lost node would go on counting against the majority.
            if member.address == hello.address and node != hello.node:
                return wire.JoinReply(
                    reason=f"node {node} is a member with another data directory at this address: "
                    f"if that is lost, type `raftsql remove {node}`, then start this node again"
                )
        node = hello.node or max([*membership.members, *membership.removed], default=0) + 1
        change = AddMember(
            node, hello.address, hello.identity,
            promote=not request.learner, priority=request.priority,
        )  # fmt: skip
        return await self._joined(change)

    async def _joined(self, change: AddMember | UpdateMember) -> wire.JoinReply:
        assert self.replica_loop is not None
        problem = await change_membership(self.replica_loop, change)
        if problem is None:
            return self._accepted(change.node)
        return wire.JoinReply(reason=problem.reason, retry=problem.passes)

    def _accepted(self, node: NodeId) -> wire.JoinReply:
        return wire.JoinReply(accepted=True, cluster=self.bootstrap.me.cluster, node=node)

    # The end.

    async def transfer_leadership(self) -> None:
        """Transfer leadership before this node stops, so that clients are not interrupted."""
        self.stopping = True
        replica_loop = self.replica_loop
        if replica_loop is None:
            return
        # Clients may take seconds to leave. Meanwhile, this node's priority must not make it the
        # leader.
        replica_loop.node.is_leaving = True
        if replica_loop.replica.leads and replica_loop.failure is None:
            await self.hand_over()

    async def drain_clients(self, seconds: float) -> None:
        """Let clients finish open work for so many seconds, and send them to other nodes."""
        await self.clients.drain_clients(seconds)
        self.peers.close_streams()

    async def close(self) -> None:
        """Stop everything in an order that keeps the next start short."""
        for task in self._tasks:
            task.cancel()
        self.clients.close()
        self.authenticator.close()
        self.audit.close()
        if self.file_transfer is not None:
            await self.file_transfer.stop_sending()
        if self.links is not None:
            await self.links.close()
        if self.replica_loop is not None:
            await self.replica_loop.close()
        if self.file_transfer is not None:
            self.file_transfer.close()


async def _answered(asked: Awaitable[T | None]) -> T | None:
    """Return a node's answer, or None if it does not answer or belongs to another cluster."""
    try:
        return await asked
    except SecretRefused as refusal:
        log.warning("%s", refusal)
        return None


_archive_plan: Final = attrgetter("archive_to", "archive_every_seconds", "archive_keep_days")


def _restrict(folder: Path) -> None:
    """Deny other users of this machine access to the data and the keys of tokens."""
    try:
        folder.chmod(0o700)
    except OSError as error:
        log.warning(
            "other users may read %s, and its permissions can't be changed: %s", folder, error
        )


SERVICES: Final = ("raftsql.v1.Client", "raftsql.v1.Peers", "raftsql.v1.Admin", "raftsql.v1.Users")


def servers(host: NodeServer, vitals: health.aio.HealthServicer, tls: Tls) -> list[Server]:
    """Return the servers, with their ports bound but not yet started."""
    settings = host.settings
    outer = _server(host, vitals)
    secured = None if tls.clients is None else tls.clients.server_context
    listen(outer, settings.listen, secured)
    if tls.dialer.certificates is None:
        add_PeersServicer_to_server(host.peers, outer)
        return [outer]
    inner = _server(host, vitals)
    add_PeersServicer_to_server(host.peers, inner)
    place = tls.dialer.peer_address(settings.listen)
    listen(inner, place, tls.dialer.certificates.server_context)
    log.info("peers are served on %s", place)
    return [outer, inner]


def _server(host: NodeServer, vitals: health.aio.HealthServicer) -> Server:
    server = new_server(host.authenticator.authorize)
    add_ClientServicer_to_server(host.clients, server)
    add_AdminServicer_to_server(host.admin, server)
    add_UsersServicer_to_server(host.users, server)
    health_pb2_grpc.add_HealthServicer_to_server(vitals, server)
    return server


class Tls(msgspec.Struct, frozen=True):
    """The certificates of a node. Without them, one port without encryption serves peers and
    clients."""

    clients: Certificates | None = None
    dialer: Dialer = PLAIN

    def refresh(self) -> None:
        """Read the files now, so that the log reports the result of a rotation at once."""
        for certificates in (self.clients, self.dialer.certificates):
            if certificates is not None:
                certificates.refresh()

    def valid_until(self) -> dict[str, datetime]:
        shown = {"clients": self.clients, "peers": self.dialer.certificates}
        ends = {side: each.valid_until for side, each in shown.items() if each is not None}
        return {side: end for side, end in ends.items() if end is not None}


def tls_of(settings: ServeSettings, secret: ClusterSecret | None = None) -> Tls:
    """Read the certificates that the settings name. Raises BadCertificates."""
    if not settings.tls_cert:
        return Tls(dialer=Dialer(secret=secret))
    clients = client_certificates(settings)
    authority = Path(settings.tls_peer_ca or settings.tls_ca)
    peers = Certificates(
        Path(settings.tls_peer_cert or settings.tls_cert),
        Path(settings.tls_peer_key or settings.tls_key),
        authority,
    )
    client_ca = settings.tls_client_ca
    if client_ca and Path(client_ca).read_bytes() == authority.read_bytes():
        raise BadCertificates(
            "clients and peers have the same CA, so any client's certificate would open the port "
            "of the peers: give the nodes certificates of a CA of their own, with --tls-peer-ca"
        )
    return Tls(clients, Dialer(peers, settings.peer_port_offset, secret))


def client_certificates(settings: ServeSettings, protocol: str = HTTP2) -> Certificates:
    authority = Path(settings.tls_client_ca) if settings.tls_client_ca else None
    return Certificates(Path(settings.tls_cert), Path(settings.tls_key), authority, protocol)


def membership_changes(before: Membership, after: Membership) -> list[str]:
    """Return a sentence for each member that was added, removed or changed."""
    was, now = (
        {node: _described(member) for node, member in sorted(each.members.items())}
        for each in (before, after)
    )
    return [
        *(f"n{node} is a member now: {text}" for node, text in now.items() if node not in was),
        *(f"n{node} is now {text}" for node, text in now.items() if was.get(node, text) != text),
        *(f"n{node} is no member any more" for node in was if node not in now),
    ]


def _described(member: Member) -> str:
    role = "a voter" if member.voter else "a learner"
    priority = f", priority {member.priority}" if member.priority else ""
    return f"{role} at {member.address}{priority}"
