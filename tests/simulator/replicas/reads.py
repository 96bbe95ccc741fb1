"""A simulated node's readers, and the clients' streams to them.

The supervisor, the status page and the readers' cores are real. A reader runs with random delays,
and keeps running while its node is paused. The clients share their streams to a node, as the
connections of one process do.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from raftsql.engine.queries.reader import ReadBusy
from raftsql.limits.quota import Quotas
from raftsql.reader.core import Stream
from raftsql.replica.reads.supervisor import ReaderHandle, ReadLimits, Supervisor
from raftsql.replica.replica import Replica
from raftsql.replica.write_queue.transactions import ClientTransaction
from raftsql.session.cursors import OpenCursors
from raftsql.session.metrics import Client, RequestMetrics
from raftsql.session.open_requests import OpenRequests
from raftsql.session.reads import HandedSocket, StreamReads
from raftsql.session.responses import ResponseQueue
from raftsql.sql.commands import ErrorCode
from raftsql_common import frames
from tests.support.readers import InProcessReader, new_page

if TYPE_CHECKING:
    from tests.simulator.replicas.clients import Request
    from tests.simulator.replicas.process import Process

_ANONYMOUS: Any = SimpleNamespace(check=lambda: None)


class _Responses:
    """Delivers the responses on one stream to their requests."""

    def __init__(self) -> None:
        self.pending: dict[int, Request] = {}

    def receive(self, data: bytes) -> None:
        for frame in frames.decode_server_frames(data[4:]):
            if (request := self.pending.pop(getattr(frame, "id", 0), None)) is not None:
                request.receive(frame)


class ReadStream(_Responses):
    """A socket that the node has handed to a reader. Its requests bypass the node."""

    def __init__(self, reader: InProcessReader, handover: frames.Handover) -> None:
        super().__init__()
        self.number = handover.stream
        self.is_closed = False
        self._reader = reader
        reader.step()
        self._socket: Stream = reader.sockets.pop(handover.ticket)
        self._socket.on_close = self._closed
        self._socket.responses.resume(self.receive)

    def send(self, frame: frames.Run | frames.Rollback, request: Request) -> None:
        if self.is_closed:
            request.lost()
        else:
            self.pending[frame.id] = request
            self._reader.receive(self._socket, frames.encode_message([frame]))

    def _closed(self) -> None:
        self.is_closed = True
        while self.pending:
            self.pending.popitem()[1].lost()


class ReadPath:
    """The read path of one run of a node."""

    def __init__(self, process: Process, replica: Replica) -> None:
        self._process = process
        self._incarnation = process.incarnation
        self._node = replica.node
        self._page = new_page()
        self.is_open = True
        """Whether a reader may open the database file."""
        self.supervisor = Supervisor(
            replica,
            self._page,
            self._start_reader,
            access=lambda: process.repair.access,
            fail=process.fail,
        )
        self.supervisor.configure(ReadLimits(max_workers=process.sim.max_read_workers))
        self._quota = Quotas().of(None)
        self._responses = _Responses()
        queue = ResponseQueue(lambda flush: flush(), lambda: None)
        queue.resume(self._responses.receive)
        requests = OpenRequests(queue, OpenCursors(), self._quota, RequestMetrics(), None, str)
        self.main_stream = StreamReads(self.supervisor, requests, _ANONYMOUS, str)
        self.read_stream: ReadStream | None = None

    # The readers.

    @property
    def readers(self) -> list[InProcessReader]:
        return [cast("InProcessReader", handle.process) for handle in self.supervisor.readers]

    @property
    def held_views(self) -> int:
        return sum(len(each.core.views._held) for each in self.readers if not each.is_killed)

    def _start_reader(self, handle: ReaderHandle) -> InProcessReader:
        if not self.is_open:
            raise ReadBusy("the database is being replaced or closed")
        process = self._process
        sim = process.sim
        return InProcessReader(
            self.supervisor,
            handle,
            process.database,
            self._page,
            now_ms=process.clock.now,
            schedule=lambda step: sim.timeline.after(sim.reader_us(), step),
            to_node=self._tell_node,
        )

    def _tell_node(self, call: Callable[[], None]) -> None:
        sim = self._process.sim
        sim.timeline.after(sim.reader_us(), self._process.post, self._incarnation, call)

    def kill(self, reader: InProcessReader, *, crashed: bool) -> None:
        """Kill a reader now. The node hears of that later."""
        if not reader.is_killed:
            reader.kill()
            self._tell_node(partial(reader.exit, crashed=crashed))

    def close(self) -> None:
        self.is_open = False
        for reader in self.readers:
            self.kill(reader, crashed=False)

    # The clients' streams.

    def open_read_stream(self) -> None:
        """Hand a new socket to a reader, unless one is open."""
        if not self.is_open or (self.read_stream and not self.read_stream.is_closed):
            return
        handed = HandedSocket(Client("simulator", "client"), _ANONYMOUS, self._quota)
        handover = handed.hand_over(self.supervisor, cast("Any", None), uses_tls=False)
        reader = cast("Any", self.supervisor.owner_of(handover.stream)).process
        self.read_stream = None if reader.is_killed else ReadStream(reader, handover)

    def query(
        self, run: frames.Run, request: Request, transaction: ClientTransaction | None = None
    ) -> None:
        """Pass a query through the node."""
        if not self.is_open:
            request.rejected(ErrorCode.OVERLOADED, "the database is closed")
            return
        self._responses.pending[run.id] = request
        self.main_stream.requests.arrived_ms = self._process.clock.now()
        self.main_stream.run(run, run.body, 0, transaction)
        self.open_read_stream()

    # The invariant that lets readers serve queries without asking the node.

    def check_published(self, action: str) -> None:
        """Check that the page has the node's commit index, and promises no more than its lease."""
        if self.supervisor.readers:
            self.check_committed(action, self._node.log.committed)
            status = self._page.read(0)
            assert status is not None
            assert status.lease_until_ms <= max(self._node.lease_until, self._node.now), (
                f"publication: node {self._node.id} {action} while its page has a former lease"
            )

    def check_committed(self, action: str, index: int) -> None:
        if self.supervisor.readers:
            status = self._page.read(0)
            assert status is not None
            assert index <= status.committed, (
                f"publication: node {self._node.id} {action} before its page has index {index}"
            )
