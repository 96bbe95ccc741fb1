"""Fake nodes that have real peer connections on loopback ports, but no Raft core or database.

Each node records the messages and events that it receives. Tests use `until` to wait for a message
or an event.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import grpc.aio

from raftsql.api.grpc.server import NODE_OPTIONS, GrpcServer
from raftsql.auth.authenticator import Audit, Authenticator
from raftsql.auth.secret import new_secret
from raftsql.cluster.handshake import NodeInfo
from raftsql.cluster.peer_links import PeerLinks
from raftsql.cluster.peer_service import PeerService
from raftsql.limits.budget import GuestBudget
from raftsql.limits.quota import Quotas
from raftsql.net.dialer import Dialer
from raftsql.net.listener import Listener, PortKind
from raftsql.raft import messages as m
from raftsql.raft.membership import Member, Membership
from raftsql.util.jobs import Jobs
from raftsql_proto import peers_pb2 as wire
from raftsql_proto.peers_pb2_grpc import add_PeersServicer_to_server
from tests.support.ports import free_port

CLUSTER = 0xC1

DIALER = Dialer(new_secret())
"""The dialer that all fake nodes use, which gives them the same cluster secret."""


@asynccontextmanager
async def serving_nodes(
    address: str, add_services: Callable[[grpc.aio.Server], None], dialer: Dialer = DIALER
) -> AsyncIterator[None]:
    """Serve gRPC services to other nodes, through a real listener."""
    authenticator = Authenticator(Audit(), dialer.secret)
    server = GrpcServer(authenticator, Quotas(), NODE_OPTIONS, add_services)
    listener = Listener(GuestBudget(), lambda connection, _: server.accept(connection))
    listener.bind(address, PortKind.SHARED, dialer.tls.server_context)
    await server.start()
    listener.start()
    try:
        yield
    finally:
        listener.close()
        await server.stop(None)
        authenticator.close()


def me(node: int, port: int) -> NodeInfo:
    return NodeInfo(
        cluster=CLUSTER,
        node=node,
        identity=f"directory-{node}",
        fingerprint="sqlite-1",
        address=f"127.0.0.1:{port}",
        version=f"0.{node}",
        dialer=DIALER,
    )


@dataclass
class Node:
    """A fake node that has peer connections and records the messages and events that it
    receives.
    """

    me: NodeInfo
    members: Membership
    version: int = 1
    """The cluster version."""
    received: list[m.Message] = field(default_factory=list)
    events: list[tuple[object, ...]] = field(default_factory=list)
    _changed: asyncio.Condition = field(default_factory=asyncio.Condition)
    _serving: AsyncExitStack = field(default_factory=AsyncExitStack)

    # Callbacks from `PeerLinks` and `PeerService`.

    def membership(self) -> Membership:
        return self.members

    def cluster_version(self) -> int:
        return self.version

    def deliver(self, source: int, messages: Sequence[m.Message]) -> bool:
        if source in self.members.removed:
            return False
        self.received += messages
        self._note("delivered", len(messages))
        return True

    def peer_connected(self, hello: wire.PeerHello) -> None:
        self._note("connected", hello.node, hello.version)

    def unreachable(self, node: int) -> None:
        self._note("unreachable", node)

    def process_ended(self, node: int) -> None:
        self._note("process ended", node)

    def rejected(self, node: int, reason: str, *, removed: bool) -> None:
        self._note("rejected", node, reason, removed)

    def introduce(self) -> wire.Introduction:
        me = self.me
        return wire.Introduction(
            cluster=me.cluster,
            node=me.node,
            identity=me.identity,
            address=me.address,
            fingerprint=me.fingerprint,
            expects=3,
            leader="somewhere:1",
        )

    async def join(self, request: wire.JoinRequest) -> wire.JoinResponse:
        self._note("join", request)
        return wire.JoinResponse(accepted=True, cluster=self.me.cluster, node=9)

    def _note(self, *event: object) -> None:
        self.events.append(event)
        asyncio.ensure_future(self._notify())  # noqa: RUF006 - the task finishes immediately

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    # Methods for tests.

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(20), self._changed:
            await self._changed.wait_for(condition)

    async def until_event(self, *event: object) -> None:
        await self.until(lambda: any(seen[: len(event)] == event for seen in self.events))

    async def start(self) -> None:
        service = PeerService(self.me, self)
        await self.serve(partial(add_PeersServicer_to_server, service))

    async def serve(self, add_services: Callable[[grpc.aio.Server], None]) -> None:
        serving = serving_nodes(self.me.address, add_services, self.me.dialer)
        await self._serving.enter_async_context(serving)

    async def stop(self) -> None:
        await self._serving.aclose()

    def links(self) -> PeerLinks:
        links = PeerLinks(self.me, self, Jobs())
        links.membership_changed(self.members)
        return links


def pair() -> tuple[Node, Node]:
    """Return two members of one cluster. Neither is listening yet."""
    known = {n: me(n, free_port()) for n in (1, 2)}
    members = Membership({n: Member(k.address, k.identity) for n, k in known.items()})
    return Node(known[1], members), Node(known[2], members)


def set_identity(fake: Node, /, **changes: object) -> None:
    """Change the identity that a node presents in its handshakes."""
    fake.me = replace(fake.me, **changes)  # type: ignore[arg-type]


def to_node_2(*messages: m.Message) -> list[m.Envelope]:
    return [m.Envelope(CLUSTER, 1, 2, message) for message in messages]
