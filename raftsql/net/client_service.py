"""The client service: the streams of drivers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import grpc
import msgspec
from google.protobuf.message import DecodeError

import raftsql
from raftsql.net import responses
from raftsql.net.admission import LONG_BYTES, Admission
from raftsql.net.auth import (
    TOKEN_SECONDS,
    Audit,
    Authenticator,
    AuthError,
    Caller,
    CallRefused,
    shown_in,
    token_in,
)
from raftsql.net.client_stream import ClientStream
from raftsql.net.dialer import PLAIN, Dialer
from raftsql.net.forwarding import LOOK_SECONDS, LOOKS, Forwardable, Upstream, is_silent
from raftsql.net.leader_proxy import until
from raftsql.net.metrics import Client, RequestMetrics, client_called
from raftsql.net.responses import ResponseQueue
from raftsql.raft.messages import NO_NODE
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import StepLimits
from raftsql.sql.admission import StatementCache
from raftsql.sql.classify import Mode
from raftsql_proto import client_pb2, frames
from raftsql_wire.server import Context

if TYPE_CHECKING:
    from raftsql.net.tracing import Tracing

EXPIRE_SECONDS = 5.0

LAST_WRITE_SECONDS_MAX = 1.0
"""The time for a message that is being written when its stream ends."""

GREETING_SECONDS_MAX = 5.0
"""The time in which a refused client may send its greeting."""

GREETING_BYTES_MAX = 64 << 10

STREAMS_MAX = 20_000
"""Client processes that may be connected to one node."""

log = logging.getLogger("raftsql.net")


class ClientService:
    def __init__(self, mode: str = "pinned", authenticator: Authenticator | None = None) -> None:
        """The service refuses clients until `attach`."""
        self.authenticator = authenticator or Authenticator(Audit())
        self._replica_loop: ReplicaLoop | None = None
        self.admission = Admission(StatementCache(Mode(mode)))
        self.step_limits = StepLimits()
        self.request_metrics = RequestMetrics()
        self.tracing: Tracing | None = None
        """Set before the first client, if the node records traces."""
        self.streams: set[ClientStream] = set()
        self.is_leaving = False
        """The node is stopping, and begins nothing new."""
        self._upstream: Upstream | None = None
        self._dialer = PLAIN
        self._sweeper: asyncio.TimerHandle | None = None
        self._looker: asyncio.TimerHandle | None = None

    def attach(self, replica_loop: ReplicaLoop, dialer: Dialer = PLAIN) -> None:
        """Serve clients from this replica: the node belongs to a cluster."""
        self._replica_loop = replica_loop
        self._dialer = dialer
        self._sweep()
        self._look()

    @property
    def replica_loop(self) -> ReplicaLoop:
        """The replica's loop; only available after `attach`."""
        assert self._replica_loop is not None, "clients are served once the node has its place"
        return self._replica_loop

    def _check_open(self) -> None:
        """Raise CallRefused if no client can connect now."""
        status = grpc.StatusCode.UNAVAILABLE
        if self._replica_loop is None:
            raise CallRefused("this node starts, or belongs to no cluster yet: try another", status)
        if self.is_leaving:
            raise CallRefused("this node stops: try another", status)
        if len(self.streams) >= STREAMS_MAX:
            status = grpc.StatusCode.RESOURCE_EXHAUSTED
            raise CallRefused("too many clients are connected to this node", status)

    def _sweep(self) -> None:
        for stream in self.streams:
            stream.expire(self.replica_loop.node.now)
        self._sweeper = self.replica_loop.loop.call_later(EXPIRE_SECONDS, self._sweep)

    def _look(self) -> None:
        self.disconnect_silent_nodes()
        self._looker = self.replica_loop.loop.call_later(LOOK_SECONDS, self._look)

    def disconnect_silent_nodes(self) -> None:
        """End the streams of nodes that have been silent for several checks."""
        for stream in self.streams:
            silent = stream.node and is_silent(self.replica_loop.node, stream.node)
            stream.silent_looks = stream.silent_looks + 1 if silent else 0
            if stream.silent_looks >= LOOKS:
                stream.over.set()

    async def drain_clients(self, seconds: float) -> None:
        """Begin nothing new, and end each client's stream as soon as it has nothing open here. The
        clients continue on another node. After `seconds` this returns in any case."""
        self.is_leaving = True
        if self._replica_loop is not None:
            self._replica_loop.watches.stop()
        await until(self._have_gone, seconds)

    def _have_gone(self) -> bool:
        """End the streams of idle clients; return whether all clients are gone."""
        for stream in self.streams:
            if stream.is_idle:
                stream.over.set()
        return not self.streams

    # For the streams.

    def members(self) -> dict[int, str]:
        return {n: m.address for n, m in self.replica_loop.node.membership.members.items()}

    def leader_address(self) -> str:
        """Return the leader's address, or an empty string."""
        leader = self.replica_loop.replica.known_leader
        member = self.replica_loop.node.membership.members.get(leader)
        return "" if member is None or leader == NO_NODE else member.address

    def welcome(self, caller: Caller | None, signature: bytes = b"") -> frames.Welcome:
        user = None if caller is None or caller.is_node else self.authenticator.user_of(caller)
        since_ms = 0 if caller is None else caller.login_ms
        token = "" if user is None else self.authenticator.token_of(user, since_ms)
        return frames.Welcome(
            frames.PROTOCOL,
            self.replica_loop.node.id,
            f"{self.replica_loop.config.cluster:016x}",
            self.leader_address(),
            self.members(),
            raftsql.__version__,
            token,
            TOKEN_SECONDS if token else 0,
            signature,
        )

    def forward(self, frame: Forwardable, client: ClientStream) -> bool:
        """Forward a request to the leader; return False if there is none, or if this node leads."""
        address = self.leader_address()
        if not address or self.replica_loop.replica.leads:
            return False
        if self._upstream is None or self._upstream.address != address:
            if self._upstream is not None:
                self._upstream.close()
            node = self.replica_loop.node.id
            self._upstream = Upstream(address, self._upstream_lost, self._dialer, node)
        self._upstream.forward(client.identity.vouched(frame), client)
        return True

    def take_back(self, frame: frames.Rollback | frames.Cancel, client: ClientStream) -> None:
        """Tell the leader that a client has given up a forwarded request. The leader holds it for
        as long as the stream lives, even if it is silent at the moment."""
        if self._upstream is not None:
            self._upstream.forward(frame, client)

    def _upstream_lost(self, upstream: Upstream) -> None:
        if self._upstream is upstream:
            self._upstream = None

    def role_changed(self) -> None:
        if self._replica_loop is None:
            return
        address = self.leader_address()
        if self._upstream is not None and address not in ("", self._upstream.address):
            # The old leader may never answer. Clients whose requests are open there can ask the new
            # one.
            self._upstream.close()
            self._upstream = None
        elif self._upstream is not None and not address:
            self._upstream.doubt()
        frame = frames.Leader(address, self.members())
        for stream in self.streams:
            stream.responses.put(frame)

    def close(self) -> None:
        for timer in (self._sweeper, self._looker):
            if timer is not None:
                timer.cancel()
        if self._upstream is not None:
            self._upstream.close()
        self.admission.close()

    # The gRPC method.

    async def Connect(self, _: object, context: Context) -> None:
        peer = context.peer()
        try:
            self._check_open()
        except CallRefused:
            await _heard_out(context)
            raise
        stream = ClientStream(self)
        writing = asyncio.create_task(stream.responses.drain_to(context.stream))
        reading = asyncio.create_task(self._read_from(stream, context, peer))
        tasks = [reading, asyncio.create_task(stream.over.wait()), writing]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            reading.cancel()  # Nothing would end a request that begins after this.
            self.release(stream)
            stream.responses.finish()
            # A status can't follow half a message. This waits only if the client does not read.
            await asyncio.wait([writing], timeout=LAST_WRITE_SECONDS_MAX)
            is_stuck = not writing.done()
            problem = await _ended(tasks)
        if is_stuck:
            log.warning("a client does not read its answers: it is cut off")
            raise asyncio.CancelledError
        if isinstance(problem, (DecodeError, msgspec.MsgspecError, ValueError, RecursionError)):
            status = grpc.StatusCode.INVALID_ARGUMENT
            raise CallRefused(f"unreadable frames: {problem}", status)
        if problem is not None:
            raise problem
        if stream.responses.is_lost:
            raise CallRefused(
                "the client does not read its answers", grpc.StatusCode.RESOURCE_EXHAUSTED
            )

    async def _read_from(self, stream: ClientStream, context: Context, peer: str) -> None:
        """Read the client's messages, as fast as it reads its answers."""
        await self._greeted(stream, context, peer)
        self.streams.add(stream)  # After its Welcome, the client is told about new leaders.
        if self.is_leaving:
            stream.over.set()
        reading, wake = self.replica_loop.replica.reads, self.replica_loop.wake_if_due

        def take(data: bytes) -> Awaitable[None] | None:
            batch = frames.decode_client_frames(client_pb2.Frames.FromString(data).batch)
            if len(data) > LONG_BYTES or not self.admission.is_ready:
                return self._take_long(stream, batch)
            stream.identity.check()
            stream.receive(batch)
            if reading.has_new:
                reading.begin()
            wake()
            is_behind = stream.responses.size > responses.WAITING_BYTES_USUAL
            return stream.responses.room() if is_behind else None

        await context.stream.each(take)

    async def _take_long(self, stream: ClientStream, batch: list[frames.ClientFrame]) -> None:
        await stream.take(batch)
        self.replica_loop.replica.reads.begin()
        self.replica_loop.wake()
        await stream.responses.room()

    async def _greeted(self, stream: ClientStream, context: Context, peer: str) -> None:
        message = await context.read()
        if message is grpc.aio.EOF:
            return
        if len(message.batch) > GREETING_BYTES_MAX:
            # The caller is still unknown, and a few bytes may stand for many frames.
            raise CallRefused(
                "the first message of a stream is too long", grpc.StatusCode.INVALID_ARGUMENT
            )
        batch = frames.decode_client_frames(message.batch)
        if not batch or not isinstance(batch[0], frames.Hello):
            raise CallRefused(
                "the first frame of a stream is Hello", grpc.StatusCode.INVALID_ARGUMENT
            )
        if batch[0].protocol != frames.PROTOCOL:
            raise CallRefused(
                f"protocol {batch[0].protocol} is not spoken here: this server speaks "
                f"{frames.PROTOCOL}. Use a client and a server of the same release"
            )
        caller = await self._identify(batch[0], stream, context, peer)
        is_node = caller is not None and caller.is_node
        if batch[0].forwarded and self.authenticator.is_required and not is_node:
            raise AuthError("only nodes pass requests on", grpc.StatusCode.PERMISSION_DENIED)
        self._admit(stream, caller, client_called(batch[0].client, peer))
        context.trust()
        await stream.take(batch)
        self.replica_loop.wake()

    def _admit(self, stream: ClientStream, caller: Caller | None, client: Client) -> None:
        """Give an authenticated client its place. Raises CallRefused."""
        if not self._has_place(caller):
            raise CallRefused(
                "this user has too many client processes at this node: end some, or try another",
                grpc.StatusCode.RESOURCE_EXHAUSTED,
            )
        self.admission.prepare()
        stream.identity.caller = caller
        stream.client = client

    def open_in_process(
        self, caller: Caller | None, client: str, answers: Callable[[ClientService], ResponseQueue]
    ) -> ClientStream:
        """Return the stream of an authenticated client in this process, which takes its `answers`
        itself. Raises CallRefused."""
        self._check_open()
        stream = ClientStream(self, answers(self))
        self._admit(stream, caller, Client(client, "this node"))
        self.streams.add(stream)
        return stream

    def release(self, stream: ClientStream) -> None:
        self.streams.discard(stream)
        stream.close()
        self.replica_loop.wake()

    async def _identify(
        self, hello: frames.Hello, stream: ClientStream, context: Context, peer: str
    ) -> Caller | None:
        """Return the caller with a token, or with the proof of a password. Raises AuthError."""
        authenticator = self.authenticator
        if hello.forwarded:
            return await authenticator.identify(shown_in(context), peer)
        if not hello.user or hello.token:
            return await authenticator.identify(token_in(hello.token), peer)
        asked = await authenticator.challenge(hello.user, peer)
        if not authenticator.access().on:
            return await authenticator.identify("", peer)
        stream.responses.put(asked)
        message = await context.read()
        answer = [] if message is grpc.aio.EOF else frames.decode_client_frames(message.batch)
        if not answer or not isinstance(answer[0], frames.Proof):
            raise AuthError("the password was not proved")
        user, stream.identity.signature = authenticator.prove(
            hello.user, asked.nonce, hello.nonce, answer[0].proof, peer
        )
        return Caller(user.name, user.number, user.since)

    def _has_place(self, caller: Caller | None) -> bool:
        """Whether a user with one more stream leaves as many for the others."""
        free = STREAMS_MAX - len(self.streams)
        if caller is None or caller.is_node or free > len(self.streams):
            return True
        return free > sum(
            stream.identity.caller is not None and stream.identity.caller.number == caller.number
            for stream in self.streams
        )


async def _heard_out(context: Context) -> None:
    """Read the greeting of a client before it is refused. gRPC reports only a broken connection,
    not the server's reason, to a client that is still sending."""
    with suppress(TimeoutError, grpc.RpcError):
        async with asyncio.timeout(GREETING_SECONDS_MAX):
            await context.read()


async def _ended(tasks: list[asyncio.Task[Any]]) -> BaseException | None:
    """Cancel all tasks; return the first error that is not the end of the stream."""
    for task in tasks:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    ends = (asyncio.CancelledError, grpc.RpcError, asyncio.InvalidStateError)
    problems = [r for r in results if isinstance(r, BaseException) and not isinstance(r, ends)]
    return problems[0] if problems else None
