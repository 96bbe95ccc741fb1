"""A real supervisor and real reader cores, around a replica that the test plays itself."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from raftsql.engine.apply import StateMachine
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.limits.quota import Quotas
from raftsql.raft.membership import Membership
from raftsql.reader.jobs import Job
from raftsql.replica.reads.supervisor import ReaderHandle, ReadLimits, Supervisor
from raftsql.replica.requests import Read
from raftsql.session.cursors import OpenCursors
from raftsql.session.metrics import Client as ClientName
from raftsql.session.metrics import RequestMetrics
from raftsql.session.open_requests import OpenRequests
from raftsql.session.reads import HandedSocket, StreamReads
from raftsql.session.responses import ResponseQueue
from raftsql.sql.access import Access, Role, User
from raftsql.sql.commands import ErrorCode
from raftsql_common import frames
from tests.support.readers import InProcessReader, new_page

SLOW = "SELECT 'slow'"
"""A query that keeps running until `Harness.finish_slow`."""

MAX_HELD = 16
"""The limit on open read views in these tests."""

USERS = Access({name: User(n, name, b"", 0, Role.READ) for n, name in enumerate("abcdefgh", 1)})


class ControlledReader(InProcessReader):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.slow: list[Job] = []
        self.is_frozen = False
        self.memory = 1 << 20, 0
        """The needed and the cached memory that the reader reports."""
        self.core._connections.memory = lambda: self.memory  # type: ignore[method-assign]
        self.is_slow: Callable[[Job], bool] = lambda job: job.read.sql == SLOW
        next_job = self.core.views.next_job

        def next_quick_job() -> Job | None:
            while (job := next_job()) is not None and self.is_slow(job):
                self.slow.append(job)
            return job

        self.core.views.next_job = next_quick_job  # type: ignore[method-assign]

    def step(self) -> None:
        if not self.is_frozen:
            super().step()


class Harness:
    def __init__(self, path: Path, **limits: Any) -> None:
        self.path = path
        self.machine = StateMachine.open(path)
        self.writer = open_connection(path, ConnectionKind.SERVICE)
        self.access = USERS
        self.node = SimpleNamespace(
            id=1,
            leader=1,
            term=1,
            now=1,
            removed=False,
            lease_until=1 << 60,
            log=SimpleNamespace(committed=0, applied=0),
            membership=Membership(),
            expect_readers=Mock(),
        )
        self.asked: list[Read] = []
        """The reads for which a reader has asked the node."""
        self.replica = SimpleNamespace(
            node=self.node,
            io=SimpleNamespace(
                now_ms=lambda: self.node.now,
                machine=SimpleNamespace(applied=SimpleNamespace(index=0), wal_bytes=0),
            ),
            reads=SimpleNamespace(caught_up_at_ms=None),
            scheduler=Mock(),
            handovers=[],
            stopped=False,
            suspended="",
            read_rejection=lambda: None,
            should_forward=lambda *_: False,
            read=self.asked.append,
        )
        self.page = new_page()
        self.fail = Mock()
        replica: Any = self.replica
        self.supervisor = Supervisor(
            replica, self.page, self._start, access=lambda: self.access, fail=self.fail
        )
        self.supervisor.configure(ReadLimits(**{"max_workers": 4, "cores": 8} | limits))
        self.readers: list[ControlledReader] = []
        self.quotas = Quotas()
        self._steps: deque[Callable[[], None]] = deque()

    def _start(self, handle: ReaderHandle) -> ControlledReader:
        self.readers.append(
            ControlledReader(
                self.supervisor,
                handle,
                self.path,
                self.page,
                now_ms=lambda: self.node.now,
                schedule=self._steps.append,
            )
        )
        return self.readers[-1]

    @property
    def live(self) -> list[ControlledReader]:
        return [reader for reader in self.readers if not reader.is_killed]

    def schedule(self, step: Callable[[], None]) -> None:
        self._steps.append(step)

    def settle(self) -> None:
        while self._steps:
            self._steps.popleft()()

    def advance(self, ms: int) -> None:
        """Let time pass at once, and let the node and the readers sweep."""
        self.node.now += ms
        self.supervisor.sweep()
        self._steps += [reader.step for reader in self.live]
        self.settle()

    def finish_slow(self, reader: ControlledReader, outcome: Any = None) -> None:
        job = reader.slow.pop(0)
        job.run()
        job.outcome = outcome or job.outcome
        reader.core.views.finish(job)
        reader.step()
        self.settle()

    def set_position(self, index: int) -> None:
        """Commit like the writer thread, without the event loop knowing of it."""
        sql = "INSERT INTO sqlite_raftsql_position VALUES (?, 1, 0, x'90')"
        self.writer.execute(sql, (index,))

    def allow(self) -> None:
        """Respond to the readers' questions."""
        while self.asked:
            self.asked.pop(0).reply.result(b"", 0)
        self.settle()

    def close(self) -> None:
        self.supervisor.stop()
        assert not self.live
        self.quotas.close()
        self.writer.close()
        self.machine.close()


class Client:
    """A client with a read stream."""

    def __init__(self, harness: Harness, user: int = 1) -> None:
        self.harness = harness
        self.user = user
        self.responses: dict[int, Any] = {}
        self.is_closed = False
        self._ids = count(1)
        self._connect()

    def _connect(self) -> None:
        harness = self.harness
        self.identity = Mock()
        handed = HandedSocket(ClientName("test", "peer"), self.identity, harness.quotas[self.user])
        handover = handed.hand_over(harness.supervisor, Mock(), uses_tls=False)
        harness.settle()
        (self.reader,) = (each for each in harness.live if handover.ticket in each.sockets)
        self.stream = self.reader.sockets[handover.ticket]
        self.stream.on_close = lambda: setattr(self, "is_closed", True)
        self.stream.responses.resume(self._receive)

    def _receive(self, message: bytes) -> None:
        for frame in frames.decode_server_frames(message[4:]):
            if not isinstance(frame, frames.Leader):
                assert frame.id not in self.responses, "a request gets one response"
                self.responses[frame.id] = frame

    def send(self, *batch: Any) -> None:
        self.reader.receive(self.stream, frames.encode_message(batch))
        self.harness.settle()

    def run(self, sql: str = "SELECT 1", **fields: Any) -> int:
        """Send a query, and return the request's ID."""
        body = frames.encode(frames.Statement(sql))
        self.send(frames.Run(number := next(self._ids), frames.Work.EXECUTE, body, **fields))
        return number

    def begin(self, transaction: int, sql: str = "SELECT 1", **fields: Any) -> int:
        return self.run(sql, transaction=transaction, begin=frames.Begin.DEFERRED, **fields)

    def fetch(self, request: int, **fields: Any) -> int:
        """Ask for the page after the response to `request`."""
        self.send(frames.Fetch(number := next(self._ids), self.responses[request].cursor, **fields))
        return number

    def roll_back(self, transaction: int) -> None:
        self.send(frames.Rollback(next(self._ids), transaction))

    def __getitem__(self, request: int) -> Any:
        """Return a request's rows, its `Failed` result, its `ErrorCode`, or None if it is open."""
        match response := self.responses.get(request):
            case frames.Page():
                return frames.decode_rows(response.rows)
            case frames.Result():
                return frames.decode_result(response.payload)
            case frames.ErrorResponse():
                return ErrorCode(response.error_code)
        return None


class RelayedClient(Client):
    """A client whose autocommit queries pass through the node."""

    def _connect(self) -> None:
        harness = self.harness
        responses = ResponseQueue(harness.schedule, lambda: None)
        responses.resume(self._receive)
        quota = harness.quotas[self.user]
        requests = OpenRequests(responses, OpenCursors(), quota, RequestMetrics(), None, str)
        self.reads = StreamReads(harness.supervisor, requests, Mock(), str)

    def send(self, *batch: Any) -> None:
        for run in batch:
            self.reads.run(run, run.body, self.user)
        self.harness.settle()
