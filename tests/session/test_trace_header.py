"""Tests of the header that carries a trace context in a frame."""

from opentelemetry import trace
from opentelemetry.trace import SpanContext, TraceFlags, TraceState

from raftsql_common.traces import MAX_HEADER_LENGTH, format_header, join_header, parse_header


def span(state: dict[str, str] | None = None, *, sampled: bool = True) -> SpanContext:
    flags = TraceFlags(TraceFlags.SAMPLED if sampled else TraceFlags.DEFAULT)
    return SpanContext(
        7,
        9,
        is_remote=False,
        trace_flags=flags,
        trace_state=TraceState(list((state or {}).items())),
    )


def parsed(header: str) -> SpanContext:
    return trace.get_current_span(parse_header(header)).get_span_context()


def test_header_round_trips() -> None:
    header = format_header(span({"vendor": "one"}))
    context = parsed(header)
    assert (context.trace_id, context.span_id, dict(context.trace_state)) == (
        7,
        9,
        {"vendor": "one"},
    )


def test_unsampled_or_invalid_context_has_no_header() -> None:
    assert format_header(span(sampled=False)) == ""
    assert not parsed("").is_valid
    assert not parsed("no such thing").is_valid


def test_drops_oversized_trace_state_and_keeps_span() -> None:
    header = format_header(span({f"vendor{n}": "x" * 200 for n in range(9)}))
    assert len(header) <= MAX_HEADER_LENGTH
    assert parsed(header).span_id == 9
    assert join_header("p" * 2 * MAX_HEADER_LENGTH, "") == "p" * MAX_HEADER_LENGTH
