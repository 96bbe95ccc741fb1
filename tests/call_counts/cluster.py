"""Three real nodes in one process, which run one step at a time in a fixed order.

Each node runs the production code from the driver's frames to the journal and SQLite. Only its
surroundings are replaced. Sockets become queues, and messages between nodes pass through protobuf
but not through gRPC. Threads run a job only when it is their turn. Read workers run in this
process, and their calls are not counted.
"""

import asyncio
import random
import selectors
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from operator import attrgetter
from pathlib import Path
from queue import SimpleQueue
from typing import Any, cast
from unittest.mock import patch

from raftsql.api.frames.connection import FrameServer
from raftsql.auth.authenticator import Audit, Authenticator
from raftsql.cluster.peer_codec import decode_message, encode_message
from raftsql.engine.queries.read_worker import Request
from raftsql.net.listener import AcceptedConnection
from raftsql.raft.config import RaftConfig
from raftsql.raft.membership import Member, Membership
from raftsql.raft.messages import Envelope, NodeId
from raftsql.replica.database import Database
from raftsql.replica.executor import Job
from raftsql.replica.reads.worker_pool import WorkerPool
from raftsql.session.client_service import ClientService
from raftsql.storage.datadir import DataDir, Identity
from raftsql.storage.files import Files
from raftsql_common import frames
from raftsql_common.stored_types import Failed, Statement, Work, decode_result
from raftsql_proto.peers_pb2 import RaftBatch
from tests.call_counts.clock import Clock
from tests.call_counts.counter import CallCounter
from tests.support.raw_client import greeting
from tests.support.readers import InProcessWorker
from tests.support.running_replica import Transport

CLUSTER = 1
MEMBERS = Membership({node: Member(f"127.0.0.1:{node}", f"n{node}") for node in (1, 2, 3)})
TIMEOUT_MS = 30_000
"""The virtual time for which a client waits for a response."""
JOB_SECONDS = 60
"""The real time for which a node waits for a job in a thread."""


class EventLoop(asyncio.SelectorEventLoop):
    """An event loop that stops instead of sleeping, and leaves blocking jobs to its node."""

    def __init__(self, node: Node) -> None:
        self.node = node
        super().__init__(_StopWhenIdle(self))

    def run_in_executor(self, executor: Any, job: Any, *arguments: Any) -> asyncio.Future[Any]:
        future = self.create_future()

        def run() -> None:
            with self.node.awake():
                result = job(*arguments)
            self.node.run(future.set_result, result)

        self.node.inputs.append(run)
        return future


class _StopWhenIdle(selectors.SelectSelector):
    def __init__(self, loop: EventLoop) -> None:
        super().__init__()
        self._loop = loop

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout != 0:
            self._loop.stop()
        return []


def _running_node() -> Node:
    return cast("EventLoop", asyncio.get_running_loop()).node


class JobQueue:
    """The queue of an executor's thread. The thread runs only while its node waits for it."""

    def __init__(self) -> None:
        self._node = _running_node()
        self._jobs: SimpleQueue[object] = SimpleQueue()
        self._finished: SimpleQueue[None] = SimpleQueue()
        self._is_working = False

    def put(self, job: Job | None) -> None:
        if job is None or job[2] is None:
            self._node.inputs.append(partial(self._run, job))
        else:  # The event loop is about to wait for the result, and the disk takes no time.
            self._jobs.put(job)
            self._finished.get(timeout=JOB_SECONDS)

    def _run(self, job: object) -> None:
        self._jobs.put(job)
        if job is not None:  # None ends the thread.
            self._finished.get(timeout=JOB_SECONDS)
            self._node.run()

    def get(self) -> object:
        if self._is_working:
            self._finished.put(None)
        job, self._is_working = self._jobs.get(), True
        self._node.start_counting()
        return job


class ReadWorker(InProcessWorker):
    """A read worker that responds in a later step, as a process would."""

    def __init__(self, _server: object, pool: WorkerPool, wake: Callable[[], None], _reserve: int):
        self._node, self._wake = _running_node(), wake
        super().__init__(pool, self._node.database_file)

    def send(self, request: Request) -> None:
        self._node.inputs.append(partial(self._handle, request))

    def _handle(self, request: Request) -> None:
        if response := self.query_worker.handle(request):
            self._node.loop.call_soon(self.pool.responded, self, response)
            self._node.run(self._wake)


class Node(Transport):
    """A node with its own event loop. It is also the transport to the other nodes."""

    def __init__(self, node: NodeId, directory: Path, nodes: dict[NodeId, Node]) -> None:
        super().__init__()
        self.id = node
        self.nodes = nodes
        self.loop = EventLoop(self)
        self.inputs: deque[Callable[[], None]] = deque()
        """The steps that deliver a message or run a job."""
        self.counter: CallCounter | None = None
        self._errors: list[dict[str, Any]] = []
        self.loop.set_exception_handler(lambda _, context: self._errors.append(context))
        self.run(self._start, directory)

    def _start(self, directory: Path) -> None:
        datadir = DataDir.create(directory, Files(), Identity(CLUSTER, self.id, f"n{self.id}"))
        self.database_file = datadir.database
        config = RaftConfig(node=self.id, cluster=CLUSTER)
        self.database = Database.open(datadir, config, cast("Any", self), first_membership=MEMBERS)
        authenticator = Authenticator(Audit())
        authenticator.attach(partial(attrgetter("access"), self.database.state), None, lambda: True)
        clients = self._clients = ClientService(authenticator)
        clients.attach(self.database)
        clients.admission.prepare()
        while not clients.admission.is_ready:
            time.sleep(0.001)
        self.server = FrameServer(clients)
        self.database.start()

    def start_counting(self) -> None:
        """Count the calls in the current thread, which has just woken up."""
        if self.counter is not None:
            self.counter.wake_up()
        sys.settrace(self.counter and self.counter.trace)

    @contextmanager
    def awake(self) -> Iterator[None]:
        self.start_counting()
        try:
            yield
        finally:
            sys.settrace(None)

    def run(self, *call: Any) -> None:
        """Make an optional call in the event loop, and run the loop until it is idle."""
        if call:
            self.loop.call_soon(*call)
        with self.awake():
            self.loop.run_forever()
        if self._errors:
            raise RuntimeError(self._errors[0]["message"]) from self._errors[0].get("exception")
        if self.database.failure is not None:
            raise self.database.failure

    def send(self, messages: Sequence[Envelope]) -> None:
        message, data = None, b""
        for envelope in messages:
            if envelope.message is not message:
                data = encode_message(message := envelope.message)
            target = self.nodes[envelope.target]
            target.inputs.append(partial(target.run, target.receive, self.id, data))

    def role_changed(self, change: Any) -> None:
        self._clients.role_changed()

    def receive(self, source: NodeId, data: bytes) -> None:
        messages = RaftBatch.FromString(data).messages
        self.database.peers.receive(source, [decode_message(message) for message in messages])

    def close(self) -> None:
        closing = self.loop.create_task(self.database.close())
        self.inputs.append(self.run)
        while self.inputs:
            self.inputs.popleft()()
        closing.result()
        self.loop.close()


class Cluster:
    """The nodes and their clock. Messages and jobs take no time."""

    def __init__(self, directory: Path, clock: Clock) -> None:
        self._clock = clock
        self._clients: list[Client] = []
        self.nodes: dict[NodeId, Node] = {}
        for node in MEMBERS.members:
            self.nodes[node] = Node(node, directory / str(node), self.nodes)
        while not any(node.database.group.is_confirmed_leader for node in self.nodes.values()):
            self.wait(10)
        (self.leader,) = (node for node in self.nodes.values() if node.database.group.leads)

    def wait(self, milliseconds: float) -> None:
        """Advance the clock, and run all nodes until they are idle."""
        self._clock.advance(milliseconds)
        for node in self.nodes.values():
            node.run()
        while any(node.inputs for node in self.nodes.values()):
            for node in self.nodes.values():
                while node.inputs:
                    node.inputs.popleft()()

    def connect(self) -> Client:
        self._clients.append(client := Client(self, number=len(self._clients)))
        return client

    def close(self) -> None:
        for client in self._clients:
            client.disconnect()
        self.wait(0)
        for node in self.nodes.values():
            node.close()


@contextmanager
def running_cluster(directory: Path, clock: Clock) -> Iterator[Cluster]:
    """Start a cluster, and wait until it has a leader. `clock` must have been installed."""
    clock.reset()  # Otherwise the counts would depend on the clusters that ran before.
    seeds = count(1)
    with ExitStack() as patches:
        patches.enter_context(patch("random.SystemRandom", lambda: random.Random(next(seeds))))
        patches.enter_context(patch("raftsql.replica.executor.JobQueue", JobQueue))
        patches.enter_context(
            patch("raftsql.replica.reads.read_executor.WorkerProcess", ReadWorker)
        )
        cluster = Cluster(directory, clock)
        yield cluster
        cluster.close()


class Client(asyncio.Transport):
    """A driver's connection to the leader, with a write session."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        super().__init__()
        self._cluster, self._node = cluster, cluster.leader
        self._ids = count(1)
        self._sequence = self._acknowledged = 0
        self.received: list[bytes] = []
        self._protocol = self._node.server.accept(
            AcceptedConnection("ipv4:127.0.0.1:1", is_local=True)
        )
        self._node.run(self._protocol.connection_made, self)
        self._node.run(self._protocol.data_received, greeting())
        self.responses()
        (opened,) = self.ask([frames.OpenWriteSession(self.next_id(), b"%d" % number, 3_600_000)])
        self._session = opened.session

    # The node's side.

    def write(self, data: Any) -> None:
        self.received.append(data)

    def is_closing(self) -> bool:
        return False

    def pause_reading(self) -> None:
        pass

    def resume_reading(self) -> None:
        pass

    # The driver's side.

    def next_id(self) -> int:
        return next(self._ids)

    def write_frame(self, sql: str, *values: Any) -> frames.Run:
        """Return the frame of an autocommit write."""
        self._sequence += 1
        run = self.statement_frame(0, frames.Begin.NO, sql, *values)
        run.session, run.sequence = self._session, self._sequence
        run.acknowledged = self._acknowledged
        return run

    def statement_frame(
        self, transaction: int, begin: frames.Begin, sql: str, *values: Any
    ) -> frames.Run:
        run = frames.Run(self.next_id(), Work.EXECUTE, frames.encode(Statement(sql, list(values))))
        run.timeout_ms, run.transaction, run.begin = TIMEOUT_MS, transaction, begin
        return run

    def commit_frame(self, transaction: int) -> frames.Commit:
        self._sequence += 1
        session = self._session, self._sequence, self._acknowledged
        return frames.Commit(self.next_id(), transaction, *session, TIMEOUT_MS)

    def send(self, batch: Sequence[Any]) -> None:
        self._node.run(self._protocol.data_received, frames.encode_message(batch))

    def responses(self) -> list[Any]:
        """Return the responses that have arrived since the last call. None may be an error."""
        received, self.received = self.received, []
        responses = [
            decode_result(frame.payload) if isinstance(frame, frames.Result) else frame
            for data in received
            for frame in frames.decode_server_frames(data[4:])
        ]
        for response in responses:
            assert not isinstance(response, Failed | frames.ErrorResponse | frames.Fatal), (
                f"a request failed: {response}"
            )
            self._acknowledged = self._sequence
        return responses

    def ask(self, batch: Sequence[Any], *, round_trip_ms: int = 2) -> list[Any]:
        """Send frames in one message, and wait for all of their responses."""
        self.send(batch)
        responses = []
        for _ in range(TIMEOUT_MS // round_trip_ms):
            self._cluster.wait(round_trip_ms)
            responses += self.responses()
            if len(responses) == len(batch):
                return responses
        raise TimeoutError(f"expected {len(batch)} responses, but got {responses}")

    def disconnect(self) -> None:
        self._node.run(self._protocol.connection_lost, None)
