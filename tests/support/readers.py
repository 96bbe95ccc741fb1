"""Readers that run in the test's process, with the production code apart from `reader/process.py`.

`InProcessReader` stands in for a `ReaderProcess`, below a real `Supervisor`. `Readers` needs no
node at all, and runs queries synchronously.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Callable
from itertools import count
from pathlib import Path

from raftsql.engine.queries.connections import Connections
from raftsql.engine.queries.reader import NO_COUNTERS, ConnectionCounters, Page, ServerCursor
from raftsql.reader.core import Reader, Stream
from raftsql.reader.jobs import Cursor, Job, View
from raftsql.reader.views import Views
from raftsql.replica.reads import protocol
from raftsql.replica.reads.protocol import PAGE_BYTES, State, Status, StatusPage
from raftsql.replica.reads.shares import MAX_HELD_VIEWS, Resource
from raftsql.replica.reads.supervisor import ReaderHandle, Supervisor
from raftsql.replica.requests import Read
from raftsql.sql.access import Access
from raftsql.sql.commands import ErrorCode, Failed, Parameters, Settings, decode_result
from raftsql.sql.timeouts import TimeoutPolicy

MAX_MEMORY_BYTES = 1 << 40
"""SQLite measures the whole process, so a real limit would make a test depend on earlier ones."""


def new_page() -> StatusPage:
    return StatusPage(bytearray(PAGE_BYTES))


def close_connections(views: Views, connections: Connections) -> None:
    """Close a reader's connections, as its exit would."""
    for view in views._opened:
        if view.connection is not None:
            connections.close(view.connection)
    connections.drop_caches()


class InProcessReader:
    """A reader that takes a step whenever its owner lets it. Messages are encoded, as on a socket.

    `schedule` must call its argument later, and never before it has returned.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        handle: ReaderHandle,
        path: Path,
        page: StatusPage,
        *,
        now_ms: Callable[[], int],
        schedule: Callable[[Callable[[], None]], object],
        to_node: Callable[[Callable[[], None]], object] | None = None,
        vfs: str = "",
    ) -> None:
        """`to_node` schedules the delivery of the reader's messages. The default is `schedule`."""
        self.handle = handle
        self._supervisor = supervisor
        self._schedule = schedule
        self._to_node = to_node or schedule
        self._connections = Connections(path, MAX_MEMORY_BYTES, vfs)
        self._connections.memory = lambda: (1 << 20, 0)  # type: ignore[method-assign]
        self.core = Reader(self._connections, page, now_ms)
        self.is_killed = False
        self._inbox: deque[bytearray] = deque()
        self._outbox: deque[bytearray] = deque()
        self.sockets: dict[bytes, Stream] = {}
        """The streams that were handed over, by their tickets. Call `responses.resume` on one, and
        then `receive`."""

    # `Process`.

    def send(self, message: protocol.NodeMessage) -> None:
        if not self._inbox:
            self._schedule(self.step)
        self._inbox.append(protocol.pack([message]))

    def send_socket(self, sock: socket.socket) -> None:
        pass

    def kill(self) -> None:
        if not self.is_killed:
            self.is_killed = True
            close_connections(self.core.views, self._connections)
            for stream in self.core.streams.values():
                stream.on_close()

    # The reader's side.

    def exit(self, *, crashed: bool) -> None:
        self.kill()
        self._supervisor.exited(self.handle, crashed=crashed)

    def receive(self, stream: Stream, data: bytes) -> None:
        """Deliver bytes from a client's socket."""
        if not self.is_killed and stream.number in self.core.streams:
            self.core.receive(stream, data)
            self.step()

    def hang_up(self, stream: Stream) -> None:
        """Report that a client has closed its socket."""
        if not self.is_killed:
            self.core.close(stream)
            self.step()

    def step(self) -> None:
        """Handle the node's messages, run all jobs that may run, and send the output."""
        if self.is_killed:
            return
        core = self.core
        while self._inbox:
            for message in protocol.decode_from_node(self._inbox.popleft()[4:]):
                if isinstance(message, protocol.Open) and message.ticket:
                    self.sockets[message.ticket] = core.open(message)
                else:
                    core.handle(message)
        core.sweep()
        while job := core.views.next_job():
            job.run()
            core.views.finish(job)
        core.flush()
        core.views.rest()
        if core.outbox:
            self._outbox.append(protocol.pack(list(core.outbox)))
            core.outbox.clear()
            self._to_node(self._deliver)

    def _deliver(self) -> None:
        for message in protocol.decode_from_reader(self._outbox.popleft()[4:]):
            if not self.is_killed:
                self._supervisor.received(self.handle, message)


class Rejected(Exception):
    def __init__(self, error_code: ErrorCode, message: str) -> None:
        super().__init__(f"{error_code.name}: {message}")
        self.error_code = error_code


class Outcome:
    """A `Reply` that stores a read's result, and raises an error if the read responds twice."""

    def __init__(self) -> None:
        self.value: Page | Failed | Rejected | None = None
        self.index = 0

    def set(self, value: Page | Failed | Rejected, index: int = 0) -> None:
        assert self.value is None, "a read gets one response"
        self.value, self.index = value, index

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        self.set(Rejected(error_code, message))

    def result(self, payload: bytes, index: int) -> None:
        failed = decode_result(payload)
        assert isinstance(failed, Failed)
        self.set(failed, index)

    def page(self, page: Page, index: int, age_ms: int) -> None:
        self.set(page, index)

    def executing(self) -> None:
        pass

    def ping(self) -> None:
        pass

    def get(self) -> Page | Failed:
        assert self.value is not None, "the read is not finished"
        if isinstance(self.value, Rejected):
            raise self.value
        return self.value


def state_of(**fields: object) -> State:
    """Return the `State` of a healthy leader without users, with `fields` changed."""
    usual = {
        "epoch": 1,
        "user": 0,
        "permissions": None,
        "timeouts": TimeoutPolicy(),
        "slow_statement_ms": 0,
        "max_running": 16,
        "term": 1,
        "leader": "",
        "members": {},
        "leads": True,
        "is_handing_over": False,
        "is_unusable": False,
        "is_impaired": False,
        "is_paused": False,
        "has_large_wal": False,
    }
    return State(**(usual | fields))  # type: ignore[arg-type]


class Readers:
    """Synchronous reads of one database file. A rejected read raises `Rejected`."""

    def __init__(
        self,
        path: Path,
        *,
        vfs: str = "",
        access: Callable[[], Access] = Access,
        max_held: int = MAX_HELD_VIEWS,
    ) -> None:
        self._access = access
        self._epochs = count(1)
        self._page = new_page()
        self.sent: list[protocol.ReaderMessage] = []
        """The messages that the node would have received."""
        self.connections = Connections(path, MAX_MEMORY_BYTES, vfs)
        self.views = Views(self.connections, self._page, lambda: 0, self.sent.append, lambda: None)
        self.views.granted(protocol.Grant(Resource.PERMIT, 1))
        self.views.granted(protocol.Grant(Resource.VIEWS, max_held))
        self._users: dict[View, int] = {}

    @property
    def holds(self) -> int:
        return len(self.views._held)

    def read(
        self,
        sql: str,
        parameters: Parameters = None,
        *,
        counters: ConnectionCounters = NO_COUNTERS,
        page_rows: int = 0,
        view: View | None = None,
    ) -> Page | Failed:
        read = Read(sql, parameters, Outcome(), counters=counters, page_rows=page_rows)
        return self.run(read, view)

    def run(self, read: Read, view: View | None = None) -> Page | Failed:
        """Run a read, and return its first page instead of sending it to the read's `Reply`."""
        case_sensitive_like = bool(read.options.settings & Settings.CASE_SENSITIVE_LIKE)
        view = view or View(is_transaction=False, case_sensitive_like=case_sensitive_like)
        self._users = {each: user for each, user in self._users.items() if each.cursors}
        self._users[view] = read.counters.user
        return self._run(Job(read, view))

    def next_page(self, cursor: ServerCursor, page_rows: int = 0) -> Page | Failed:
        assert isinstance(cursor, Cursor)
        return self._run(Job(Read("", None, Outcome(), page_rows=page_rows), cursor.view, cursor))

    def open_read_view(self, *, case_sensitive_like: bool = False) -> View:
        """Open and return a transaction's read view, without recording a query."""
        view = View(is_transaction=True, case_sensitive_like=case_sensitive_like)
        read_set, view.read_set = view.read_set, None
        self.read("", view=view)
        view.read_set = read_set
        return view

    def close_view(self, view: View) -> None:
        """Close a read view and its cursors."""
        self.views.close([view], "the test has closed it")
        self.run_jobs()

    def finish_view(self, view: View) -> None:
        """End a view's transaction, but leave its partly read results open."""
        self.views.finish_view(view)
        self.run_jobs()

    def start(self, read: Read) -> None:
        """Queue an autocommit read, which responds to its own `Reply` in `run_jobs`."""
        self._submit(Job(read, View(is_transaction=False, case_sensitive_like=False)))

    def run_jobs(self) -> None:
        """Run the queued jobs that may run."""
        while running := self.views.next_job():
            running.run()
            self.views.finish(running)
        self.views.rest()

    def _submit(self, job: Job) -> None:
        epoch, user = next(self._epochs), self._users.get(job.view, 0)
        self.views.configure(state_of(epoch=epoch, permissions=self._access().permissions(user)))
        latest = 1 << 62
        self._page.write(Status(epoch, 0, 1, 0, latest, latest, 0))
        job.is_allowed = True
        self.views.submit(job)

    def _run(self, job: Job) -> Page | Failed:
        reply, job.read.reply = job.read.reply, (outcome := Outcome())
        try:
            self._submit(job)
            self.run_jobs()
        finally:
            job.read.reply = reply
        return outcome.get()

    def close(self) -> None:
        self.views.close(list(self.views._opened), "the test has ended")
        close_connections(self.views, self.connections)
