"""The client service: it authenticates the stream of each driver, reads its messages, and forwards
requests to the leader where this node does not lead."""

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
    as_token,
    credentials_in,
)
from raftsql.net.client_stream import ClientStream
from raftsql.net.dialer import PLAIN, Dialer
from raftsql.net.forwarding import (
    SILENCE_CHECK_SECONDS,
    SILENT_CHECKS,
    Forwardable,
    Upstream,
    is_silent,
)
from raftsql.net.leader_proxy import leader_address, until
from raftsql.net.metrics import Client, RequestMetrics, named_client
from raftsql.net.responses import ResponseQueue
from raftsql.replica.loop import ReplicaLoop
from raftsql.replica.requests import StepLimits
from raftsql.sql.admission import StatementCache
from raftsql.sql.classify import Mode
from raftsql_proto import client_pb2, frames
from raftsql_wire.server import Context

if TYPE_CHECKING:
    from raftsql.net.tracing import Tracing

EXPIRE_SECONDS = 5.0
"""The time between two searches for idle results and transactions."""

LAST_WRITE_SECONDS_MAX = 1.0
"""The time for a message that is being written when its stream ends."""

HELLO_SECONDS_MAX = 5.0
"""The time in which a refused client may send its Hello."""

HANDSHAKE_BYTES_MAX = 64 << 10
"""A message of the handshake: the caller is still unknown, and a few bytes may stand for many
frames."""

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
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._silence_timer: asyncio.TimerHandle | None = None

    def attach(self, replica_loop: ReplicaLoop, dialer: Dialer = PLAIN) -> None:
        """Serve clients from this replica: the node belongs to a cluster."""
        self._replica_loop = replica_loop
        self._dialer = dialer
        self._expire_idle()
        self._check_silence()

    @property
    def replica_loop(self) -> ReplicaLoop:
        """The replica's loop; only available after `attach`."""
        assert self._replica_loop is not None, "clients are served once the node has its cluster"
        return self._replica_loop

    def _check_can_open(self) -> None:
        """Raise CallRefused if no client can connect now."""
        status = grpc.StatusCode.UNAVAILABLE
        if self._replica_loop is None:
            raise CallRefused("this node starts, or belongs to no cluster yet: try another", status)
        if self.is_leaving:
            raise CallRefused("this node stops: try another", status)
        if len(self.streams) >= STREAMS_MAX:
            status = grpc.StatusCode.RESOURCE_EXHAUSTED
            raise CallRefused("too many clients are connected to this node", status)

    def _expire_idle(self) -> None:
        for stream in self.streams:
            stream.expire(self.replica_loop.node.now)
        self._expiry_timer = self.replica_loop.loop.call_later(EXPIRE_SECONDS, self._expire_idle)

    def _check_silence(self) -> None:
        self.disconnect_silent_nodes()
        self._silence_timer = self.replica_loop.loop.call_later(
            SILENCE_CHECK_SECONDS, self._check_silence
        )

    def disconnect_silent_nodes(self) -> None:
        """End the streams of nodes that have been silent for several checks."""
        for stream in self.streams:
            silent = stream.node and is_silent(self.replica_loop.node, stream.node)
            stream.silent_checks = stream.silent_checks + 1 if silent else 0
            if stream.silent_checks >= SILENT_CHECKS:
                stream.over.set()

    async def drain_clients(self, seconds: float) -> None:
        """Begin nothing new, and end each client's stream as soon as it has nothing open here. The
        clients continue on another node. After `seconds` this returns in any case."""
        self.is_leaving = True
        if self._replica_loop is not None:
            self._replica_loop.watches.stop()
        await until(self._end_idle_streams, seconds)

    def _end_idle_streams(self) -> bool:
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
        return leader_address(self.replica_loop)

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
        self._upstream.forward(client.identity.for_leader(frame), client)
        return True

    def cancel_forwarded(
        self, frame: frames.Rollback | frames.Cancel, client: ClientStream
    ) -> None:
        """Cancel a forwarded request or transaction. The leader holds it for as long as the stream
        lives, even if it is silent at the moment."""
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
            self._upstream.leader_is_silent()
        frame = frames.Leader(address, self.members())
        for stream in self.streams:
            stream.responses.put(frame)

    def close(self) -> None:
        for timer in (self._expiry_timer, self._silence_timer):
            if timer is not None:
                timer.cancel()
        if self._upstream is not None:
            self._upstream.close()
        self.admission.close()

    # The gRPC method.

    async def Connect(self, _: object, context: Context) -> None:
        try:
            self._check_can_open()
        except CallRefused:
            await _read_hello(context)
            raise
        stream = ClientStream(self)
        writing = asyncio.create_task(stream.responses.drain_to(context.stream))
        reading = asyncio.create_task(self._read_from(stream, context))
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
            problem = await _cancel_all(tasks)
        if is_stuck:
            log.warning("a client does not read its answers: it is disconnected")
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

    async def _read_from(self, stream: ClientStream, context: Context) -> None:
        """Read the client's messages, as fast as it reads its answers."""
        await self._handshake(stream, context)
        self.streams.add(stream)  # After its Welcome, the client is notified of new leaders.
        if self.is_leaving:
            stream.over.set()
        reads, wake = self.replica_loop.replica.reads, self.replica_loop.wake_if_due

        def take(data: bytes) -> Awaitable[None] | None:
            batch = frames.decode_client_frames(client_pb2.Frames.FromString(data).batch)
            if len(data) > LONG_BYTES or not self.admission.is_ready:
                return self._take_long(stream, batch)
            stream.identity.check()
            stream.receive(batch)
            if reads.has_new:
                reads.begin()
            wake()
            is_behind = stream.responses.size > responses.PAUSE_READING_BYTES
            return stream.responses.wait_for_reader() if is_behind else None

        await context.stream.each(take)

    async def _take_long(self, stream: ClientStream, batch: list[frames.ClientFrame]) -> None:
        await stream.take(batch)
        self.replica_loop.replica.reads.begin()
        self.replica_loop.wake()
        await stream.responses.wait_for_reader()

    async def _handshake(self, stream: ClientStream, context: Context) -> None:
        """Authenticate the client and welcome it; then handle the frames behind its Hello."""
        batch = await _handshake_frames(context)
        if batch is None:
            return
        if not batch or not isinstance(batch[0], frames.Hello):
            raise CallRefused(
                "the first frame of a stream is Hello", grpc.StatusCode.INVALID_ARGUMENT
            )
        hello = batch[0]
        if hello.protocol != frames.PROTOCOL:
            raise CallRefused(
                f"protocol {hello.protocol} is not spoken here: this server speaks "
                f"{frames.PROTOCOL}. Use a client and a server of the same release"
            )
        caller, signature = await self._identify(hello, stream, context)
        if hello.forwarded:
            if self.authenticator.is_required and (caller is None or not caller.is_node):
                raise AuthError("only nodes forward requests", grpc.StatusCode.PERMISSION_DENIED)
            stream.forwarded, stream.node = True, hello.node
        self._admit(stream, caller, named_client(hello.client, context.peer()))
        context.trust()
        stream.responses.put(self.welcome(caller, signature))
        await stream.take(batch[1:])
        self.replica_loop.wake()

    def _admit(self, stream: ClientStream, caller: Caller | None, client: Client) -> None:
        """Accept an authenticated client, unless its user has too many. Raises CallRefused."""
        if not self._has_share(caller):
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
        self._check_can_open()
        stream = ClientStream(self, answers(self))
        self._admit(stream, caller, Client(client, "this node"))
        self.streams.add(stream)
        return stream

    def release(self, stream: ClientStream) -> None:
        self.streams.discard(stream)
        stream.close()
        self.replica_loop.wake()

    async def _identify(
        self, hello: frames.Hello, stream: ClientStream, context: Context
    ) -> tuple[Caller | None, bytes]:
        """Return the caller, and this node's signature if the caller has proved a password. Raises
        AuthError."""
        authenticator, peer = self.authenticator, context.peer()
        if hello.forwarded:
            return await authenticator.identify(credentials_in(context), peer), b""
        if not hello.user or hello.token:
            return await authenticator.identify(as_token(hello.token), peer), b""
        challenge = await authenticator.challenge(hello.user, peer)
        if not authenticator.access().on:
            return await authenticator.identify("", peer), b""
        stream.responses.put(challenge)
        answer = await _handshake_frames(context)
        if not answer or not isinstance(answer[0], frames.Proof):
            raise AuthError("the password was not proved")
        user, signature = authenticator.prove(
            hello.user, challenge.nonce, hello.nonce, answer[0].proof, peer
        )
        return Caller(user.name, user.number, user.since), signature

    def _has_share(self, caller: Caller | None) -> bool:
        """Whether a user with one more stream leaves as many for the others."""
        free = STREAMS_MAX - len(self.streams)
        if caller is None or caller.is_node or free > len(self.streams):
            return True
        return free > sum(
            stream.identity.caller is not None and stream.identity.caller.number == caller.number
            for stream in self.streams
        )


async def _handshake_frames(context: Context) -> list[frames.ClientFrame] | None:
    """Return the frames of the next message, or None at the end of the stream."""
    message = await context.read()
    if message is grpc.aio.EOF:
        return None
    if len(message.batch) > HANDSHAKE_BYTES_MAX:
        raise CallRefused(
            "a message of the handshake is too long", grpc.StatusCode.INVALID_ARGUMENT
        )
    return frames.decode_client_frames(message.batch)


async def _read_hello(context: Context) -> None:
    """Read the Hello of a client before it is refused. gRPC reports only a broken connection,
    not the server's reason, to a client that is still sending."""
    with suppress(TimeoutError, grpc.RpcError):
        async with asyncio.timeout(HELLO_SECONDS_MAX):
            await context.read()


async def _cancel_all(tasks: list[asyncio.Task[Any]]) -> BaseException | None:
    """Cancel all tasks; return the first error that is not the end of the stream."""
    for task in tasks:
        task.cancel()
    results = await asyncio.gather(*tasks, return_exceptions=True)
    ends = (asyncio.CancelledError, grpc.RpcError, asyncio.InvalidStateError)
    problems = [r for r in results if isinstance(r, BaseException) and not isinstance(r, ends)]
    return problems[0] if problems else None
