"""Decides when each query runs, and sends exactly one response for it.

The jobs of one read view run in order. The first job of each read view passes these conditions, and
waits aside while one fails:

1. A read view that stays open fits into the reader's share of the node's limit.
2. The reader has a permit, and knows the permissions of the node's latest epoch.
3. A new read view would be recent enough. If the status page doesn't show that, the node is asked.
4. No read pause is in progress, unless the read view is already open.
5. The permissions are at least as new as the read view.

When a client abandons a query, it gets its response at once, and the job is interrupted. A job that
is stuck in a single SQLite step doesn't notice that. The node then kills the reader.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import count
from typing import Final

import apsw

from raftsql.engine.queries.connections import Connections
from raftsql.engine.queries.reader import Page, cursor_of
from raftsql.engine.queries.stored_rows import StorableCursor
from raftsql.reader.jobs import (
    Cursor,
    Job,
    Obstacle,
    Stored,
    StoreJob,
    Unavailable,
    View,
    ViewState,
)
from raftsql.replica.reads import protocol
from raftsql.replica.reads.protocol import State, Status, StatusPage
from raftsql.replica.reads.shares import TOO_MANY_HELD, Resource, Share
from raftsql.replica.requests import CommandReply, Read, RequestStage, is_abandoned, out_of_time
from raftsql.sql.commands import (
    Consistency,
    ErrorCode,
    Failed,
    StatementOptions,
    Timeouts,
    encode,
)
from raftsql.sql.timeouts import statement_timeout_message

log = logging.getLogger("raftsql.reader")

MAX_CURSORS: Final = 100
"""Maximum number of partly read results in one transaction."""

GRACE_MS: Final = 1_000
"""Time between interrupting a query and killing its reader."""

SLOW_MS: Final = 100
"""The running time from which a query makes the node prefer other readers."""

MIN_TURN_MS: Final = 10
"""The time for which a busy reader keeps its permit, although others are waiting."""

CACHE_IDLE_MS: Final = 1_000
"""Time after which idle read views drop their cached pages."""

_AT_INDEX: Final = StatementOptions(consistency=Consistency.SESSION)


class Views:
    """A reader's read views and jobs."""

    state: State
    """Set by `configure`, before the first query."""

    def __init__(
        self,
        connections: Connections,
        page: StatusPage,
        now_ms: Callable[[], int],
        send: Callable[[protocol.ReaderMessage], None],
        report: Callable[[], None],
    ) -> None:
        """`send` queues a message for the node, and `report` queues one with the usage."""
        self._report = report
        self._connections = connections
        self._page = page
        self._now_ms = now_ms
        self._send = send
        self._permit = Share(Resource.PERMIT, send)
        self._permit_since_ms = 0
        self._view_share = Share(Resource.VIEWS, send)
        self._busy: dict[View, None] = {}
        """The read views that have jobs."""
        self._opened: dict[View, int] = {}
        """The read views whose first job has started, with that time, oldest first."""
        self._held: dict[View, None] = {}
        """The read views that stay open between requests."""
        self._at_limit: deque[Job] = deque()
        self._ready: deque[Job] = deque()
        self._paused: list[Job] = []
        self._asking: dict[int, Job] = {}
        """The jobs that wait for the node's response, by its number."""
        self._numbers = count(1)
        self.running: dict[Job, None] = {}
        self._store_limits = protocol.StoreResults(0, 0)
        self.used_ms = now_ms()

    @property
    def is_idle(self) -> bool:
        return not (self._busy or self._held)

    @property
    def has_ready_jobs(self) -> bool:
        return bool(self._ready)

    @property
    def is_slow(self) -> bool:
        oldest = next(iter(self.running), None)
        return oldest is not None and self._now_ms() - oldest.read.started_ms > SLOW_MS

    @property
    def is_stuck(self) -> bool:
        return any(0 < job.kill_at_ms <= self._now_ms() for job in self.running)

    def describe(self, usage: protocol.Usage) -> None:
        """Fill in the fields of `usage` that concern read views."""
        holding_wal = (
            since_ms
            for view, since_ms in self._opened.items()
            if view.state is not ViewState.STORED
        )
        usage.used_ms = self._now_ms() if self._busy else self.used_ms
        usage.has_permit = bool(self._permit.count)
        usage.is_slow, usage.is_stuck = self.is_slow, self.is_stuck
        usage.held_views, usage.waiting_views = len(self._held), len(self._at_limit)
        usage.oldest_view_ms = next(holding_wal, self._now_ms())
        usage.has_unstored_results = any(view.has_unstored_results for view in self._held)
        usage.stored_bytes = sum(view.stored_bytes for view in self._held)
        usage.memory_bytes, usage.cache_bytes = self._connections.memory()

    # Requests.

    def submit(self, job: Job) -> None:
        view = job.view
        if view.state is ViewState.CLOSED:
            self._reject_as_closed(job)
        elif job.cursor is not None and job.cursor not in view.cursors:
            self._reject(job, ErrorCode.CURSOR_CLOSED, "the result was closed")
        else:
            view.jobs.append(job)
            if len(view.jobs) == 1:
                self._busy[view] = None
                self._queue(job)

    def _queue(self, job: Job) -> None:
        """Queue the first job of a read view."""
        view = job.view
        if not view.stays_open or view in self._held or self._hold(view):
            self._ready.append(job)
        else:
            self._at_limit.append(job)
            self._view_share.ask(len(self._held) + len(self._at_limit))

    def _hold(self, view: View) -> bool:
        """Keep `view` open between requests. Return False if it has to wait for that."""
        if self._at_limit or len(self._held) >= self._view_share.count:
            return False
        self._held[view] = None
        self._view_share.ask(len(self._held))
        return True

    def _admit(self) -> None:
        while self._at_limit and len(self._held) < self._view_share.count:
            job = self._at_limit.popleft()
            self._held[job.view] = None
            self._ready.append(job)

    def _remove(self, job: Job) -> None:
        """Remove a job that is in no queue, and continue with its read view."""
        view = job.view
        was_first = view.jobs[0] is job
        view.jobs.remove(job)
        if view.jobs:
            if was_first:
                self._queue(view.jobs[0])
            return
        del self._busy[view]
        if (drained := view.on_drained) is not None:
            view.on_drained = None
            drained()
        self._release_if_unused(view)

    def _reject(self, job: Job, error_code: ErrorCode, message: str) -> None:
        """Respond with an error. The client can't request a page again, so close its cursor."""
        if not job.is_answered:
            job.is_answered = True
            if job.cursor is not None:
                job.cursor.close()
            job.read.reply.rejected(error_code, message)

    def _reject_as_closed(self, job: Job, error: tuple[ErrorCode, str] | None = None) -> None:
        if job.cursor is not None:
            error_code = ErrorCode.CURSOR_CLOSED
        elif job.view.read_set is not None:
            error_code = ErrorCode.TRANSACTION_ABORTED
        else:
            error_code = ErrorCode.OVERLOADED  # The client has seen no rows, so it can retry.
        message = f"the read snapshot is closed: {job.view.close_reason}"
        self._reject(job, *(error if error and job.cursor is None else (error_code, message)))

    # The node's messages.

    def configure(self, state: State) -> None:
        self.state = state
        if not state.is_paused:
            self._ready += self._paused
            self._paused.clear()

    def granted(self, grant: protocol.Grant) -> None:
        if grant.resource == Resource.PERMIT:
            self._permit.count += grant.count
            self._permit_since_ms = self._now_ms()
        else:
            self._view_share.count += grant.count
            self._admit()

    def recalled(self, resource: int) -> None:
        (self._permit if resource == Resource.PERMIT else self._view_share).is_recalled = True
        self._return_views()

    def _return_views(self) -> None:
        self._view_share.give_back(len(self._held), len(self._held) + len(self._at_limit))

    def allowed(self, allowed: protocol.Allowed) -> None:
        if (job := self._asking.pop(allowed.number, None)) is not None:
            if job.read.observer is not None and not job.is_allowed:
                job.read.observer.reached(RequestStage.GRANTED, allowed.status.applied)
            job.is_allowed, job.nodes_status = True, allowed.status
            self._ready.append(job)

    def refused(self, refused: protocol.Refused) -> None:
        if (job := self._asking.pop(refused.number, None)) is not None:
            self._reject(job, refused.error_code, refused.message)
            self._remove(job)

    # Running jobs.

    def next_job(self) -> Job | None:
        """Return a job that may run now. The caller runs it, and then calls `finish`."""
        permit = self._permit
        if permit.is_recalled and permit.count and not self.running:
            self._return_permit()
        while self._ready and len(self.running) < self.state.max_running:
            if not permit.count:
                permit.ask(1)
                return None
            now_ms = self._now_ms()
            status = self._page.read(now_ms)
            if status is not None and status.epoch > self.state.epoch:
                return None  # The next `State` is on its way.
            job = self._ready.popleft()
            status = status or job.nodes_status
            if self._may_start(job, status, now_ms):
                assert status is not None, "a job starts only with a status"
                self._start(job, status, now_ms)
                return job
        return None

    def _return_permit(self) -> None:
        if not self._ready or self._now_ms() - self._permit_since_ms >= MIN_TURN_MS:
            self._permit.give_back(0, min(len(self._ready), 1))
            self._report()  # What the reader holds now counts toward the node's memory budget.

    def _may_start(self, job: Job, status: Status | None, now_ms: int) -> bool:
        """Return whether a job may start. If not, reject it or let it wait."""
        read, view, state = job.read, job.view, self.state
        if refusal := _reason_not_to_start(job):
            self._reject(job, *refusal)
            self._remove(job)
        elif view.position is not None:
            if status is not None and view.position.index <= status.permissions_index:
                return True
            self._ask(job, _AT_INDEX, view.position.index)
        elif status is None or not (job.is_allowed or self._is_current(read, status, now_ms)):
            self._ask(job, read.options, read.bookmark_index)
        elif state.is_paused:
            self._paused.append(job)
        else:
            return True
        return False

    def _is_current(self, read: Read, status: Status, now_ms: int) -> bool:
        state = self.state
        if state.is_unusable or (state.is_impaired and read.wait_deadline_ms):
            return False
        return status.allows(read.options, read.bookmark_index, now_ms)

    def _ask(self, job: Job, options: StatementOptions, bookmark_index: int) -> None:
        number, read = next(self._numbers), job.read
        self._asking[number] = job
        self._send(
            protocol.AwaitIndex(
                number, options, bookmark_index, read.deadline_ms, read.wait_deadline_ms
            )
        )

    def _start(self, job: Job, status: Status, now_ms: int) -> None:
        view, read, connections = job.view, job.read, self._connections
        if view not in self._opened:
            self._opened[view] = now_ms
            view.connection = connections.take_spare(case_sensitive_like=view.case_sensitive_like)
        job.has_company = len(self._opened) > 1
        for other in self.running:
            other.has_company = True
        if type(job) is StoreJob:
            job.results = [cursor.rows for cursor in view.cursors]
        job.connections, job.status, job.permissions = connections, status, self.state.permissions
        job.cache_bytes = connections.start_query(view.connection, len(self.running))
        self.running[job] = None
        self.used_ms = read.started_ms = now_ms
        if read.observer is not None:
            is_linearizable = read.options.consistency is Consistency.LINEARIZABLE
            if not job.is_allowed and view.position is None and is_linearizable:
                read.observer.reached(RequestStage.GRANTED, status.committed)
            read.observer.reached(RequestStage.RUNS)

    def finish(self, job: Job) -> None:
        """Respond with the outcome of a job that has run."""
        view, outcome = job.view, job.outcome
        del self.running[job], job.outcome
        if view.connection is not None:
            self._connections.end_query(view.connection)
        if outcome is Obstacle.CORRUPTION:
            self._send(protocol.Corrupted(str(self._connections.path)))
            self._reject(job, ErrorCode.SHUTTING_DOWN, "the node is shutting down")
        elif job.is_answered:
            if isinstance(outcome, Page) and outcome.more is not None:
                outcome.more.close()
        elif isinstance(outcome, Page | Failed):
            if not self._deliver(job, outcome):
                return
        elif outcome is Obstacle.NEWER_VIEW:
            self._ready.append(job)
            return
        elif isinstance(outcome, Stored):
            self._page_stored(job, outcome)
        elif isinstance(outcome, Unavailable):
            error_code = ErrorCode.CURSOR_CLOSED if job.cursor else ErrorCode.OVERLOADED
            self._reject(job, error_code, outcome.message)
        else:
            self._out_of_memory(job)
        while view.discarded:
            view.discarded.pop().close()
        if isinstance(outcome, Obstacle) or self._has_lost_snapshot(view):
            self.close([view], "a query ran out of memory or disk space")
            self._disconnect(view, is_reusable=False)
        self._remove(job)
        if type(job) is StoreJob:
            self._store_page()

    def _has_lost_snapshot(self, view: View) -> bool:
        """SQLite rolls a transaction back after some errors. Its next query would see new rows."""
        connection = view.connection
        if connection is None or connection.view_position is None:
            return False
        return not connection.connection.in_transaction

    def _deliver(self, job: Job, page: Page | Failed) -> bool:
        """Send a result. Return False if the query has to run again when its view can be held."""
        read, view, cursor = job.read, job.view, job.cursor
        rest = cursor_of(page)
        if rest is not None and cursor is None:
            assert isinstance(rest, StorableCursor), "a job's results can be stored"
            if not view.stays_open and not self._keep_first_page(job, rest):
                return False
            timeout_ms = read.options.timeouts.statement_ms
            cursor = Cursor(view, rest, read.parameters, job.permissions, timeout_ms, self._discard)
            view.cursors[cursor] = None
        if job.cursor is None and view.read_set is not None:
            recorder = view.read_set.add(read.sql, read.parameters, page)
            if cursor is not None:
                cursor.recorder = recorder
        elif cursor is not None and cursor.recorder is not None:
            cursor.recorder.add_page(page)
        if cursor is not None and rest is None:
            cursor.close()
        job.is_answered = True
        index = 0 if view.position is None else view.position.index
        if isinstance(page, Failed):
            read.reply.result(encode(page), index)
        else:
            is_stale = read.options.consistency is Consistency.STALE
            age_ms = job.status.age_ms(self._now_ms()) if is_stale else -1
            page = page if rest is None else Page(page.columns, page.rows, page.length, cursor)
            read.reply.page(page, index, age_ms)
        return True

    def _keep_first_page(self, job: Job, rest: StorableCursor) -> bool:
        """Hold the read view of an autocommit query that turns out to need a cursor.

        If that is impossible, the query runs again later. Small results thus never wait for it.
        """
        view = job.view
        view.stays_open = True
        if self._hold(view):
            return True
        rest.close()
        self._disconnect(view)
        view.position = None
        self._queue(job)
        return False

    def _out_of_memory(self, job: Job) -> None:
        if job.has_company and job.cursor is None and self.state.max_running > 1:
            message = "the query ran out of memory beside other queries of this user"
            self._reject(job, ErrorCode.READER_LOST, message)
            return
        message = (
            f"out of memory: the query exceeded its limit of {self._connections.max_bytes >> 20}"
            " MiB, of which SQLite can use half; process less data in each query, or increase the"
            " node's max_read_memory_bytes setting"
        )
        if type(job) is StoreJob:
            self._reject(job, ErrorCode.CURSOR_CLOSED, message)
        else:
            self._deliver(job, Failed(ErrorCode.SQL, apsw.SQLITE_NOMEM, message))

    def rest(self) -> None:
        """Call this before waiting for input. Until then, queries can share a read view."""
        self._connections.end_spare_transaction()

    # Deadlines.

    def expire(self) -> None:
        """Stop the jobs that have timed out or were cancelled."""
        now_ms = self._now_ms()
        asked = {job: number for number, job in self._asking.items()}
        # Queries that run again alone must not wait for the one that has made them do so.
        is_blocked = self.state.max_running == 1 and self.is_slow
        for job in [job for view in self._busy for job in view.jobs]:
            if job.is_answered:
                continue
            if job in self.running:
                if error := _reason_to_stop(job, now_ms):
                    self._interrupt(job, now_ms)
                    self._reject(job, *error)
            elif job in asked:  # The node enforces the deadlines.
                if job.read.cancelled:
                    self._send(protocol.Withdraw(asked[job]))
            elif is_abandoned(job.read, now_ms):
                error = out_of_time(self._describe_wait(job), cancelled=job.read.cancelled)
                self._abandon(job, *error)
            elif is_blocked and job.view not in self._opened:
                self._abandon(job, ErrorCode.READER_LOST, "the reader is running a slow query")
        if self._held and not self._busy and now_ms - self.used_ms > CACHE_IDLE_MS:
            self._connections.release_pages()

    def _interrupt(self, job: Job, now_ms: int) -> None:
        job.kill_at_ms = job.kill_at_ms or now_ms + GRACE_MS

    def _abandon(self, job: Job, error_code: ErrorCode, message: str) -> None:
        """Reject a job that has not started."""
        self._withdraw(job)
        self._reject(job, error_code, message)
        if job in job.view.jobs:  # The rejection may have closed the read view.
            self._remove(job)

    def _withdraw(self, job: Job) -> None:
        if job is not job.view.jobs[0]:
            return
        for queue in (self._ready, self._at_limit, self._paused):
            if job in queue:
                queue.remove(job)
                return
        for number in [number for number, each in self._asking.items() if each is job]:
            del self._asking[number]
            self._send(protocol.Withdraw(number))

    def _describe_wait(self, job: Job) -> str:
        if job is not job.view.jobs[0]:
            return "the transaction's earlier query finished"
        if job.view.stays_open and job.view not in self._held:
            return f"a read snapshot was available: {TOO_MANY_HELD}"
        return "a reader was available (see max_read_workers)"

    # Ending read views.

    def finish_view(self, view: View) -> None:
        """Close a transaction's read view as soon as its jobs and cursors are done."""
        if view.state is ViewState.OPEN:
            view.state = ViewState.FINISHING
            self._release_if_unused(view)

    def close(
        self, views: Iterable[View], reason: str, error: tuple[ErrorCode, str] | None = None
    ) -> None:
        """Close read views now. Their queries get `error`, or by default one with `reason`."""
        for view in views:
            if view.state is ViewState.CLOSED:
                continue
            view.state, view.close_reason = ViewState.CLOSED, reason
            for cursor in list(view.cursors):
                cursor.close()
            for job in reversed(list(view.jobs)):
                if job in self.running:
                    self._interrupt(job, self._now_ms())
                elif not job.is_answered:  # Otherwise the caller is about to remove it.
                    self._withdraw(job)
                    self._reject_as_closed(job, error)
                    self._remove(job)
                self._reject_as_closed(job, error)
            self._release_if_unused(view)

    def _discard(self, cursor: Cursor) -> None:
        view = cursor.view
        if cursor not in view.cursors:
            return
        del view.cursors[cursor]
        if cursor.recorder is not None:
            cursor.recorder.read.is_open = False
        if view.jobs and view.jobs[0] in self.running:
            view.discarded.append(cursor.rows)
        else:
            cursor.rows.close()
        self._release_if_unused(view)

    def _release_if_unused(self, view: View) -> None:
        if view.jobs or view.cursors or view.state is ViewState.OPEN:
            return
        if view.state is not ViewState.CLOSED:
            view.state, view.close_reason = ViewState.CLOSED, "its transaction or result has ended"
        self._disconnect(view)
        if view in self._held:
            del self._held[view]
            self._return_views()
            self._admit()

    def _disconnect(self, view: View, *, is_reusable: bool = True) -> None:
        self._opened.pop(view, None)
        connection, view.connection = view.connection, None
        if connection is not None and is_reusable:
            self._connections.add_spare(connection)
        elif connection is not None:
            self._connections.close(connection)
            self._connections.drop_caches()

    # Making room for a restart of the WAL.

    def evict(self, evict: protocol.Evict) -> None:
        views = [view for view in self._opened if view.state in _HOLDING_WAL]
        if views and not (evict.spares_results and any(v.has_unstored_results for v in views)):
            log.warning("closed %d read snapshots, because %s", len(views), evict.reason)
            self.close(views, evict.reason)

    def store_results(self, limits: protocol.StoreResults) -> None:
        """Start moving partly read results to files, unless a transaction needs their read view.

        A result that exceeds the limits keeps its read view until a later call allows more.
        """
        self._store_limits = limits
        self._store_page()

    def _store_page(self) -> None:
        """Store a page of the smallest result. There is one such job at a time."""
        limits, held = self._store_limits, self._held
        if any(type(job) is StoreJob for view in held for job in view.jobs):
            return
        unstored = (view for view in held if view.has_unstored_results)
        smallest = min(unstored, key=lambda view: view.stored_bytes, default=None)
        if smallest is None or smallest.stored_bytes >= limits.each_bytes:
            return
        if sum(view.stored_bytes for view in held) < limits.total_bytes:
            reply = CommandReply(rejected=partial(self._store_failed, smallest))
            timeouts = Timeouts(statement_ms=max(each.timeout_ms for each in smallest.cursors))
            read = Read("", None, reply, options=StatementOptions(timeouts=timeouts))
            self.submit(StoreJob(read, smallest))

    def _page_stored(self, job: Job, stored: Stored) -> None:
        job.is_answered = True
        job.view.stored_bytes += stored.size_bytes
        if stored.is_complete and job.view.state is ViewState.FINISHING:
            job.view.state = ViewState.STORED

    def _store_failed(self, view: View, _: ErrorCode, message: str) -> None:
        self.close([view], f"it made the WAL grow, and storing its rows failed: {message}")


_HOLDING_WAL: Final = ViewState.OPEN, ViewState.FINISHING


def _reason_not_to_start(job: Job) -> tuple[ErrorCode, str] | None:
    view = job.view
    if job.read.cancelled:
        return out_of_time("the read could run", cancelled=True)
    if type(job) is StoreJob:
        return None if view.cursors else (ErrorCode.CURSOR_CLOSED, "the results have ended")
    if job.cursor is not None:
        return None if job.cursor in view.cursors else (ErrorCode.CURSOR_CLOSED, "it was closed")
    if view.state is ViewState.STORED:
        return ErrorCode.TRANSACTION_ABORTED, "the transaction has released its read snapshot"
    if len(view.cursors) >= MAX_CURSORS:
        return ErrorCode.BAD_REQUEST, (
            f"too many partly read results in this transaction (maximum {MAX_CURSORS}); fetch the"
            " remaining rows of earlier queries, or close their cursors"
        )
    return None


def _reason_to_stop(job: Job, now_ms: int) -> tuple[ErrorCode, str] | None:
    """Return the error for a running job that must be stopped, or None if the job may continue."""
    read = job.read
    if read.cancelled:
        return ErrorCode.CANCELLED, "the query was cancelled while it was running"
    if is_abandoned(read, now_ms):
        return ErrorCode.TIMEOUT, "the client's timeout expired before the query finished"
    timeout_ms = read.options.timeouts.statement_ms if job.cursor is None else job.cursor.timeout_ms
    if 0 < timeout_ms < now_ms - read.started_ms:
        return ErrorCode.TIMEOUT, statement_timeout_message(timeout_ms)
    return None
