"""OpenTelemetry spans for requests that carry a trace context. Other requests are not traced."""

from collections.abc import Callable
from time import perf_counter, perf_counter_ns, time_ns
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import SpanKind, Status, StatusCode

from raftsql.replica.database import RequestStage
from raftsql.session.metrics import RequestKind, RequestOutcome
from raftsql_common.traces import format_header, parse_header

LIBRARY: Final = "raftsql"

_WRITING: Final = {
    RequestStage.PROPOSED: "queue",
    RequestStage.COMMITTED: "replicate",
    None: "apply",
}
_READING: Final = {RequestStage.GRANTED: "read index", RequestStage.RUNS: "wait", None: "query"}
_PARTS: Final[dict[RequestKind, dict[RequestStage | None, str]]] = {
    RequestKind.WRITE: _WRITING, RequestKind.COMMIT: _WRITING, RequestKind.READ: _READING,
    RequestKind.STEP: _READING,
}  # fmt: skip
"""The child span names for each kind of request. Each name is keyed by the stage at which the span
ends, or by None if the span ends with the request."""


class Tracing:
    def __init__(self, provider: trace.TracerProvider, version: str, node: Callable[[], int]):
        self._tracer = provider.get_tracer(LIBRARY, version)
        self._node = node

    def start_span(self, header: str, kind: RequestKind, arrived: float) -> RequestSpan | None:
        """Start a span for a request that arrived at `arrived`, a `perf_counter` value. Return None
        if the trace context is invalid or not sampled."""
        parent = _parent_of(header)
        if parent is None:
            return None
        began_ns = time_ns() - int((perf_counter() - arrived) * 1e9)
        attributes: dict[str, str | int] = {
            "db.system.name": "raftsql",
            "raftsql.node": self._node(),
        }
        span = self._tracer.start_span(
            f"raftsql {kind.name.lower()}", parent, SpanKind.SERVER, attributes,
            start_time=began_ns,
        )  # fmt: skip
        return RequestSpan(self._tracer, span, kind, began_ns)


class RequestSpan:
    """The span of one request. The replica calls `reached` at each stage of the request."""

    __slots__ = ("_began_ns", "_index", "_kind", "_reached", "_since_ns", "_span", "_tracer")

    def __init__(
        self, tracer: trace.Tracer, span: trace.Span, kind: RequestKind, began_ns: int
    ) -> None:
        self._tracer = tracer
        self._span = span
        self._kind = kind
        self._began_ns = began_ns
        self._since_ns = perf_counter_ns() - (time_ns() - began_ns)
        """The span's start time on the monotonic clock."""
        self._reached: list[tuple[RequestStage, int]] = []
        self._index = 0

    def _now_ns(self) -> int:
        return self._began_ns + perf_counter_ns() - self._since_ns

    def reached(self, stage: RequestStage, index: int = 0) -> None:
        self._reached.append((stage, self._now_ns()))
        self._index = index or self._index

    @property
    def header(self) -> str:
        """The trace header to send with a forwarded request.

        The header makes the leader's span a child of this span.
        """
        return format_header(self._span.get_span_context())

    @property
    def trace_id(self) -> str:
        """The trace ID in hexadecimal."""
        return f"{self._span.get_span_context().trace_id:032x}"

    def end(self, outcome: RequestOutcome | None) -> None:
        """End the span. An outcome of None means that the client disconnected."""
        ended_ns = self._now_ns()
        if self._span.is_recording():
            if self._reached or outcome is RequestOutcome.DONE:  # Or else it was rejected at once.
                self._record_parts(ended_ns)
            label = "canceled" if outcome is None else outcome.name.lower()
            self._span.set_attribute("raftsql.outcome", label)
            if self._index:
                self._span.set_attribute("raftsql.log_index", self._index)
            if outcome is RequestOutcome.FAILED:
                self._span.set_status(Status(StatusCode.ERROR))
        self._span.end(ended_ns)

    def _record_parts(self, ended_ns: int) -> None:
        context, from_ns = trace.set_span_in_context(self._span, Context()), self._began_ns
        for stage, until_ns in (*self._reached, (None, ended_ns)):
            name = _PARTS.get(self._kind, {}).get(stage)
            if name is not None:
                self._tracer.start_span(name, context, start_time=from_ns).end(until_ns)
            from_ns = until_ns


def _parent_of(header: str) -> Context | None:
    context = parse_header(header)
    span_context = trace.get_current_span(context).get_span_context()
    return context if span_context.is_valid and span_context.trace_flags.sampled else None
