"""A test harness that runs one `ClientStream` against a replica without sockets or threads."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from raftsql.auth.authenticator import Caller
from raftsql.engine.queries.reader import RowPage, ServerCursor
from raftsql.limits.quota import Quotas
from raftsql.replica.database import Database
from raftsql.replica.files.disk_space import DiskSpace
from raftsql.session.admission import Admission
from raftsql.session.client_stream import ClientStream, StreamContext
from raftsql.session.metrics import RequestMetrics
from raftsql.sql.request_checks import StatementCache
from raftsql.sql.timeouts import TimeoutPolicy
from raftsql_common import frames
from raftsql_common.frames import Run, encode
from raftsql_common.stored_types import (
    Done,
    Failed,
    Statement,
    Work,
    WriteSessionOpened,
    decode_result,
)
from tests.support.grpc_calls import without_users
from tests.support.replica_harness import ReplicaHarness


class FakeReadExecutor:
    """A read executor that fetches pages synchronously."""

    def __init__(self, stage: ReplicaHarness) -> None:
        self.stage = stage

    def next_page(self, rest: ServerCursor, read: Any) -> None:
        page = self.stage.io.readers.next_page(rest)
        assert isinstance(page, RowPage)
        read.reply.page(page, 0, 0)


class FakeReplicaLoop:
    """The parts of `ReplicaLoop` that a stream uses through `Database`."""

    def __init__(self, stage: ReplicaHarness) -> None:
        self.stage = stage
        self.replica = stage.replica
        self.node = stage.node
        self.machine = stage.io.machine
        self.timeout_policy = TimeoutPolicy()
        self.read_executor = FakeReadExecutor(stage)
        path = self.machine.path
        self.disk_space = DiskSpace(path, self.node, self.replica.limitations)
        self.disk_space.refresh(free_page_bytes=0)

    def __getattr__(self, name: str) -> Any:
        return Mock(name=name)  # `Database` passes the other parts on, but a stream uses none.

    def now_ms(self) -> int:
        return self.stage.now

    def wake_if_due(self) -> None:
        pass

    def receive(self, peer: int, messages: Any) -> bool:
        raise AssertionError("the harness delivers Raft messages itself")

    def after_turn(self, call: Callable[[], None]) -> None:
        asyncio.get_running_loop().call_soon(call)


class FakeClientService:
    """The parts of a node that a stream uses, including the `Forwarder`.

    Forwarded frames are recorded instead of being sent.
    """

    def __init__(self, stage: ReplicaHarness) -> None:
        self.replica_loop = FakeReplicaLoop(stage)
        self.database = Database(self.replica_loop)  # type: ignore[arg-type]
        self.admission = Admission(StatementCache())
        self.request_metrics = RequestMetrics()
        self.quotas = Quotas()
        self.authenticator = without_users()
        self.leader = ""
        self.forwarded: list[Any] = []

    def leader_address(self) -> str:
        return self.leader

    def forward(self, frame: Any, client: ClientStream) -> bool:
        if not self.leader:
            return False
        self.forwarded.append(frame)
        return True

    def tell_leader(self, frame: Any, client: ClientStream) -> None:
        self.forwarded.append(frame)


class StreamHarness:
    """One client connected to one node."""

    def __init__(self, stage: ReplicaHarness, caller: Caller | None = None) -> None:
        self.stage = stage
        service = self.service = FakeClientService(stage)
        forwarder: Any = service
        context = StreamContext(
            service.database,
            service.authenticator,
            service.admission,
            service.quotas,
            forwarder,
            service.request_metrics,
            None,
        )
        self.stream = ClientStream(context, caller)
        self._id = 0

    def send(self, *batch: Any) -> list[Any]:
        """Send frames in one message, run the replica until it is idle, and return the
        responses."""
        self.stream.identity.check()
        self.stream.receive(frames.decode_client_frames(encode(list(batch))))
        self.stage.settle()
        return self.received()

    def received(self) -> list[Any]:
        """Return the frames sent to the client since the last call, as the client decodes them."""
        responses = self.stream.responses
        waiting, responses._frames, responses._sizes, responses.size = responses._frames, [], [], 0
        responses._set_charge(0)
        return frames.decode_server_frames(encode(waiting))

    def request(self, frame: Any) -> Any:
        """Send one frame and return its only response."""
        (response,) = self.send(frame)
        assert response.id == frame.id
        return response

    def next_id(self) -> int:
        """Return an unused request ID."""
        self._id += 1
        return self._id

    def run(self, sql: str, *parameters: Any, **fields: Any) -> Run:
        """Build the Run frame for a statement."""
        body = encode(Statement(sql, list(parameters)))
        return Run(self.next_id(), Work.EXECUTE, body, **fields)

    def execute(self, sql: str, *parameters: Any, **fields: Any) -> Any:
        """Run one statement and return its decoded response."""
        return decode_response(self.request(self.run(sql, *parameters, **fields)))


def decode_response(
    frame: Any,
) -> Done | Failed | WriteSessionOpened | list[Any] | frames.ErrorResponse:
    """Decode a response frame into a result, a list of rows or an error."""
    if isinstance(frame, frames.Result):
        return decode_result(frame.payload)
    if isinstance(frame, frames.Page):
        return frames.decode_rows(frame.rows)
    assert isinstance(frame, frames.ErrorResponse), f"not a response: {frame}"
    return frame


def single_node_stage(directory: Path) -> ReplicaHarness:
    """Return the leader of a single-node cluster that has a table `t`."""
    stage = ReplicaHarness(directory, 1).lead()
    stage.wrote("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
    return stage
