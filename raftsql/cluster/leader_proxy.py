"""Helpers for operations that must run on the leader.

`call_leader` runs an administrative call locally or forwards it to the leader, and waits for a new
leader during an election. `propose` appends a command that originates on this node, and
`transfer_leadership` makes another node the leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

import grpc
from grpc.aio import Channel

from raftsql.auth.authenticator import CallRejected
from raftsql.engine.queries.reader import Page
from raftsql.net.calls import CALL, Context
from raftsql.net.dialer import CONNECT_SECONDS, Dialer, Probe, probe
from raftsql.raft.messages import NO_NODE, NodeId
from raftsql.raft.ready import DropReason, ProposalDropped
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import Read, Write
from raftsql.sql.commands import CommandKind, ErrorCode, Settings
from raftsql_common.frames import Consistency

Response = TypeVar("Response")
Part = TypeVar("Part")

RETRY_SECONDS: Final = 0.02
MAX_LEADER_SEARCH_SECONDS: Final = 10.0
"""Maximum time that a call waits for a leader, even if the call's own timeout is longer."""

MOVED: Final = grpc.StatusCode.ABORTED
"""The gRPC status for a forwarded call that was received by a node other than the leader. Such a
call has no effect."""


class RetryLater(Exception):
    """The call failed but is safe to retry, because it had no effect or is idempotent."""


MAX_APPLY_SECONDS: Final = 1.0
"""Maximum time that a leader waits for its committed entries to be applied before it authorizes a
call. The wait is limited so that an administrator can still reach a leader that is unable to apply
an entry."""

DEADLINE_FRACTION: Final = 0.9
"""The fraction of a caller's timeout that a call may use. The remaining time is reserved for
sending an error."""

MAX_DRAIN_SECONDS: Final = 2.0
"""Maximum time that a leadership transfer waits for open transactions before rolling them back."""

POLL_SECONDS: Final = 0.005

PROBE_SECONDS: Final = 0.05
"""Interval between probes of the other nodes during shutdown."""


def leader_address(replica_loop: ReplicaLoop) -> str:
    """Return the leader's address, or an empty string."""
    leader = replica_loop.node.membership.members.get(replica_loop.replica.known_leader)
    return "" if leader is None else leader.address


class LeaderService:
    """Base class for gRPC services that need a running replica and forward calls to the leader."""

    _replica_loop: ReplicaLoop | None = None
    _dialer: Dialer
    _stub: Callable[[Channel], Any]
    """The generated client class for this service."""

    @property
    def waiting_for(self) -> str:
        """The reason why the node has not joined a cluster yet, or an empty string if unknown."""
        return ""

    def attached(self, part: Part | None) -> Part:
        """Return `part`, a component that `attach` sets.

        Raises CallRejected if `part` is None, which means that the node has not joined a cluster
        yet.
        """
        if part is None:
            reason = "this node has not joined a cluster yet"
            raise CallRejected(
                f"{reason}: waiting for {self.waiting_for}" if self.waiting_for else reason
            )
        return part

    @property
    def running(self) -> ReplicaLoop:
        """The node's replica loop. Raises CallRejected if the node has not joined a cluster."""
        return self.attached(self._replica_loop)

    async def lead(
        self,
        context: Context,
        method: str,
        request: Any,
        local: Callable[[], Awaitable[Response]],
        seconds: float,
        *,
        repeatable: bool = False,
    ) -> Response:
        """Run `local` if this node is the leader, and otherwise forward the request to `method` on
        the leader.

        A call is forwarded at most one hop. Raises CallRejected, or any error from `local`.
        """
        replica_loop, call = self.running, CALL.get()
        if call.is_forwarded and not replica_loop.replica.leads:
            raise CallRejected("the leader has changed", MOVED)
        remaining = context.time_remaining()
        if remaining is not None:
            seconds = min(seconds, DEADLINE_FRACTION * remaining)

        async def authorized_local() -> Response:
            # A new leader may not have applied the newest users yet.
            log = replica_loop.node.log
            committed = log.committed
            await until(lambda: log.applied >= committed, MAX_APPLY_SECONDS)
            call.authorize()
            return await local()

        async def remote(channel: Channel, remaining_s: float) -> Any:
            forward = getattr(self._stub(channel), method)
            return await forward(request, metadata=call.forwarding_metadata(), timeout=remaining_s)

        return await call_leader(
            replica_loop, self._dialer, authorized_local, remote, seconds, repeatable=repeatable
        )


async def call_leader(
    replica_loop: ReplicaLoop,
    dialer: Dialer,
    local: Callable[[], Awaitable[Response]],
    remote: Callable[[Channel, float], Awaitable[Response]],
    seconds: float,
    *,
    repeatable: bool = False,
) -> Response:
    """Run `local` if this node is the leader. Otherwise run `remote` with a channel to the leader
    and the remaining number of seconds.

    Raises CallRejected if no leader responds in time, or if the leader rejects the call. If the
    connection to the leader is lost during the call, the outcome is unknown, so the call is retried
    only if it is `repeatable`.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    search_seconds = min(seconds, MAX_LEADER_SEARCH_SECONDS)
    search_until = loop.time() + search_seconds
    while True:
        problem = "no leader is known"
        if replica_loop.replica.is_confirmed_leader:
            try:
                return await local()
            except RetryLater as error:
                problem = str(error)
        elif replica_loop.replica.leads:
            problem = "a majority has not confirmed this node as the leader"
        elif address := leader_address(replica_loop):
            problem = f"the leader at {address} is not responding"
            async with dialer.channel(address) as channel:
                is_connected = await _connect(channel)
                remaining_s = deadline - loop.time()
                if is_connected and remaining_s > 0:
                    try:
                        return await remote(channel, remaining_s)
                    except grpc.aio.AioRpcError as error:
                        _check_retryable(error, repeatable=repeatable)
                        search_until = min(deadline, loop.time() + search_seconds)
        if loop.time() > search_until:
            raise CallRejected(
                f"timed out after {round(search_seconds, 2):g} s: {problem}. Run `raftsql status` "
                "to "
                "check that a majority of the voters is up"
            )
        await asyncio.sleep(RETRY_SECONDS)


async def _connect(channel: Channel) -> bool:
    """Connect a channel and return whether that succeeded. Connecting first distinguishes a request
    that was never sent from one whose outcome is unknown."""
    with suppress(TimeoutError):
        async with asyncio.timeout(CONNECT_SECONDS):
            while (state := channel.get_state(try_to_connect=True)) in _CONNECTING:
                await channel.wait_for_state_change(state)
    return channel.get_state() is grpc.ChannelConnectivity.READY


_CONNECTING: Final = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)


def _check_retryable(error: grpc.aio.AioRpcError, *, repeatable: bool) -> None:
    if error.code() is MOVED:
        return
    if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
        raise CallRejected(error.details() or "", error.code()) from error
    if not repeatable:
        raise CallRejected(
            "lost the connection to the leader, so the operation may have been applied; check "
            "before "
            f"retrying ({error.details() or error.code().name})"
        ) from error


class ProposalFailed(CallRejected):
    """A proposal or a read failed.

    For a proposal, `error_code` indicates whether the command may still be applied.
    """

    def __init__(self, error_code: ErrorCode, message: str) -> None:
        super().__init__(message)
        self.error_code = error_code


class FutureResponder:
    """A responder that resolves a future with the log index and the encoded result."""

    def __init__(self) -> None:
        self.future: asyncio.Future[tuple[int, bytes]] = asyncio.get_running_loop().create_future()

    def result(self, result: bytes, index: int) -> None:
        if not self.future.done():
            self.future.set_result((index, result))

    def page(self, page: Page, index: int, age_ms: int) -> None:
        if not self.future.done():
            self.future.set_result((index, page.rows))

    def executing(self) -> None:
        pass

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        if not self.future.done():
            self.future.set_exception(ProposalFailed(error_code, message))


async def propose(
    replica_loop: ReplicaLoop,
    kind: CommandKind,
    body: bytes,
    seconds: float,
    settings: Settings = Settings.FOREIGN_KEYS,
) -> tuple[int, bytes]:
    """Propose a command on the leader, and return its log index and encoded result. A timeout of 0
    means no limit. Raises ProposalFailed."""
    reply = FutureResponder()
    deadline_ms = replica_loop.now_ms() + int(seconds * 1000) if seconds else 0
    replica_loop.replica.write(Write(kind, body, reply, settings, deadline_ms=deadline_ms))
    replica_loop.wake()
    return await reply.future


async def catch_up(
    replica_loop: ReplicaLoop, seconds: float, sql: str = "SELECT 1", *parameters: str
) -> bytes:
    """Wait until this node has applied every write that was acknowledged before the call.

    Then run `sql` and return the encoded rows. The query is a quorum read, because backups and
    permission checks are rare and should not depend on clocks.
    """
    reply = FutureResponder()
    deadline_ms = replica_loop.now_ms() + int(seconds * 1000)
    read = Read(sql, list(parameters), reply, Consistency.QUORUM, deadline_ms=deadline_ms)
    replica_loop.replica.read(read)
    replica_loop.wake()
    return (await reply.future)[1]


def abort_transaction(replica_loop: ReplicaLoop, reason: str) -> None:
    """Roll back the transaction that holds the write lock, so that waiting proposals can
    proceed."""
    replica_loop.replica.scheduler.abort_open_transaction(reason)
    replica_loop.wake()


async def transfer_leadership(
    replica_loop: ReplicaLoop,
    target: NodeId,
    *,
    seconds: float,
    give_up: Callable[[], bool] = lambda: False,
) -> bool:
    """Transfer leadership to `target`, and return whether another node became the leader within
    `seconds`. Stop waiting early if `give_up` returns True. Raises ProposalDropped."""
    replica = replica_loop.replica
    if not replica_loop.node.membership.is_voter(target):
        raise ProposalDropped(DropReason.NOT_A_VOTER, replica_loop.node.id)
    replica.scheduler.close()
    try:
        await until(lambda: not (replica.leads and replica.scheduler.is_busy), MAX_DRAIN_SECONDS)
        replica_loop.node.transfer_leadership(target)
        replica_loop.wake()
        await until(lambda: _is_settled(replica_loop) or give_up(), seconds)
        return _has_another_leader(replica_loop)
    finally:
        replica.scheduler.reopen()
        replica_loop.wake()


async def wait_until_no_quorum(replica_loop: ReplicaLoop, dialer: Dialer) -> None:
    """Wait until too few other voters are running to elect a leader without this node.

    A stopping leader uses this function to skip the leadership transfer when the whole cluster is
    shutting down.
    """
    while True:
        membership, me = replica_loop.node.membership, replica_loop.node.id
        others = [m.address for n, m in membership.members.items() if m.voter and n != me]
        probes = await asyncio.gather(*(probe(dialer.peer_address(address)) for address in others))
        running = len(others) - probes.count(Probe.REFUSED)
        if 2 * running <= len(membership.voters):
            return
        await asyncio.sleep(PROBE_SECONDS)


def _is_settled(replica_loop: ReplicaLoop) -> bool:
    """Return whether a leadership transfer has succeeded or has been abandoned by the Raft core."""
    status = replica_loop.node.status()
    still_leads = status.leader == status.node and status.transferring_to == NO_NODE
    return still_leads or _has_another_leader(replica_loop)


def _has_another_leader(replica_loop: ReplicaLoop) -> bool:
    return replica_loop.replica.known_leader not in (NO_NODE, replica_loop.node.id)


async def until(done: Callable[[], bool], seconds: float) -> bool:
    """Poll until `done` returns True or `seconds` have passed. Return False on timeout."""
    deadline = asyncio.get_running_loop().time() + seconds
    while not done():
        if asyncio.get_running_loop().time() > deadline:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True
