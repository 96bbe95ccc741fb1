"""A reader's streams and read transactions.

A stream has either a client's own socket, or passes through the node. The node has validated the
requests of the second kind. On a socket, the reader serves only what is plainly a query, and
responds to everything else with WRONG_STREAM. The client then uses its other stream, so the node
alone decides what is an error.

A transaction stays here until its first write. The node then takes its read set, and validates it.
The client only names the transaction, so nothing that it says can skip that validation.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import Any, Final, assert_never, cast

import msgspec

from raftsql.engine.queries.connections import Connections
from raftsql.engine.queries.reader import ConnectionCounters
from raftsql.limits.charges import QUOTA_EXCEEDED, REQUEST_BYTES, VALUE_BYTES
from raftsql.raft.messages import ORIGIN
from raftsql.reader.jobs import Cursor, Job, View
from raftsql.reader.views import Views
from raftsql.replica.reads import protocol
from raftsql.replica.reads.protocol import ReaderMessage, State, StatusPage
from raftsql.replica.requests import Read, RequestError, RequestStage, activity_id
from raftsql.session.cursors import OpenCursors
from raftsql.session.metrics import MAX_SQL_CHARACTERS, READ, STEP, Client, Kind, RequestMetrics
from raftsql.session.open_requests import OpenRequests, Responder
from raftsql.session.responses import MAX_QUEUED_BYTES, ResponseQueue
from raftsql.sql.admission import InvalidValue, QueryCache, check_statement
from raftsql.sql.classify import StatementKind
from raftsql.sql.commands import Done, ErrorCode, Settings
from raftsql.sql.timeouts import MAX_SNAPSHOT_MS, TOO_OLD, uncontended_idle_ms
from raftsql_common import frames
from raftsql_common.frames import Begin

MAX_MESSAGE_BYTES: Final = 2 * frames.MESSAGE_BYTES
"""Maximum size of a message on a client's socket."""

MAX_ACTIVITIES: Final = 200
"""Maximum number of activities in a report, which lists the oldest ones."""

_CASE_SENSITIVE_LIKE: Final = int(Settings.CASE_SENSITIVE_LIKE)

_NOTHING: Final = Done(0, 0)

_NO_SUCH_TRANSACTION: Final = "the transaction does not exist or has already ended"

_LEADERSHIP_LOST: Final = ErrorCode.NOT_LEADER, "the node lost leadership"


class _Memory:
    """The `Charges` for the input, requests and unread responses of all of a reader's streams."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.used = 0

    def fits(self, size: int, *, has_begun: bool = False) -> bool:
        return self.used + size <= self._limit + (2 * MAX_QUEUED_BYTES if has_begun else 0)

    def charge(self, size: int) -> None:
        self.used += size

    def release(self, size: int) -> None:
        self.used -= size


class _ResponsesToNode(ResponseQueue):
    """The responses of a stream that passes through the node, which applies the backpressure."""

    def __init__(self, stream: int, reader: Reader, metrics: RequestMetrics) -> None:
        super().__init__(reader.before_flush.append, metrics.record_completed)
        self._stream = stream
        self._send = reader.outbox.append

    def put(self, frame: frames.ServerFrame, size: int = 64) -> None:
        if not self.is_lost:
            self._send(protocol.Frames(self._stream, cast("msgspec.Raw", [frame])))
            self._after_turn(self._leaving)


class _Span:
    """Collects the stages of a traced request, of which the node makes spans."""

    def __init__(
        self, send: Callable[[ReaderMessage], None], header: str, kind: Kind, arrived: float
    ) -> None:
        self._send = send
        self._traced = protocol.Traced(header, kind, arrived, [], 0.0, None)
        self.header = header
        self.trace_id = header[3:35]

    def reached(self, stage: RequestStage, index: int = 0) -> None:
        self._traced.stages.append((stage, index, perf_counter()))

    def end(self, outcome: int | None) -> None:
        self._traced.ended, self._traced.outcome = perf_counter(), outcome
        self._send(self._traced)


@dataclass(eq=False)
class _Transaction:
    view: View
    term: int
    began_ms: int
    touched_ms: int
    max_idle_ms: int = 0
    ended_by: tuple[ErrorCode, str] | None = None


class Stream:
    """One client's requests, results and transactions."""

    def __init__(self, number: int, requests: OpenRequests, *, has_socket: bool) -> None:
        self.number = number
        self.requests = requests
        self.responses = requests.responses
        self.has_socket = has_socket
        self.transactions: dict[int, _Transaction] = {}
        self.input = frames.MessageReader(MAX_MESSAGE_BYTES)
        self.probe: int | None = None
        """The ID of a probe that gets its response once the node has shown that it is alive."""
        self.on_close: Callable[[], None] = lambda: None

    @property
    def is_idle(self) -> bool:
        requests = self.requests
        return not (requests or requests.cursors or self.transactions or self.responses.size)


class Reader:
    """Serves one user's queries. Its owner delivers the input, runs the jobs, and sends the output.

    After any input, call `views.next_job` until it returns None, then `flush`, and send the
    `outbox` to the node. Call `sweep` about ten times per second while `views` is not idle.
    """

    def __init__(
        self, connections: Connections, page: StatusPage, now_ms: Callable[[], int]
    ) -> None:
        self.outbox: deque[ReaderMessage] = deque()
        """The messages for the node. Any thread may append to it."""
        self.before_flush: list[Callable[[], None]] = []
        self.views = Views(connections, page, now_ms, self.outbox.append, self._report)
        self.streams: dict[int, Stream] = {}
        self._connections = connections
        self._page = page
        self._now_ms = now_ms
        self._memory = _Memory(connections.max_bytes // 16)
        self._queries = QueryCache()
        self._metrics = RequestMetrics()
        self._metrics.now_ms = now_ms
        self._is_retiring = False
        self._reported: tuple[object, ...] = ()
        """The result of `_urgent_facts` at the latest report."""

    def flush(self) -> None:
        """Pass the responses to their sockets, or to the `outbox`."""
        while self.before_flush:
            self.before_flush.pop()()

    def sweep(self) -> None:
        """Enforce deadlines and idle timeouts, and tell the node what it has to act on."""
        self.views.expire()
        now_ms = self._now_ms()
        for stream in list(self.streams.values()):
            for number, transaction in list(stream.transactions.items()):
                if transaction.ended_by is None and (error := self._timeout(transaction, now_ms)):
                    self._end(stream, number, error)
            self._answer_probe(stream)
            if stream.responses.is_lost or (self._is_retiring and stream.is_idle):
                self.close(stream)
        if self._urgent_facts() != self._reported:
            self._report()

    # The node's messages.

    def handle(self, message: protocol.NodeMessage) -> None:
        views = self.views
        match message:
            case protocol.Frames(number, encoded):
                if (stream := self.streams.get(number)) is not None:
                    self._handle_frames(stream, frames.decode_client_frames(encoded))
            case protocol.Allowed():
                views.allowed(message)
            case protocol.Continue():
                self._continue(message)
            case protocol.TakeReads(number, transaction):
                self._take_reads(number, transaction)
            case protocol.Refused():
                views.refused(message)
            case protocol.Grant():
                views.granted(message)
            case protocol.Recall(resource):
                views.recalled(resource)
            case protocol.Check():
                self._report(message)
            case State():
                self._configure(message)
            case protocol.Open():
                self.open(message)
            case protocol.Close(number):
                if number in self.streams:
                    self.close(self.streams[number])
            case protocol.CancelActivity(wanted):
                for activity, cancel in list(self._activities()):
                    if activity.id == wanted:
                        cancel()
            case protocol.DropCaches():
                self._connections.drop_caches()
            case protocol.StoreResults():
                views.store_results(message)
            case protocol.Evict():
                views.evict(message)
            case protocol.Retire():
                self._is_retiring = True
                self.sweep()
            case _:
                assert_never(message)

    def _configure(self, state: State) -> None:
        self.views.configure(state)
        self._metrics.set_slow_ms(state.slow_statement_ms)
        for stream in self.streams.values():
            if stream.has_socket:
                stream.responses.put(self._leader())
            for number, transaction in list(stream.transactions.items()):
                if transaction.term != state.term or not state.leads:
                    self._end(stream, number, _LEADERSHIP_LOST)
        self._report()

    def _leader(self) -> frames.Leader:
        state = self.views.state
        return frames.Leader(state.leader, state.members, state.term)

    def _urgent_facts(self) -> tuple[object, ...]:
        views = self.views
        is_awaited = self._is_retiring or views.state.is_handing_over
        progress = (self._is_idle(), self._own_transactions()) if is_awaited else None
        return views.is_slow, views.is_stuck, self._is_retiring, progress

    def _is_idle(self) -> bool:
        return self.views.is_idle and all(stream.is_idle for stream in self.streams.values())

    def _own_transactions(self) -> int:
        return sum(
            transaction.ended_by is None
            for stream in self.streams.values()
            if stream.has_socket
            for transaction in stream.transactions.values()
        )

    def _report(self, check: protocol.Check | None = None) -> None:
        self._reported = self._urgent_facts()
        usage = protocol.Usage(self.views.state.epoch, self._is_idle(), self._is_retiring)
        usage.transactions = self._own_transactions()
        self.views.describe(usage)
        usage.memory_bytes += self._memory.used
        report = protocol.Report(usage)
        if check is not None:
            report.check = check.number
            report.statistics = msgspec.Raw(self._metrics.take_totals())
            if check.lists_activities:
                activities = [activity for activity, _ in self._activities()]
                activities.sort(key=lambda activity: -activity.seconds)
                report.activities = activities[:MAX_ACTIVITIES]
                for activity in report.activities:
                    activity.sql = activity.sql[: 10 * MAX_SQL_CHARACTERS]
        self.outbox.append(report)

    def _activities(self) -> Iterator[tuple[protocol.ReportedActivity, Callable[[], None]]]:
        """Yield the clients' work, each with the function that cancels it."""
        now, now_ms = perf_counter(), self._now_ms()
        unlocked = (
            ErrorCode.TRANSACTION_ABORTED,
            "the transaction was rolled back by an administrator",
        )
        for stream in self.streams.values():
            describe = partial(protocol.ReportedActivity, stream.number)
            for number, each in stream.transactions.items():
                if stream.has_socket and each.ended_by is None:  # The node lists the others.
                    seconds = (now_ms - each.began_ms) / 1000
                    activity = describe(activity_id(each, each.began_ms), "transaction", seconds)
                    yield activity, partial(self._end, stream, number, unlocked)
            for read, arrived in stream.requests.running():
                sql = cast("Read", read).sql
                activity = describe(activity_id(read, arrived), "statement", now - arrived, sql)
                yield activity, partial(setattr, read, "cancelled", True)
            for key, cursor in stream.requests.cursors.local():
                began = cursor.opened_at
                activity = describe(activity_id(cursor, began), "result", now - began, cursor.sql)
                yield activity, partial(stream.requests.cursors.release, key)

    # Streams.

    def open(self, message: protocol.Open) -> Stream:
        """Open a stream. If it has a socket, call `responses.resume` once that can be written."""
        metrics = self._metrics if message.peer else RequestMetrics()
        if message.ticket:
            responses = ResponseQueue(self.before_flush.append, metrics.record_completed)
            responses.quota = self._memory
            responses.put(self._leader())  # This tells the client that the handover has worked.
        else:
            responses = _ResponsesToNode(message.stream, self, metrics)
        requests = OpenRequests(
            responses,
            OpenCursors(),
            self._memory,
            metrics,
            partial(_Span, self.outbox.append),
            lambda: self.views.state.leader,
        )
        requests.client = Client(message.client, message.peer)
        stream = Stream(message.stream, requests, has_socket=bool(message.ticket))
        self.streams[stream.number] = stream
        return stream

    def close(self, stream: Stream) -> None:
        """Cancel a stream's requests, and end its transactions and results."""
        if self.streams.pop(stream.number, None) is None:
            return
        stream.responses.close()
        stream.requests.close(lambda _: None)
        self.views.close([each.view for each in stream.transactions.values()], "its client is gone")
        stream.requests.cursors.close()
        self._memory.release(stream.input.buffered)
        stream.on_close()
        self.outbox.append(protocol.Close(stream.number))

    def receive(self, stream: Stream, data: bytes) -> None:
        """Handle bytes from a client's socket. If they are invalid, close the stream."""
        before = stream.input.buffered
        stream.input.feed(data)
        try:
            while (message := stream.input.next_message()) is not None:
                self._handle_frames(stream, _decode(message))
            is_valid = not stream.input.buffered or self._memory.fits(stream.input.buffered)
        except (ValueError, msgspec.DecodeError, RecursionError):
            is_valid = False
        self._memory.charge(stream.input.buffered - before)
        if not is_valid:
            self.close(stream)

    def _handle_frames(self, stream: Stream, batch: list[Any]) -> None:
        requests = stream.requests
        requests.arrived, requests.arrived_ms = perf_counter(), self._now_ms()
        for frame in batch:
            try:
                self._handle_frame(stream, frame)
            except InvalidValue as error:
                self._reject(stream, frame.id, ErrorCode.BAD_REQUEST, str(error))
            except RequestError as error:
                self._reject(stream, frame.id, error.error_code, str(error))

    def _reject(self, stream: Stream, number: int, error_code: ErrorCode, message: str) -> None:
        leader = self.views.state.leader
        stream.responses.put(frames.ErrorResponse(number, error_code, message, leader))

    def _handle_frame(self, stream: Stream, frame: frames.ClientFrame | frames.Unreadable) -> None:
        match frame:
            case frames.Run():
                self._run(stream, frame)
            case frames.Rollback():
                self._roll_back(stream, frame)
            case frames.Fetch():
                self._fetch(stream, frame)
            case frames.Release():
                stream.requests.cursors.release(frame.cursor)
            case frames.Cancel():
                stream.requests.cancel(frame.id, lambda _: None)
            case frames.KeepAlive():
                if (transaction := stream.transactions.get(frame.transaction)) is not None:
                    transaction.touched_ms = stream.requests.arrived_ms
            case frames.Validate():
                stream.probe = frame.id
                self._answer_probe(stream)
            case _ if getattr(frame, "id", None) is not None:
                raise RequestError(ErrorCode.WRONG_STREAM, "a read stream serves only queries")
            case _:
                raise frames.FramingError("the frame doesn't belong on a read stream")

    def _answer_probe(self, stream: Stream) -> None:
        """A reader is silent while its node is, so that clients suspect a frozen node."""
        if stream.probe is not None and self._page.read(self._now_ms()) is not None:
            self._reject(stream, stream.probe, ErrorCode.WRONG_STREAM, "the node is alive")
            stream.probe = None

    # Queries.

    def _run(self, stream: Stream, run: frames.Run) -> None:
        requests, state = stream.requests, self.views.state
        requests.check_unused(run.id)
        if stream.has_socket and (problem := self._problem_of(stream, run)):
            raise RequestError(ErrorCode.WRONG_STREAM, problem)
        statement = check_statement(run.body)
        sql = statement.sql
        requests.size = 0
        if stream.has_socket:
            info = self._queries.get(sql)
            size = REQUEST_BYTES + 2 * len(run.body) + VALUE_BYTES * len(statement.parameters or ())
            if info.kind is not StatementKind.READ:
                raise RequestError(ErrorCode.WRONG_STREAM, "the node must validate the statement")
            if not self._memory.fits(size):
                raise RequestError(ErrorCode.WRONG_STREAM, QUOTA_EXCEEDED)
            sql, requests.size = info.trimmed or sql, size
        timeouts = state.timeouts.defaults
        if run.options.timeouts is not frames.UNSET_TIMEOUTS:
            may_raise = state.permissions is None
            timeouts = state.timeouts.resolve(run.options.timeouts, may_raise=may_raise)
        case_sensitive_like = bool(run.options.settings & _CASE_SENSITIVE_LIKE)
        if run.transaction:
            transaction = self._transaction_of(stream, run, case_sensitive_like)
            transaction.max_idle_ms = uncontended_idle_ms(timeouts)
            view = transaction.view
        else:
            view = View(is_transaction=False, case_sensitive_like=case_sensitive_like)
        read = Read(
            sql,
            statement.parameters,
            Responder(requests, run.id),
            msgspec.structs.replace(run.options, timeouts=timeouts),
            ConnectionCounters(run.last_insert_rowid, run.changes, run.total_changes, state.user),
            bookmark_index=run.token,
            page_rows=run.page_rows,
            deadline_ms=requests.deadline_ms(run.timeout_ms),
            wait_deadline_ms=requests.deadline_ms(run.max_wait_ms),
        )
        requests.trace = run.trace
        requests.track(run.id, read, STEP if run.transaction else READ)
        self.views.submit(Job(read, view))

    def _problem_of(self, stream: Stream, run: frames.Run) -> str:
        """Return why a request from a socket must go through the node, or an empty string."""
        state = self.views.state
        if run.work != frames.Work.EXECUTE or len(run.body) > frames.MAX_QUERY_BYTES:
            return "the node must validate the request"
        if run.transaction in stream.transactions:
            return "" if run.begin == Begin.NO else "the node must take the write lock"
        if self._is_retiring:
            return "the reader is about to exit"
        if run.transaction and run.begin != Begin.NO:
            if run.begin not in (Begin.DEFERRED, Begin.CONCURRENT):
                return "the node must take the write lock"
            if not state.leads or state.is_handing_over:
                return "the node must begin the transaction"
            if not self._memory.fits(REQUEST_BYTES * len(stream.transactions)):
                return QUOTA_EXCEEDED
        return ""

    def _fetch(self, stream: Stream, fetch: frames.Fetch) -> None:
        requests = stream.requests
        requests.check_unused(fetch.id)
        cursor = requests.cursors.pop(fetch.cursor)
        if not isinstance(cursor, Cursor):
            raise RequestError(ErrorCode.CURSOR_CLOSED, "the result is no longer open")
        read = Read(
            cursor.sql,
            None,
            Responder(requests, fetch.id),
            page_rows=fetch.page_rows,
            deadline_ms=requests.deadline_ms(fetch.timeout_ms),
        )
        requests.size, requests.trace = 0, ""  # The limits on results cover a fetch.
        requests.track(fetch.id, read, Kind.PAGE)
        self.views.submit(Job(read, cursor.view, cursor))

    # Transactions.

    def _transaction_of(
        self, stream: Stream, run: frames.Run, case_sensitive_like: bool
    ) -> _Transaction:
        now_ms = stream.requests.arrived_ms
        transaction = stream.transactions.get(run.transaction)
        if transaction is None:
            if run.begin == Begin.NO:
                raise RequestError(ErrorCode.TRANSACTION_ABORTED, _NO_SUCH_TRANSACTION)
            view = View(is_transaction=True, case_sensitive_like=case_sensitive_like)
            transaction = _Transaction(view, self.views.state.term, now_ms, now_ms)
            stream.transactions[run.transaction] = transaction
        elif transaction.ended_by is not None:
            raise RequestError(*transaction.ended_by)
        elif transaction.view.case_sensitive_like is not case_sensitive_like:
            raise InvalidValue("case_sensitive_like cannot change inside a transaction")
        transaction.touched_ms = now_ms
        return transaction

    def _roll_back(self, stream: Stream, rollback: frames.Rollback) -> None:
        """End a transaction. Its unfinished results stay readable, unless the node revokes it."""
        transaction = stream.transactions.pop(rollback.transaction, None)
        if transaction is not None and rollback.revoke:
            self.views.close([transaction.view], "its transaction has ended")
        elif transaction is not None:
            self.views.finish_view(transaction.view)
        if stream.has_socket:
            stream.requests.respond(rollback.id, _NOTHING)

    def _timeout(self, transaction: _Transaction, now_ms: int) -> tuple[ErrorCode, str] | None:
        """Return the error for a transaction whose snapshot has been open for too long, or None."""
        if transaction.view.jobs or transaction.view.cursors:
            transaction.touched_ms = now_ms  # The client may be working through a page.
        is_idle = now_ms - transaction.touched_ms > transaction.max_idle_ms
        if is_idle and self.views.state.has_large_wal:
            return ErrorCode.TRANSACTION_ABORTED, (
                "the transaction was rolled back: it was idle for over"
                f" {transaction.max_idle_ms // 1000} s, and its snapshot has let the WAL grow large"
            )
        if now_ms - transaction.began_ms > MAX_SNAPSHOT_MS:
            return ErrorCode.TRANSACTION_TIMEOUT, TOO_OLD
        return None

    def _end(self, stream: Stream, number: int, error: tuple[ErrorCode, str]) -> None:
        """Make all further requests of a transaction fail with `error`."""
        transaction = stream.transactions[number]
        error = transaction.ended_by = transaction.ended_by or error
        self.views.close([transaction.view], "its transaction has ended", error)
        if not stream.has_socket:
            del stream.transactions[number]
            self.outbox.append(protocol.Ended(stream.number, number, *error))

    def _continue(self, message: protocol.Continue) -> None:
        """Move a transaction from a client's socket to the same client's stream on the node."""
        source, target = self.streams.get(message.source), self.streams.get(message.stream)
        transaction = None
        if source is not None and source.has_socket:
            transaction = source.transactions.pop(message.source_transaction, None)
        if target is None or transaction is None:
            error = ErrorCode.READER_LOST, "the transaction's snapshot is no longer open"
            self.outbox.append(protocol.Ended(message.stream, message.transaction, *error))
            return
        target.transactions[message.transaction] = transaction
        if transaction.ended_by is not None:
            self._end(target, message.transaction, transaction.ended_by)

    def _take_reads(self, stream_number: int, number: int) -> None:
        stream = self.streams.get(stream_number)
        if stream is None or number not in stream.transactions:
            return  # The node is about to hear of that.
        transaction = stream.transactions[number]
        view = transaction.view

        def send_reads() -> None:
            if transaction.ended_by is None and stream.transactions.get(number) is transaction:
                del stream.transactions[number]
                assert view.read_set is not None, "a transaction has a read set"
                read_set = cast("Any", msgspec.Raw(frames.encode(view.read_set)))  # As it is now.
                position = view.position or ORIGIN
                self.outbox.append(
                    protocol.Reads(stream.number, number, transaction.term, position, read_set)
                )
                self.views.finish_view(view)

        if view.jobs:
            view.on_drained = send_reads
        else:
            send_reads()


def _decode(message: bytearray) -> list[Any]:
    try:
        return frames.decode_client_frames(message)
    except msgspec.ValidationError:
        return list(map(frames.decode_client_frame, frames.split_client_frames(message)))
