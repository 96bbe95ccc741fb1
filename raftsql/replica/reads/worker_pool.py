"""Schedules reads on worker processes: quotas, deadlines, read views and cursors.

SQLite can't move a read view to another connection. So each `ReadView` has a worker to
itself, from its first query until it closes. An autocommit read has a read view that closes after
the last page. All reads of a transaction share one read view, and run one after another.

When a client abandons a read, the pool responds immediately and interrupts the worker. A worker
that is stuck in a single SQLite step doesn't notice the interrupt, and is killed after a grace
period. The client then gets an error for every further use of that read view.

Running reads and open read views follow the rule of each user's quota (`share_left`).

The pool performs no I/O and reads no clock by itself. In production its workers are processes; the
simulator gives it workers that run in the same process.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from itertools import islice
from typing import Final, Protocol, assert_never

import apsw

from raftsql.engine.queries import read_worker
from raftsql.engine.queries.read_worker import Corrupted, Request, Response, Rows, Unavailable
from raftsql.engine.queries.reader import MAX_PAGE_ROWS, Page, ReadBusy, ServerCursor
from raftsql.engine.transactions.read_set import ReadSet, RecordedRead
from raftsql.raft.messages import ORIGIN
from raftsql.replica.requests import Read, is_abandoned, out_of_time
from raftsql.sql.access import Access, share_left
from raftsql.sql.commands import ErrorCode, Failed
from raftsql.sql.timeouts import statement_timeout_message

MAX_RUNNING: Final = 16
"""Default for the maximum number of reads that run in workers concurrently."""

MAX_MEMORY_BYTES: Final = 1 << 30
"""Default for the memory limit of a worker."""

MAX_HELD: Final = 64
"""Maximum number of read views that stay open between requests.

Each open read view occupies a worker and prevents the WAL from restarting.
"""

MAX_CURSORS: Final = 8
"""Maximum number of partly read results in one transaction."""

SMALL_VIEW_BYTES: Final = 8 << 20
"""Memory use in bytes above which an open read view counts as large.

All large read views together may use at most `max_memory_bytes`.
"""

GRACE_MS: Final = 1_000
"""Time between interrupting a worker and killing it."""

IDLE_MS: Final = 30_000
"""Time after which an unused worker exits."""


class Worker(Protocol):
    """A running worker, which reports to `WorkerPool.responded` and `WorkerPool.exited`."""

    def send(self, request: Request) -> None: ...

    def kill(self) -> None:
        """Kill the worker. After this call, the worker reports neither responses nor its exit."""


class _State(Enum):
    OPEN = "open"
    FINISHING = "finishing"
    """The read view closes when its reads and cursors are done."""
    CLOSED = "closed"


class ReadView:
    """A consistent view of the database, used by one autocommit query or one read transaction."""

    def __init__(self, pool: WorkerPool, user: int, *, is_transaction: bool) -> None:
        self._pool = pool
        self.user = user
        self.is_transaction = is_transaction
        self.state = _State.OPEN if is_transaction else _State.FINISHING
        self.close_reason = ""
        self.position = ORIGIN
        """The log position of a transaction's read view, set by the worker's first response."""
        self.running: set[ServerCursor] = set()
        """The cursors of partly read results."""
        self.read_set = ReadSet(self.running)
        """The results that the transaction has read.

        The leader validates them before the first write.
        """
        self.worker: Worker | None = None
        self.memory_bytes = 0
        """The worker's memory use after its last response."""
        self.jobs: deque[_Job] = deque()
        """The unfinished reads, in order.

        Only the first read can be running or queued for a worker.
        """
        self.closed_cursors: list[int] = []
        """The numbers of the cursors that the worker must close when it next becomes idle."""

    def finish(self) -> None:
        """Close the read view as soon as its reads and cursors are done."""
        if self.state is _State.OPEN:
            self.state = _State.FINISHING
            self._pool.release_unused(self)

    def close(self) -> None:
        """Close the read view now, and reject its unfinished reads."""
        self._pool.close_view(self, "its transaction has ended")
        self._pool.dispatch()

    def close_cursor(self, cursor: WorkerCursor) -> None:
        if cursor in self.running:
            self.running.remove(cursor)
            self.closed_cursors.append(cursor.number)
            self._pool.release_unused(self)


@dataclass(eq=False)
class WorkerCursor(ServerCursor):
    """A cursor in a worker."""

    view: ReadView
    number: int
    statement_timeout_ms: int
    recorded: RecordedRead | None = None
    """The entry for this result in the transaction's read set, if there is a transaction."""

    def close(self) -> None:
        self.view.close_cursor(self)


@dataclass(eq=False)
class _Job:
    """A request for one page of a query's result."""

    read: Read
    view: ReadView
    cursor: WorkerCursor | None = None
    """The cursor to fetch from, or None if the job requests the first page."""
    started_ms: int = field(default=0, init=False)
    kill_at_ms: int | None = field(default=None, init=False)
    """The deadline for the worker to respond to an interrupt, after which the worker is killed.

    The deadline is set when the job is cancelled or times out, and the client receives an error.
    """


class WorkerPool:
    """Runs reads in workers, and sends exactly one response for each read."""

    def __init__(
        self,
        start_worker: Callable[[], Worker],
        *,
        access: Callable[[], Access],
        now_ms: Callable[[], int],
        respond: Callable[[Read, Page | Failed], None],
        fail: Callable[[BaseException], None],
    ) -> None:
        """Create a pool with no workers.

        `start_worker` starts a worker or raises `ReadBusy`. `fail` is called if the database file
        is corrupted.
        """
        self._start_worker = start_worker
        self._access = access
        self._now_ms = now_ms
        self._respond = respond
        self._fail = fail
        self.max_running = MAX_RUNNING
        self.max_memory_bytes = MAX_MEMORY_BYTES
        self._waiting: dict[int, OrderedDict[_Job, None]] = {}
        """The jobs that are ready to start, by user. The most recently served user is last."""
        self._running: dict[Worker, _Job] = {}
        self._held: dict[ReadView, None] = {}
        """The read views that stay open between requests, oldest first."""
        self._idle: dict[Worker, int] = {}
        """The idle workers, each with the time at which it became idle."""
        self.kills = 0
        """Number of workers that ignored an interrupt, ran out of memory or crashed."""

    @property
    def holds(self) -> int:
        """Number of read views that stay open between requests."""
        return len(self._held)

    @property
    def views(self) -> set[ReadView]:
        """The read views that are open in workers."""
        return {*self._held, *(job.view for job in self._running.values())}

    @property
    def workers(self) -> int:
        """Number of live workers."""
        held = {view.worker for view in self._held if view.worker is not None}
        return len(held.union(self._running, self._idle))

    # Requests.

    def submit(self, read: Read) -> None:
        """Run a query. If `read.hold` is set, first open a read view for its transaction."""
        user = read.counters.user
        read.detour = read.detour or "reads in a transaction"
        if read.hold is not None:
            opened = ReadView(self, user, is_transaction=True)
            if not self._hold(opened):
                read.reply.rejected(ErrorCode.OVERLOADED, _TOO_MANY_HELD)
                return
            read.view, read.hold = read.hold(opened), None
        view = read.view or ReadView(self, user, is_transaction=False)
        assert isinstance(view, ReadView), "only the pool opens read views"
        self._enqueue(_Job(read, view))

    def fetch(self, cursor: ServerCursor, read: Read) -> None:
        """Fetch a cursor's next page. `read` provides the reply, the page size and the deadline."""
        assert isinstance(cursor, WorkerCursor), "only workers keep cursors"
        if cursor in cursor.view.running or cursor.view.state is _State.CLOSED:
            self._enqueue(_Job(read, cursor.view, cursor))
        else:
            read.reply.rejected(ErrorCode.CURSOR_CLOSED, "the result was closed")

    def _enqueue(self, job: _Job) -> None:
        view = job.view
        if view.state is _State.CLOSED:
            _reject_as_closed(job)
        else:
            view.jobs.append(job)
            if len(view.jobs) == 1:
                self._wait(job)
                self.dispatch()

    def _reject(self, job: _Job, error_code: ErrorCode, message: str) -> None:
        """Reject a job and close its cursor, because the client cannot request the page again."""
        if job.cursor is not None:
            job.cursor.close()
        job.read.reply.rejected(error_code, message)

    # Scheduling.

    def dispatch(self) -> None:
        """Start waiting jobs, giving priority to the user with the fewest running jobs."""
        while self._waiting and len(self._running) < self.max_running:
            running = Counter(job.view.user for job in self._running.values())
            user = min(self._waiting, key=running.__getitem__)
            if not self._has_share(running[user], len(self._running), self.max_running):
                return
            queue = self._waiting.pop(user)
            job, _ = queue.popitem(last=False)
            if queue:
                self._waiting[user] = queue
            try:
                self._start(job)
            except ReadBusy as error:
                self._remove(job)
                self._reject(job, ErrorCode.OVERLOADED, str(error))
                self.release_unused(job.view)

    def _has_share(self, own: int, total: int, limit: int) -> bool:
        """Return whether a user may take another slot. A cluster without users has no shares."""
        return share_left(own if self._access().is_enabled else 0, total, limit) > 0

    def _start(self, job: _Job) -> None:
        read, view = job.read, job.view
        max_rows = read.page_rows or MAX_PAGE_ROWS
        request: Request
        if job.cursor is not None:
            request = read_worker.Fetch(job.cursor.number, max_rows)
        elif len(view.running) >= MAX_CURSORS:
            raise ReadBusy(
                f"too many partly read results in this transaction (maximum {MAX_CURSORS});"
                " finish or close one"
            )
        else:
            permissions = self._access().permissions(read.counters.user)
            request = read_worker.Query(
                read.sql,
                read.parameters,
                read.counters,
                permissions,
                max_rows,
                view.is_transaction,
                read.case_sensitive_like,
            )
        if view.worker is None:
            view.worker = self._idle.popitem()[0] if self._idle else self._start_worker()
        self._running[view.worker], job.started_ms = job, self._now_ms()
        read.started_ms = job.started_ms
        view.worker.send(request)

    def _remove(self, job: _Job) -> None:
        """Remove the first job of a read view, and queue the read view's next job."""
        view = job.view
        view.jobs.popleft()
        if view.jobs:
            self._wait(view.jobs[0])

    def _wait(self, job: _Job) -> None:
        self._waiting.setdefault(job.view.user, OrderedDict())[job] = None

    def _withdraw(self, job: _Job) -> None:
        """Take a job out of its user's queue."""
        queue = self._waiting[job.view.user]
        del queue[job]
        if not queue:
            del self._waiting[job.view.user]

    # Worker events.

    def responded(self, worker: Worker, response: Response) -> None:
        """Handle a worker's response to its running job."""
        job = self._running.pop(worker)
        view, outcome = job.view, response.outcome
        view.position, view.memory_bytes = response.position, response.memory_bytes
        self._remove(job)
        if job.cursor is not None and not (isinstance(outcome, Rows) and outcome.cursor):
            view.running.discard(job.cursor)
        if read_worker.is_out_of_memory(outcome):
            outcome = self._out_of_memory()
        if not response.is_usable:
            self._lose_worker(view, "an earlier query ran out of memory or disk space")
        match outcome:
            case Corrupted():
                self._fail(outcome.error())
                if job.kill_at_ms is None:
                    self._reject(job, ErrorCode.SHUTTING_DOWN, "the node is shutting down")
            case _ if job.kill_at_ms is not None:
                if isinstance(outcome, Rows) and outcome.cursor and job.cursor is None:
                    view.closed_cursors.append(outcome.cursor)
            case Unavailable(message):
                self._reject(
                    job, ErrorCode.CURSOR_CLOSED if job.cursor else ErrorCode.OVERLOADED, message
                )
            case Rows() | Failed():
                self._deliver(job, outcome)
            case _:
                assert_never(outcome)
        self.release_unused(view)
        if view.memory_bytes > SMALL_VIEW_BYTES:
            self._limit_held_memory()
        self.dispatch()

    def _deliver(self, job: _Job, outcome: Rows | Failed) -> None:
        read, view, cursor = job.read, job.view, None
        if isinstance(outcome, Failed):
            page: Page | Failed = outcome
        else:
            if outcome.cursor is not None:
                cursor = job.cursor or WorkerCursor(view, outcome.cursor, read.statement_timeout_ms)
                view.running.add(cursor)
                if view not in self._held and not self._hold(view):
                    cursor.close()
                    read.reply.rejected(ErrorCode.OVERLOADED, _TOO_MANY_HELD)
                    return
            page = Page(outcome.columns, outcome.rows, outcome.length, cursor)
        if job.cursor is not None:
            if job.cursor.recorded is not None:
                job.cursor.recorded.add_page(page)
        elif view.is_transaction:
            recorded = view.read_set.add(read.sql, read.parameters, page)
            if cursor is not None:
                cursor.recorded = recorded
        self._respond(read, page)

    def _out_of_memory(self) -> Failed:
        return Failed(
            ErrorCode.SQL,
            apsw.SQLITE_NOMEM,
            f"out of memory: the query exceeded its limit of {self.max_memory_bytes >> 20} MiB, of"
            " which SQLite can use half; process less data in each query, or increase the node's"
            " max_read_memory_bytes setting",
        )

    def exited(self, worker: Worker, *, crashed: bool) -> None:
        """Handle the exit of a worker, caused either by a crash or by closing the database."""
        if self._idle.pop(worker, None) is not None:
            worker.kill()
            return
        job = self._running.pop(worker, None)
        view = job.view if job else next(s for s in self._held if s.worker is worker)
        if job is not None:
            self._remove(job)
        if crashed:
            self._lose_worker(view, "its worker process has crashed")
        else:
            worker.kill()
            view.worker = None
            self.close_view(view, "the database was replaced")
        if job is not None and job.kill_at_ms is None:
            if crashed:  # This is a result, so that no client retries the query on another node.
                self._respond(job.read, _CRASHED)
            elif job.cursor is None and not view.is_transaction:
                job.read.reply.rejected(ErrorCode.OVERLOADED, "the database is being replaced")
            else:
                _reject_as_closed(job)
        self.dispatch()

    # Deadlines.

    def expire(self) -> None:
        """Stop reads that timed out or were cancelled, and workers that were idle for IDLE_MS."""
        now_ms = self._now_ms()
        for worker, job in list(self._running.items()):
            if self._running.get(worker) is not job:
                continue
            if job.kill_at_ms is None and (error := _reason_to_stop(job, now_ms)):
                job.kill_at_ms = now_ms + GRACE_MS
                self._reject(job, *error)
                if self._running.get(worker) is job:
                    worker.send(read_worker.Interrupt())
            elif job.kill_at_ms is not None and job.kill_at_ms <= now_ms:
                self._lose_worker(job.view, "an earlier query could not be interrupted")
        self._expire_waiting(now_ms)
        for worker in [w for w, since_ms in self._idle.items() if now_ms - since_ms > IDLE_MS]:
            del self._idle[worker]
            worker.kill()
        self.dispatch()

    def _expire_waiting(self, now_ms: int) -> None:
        late: list[_Job] = []
        for view in self._held:
            queued = {job: is_abandoned(job.read, now_ms) for job in islice(view.jobs, 1, None)}
            if any(queued.values()):
                late += [job for job in queued if queued[job]]
                view.jobs = deque(job for job in view.jobs if not queued.get(job))
        for job in [job for queue in self._waiting.values() for job in queue]:
            if is_abandoned(job.read, now_ms):
                late.append(job)
                self._withdraw(job)
                self._remove(job)
        for job in late:
            waited_for = "a worker was available (see max_read_workers)"
            self._reject(job, *out_of_time(waited_for, cancelled=job.read.cancelled))
            self.release_unused(job.view)

    # Read views.

    def _hold(self, view: ReadView) -> bool:
        """Keep `view` open between requests. Return False if its user has no room for it."""
        own = sum(held.user == view.user for held in self._held)
        if not self._has_share(own, len(self._held), MAX_HELD):
            return False
        self._held[view] = None
        return True

    def _limit_held_memory(self) -> None:
        """Close the largest read views until the large ones fit in the memory limit."""
        large = [view for view in self._held if view.memory_bytes > SMALL_VIEW_BYTES]
        large.sort(key=lambda view: view.memory_bytes)
        while sum(view.memory_bytes for view in large) > self.max_memory_bytes:
            self._lose_worker(large.pop(), "the open results together exceed max_read_memory_bytes")

    def release_unused(self, view: ReadView) -> None:
        """Close `view` if no read or cursor needs it.

        If the read view's worker is idle, also tell the worker which cursors were closed.
        """
        worker = view.worker
        if worker in self._running:
            return
        while worker is not None and view.closed_cursors:
            worker.send(read_worker.CloseCursor(view.closed_cursors.pop()))
        if view.state is _State.FINISHING and not (view.jobs or view.running):
            self.close_view(view, "its transaction or result has ended")

    def close_view(self, view: ReadView, reason: str, error_code: ErrorCode | None = None) -> None:
        """Close a read view, reject its unfinished reads, and release its worker."""
        if view.state is _State.CLOSED:
            return
        view.state, view.close_reason = _State.CLOSED, reason
        worker, view.worker = view.worker, None
        jobs, view.jobs = view.jobs, deque()
        view.running.clear()
        if worker is not None and worker in self._running:
            del self._running[worker]
            worker.kill()
        else:
            if jobs:
                self._withdraw(jobs[0])
            if worker is not None:
                if view in self._held:
                    worker.send(read_worker.Reset())
                self._idle[worker] = self._now_ms()
        self._held.pop(view, None)
        for job in jobs:
            if job.kill_at_ms is None:
                _reject_as_closed(job, error_code)

    def _lose_worker(self, view: ReadView, reason: str) -> None:
        """Kill a read view's worker, and close the read view."""
        self.kills += 1
        if view.worker is not None and view.worker not in self._running:
            view.worker.kill()
            view.worker = None
        self.close_view(view, reason)

    def stop(self) -> None:
        """Reject all reads and kill all workers, for shutdown."""
        waiting = [job for queue in self._waiting.values() for job in queue]
        busy = [job.view for job in (*waiting, *self._running.values())]
        for view in [*busy, *self._held]:
            self.close_view(view, "the node is shutting down", ErrorCode.SHUTTING_DOWN)
        while self._idle:
            self._idle.popitem()[0].kill()


_TOO_MANY_HELD: Final = (
    f"too many partly read results and open read transactions on this node (maximum {MAX_HELD}, of"
    " which one user may have half); finish or close some"
)

_CRASHED: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_ABORT,
    "the worker process that ran the query has crashed or was killed. The system may be out of"
    " memory: see max_read_memory_bytes and max_read_workers",
)


def _reason_to_stop(job: _Job, now_ms: int) -> tuple[ErrorCode, str] | None:
    """Return the error for a running job that must be stopped, or None if the job may continue."""
    if job.read.cancelled:
        return ErrorCode.CANCELLED, "the query was cancelled while it was running"
    if is_abandoned(job.read, now_ms):
        return ErrorCode.TIMEOUT, "the client's timeout expired before the query finished"
    timeout_ms = (job.cursor or job.read).statement_timeout_ms
    if 0 < timeout_ms < now_ms - job.started_ms:
        return ErrorCode.TIMEOUT, statement_timeout_message(timeout_ms)
    return None


def _reject_as_closed(job: _Job, error_code: ErrorCode | None = None) -> None:
    error_code = error_code or (
        ErrorCode.TRANSACTION_ABORTED if job.cursor is None else ErrorCode.CURSOR_CLOSED
    )
    job.read.reply.rejected(error_code, f"the read snapshot is closed: {job.view.close_reason}")
