"""The `raftsql.v1.Admin` gRPC service: status, statistics, membership, backup and restore.

Any node accepts every call. A follower forwards the calls that only the leader can serve. A client
may reach only one node, or a load balancer, so a node also relays the calls for another member.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext
from functools import partial, wraps
from operator import attrgetter
from typing import Any

import msgspec

from raftsql.api.grpc.statements import Reporter, merged, summed
from raftsql.api.redaction import redact_status
from raftsql.api.status import NodeStatus
from raftsql.auth.authenticator import NODE, Authenticator, CallRejected
from raftsql.backup import backups as backup_service
from raftsql.backup.backups import Backups
from raftsql.backup.restore import RelayingAdminStub, RestoreClient, RestoreRejected, Restores
from raftsql.cluster import repair as repair_service
from raftsql.cluster.file_transfer import FileTransfer
from raftsql.cluster.leader_proxy import (
    LeaderService,
    RetryLater,
)
from raftsql.net.calls import CALL, Context
from raftsql.net.messages import to_message
from raftsql.raft.membership import DemoteMember, MemberChange, PromoteMember, RemoveMember
from raftsql.raft.ready import ProposalDropped
from raftsql.replica.database import MAX_HAND_OVER_SECONDS, Database, RequestError, TransferFailed
from raftsql.session.activity import ActivityMonitor, ActivityState
from raftsql.session.client_service import ClientService
from raftsql.sql.access import Role
from raftsql.sql.classify import DeterminismMode
from raftsql_common.backup_label import BackupOrigin
from raftsql_common.frames import decode_rows
from raftsql_proto import admin_pb2

MAX_CHANGE_SECONDS = 10.0

MAX_MEMBER_SECONDS = 25.0
"""Maximum time to check the databases, change a member, and wait until they have followed."""

RESPONSE_SECONDS = 3.0
"""The time for the leader's response to arrive after a request's own timeout has expired."""

MAX_TRANSFER_SECONDS = 1.15 * MAX_HAND_OVER_SECONDS  # A forwarded call gets only 90% of this.
"""Maximum time to find the leader, to wait for a successor, and to transfer leadership."""

MAX_REPAIR_SECONDS = 25.0
"""Maximum time to elect a leader and to commit an operator's choice."""

_ANY_TABLE_SQL = (
    "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name NOT GLOB 'sqlite_*' LIMIT 1"
)

type Handler[Request, Response] = Callable[[AdminService, Request], Awaitable[Response]]
MemberGuard = Callable[[MemberChange, bool], AbstractAsyncContextManager[object]]


def on_leader[Request, Response](
    seconds: float = MAX_CHANGE_SECONDS, *, repeatable: bool = False
) -> Callable[[Handler[Request, Response]], Callable[..., Awaitable[Response]]]:
    """Return a decorator that runs a gRPC method on the leader, whichever node receives the call.

    `seconds` is the timeout for requests without a `timeout_ms`. If `repeatable` is true, the call
    is retried after the connection to the leader is lost.
    """

    def decorate(serve: Handler[Request, Response]) -> Callable[..., Awaitable[Response]]:
        @wraps(serve)
        async def wrapper(service: AdminService, request: Request, context: Context) -> Response:

            timeout_ms = getattr(request, "timeout_ms", 0)
            limit = timeout_ms / 1000 + RESPONSE_SECONDS if timeout_ms else seconds
            local = partial(serve, service, request)
            return await service.lead(
                context, serve.__name__, request, local, limit, repeatable=repeatable
            )

        return wrapper

    return decorate


class AdminService(LeaderService):
    """The Admin service.

    The Status and Metrics methods are always available. The other methods are available only after
    `attach` has been called.
    """

    _stub = RelayingAdminStub

    def __init__(self, describe: Callable[[], NodeStatus], authenticator: Authenticator) -> None:
        """Create the service. `describe` is a callback that returns the node's status."""
        self._describe = describe
        self._authenticator = authenticator
        self._file_transfer: FileTransfer | None = None
        self.backups: Backups | None = None
        """The component that creates backups, or None until the node has joined a cluster."""
        self._origin = BackupOrigin()
        self._restores: Restores | None = None
        self.complete_verifications = 0
        self._verified: dict[str, Any] | None = None
        self._verifying = 0
        """The number of running verifications that this node coordinates."""
        self.metrics: Callable[[], str] | None = None
        self.clients: ClientService | None = None
        self.changing_member: MemberGuard = lambda change, force: nullcontext()
        """Given a change and the request's `force`, returns the context in which to make it."""

    def attach(
        self,
        database: Database,
        file_transfer: FileTransfer,
        mode: DeterminismMode,
        origin: BackupOrigin,
    ) -> None:
        """Enable all methods. Call this once the node has joined a cluster."""
        self._database = database
        self._file_transfer = file_transfer
        self._dialer = file_transfer.dialer
        self._address = self._describe().address
        self._origin = origin
        self.backups = Backups(database)
        self._restores = Restores(database, file_transfer, mode)

    @property
    def waiting_for(self) -> str:
        return str(self._describe().waiting_for or "")

    @property
    def verified(self) -> dict[str, Any] | None:
        """The summary of the cluster's last finished verification, or None if this node did not
        coordinate it. Another node's verification counts as finished with this node's checksum."""
        if self._database is None or self._verified is None:
            return None
        is_last = self._database.repair.verified_index <= self._verified["index"]
        return self._verified if is_last or self._verifying else None

    async def verify(self, seconds: float, body: bytes = b"") -> dict[str, Any]:
        """Compare the checksums of all members, and keep a summary for the status.

        `body` is that of the VERIFY entry. Raises RequestError if this node is not the leader.
        """
        file_transfer = self.attached(self._file_transfer)
        if self.verified is None:  # A summary that is out of date must not reappear.
            self._verified = None
        self._verifying += 1
        try:
            report = await backup_service.verify(self.running, file_transfer, seconds, body)
        finally:
            self._verifying -= 1
        names = ("index", "equal", "complete", "differences", "corrupted")
        if self._verified is None or self._verified["index"] < report["index"]:
            self._verified = {name: report[name] for name in names}
        if report["complete"]:
            self.complete_verifications += 1
        return report

    async def Status(
        self, request: admin_pb2.StatusRequest, context: Context
    ) -> admin_pb2.StatusResponse:
        """Return a node's status, which requires neither a leader nor a quorum."""
        if self.is_for_other_member(request):
            return await self.relay(context, "Status", request, admin_pb2.StatusResponse)
        state = msgspec.to_builtins(self._describe())
        caller = CALL.get().caller
        if caller is not NODE and not self._authenticator.has_role(caller, Role.ADMIN):
            state = redact_status(state)
        return to_message(admin_pb2.StatusResponse, state)

    async def Metrics(self, _: object, context: Context) -> admin_pb2.MetricsResponse:
        if self.metrics is None:
            raise CallRejected("metrics are not available on this node")
        return admin_pb2.MetricsResponse(text=self.metrics())

    @on_leader(MAX_MEMBER_SECONDS, repeatable=True)
    async def SetMemberRole(
        self, request: admin_pb2.SetMemberRoleRequest
    ) -> admin_pb2.MembersResponse:
        node = request.node
        member = self.running.group.committed_membership.members.get(node)
        if member is None:
            raise CallRejected(
                f"node {node} is not a member of the cluster; to add a node, start it with "
                "`raftsql serve --join ADDRESS`"
            )
        # Treat a learner that awaits promotion as a voter, so that demoting cancels the promotion.
        has_vote = member.voter or (request.learner and member.promote)
        change = DemoteMember(node) if request.learner else PromoteMember(node)
        async with self.changing_member(change, request.force):
            if has_vote == request.learner:
                await self._change(change)
        return self._members()

    @on_leader(MAX_MEMBER_SECONDS, repeatable=True)
    async def RemoveMember(
        self, request: admin_pb2.RemoveMemberRequest
    ) -> admin_pb2.MembersResponse:
        change = RemoveMember(request.node)
        async with self.changing_member(change, request.force):
            if request.node not in self.running.group.committed_membership.removed:
                await self._change(change)
        return self._members()

    @on_leader(MAX_TRANSFER_SECONDS)  # A repeated call would transfer twice.
    async def Transfer(self, request: admin_pb2.TransferRequest) -> admin_pb2.TransferResponse:
        group = self.running.group
        target = request.node
        if target == group.node_id:
            return admin_pb2.TransferResponse(leader=target)
        problem = "cannot transfer leadership" + (f" to node {target}" if target else "")
        try:
            # A stopping leader needs any successor, and must not keep waiting for this one.
            await group.transfer_leadership(
                target, seconds=MAX_HAND_OVER_SECONDS, give_up=lambda: group.is_stopping
            )
        except (ProposalDropped, TransferFailed) as error:
            raise CallRejected(f"{problem}: {error}") from error
        return admin_pb2.TransferResponse(leader=group.leader)

    async def Statements(self, request: object, context: Context) -> admin_pb2.StatementsResponse:
        metrics = self.attached(self.clients).request_metrics
        metrics.record_completed()
        local = partial(self._reporter().statements, metrics.statements)
        parts, missing = await self.ask_all("Statements", request, local)
        return admin_pb2.StatementsResponse(
            statements=summed(statement for part in parts for statement in part.statements),
            since=min((part.since for part in parts), key=attrgetter("seconds")),
            missing=missing,
        )

    async def Samples(self, request: object, context: Context) -> admin_pb2.SamplesResponse:
        metrics = self.attached(self.clients).request_metrics
        metrics.record_completed()
        local = partial(self._reporter().samples, metrics.statements)
        parts, missing = await self.ask_all("Samples", request, local)
        samples = (sample for part in parts for sample in part.samples)
        notes = sorted({note for part in parts for note in part.notes})
        return admin_pb2.SamplesResponse(samples=merged(samples), missing=missing, notes=notes)

    async def ResetStatements(
        self, request: object, context: Context
    ) -> admin_pb2.ResetStatementsResponse:
        async def local() -> None:
            self.attached(self.clients).request_metrics.statements.reset()

        _, missing = await self.ask_all("ResetStatements", request, local)
        return admin_pb2.ResetStatementsResponse(missing=missing)

    async def Activity(self, request: object, context: Context) -> admin_pb2.ActivityResponse:
        async def local() -> admin_pb2.ActivityResponse:
            activities = await self._reporter().activities(self._monitor.activities())
            return admin_pb2.ActivityResponse(activities=activities)

        parts, missing = await self.ask_all("Activity", request, local)
        activities = [activity for part in parts for activity in part.activities]
        activities.sort(key=attrgetter("seconds"), reverse=True)
        return admin_pb2.ActivityResponse(activities=activities, missing=missing)

    async def Unlock(
        self, request: admin_pb2.UnlockRequest, context: Context
    ) -> admin_pb2.UnlockResponse:
        local = partial(self._cancel, request.id)
        if not request.id:  # The call is not repeatable, because the next holder would match too.
            return await self.lead(context, "Unlock", request, local, MAX_CHANGE_SECONDS)
        parts, missing = await self.ask_all("Unlock", request, local)
        matches = (part for part in parts if part.ListFields())
        return next(matches, admin_pb2.UnlockResponse(missing=missing))

    async def _cancel(self, number: int) -> admin_pb2.UnlockResponse:
        """Cancel this node's activity with the ID `number`, or the lock's holder if it is 0."""
        holder = self._describe().write_lock_holder
        wanted = number or (holder and holder.transaction)
        activity = next((each for each in self._monitor.activities() if each.id == wanted), None)
        if activity is None or activity.state is ActivityState.COMMITTING:
            return admin_pb2.UnlockResponse()
        self._monitor.cancel(activity)
        if activity.state is ActivityState.LOCKING:
            return to_message(admin_pb2.UnlockResponse, {"rolled_back": holder})
        (canceled,) = await self._reporter().activities([activity])
        return admin_pb2.UnlockResponse(canceled=canceled)

    @property
    def _monitor(self) -> ActivityMonitor:
        return self.attached(self.attached(self.clients).activity)

    def _reporter(self) -> Reporter:
        user = self._authenticator.user_of(CALL.get().caller)
        return Reporter(self.running, 0 if user is None else user.number)

    @on_leader(repeatable=True)
    async def Clock(self, request: admin_pb2.ClockRequest) -> admin_pb2.ClockResponse:
        """Compare the log's clock with the nodes' clocks, and reset it if `request.set` is true."""
        database = self.running
        now = database.group.clock_ms()
        if request.set:
            await database.group.set_log_clock(now)
        return admin_pb2.ClockResponse(log_ms=database.state.clock_ms, now_ms=now)

    async def Compact(
        self, request: admin_pb2.CompactRequest, context: Context
    ) -> admin_pb2.CompactResponse:
        if self.is_for_other_member(request):
            return await self.relay(context, "Compact", request, admin_pb2.CompactResponse)
        raft_log = self.running.log
        try:
            durable = await raft_log.compact()
        except RequestError as error:
            raise CallRejected(str(error)) from error
        return admin_pb2.CompactResponse(
            compacted_index=raft_log.base_index, durable_index=durable.index
        )

    @on_leader(backup_service.VERIFY_SECONDS, repeatable=True)
    async def Verify(self, request: admin_pb2.VerifyRequest) -> admin_pb2.VerifyResponse:
        report = await self.verify(request.timeout_ms / 1000 or backup_service.VERIFY_SECONDS)
        return to_message(admin_pb2.VerifyResponse, report)

    async def Inspect(self, _: object, context: Context) -> admin_pb2.InspectResponse:
        files = self.attached(self._file_transfer)
        report = await repair_service.describe_members(self.running, files)
        return to_message(admin_pb2.InspectResponse, report)

    async def Repair(
        self, request: admin_pb2.RepairRequest, context: Context
    ) -> admin_pb2.RepairResponse:
        """Log an operator's choice. If there is no leader, let the stuck nodes elect one."""
        database = self.running
        files = self.attached(self._file_transfer)
        if not CALL.get().is_forwarded:
            statuses = await repair_service.member_statuses(database, files, elect=True)
            repair_service.check_can_keep(request.keep, statuses)

        async def local() -> admin_pb2.RepairResponse:
            index = await repair_service.keep_data(database, files, request.keep)
            return admin_pb2.RepairResponse(index=index)

        return await self.lead(
            context, "Repair", request, local, MAX_REPAIR_SECONDS, repeatable=True
        )

    def Backup(
        self, request: admin_pb2.BackupRequest, context: Context
    ) -> AsyncIterator[admin_pb2.BackupPart]:
        if self.is_for_other_member(request):
            return self._relay_backup(request, context)
        return self.attached(self.backups).stream(self._origin, stale=request.stale)

    async def _relay_backup(
        self, request: admin_pb2.BackupRequest, context: Context
    ) -> AsyncIterator[admin_pb2.BackupPart]:
        async with self.member_method(context, "Backup", request.member) as backup:
            async for part in backup(request):
                yield part

    @on_leader(repeatable=True)
    async def RestoreTarget(self, _: object) -> admin_pb2.RestoreTargetResponse:
        database = self.running
        tables = decode_rows(await database.catch_up(MAX_CHANGE_SECONDS, _ANY_TABLE_SQL))
        return admin_pb2.RestoreTargetResponse(
            cluster=self._origin.cluster,
            database_id=database.group.cluster_id,
            has_tables=bool(tables),
        )

    async def Restore(
        self, parts: AsyncIterator[admin_pb2.RestorePart], context: Context
    ) -> AsyncIterator[admin_pb2.RestoreProgress]:
        """Replace the database on all nodes with an uploaded file.

        A follower relays the upload to the leader.
        """

        async def local() -> Restores | None:
            return self._restores

        client = RestoreClient(parts, context.write)
        restores = await self.lead(
            context, "relay_restore", client, local, MAX_CHANGE_SECONDS, repeatable=True
        )
        if restores is None:  # Another node is the leader, and the restore was relayed to it.
            return
        try:
            async with aclosing(restores.run(parts)) as stages:
                async for progress in stages:
                    yield progress
        except RestoreRejected as error:
            # Send the error as a message too, because a follower that relays the restore may not
            # receive the gRPC status. See `relay_restore`.
            yield admin_pb2.RestoreProgress(problems=[str(error)])
            raise

    async def _change(self, change: MemberChange) -> None:
        try:
            await self.running.group.change_membership(change)
        except RequestError as error:
            if error.is_transient:
                raise RetryLater(". ".join([str(error), *self._advice_for(change)])) from error
            raise

    def _advice_for(self, change: MemberChange) -> list[str]:
        """Return a sentence for each node that would vote after a change, but seems to be down."""
        group = self.running.group
        voters = {*group.membership.voters} - {change.node}
        if isinstance(change, PromoteMember):
            voters.add(change.node)
        down = voters & group.silent_peers(election_timeouts=1)
        return [
            f"Node {node} at {member.address} is not responding: start or remove it first"
            for node, member in group.membership.members.items()
            if node in down
        ]

    def _members(self) -> admin_pb2.MembersResponse:
        return to_message(admin_pb2.MembersResponse, {"members": self._describe().members})
