"""Runs the blocking driver against three real nodes in one thread, on a virtual clock.

Time passes only while the driver waits. A test can therefore lose the leader at an exact message.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock, patch

from raftsql.net.listener import AcceptedConnection
from raftsql_common import frames
from raftsql_driver.connection import blocking
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.network.cluster import BaseCluster, stream_lost
from raftsql_driver.network.protocol import BaseStream
from raftsql_driver.network.transport import ThreadTicket
from raftsql_driver.steps import Lost, Pause, Request, Wait
from tests.call_counts.clock import Clock
from tests.call_counts.cluster import Cluster, EventLoop, Node, running_cluster
from tests.support.raw_client import greeting

STEP_MS = 40
URL = "raftsql://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3/"


class Moment(Enum):
    """When a fault happens, relative to a request."""

    UNSENT = "unsent"
    RECEIVED = "received"
    """The leader has the request, but nothing has been replicated."""
    PROCESSED = "processed"
    """The leader has finished, but the driver has not read the response."""


class Stream(BaseStream):
    def __init__(self, world: World, node: Node) -> None:
        self._world = world
        self.server = node
        self._received: list[bytes] = []
        self._protocol = node.server.accept(AcceptedConnection("ipv4:127.0.0.1:1", is_local=True))
        socket = Mock(write=self._received.append, is_closing=lambda: False)
        node.run(self._protocol.connection_made, socket)
        node.run(self._protocol.data_received, greeting())
        super().__init__(
            f"127.0.0.1:{node.id}", frames.decode_server_frames(self._received.pop()[4:])
        )

    def submit(self, frame: Any, ticket: Any) -> None:
        if ticket is not None:
            self._pending[frame.id] = ticket
        self._waiting.append(frame)
        is_for_leader = self.server is self._world.leader
        moment, fault = self._world.next_fault(frame) if is_for_leader else (None, None)
        if moment is Moment.UNSENT:
            fault()
        if self._waiting:
            self.server.run(self._protocol.data_received, self.next_message())
        if moment is Moment.PROCESSED:
            self._world.cluster.wait(0)
        if moment in (Moment.RECEIVED, Moment.PROCESSED):
            fault()

    def poll(self) -> None:
        while self._received:
            self.receive(self._received.pop(0))

    def end(self, reason: str) -> None:
        super().end(reason)
        self.server.run(self._protocol.connection_lost, None)


class Client(BaseCluster):
    """The driver's transport."""

    _new_ticket = ThreadTicket

    def __init__(self, world: World, address: ConnInfo) -> None:
        super().__init__(address)
        self._world = world
        self.state.clock = world.now
        self.state.session.random_bits = world.random_bits

    def _dial(self, address: str) -> None:
        node = self._world.cluster.nodes[int(address[-1])]
        if node in self._world.isolated:
            self.unreachable(address)
        else:
            self.add_stream(Stream(self._world, node))

    def start_check(self, node: str) -> None:
        """Reads are not spread here, so a check only dials a lost leader again."""
        self._dial(node)

    def request(self, step: Request) -> Any:
        if not step.serial and step.node not in self.streams:
            self._dial(step.node)
        stream = self.streams.get(step.node)
        if stream is None or step.serial not in (0, stream.serial):
            return stream_lost(step.node)
        step.serial = stream.serial
        first = Wait(None, step.frame, step.node, step.serial, step.deadline)
        for wait in (first, *step.pipelined):
            wait.ticket = ThreadTicket()
            if stream.closed:
                wait.ticket.set_result(stream_lost(step.node))
            else:
                stream.submit(wait.frame, wait.ticket)
        return self.wait(first)

    def wait(self, step: Wait) -> Any:
        self._world.until(lambda: step.ticket.done() or self._world.now() >= step.deadline)
        return step.ticket.outcome or Lost("timed out", sent=True, timed_out=True)

    def pause(self, step: Pause) -> None:
        self._world.wait(min(STEP_MS, step.seconds * 1000))

    def defer(self, call: Callable[[], None]) -> None:
        pass

    def wake_retries(self) -> None:
        pass


class World:
    """The nodes, the clients and the faults."""

    cluster: Cluster

    def __init__(self) -> None:
        self.clock = Clock()
        self.random_bits = Random(0).getrandbits
        self.isolated: set[Node] = set()
        self.sent: list[Any] = []
        """The leader's requests since the last call of `plan`, except for rollbacks."""
        self.faults: dict[int, tuple[Moment, Callable[[], object]]] = {}
        self._clients: list[Client] = []

    def now(self) -> float:
        return self.clock.now_ns / 1e9

    @property
    def leader(self) -> Node:
        """The leader of the latest term that has had one."""
        for node in self.cluster.nodes.values():
            if node.database.group.leads and node not in self.isolated:
                self.cluster.leader = node
        return self.cluster.leader

    def connect(self, kind: Any = blocking.Connection, **options: Any) -> Any:
        self._clients.append(client := Client(self, blocking.parse(URL)))
        with patch.multiple(blocking, shared_cluster=lambda _: client, connected=lambda _: client):
            return kind(URL, **options)

    def can_send(self, source: Node, target: Node) -> bool:
        return self.isolated.isdisjoint((source, target))

    def plan(self, faults: dict[int, tuple[Moment, Callable[[], object]]]) -> None:
        """Schedule faults by the number of their request. The next request has the number 0."""
        self.sent = []
        self.faults = faults

    def next_fault(self, frame: Any) -> tuple[Moment | None, Any]:
        if isinstance(frame, frames.Rollback | frames.Release | frames.OpenWriteSession):
            return None, None
        self.sent.append(frame)
        return self.faults.pop(len(self.sent) - 1, (None, None))

    def _streams(self) -> list[Stream]:
        return [stream for client in self._clients for stream in client.streams.values()]

    def wait(self, milliseconds: float) -> None:
        self.cluster.wait(milliseconds)
        for stream in self._streams():
            stream.poll()

    def until(self, condition: Callable[[], object]) -> None:
        self.wait(0)
        limit = self.now() + 100
        while not condition():
            assert self.now() < limit, "timed out"
            self.wait(STEP_MS)

    def partition(self) -> None:
        """Cut the leader off from its peers, but not from its clients. Other nodes return."""
        self.isolated = {self.leader}

    def crash(self) -> None:
        """Cut the leader off from everyone. A driver treats a frozen leader in the same way."""
        self.partition()
        self.disconnect()

    def disconnect(self) -> None:
        for stream in self._streams():
            stream.end("the connection was reset")

    def transfer(self) -> None:
        """Begin a transfer that waits for no transaction."""
        leader = self.leader
        leader.run(leader.database.group._node.transfer_leadership, leader.id % 3 + 1)
        leader.run(leader.database.flush)

    def reset(self) -> None:
        """Drop the clients, and heal the cluster."""
        self.plan({})
        self.disconnect()
        self._clients.clear()
        self.isolated = set()
        self.wait(2 * STEP_MS)
        groups = [node.database.group for node in self.cluster.nodes.values()]
        self.until(lambda: all(group.leader == self.leader.id for group in groups))


@contextmanager
def virtual_cluster(directory: Path, world: World | None = None) -> Iterator[World]:
    world = world or World()
    deliver = Node.receive

    def receive(node: Node, source: int, data: bytes) -> None:
        if world.can_send(node.nodes[source], node):
            deliver(node, source, data)

    steps = {Request: Client.request, Wait: Client.wait, Pause: Client.pause}
    with ExitStack() as stack:
        for replacement in (
            world.clock.installed_in_raftsql(),
            patch("raftsql_driver.network.cluster.monotonic", world.now),
            patch("raftsql.session.forwarding.Forwarder.forward", lambda *_: False),
            patch.object(EventLoop, "time", lambda _: world.now()),
            patch.object(Node, "receive", receive),
            patch.dict(blocking._PERFORM, steps),
        ):
            stack.enter_context(replacement)
        world.cluster = stack.enter_context(running_cluster(directory, world.clock))
        yield world
        world.reset()
