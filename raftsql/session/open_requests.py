"""The requests of one client that have no response yet.

A request is open from `track` until its `Responder` sends the response. `OpenRequests` looks up the
request if the client cancels it or disconnects. `OpenRequests` also records each request's metrics
and trace span.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import apsw
import msgspec

from raftsql.engine.queries.reader import Page
from raftsql.replica.database import Poll, RequestError
from raftsql.session import responses
from raftsql.session.cursors import OpenCursors, RemoteCursor
from raftsql.session.metrics import (
    DONE,
    FAILED,
    REJECTED,
    Client,
    Kind,
    OpenRequest,
    Outcome,
    Request,
    RequestMetrics,
)
from raftsql.session.responses import FAILED_TAG, ResponseQueue, outcome_of, size_of
from raftsql.sql.admission import InvalidValue
from raftsql.sql.commands import CommandResult, ErrorCode, Failed, encode
from raftsql_common import frames

if TYPE_CHECKING:
    from raftsql.session.forwarding import Upstream
    from raftsql.session.tracing import RequestSpan, Tracing

MAX_OPEN_REQUESTS = 16_384
"""Maximum number of open requests per client."""


class OpenRequests:
    """A client's open requests, keyed by the request numbers that the client assigned."""

    def __init__(
        self,
        responses: ResponseQueue,
        cursors: OpenCursors,
        metrics: RequestMetrics,
        tracing: Tracing | None,
        leader_address: Callable[[], str],
    ) -> None:
        self.responses = responses
        self.cursors = cursors
        self.leader_address = leader_address
        self.client = Client()
        """The client's name and address, for the log."""
        self.arrived = 0.0
        """The arrival time of the current message, from `perf_counter`."""
        self.arrived_ms = 0
        """The arrival time of the current message in milliseconds on the replica's clock. Deadlines
        are computed from this time."""
        self.trace = ""
        """The trace context of the current frame, if this node records traces."""
        self.polls: dict[int, Poll] = {}
        """The open Watch requests. Watch requests are excluded from the latency metrics, because
        they are expected to wait."""
        self._open: dict[int, OpenRequest] = {}
        self._spans: dict[int, RequestSpan] = {}
        self._record = metrics.completed.append
        self._tracing = tracing

    def __len__(self) -> int:
        return len(self._open) + len(self.polls)

    def deadline_ms(self, timeout_ms: int) -> int:
        """Return the deadline for a request in the current message, or 0 if it has no timeout."""
        return self.arrived_ms + timeout_ms if timeout_ms else 0

    def check_can_open(self, number: int) -> None:
        """Raise InvalidValue if an open request already has this `number`, or RequestError if too
        many requests are open."""
        if number in self._open or number in self.polls:
            raise InvalidValue(f"request ID {number} is already in use")
        if len(self._open) >= MAX_OPEN_REQUESTS:
            raise RequestError(
                ErrorCode.OVERLOADED,
                f"too many open requests for this client (maximum {MAX_OPEN_REQUESTS})",
            )

    def track(self, number: int, request: Request, kind: Kind) -> RequestSpan | None:
        """Register an open request.

        Return the request's trace span, or None if the request is not traced. `request` is None for
        a request that is forwarded to the leader.
        """
        self._open[number] = (request, kind, self.arrived)
        if not self.trace or self._tracing is None:
            return None
        span = self._tracing.start_span(self.trace, kind, self.arrived)
        if span is not None:
            self._spans[number] = span
            if request is not None:
                request.observer = span
        return span

    def untrack(self, number: int) -> None:
        """Remove a request from the open requests without recording an outcome."""
        self._open.pop(number, None)
        self._end_span(number, None)

    def done(self, number: int, outcome: Outcome) -> None:
        """Remove a request from the open requests and record its outcome, because the response is
        being sent."""
        opened = self._open.pop(number, None)
        if opened is None:
            self.polls.pop(number, None)
        else:
            trace = self._end_span(number, outcome) if self._spans else ""
            request, kind, arrived = opened
            self._record((kind, arrived, outcome, request, number, self.client, trace))

    def _end_span(self, number: int, outcome: Outcome | None) -> str:
        span = self._spans.pop(number, None)
        if span is None:
            return ""
        span.end(outcome)
        return span.trace_id

    def respond(self, number: int, result: CommandResult) -> None:
        """Send a result that needs neither the log nor the database."""
        Responder(self, number).result(encode(result), 0)

    def reject(self, number: int, error_code: ErrorCode, message: str) -> None:
        Responder(self, number).rejected(error_code, message)

    def cancel(self, number: int, cancel_forwarded: Callable[[frames.Cancel], None]) -> None:
        """Try to cancel a request. The client still gets a response, which may be the normal
        result."""
        if number in self.polls:
            self.polls[number].cancelled = True
            self.reject(number, ErrorCode.CANCELLED, "the watch was canceled")
        elif number in self._open:
            request, _, _ = self._open[number]
            if request is None:
                cancel_forwarded(frames.Cancel(number))
            else:
                request.cancelled = True

    def close(self, cancel_forwarded: Callable[[frames.Cancel], None]) -> None:
        """Cancel all requests, because the client has disconnected."""
        for number in list(self._open):
            self.cancel(number, cancel_forwarded)
            self._end_span(number, None)
        for poll in self.polls.values():
            poll.cancelled = True


class Responder(msgspec.Struct):
    """Sends the response to one request."""

    requests: OpenRequests
    request: int
    """The request ID that the client chose."""

    def result(self, result: bytes, index: int) -> None:
        """Send a result that is already encoded."""
        requests = self.requests
        requests.done(self.request, FAILED if result[1] == FAILED_TAG else DONE)
        requests.responses.put(frames.Result(self.request, msgspec.Raw(result), index), len(result))

    def executing(self) -> None:
        self.requests.responses.put(frames.Executing(self.request))

    def page(self, page: Page, index: int, age_ms: int) -> None:
        """Send a page of encoded rows, and keep a cursor for the rest of the result."""
        requests = self.requests
        if requests.responses.size + len(page.rows) > responses.MAX_QUEUED_BYTES:
            if page.more is not None:
                page.more.close()
            self.overflow(len(page.rows), index)
            return
        requests.done(self.request, DONE)
        cursor = 0 if page.more is None else requests.cursors.add(page.more)
        requests.responses.put(
            frames.Page(self.request, page.columns, msgspec.Raw(page.rows), cursor, index, age_ms),
            len(page.rows),
        )

    def changes(self, position: str, commits: bytes) -> None:
        """Respond to a Watch request with `commits`, which are already encoded."""
        requests = self.requests
        if requests.responses.size + len(commits) > responses.MAX_QUEUED_BYTES:
            self.overflow(0, 0)
            return
        requests.done(self.request, DONE)
        frame = frames.Changes(self.request, position, msgspec.Raw(commits))
        requests.responses.put(frame, len(commits))

    def relay(self, frame: frames.ServerFrame, upstream: Upstream) -> None:
        """Send the leader's response to a forwarded request."""
        requests, size = self.requests, size_of(frame)
        if isinstance(frame, frames.Page):
            rest = RemoteCursor(upstream, frame.cursor) if frame.cursor else None
            if requests.responses.size + size > responses.MAX_QUEUED_BYTES:
                if rest is not None:
                    rest.close()
                self.overflow(size, frame.index)
                return
            cursor = 0 if rest is None else requests.cursors.add(rest)
            frame = msgspec.structs.replace(frame, cursor=cursor)
        requests.done(self.request, outcome_of(frame))
        requests.responses.put(frame, size)

    def overflow(self, size: int, index: int) -> None:
        """Send an error in place of a response that doesn't fit in the client's queue."""
        if size > responses.MAX_QUEUED_BYTES:
            message = f"row too large (maximum {responses.MAX_QUEUED_BYTES >> 20} MiB)"
            failed = Failed(ErrorCode.SQL, apsw.SQLITE_TOOBIG, message)
            self.result(encode(failed), index)
        else:
            self.rejected(ErrorCode.OVERLOADED, "this client has too many unread responses")

    def rejected(self, error_code: ErrorCode, message: str) -> None:
        """Send an error response.

        The response includes the leader's address, so that the client can retry on the leader.
        """
        requests = self.requests
        requests.done(self.request, REJECTED)
        leader = requests.leader_address()
        requests.responses.put(frames.ErrorResponse(self.request, error_code, message, leader))
