"""Encodes the trace context of a frame as a W3C `traceparent`, a space and a `tracestate`.

Clients and nodes use this format regardless of the propagator that the application has configured.
The module requires opentelemetry-api, and is only imported if tracing is enabled.
"""

from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

MAX_HEADER_LENGTH: Final = 600
"""Maximum length of the trace context in a frame, in characters."""

_w3c: Final = TraceContextTextMapPropagator()


def format_header(context: trace.SpanContext) -> str:
    """Return the header of a span, or an empty string if the span is not recorded."""
    if not context.is_valid or not context.trace_flags.sampled:
        return ""
    carrier: dict[str, str] = {}
    span = trace.NonRecordingSpan(context)
    _w3c.inject(carrier, trace.set_span_in_context(span, Context()))
    return join_header(carrier["traceparent"], carrier.get("tracestate", ""))


def join_header(parent: str, state: str) -> str:
    """Join the two parts of a header. An oversized `tracestate` is dropped, as W3C allows."""
    header = f"{parent} {state}".rstrip()
    return header if len(header) <= MAX_HEADER_LENGTH else parent[:MAX_HEADER_LENGTH]


def parse_header(header: str) -> Context:
    """Return the trace context in a header. An invalid header results in an empty context."""
    parent, _, state = header.partition(" ")
    return _w3c.extract({"traceparent": parent, "tracestate": state}, Context())
