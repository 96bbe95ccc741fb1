"""Records a connection's requests as OpenTelemetry spans.

A span covers one call to the driver, including its retries. The statements of a transaction are
children of a transaction span. Each request carries its trace context to the node, which adds its
own spans. Parameter values are never recorded. Literals in the SQL are replaced by `?`, unless the
`tracing` option is `text`.

This module requires opentelemetry-api, and is only imported if the `tracing` option is set.
"""

import re
import time
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from raftsql_common.frames import Commit, ErrorResponse, OpenWriteSession, Rollback, Run
from raftsql_common.stored_types import ErrorCode, Work
from raftsql_driver.conninfo import ConnInfo
from raftsql_driver.errors import InterfaceError, OutcomeUnknown
from raftsql_driver.sql.statements import statement_traits
from raftsql_driver.steps import Lost, Request, Send, Steps, Wait
from raftsql_driver.transactions.control import TransactionControl
from raftsql_driver.transactions.transaction_client import TransactionClient

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode

    from raftsql_common.traces import format_header
except ImportError as error:
    raise InterfaceError(
        f"the tracing option requires OpenTelemetry ({error}); run"
        " pip install 'raftsql[opentelemetry]', or remove the option"
    ) from error


_tracer: Final = trace.get_tracer("raftsql_driver")

_REASONS: Final = {code.value: code.name.lower() for code in ErrorCode}
"""The name of each error code in a span. A newer node may send other codes."""


class _Sql(msgspec.Struct, array_like=True):
    """The SQL of a statement in a frame's body. Decoding skips the parameters."""

    sql: str


class _Rows(msgspec.Struct, array_like=True):
    sql: str
    rows: list[msgspec.Raw]


_decode_statement: Final = msgspec.msgpack.Decoder(_Sql).decode

_decode_many: Final = msgspec.msgpack.Decoder(_Rows).decode

_decode_script: Final = msgspec.msgpack.Decoder(list[_Sql]).decode


def traced[T](address: ConnInfo, transactions: TransactionControl, steps: Steps[T]) -> Steps[T]:
    """Yield a generator's steps, and record them in a span."""
    call = _Call(address, transactions)
    try:
        step = next(steps)
        while True:
            call.on_step(step)
            try:
                outcome = yield step
            except BaseException as error:
                step = steps.throw(error)
            else:
                call.on_outcome(outcome)
                step = steps.send(outcome)
    except StopIteration as stop:
        call.end(None)
        result: T = stop.value
        return result
    except BaseException as error:
        call.end(error)
        raise


class _Call:
    """Records one call to the driver, in at most one span."""

    def __init__(self, address: ConnInfo, transactions: TransactionControl) -> None:
        self._transactions = transactions
        self._mode = address.tracing
        self._transaction_before = transactions.current
        self._transaction: TransactionClient | None = None
        self._began_ns = time.time_ns()
        self._span: Span | None = None
        self._opens_session = False
        """Whether the call has sent `OpenWriteSession`. The call gets a span even if opening the
        session fails."""
        self._header = ""
        self._frame: Any = None
        self._has_sent_commit = False
        self._size = 0
        self._retries = 0
        self._reason = ""
        """The reason why the last attempt failed."""
        self._node = ""

    def on_step(self, step: Any) -> None:
        if type(step) is not Request and type(step) is not Send:
            return
        frame = step.frame
        if type(frame) is Run:
            self._on_request(step, frame)
            frame.trace = self._header
            if (
                type(step) is Request
                and step.pipelined
                and type(step.pipelined[-1].frame) is Commit
            ):
                self._on_commit(step.pipelined[-1])
        elif type(frame) is Commit:
            self._on_request(step, frame)
            self._on_commit(step)
        elif type(frame) is Rollback:
            if self._span is None:
                self._on_request(step, frame)
        else:
            self._opens_session |= type(frame) is OpenWriteSession

    def _on_commit(self, step: Request | Send | Wait) -> None:
        self._has_sent_commit = True
        step.frame = msgspec.structs.replace(step.frame, trace=self._header)

    def _on_request(self, step: Request | Send, frame: Any) -> None:
        self._node = step.node
        is_retry = frame is self._frame or (type(frame) is Commit and type(self._frame) is Commit)
        self._frame = frame
        if self._span is None:
            self._begin(frame)
        elif is_retry:
            self._retries += 1
            self._span.add_event("retry", {"raftsql.reason": self._reason, "node": step.node})
        elif type(frame) is Run:
            self._size += _attributes(frame, self._mode)[1]

    def _begin(self, frame: Any) -> None:
        attributes, self._size = _attributes(frame, self._mode)
        context, links = self._parent()
        self._span = _tracer.start_span(
            attributes["db.query.summary"],
            context,
            SpanKind.CLIENT,
            attributes,
            links,
            self._began_ns,
        )
        self._header = format_header(self._span.get_span_context())

    def _parent(self) -> tuple[Context | None, list[Link]]:
        """Return the parent context and the links for a new span.

        The parent is the transaction's span, unless the application has started a span of its own
        since the transaction began. In that case, the new span links to the transaction instead.
        """
        transaction = self._transaction = self._transactions.current
        if transaction is None:
            return None, []
        current = trace.get_current_span()
        if transaction.span is None:
            span = _tracer.start_span(
                "transaction",
                kind=SpanKind.INTERNAL,
                start_time=self._began_ns,
                attributes={"db.system.name": "raftsql"},
            )
            transaction.span = span, current
        span, began_in = transaction.span
        if began_in is current:
            return trace.set_span_in_context(span), []
        return None, [Link(span.get_span_context())]

    def on_outcome(self, outcome: Any) -> None:
        if type(outcome) is Lost:
            self._reason = "lost"
        elif type(outcome) is ErrorResponse:
            self._reason = _REASONS.get(outcome.error_code, "unknown")

    def end(self, error: BaseException | None) -> None:
        if self._span is None and self._opens_session:
            self._span = _tracer.start_span(
                "raftsql",
                kind=SpanKind.CLIENT,
                start_time=self._began_ns,
                attributes={"db.system.name": "raftsql"},
            )
        if self._span is not None:
            self._annotate(self._span, error)
            self._span.end()
        for transaction in {self._transaction_before, self._transaction}:
            if transaction is not None and transaction is not self._transactions.current:
                self._end_transaction(transaction, error)

    def _annotate(self, span: Span, error: BaseException | None) -> None:
        host, _, port = self._node.rpartition(":")
        if host:
            span.set_attribute("server.address", host.strip("[]"))
            span.set_attribute("server.port", int(port))
        if self._size > 1:
            span.set_attribute("db.operation.batch.size", self._size)
        if self._retries:
            span.set_attribute("raftsql.retries", self._retries)
        if error is not None:
            name = getattr(error, "sqlite_errorname", "")
            if name:
                span.set_attribute("db.response.status_code", name)
            span.set_attribute("error.type", name or type(error).__qualname__)
            span.set_status(Status(StatusCode.ERROR))

    def _end_transaction(self, transaction: TransactionClient, error: BaseException | None) -> None:
        if transaction.span is None:
            return
        span: Span = transaction.span[0]
        if isinstance(error, OutcomeUnknown):
            outcome = "unknown"
        elif transaction.reads_only:
            outcome = "read only"
        elif self._has_sent_commit and error is None:
            outcome = "committed"
        else:
            outcome = "rolled back"
        span.set_attribute("raftsql.outcome", outcome)
        span.end()
        transaction.span = None


_MAX_SHOWN_STATEMENTS: Final = 20
"""Maximum number of a script's statements that a span shows."""


def _attributes(frame: Any, mode: str) -> tuple[dict[str, str], int]:
    """Return the span attributes for a frame, and the number of statements or rows in it."""
    size = 1
    if type(frame) is not Run:
        texts = ["COMMIT" if type(frame) is Commit else "ROLLBACK"]
    elif frame.work == Work.SCRIPT:
        texts = [statement.sql for statement in _decode_script(frame.body)]
        size = len(texts)
    elif frame.work == Work.MANY:
        many = _decode_many(frame.body)
        texts = [many.sql]
        size = len(many.rows)
    else:
        texts = [_decode_statement(frame.body).sql]
    texts = texts[:_MAX_SHOWN_STATEMENTS]
    summaries = [summarize(text) for text in texts]
    summary = "; ".join(dict.fromkeys(item.summary for item in summaries))
    summary = summary if len(summary) <= 255 else summary[:254] + "…"
    attributes = {"db.system.name": "raftsql", "db.query.summary": summary}
    operations = {item.operation for item in summaries}
    if len(operations) == 1:
        attributes["db.operation.name"] = ("BATCH " if size > 1 else "") + operations.pop()
    targets = {target for item in summaries for target in item.targets}
    if len(targets) == 1:
        attributes["db.collection.name"] = targets.pop().strip('"`[]')
    if mode != "names" and type(frame) is Run:
        shown = texts if mode == "text" else [item.masked for item in summaries]
        attributes["db.query.text"] = truncate("; ".join(text.rstrip("; \t\n") for text in shown))
    return attributes, size


MAX_TEXT_LENGTH: Final = 4_000
"""Maximum number of characters of SQL in a span."""

MAX_TARGETS: Final = 3
"""Maximum number of tables in a statement's summary."""

_TOKEN: Final = re.compile(
    r"""
    (?P<comment>--[^\n]*|/\*.*?(?:\*/|\Z))
    |(?P<value>[xX]?'(?:[^']|'')*(?:'|\Z))
    |(?P<name>"(?:[^"]|"")*(?:"|\Z)|`(?:[^`]|``)*(?:`|\Z)|\[[^\]]*(?:\]|\Z)|[?:@$]?[^\W\d]\w*|\?\d+)
    |(?P<number>0[xX][0-9a-fA-F_]+|(?:\d[\d_]*(?:\.[\d_]*)?|\.\d[\d_]*)(?:[eE][+-]?\d+)?)
    """,
    re.DOTALL | re.VERBOSE,
)

_TARGET: Final = re.compile(
    r"""\b(?:(?<!DISTINCT\ )FROM|JOIN|INTO|UPDATE(?:\ OR\ \w+)?|TABLE|VIEW|INDEX|TRIGGER)
    \s+(?:IF\s+(?:NOT\s+)?EXISTS\s+)?
    (?!(?:SET|SELECT|VALUES|OR|IF|OF|ON)\b)
    ("(?:[^"]|"")*"|`(?:[^`]|``)*`|\[[^\]]*\]|[^\W\d]\w*)""",
    re.IGNORECASE | re.VERBOSE,
)


class StatementSummary(NamedTuple):
    """The parts of a statement that can be shown in a span without revealing data."""

    operation: str
    """The statement's keyword, such as SELECT or INSERT."""
    targets: tuple[str, ...]
    """The first few tables, views, indexes or triggers that the statement refers to."""
    masked: str
    """The SQL with every literal replaced by `?`."""

    @property
    def summary(self) -> str:
        """A low-cardinality name for the span, such as "SELECT users"."""
        return " ".join((self.operation, *self.targets)) or "SQL"


def summarize(sql: str) -> StatementSummary:
    """Summarize a statement. Only the first `MAX_TEXT_LENGTH` characters are considered."""
    return _cached_summary(truncate(sql))


@lru_cache(maxsize=2048)
def _cached_summary(text: str) -> StatementSummary:
    """Summarize `text` and cache the summary.

    `text` must already be truncated, to limit the cache's memory use.
    """
    masked = _TOKEN.sub(_without_values, text).strip()
    names = (match[1] for match in _TARGET.finditer(masked))
    targets = tuple(dict.fromkeys(names))[:MAX_TARGETS]
    keyword = (
        statement_traits(text).keyword
        if len(text) <= MAX_TEXT_LENGTH
        else masked.partition(" ")[0].upper()
    )
    return StatementSummary(keyword, targets, masked)


def truncate(sql: str) -> str:
    """Truncate SQL to `MAX_TEXT_LENGTH` characters."""
    return sql if len(sql) <= MAX_TEXT_LENGTH else sql[:MAX_TEXT_LENGTH] + "…"


def _without_values(match: re.Match[str]) -> str:
    if match["name"]:
        return match[0]
    return " " if match["comment"] else "?"
