"""A single trace follows a statement from the application to the node that applies it."""

import asyncio
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.trace import SpanKind, StatusCode

import raftsql
from raftsql_common import frames
from raftsql_common.stored_types import Statement
from raftsql_common.traces import join_header
from raftsql_driver.connection.aio import AsyncConnection
from tests.support.nodes import send_request
from tests.support.server import loop_of
from tests.support.tracing import application_spans, cluster, span_names, url

pytestmark = pytest.mark.slow


class Tree:
    """The spans of one trace."""

    def __init__(self, spans: tuple[ReadableSpan, ...]) -> None:
        self.spans = list(spans)

    def only(self, name: str) -> ReadableSpan:
        (found,) = [span for span in self.spans if span.name == name]
        return found

    def children(self, parent: ReadableSpan) -> list[ReadableSpan]:
        context = parent.get_span_context()
        assert context is not None
        return [
            s for s in self.spans if s.parent is not None and s.parent.span_id == context.span_id
        ]

    def path(self, name: str) -> list[str]:
        """Return the span names from the root span down to the span called `name`."""
        by_id = {span.context.span_id: span for span in self.spans if span.context is not None}
        span: ReadableSpan | None = self.only(name)
        found: list[str] = []
        while span is not None:
            found.insert(0, span.name)
            span = by_id.get(span.parent.span_id) if span.parent is not None else None
        return found


def attribute(span: ReadableSpan, name: str) -> Any:
    return dict(span.attributes or {}).get(name)


@pytest.mark.smoke
async def test_write_is_one_trace_from_driver_to_apply(tmp_path: Path) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans) as servers:
        connection = await AsyncConnection.connect(url(servers[0]), autocommit=True)
        await connection.execute("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
        spans.clear()
        await connection.execute("INSERT INTO t VALUES (?, 'secret')", [7])
        await connection.close()
    tree = Tree(spans.get_finished_spans())
    assert tree.path("apply") == ["INSERT t", "raftsql write", "apply"]
    assert span_names(tree.children(tree.only("raftsql write"))) == ["queue", "replicate", "apply"]
    driver, server = tree.only("INSERT t"), tree.only("raftsql write")
    assert (driver.kind, server.kind) == (SpanKind.CLIENT, SpanKind.SERVER)
    assert attribute(driver, "db.system.name") == "raftsql"
    assert attribute(driver, "db.query.text") == "INSERT INTO t VALUES (?, ?)"
    assert attribute(driver, "db.collection.name") == "t"
    assert attribute(driver, "server.address") == "127.0.0.1"
    assert (attribute(server, "raftsql.node"), attribute(server, "raftsql.outcome")) == (1, "done")
    assert len({span.context.trace_id for span in tree.spans if span.context}) == 1
    parts = sorted(tree.children(server), key=lambda span: span.start_time or 0)
    assert parts[0].start_time == server.start_time
    assert parts[-1].end_time == server.end_time
    assert all(a.end_time == b.start_time for a, b in pairwise(parts))


async def test_forwarded_write_has_span_on_follower_and_leader(tmp_path: Path) -> None:
    spans = application_spans()
    trace_id = "4bf92f3577b34da6a3ce929d0e0e4736"
    body = frames.encode(Statement("CREATE TABLE t (x)"))
    run = frames.Run(
        1, 1, body, trace=join_header(f"00-{trace_id}-00f067aa0ba902b7-01", "vendor=1")
    )
    async with cluster(tmp_path, spans) as servers:
        server = servers[2]
        await asyncio.to_thread(send_request, server.settings.advertise, run)
        follower = loop_of(server).node.id
    tree = Tree(spans.get_finished_spans())
    assert tree.path("apply") == ["raftsql forwarded", "raftsql write", "apply"]
    assert {f"{span.context.trace_id:032x}" for span in tree.spans if span.context} == {trace_id}
    assert attribute(tree.only("raftsql forwarded"), "raftsql.node") == follower != 1
    assert attribute(tree.only("raftsql write"), "raftsql.node") == 1
    assert tree.only("raftsql write").context.trace_state == {"vendor": "1"}  # type: ignore[union-attr]


async def test_read_has_read_index_and_query_spans(tmp_path: Path) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans) as servers:
        connection = await AsyncConnection.connect(url(servers[1]), autocommit=True)
        await (await connection.execute("SELECT 1")).fetchall()
        await connection.close()
    tree = Tree(spans.get_finished_spans())
    assert tree.path("query") == ["SELECT", "raftsql read", "query"]
    assert span_names(tree.children(tree.only("raftsql read"))) == ["read index", "wait", "query"]


async def test_transaction_span_contains_its_statements(tmp_path: Path) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans, count=1) as servers:
        connection = await AsyncConnection.connect(url(servers[0]), autocommit=True)
        await connection.execute("CREATE TABLE t (x)")
        spans.clear()
        async with connection.transaction():
            await connection.execute("INSERT INTO t VALUES (1)")
            await (await connection.execute("SELECT x FROM t")).fetchall()
        await connection.close()
    tree = Tree(spans.get_finished_spans())
    transaction_span = tree.only("transaction")
    assert span_names(tree.children(transaction_span)) == ["INSERT t", "SELECT t", "COMMIT"]
    assert attribute(transaction_span, "raftsql.outcome") == "committed"
    assert tree.path("apply") == ["transaction", "COMMIT", "raftsql commit", "apply"]
    (server,) = tree.children(tree.only("INSERT t"))
    assert span_names(tree.children(server)) == ["wait", "query"]


async def test_statement_is_child_of_application_span(tmp_path: Path) -> None:
    spans = application_spans()
    tracer = trace.get_tracer("application")
    async with cluster(tmp_path, None, count=1) as servers:
        connection = await AsyncConnection.connect(url(servers[0]), autocommit=True)
        with tracer.start_as_current_span("order"):
            await connection.execute("CREATE TABLE t (x)")
            async with connection.transaction():
                await connection.execute("INSERT INTO t VALUES (1)")
                with tracer.start_as_current_span("check"):
                    await connection.execute("UPDATE t SET x = 2")
        await connection.close()
    tree = Tree(spans.get_finished_spans())
    assert tree.path("CREATE t") == ["order", "CREATE t"]
    assert tree.path("INSERT t") == ["order", "transaction", "INSERT t"]
    assert tree.path("UPDATE t") == ["order", "check", "UPDATE t"]
    (link,) = tree.only("UPDATE t").links
    assert link.context.span_id == tree.only("transaction").context.span_id  # type: ignore[union-attr]


async def test_span_records_error_code_but_not_message(tmp_path: Path) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans, count=1) as servers:
        connection = await AsyncConnection.connect(url(servers[0]), autocommit=True)
        await connection.execute("CREATE TABLE t (x INTEGER PRIMARY KEY)")
        await connection.execute("INSERT INTO t VALUES (?)", [7])
        spans.clear()
        with pytest.raises(raftsql.IntegrityError):
            await connection.execute("INSERT INTO t VALUES (?)", [7])
        await connection.close()
    tree = Tree(spans.get_finished_spans())
    driver, server = tree.only("INSERT t"), tree.only("raftsql write")
    assert driver.status.status_code is server.status.status_code is StatusCode.ERROR
    assert attribute(driver, "error.type") == "SQLITE_CONSTRAINT_PRIMARYKEY"
    assert not driver.status.description
    assert not driver.events
    assert attribute(server, "raftsql.outcome") == "failed"


async def test_slow_statement_log_includes_application_and_trace_id(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans, count=1) as servers:
        options = {"autocommit": True, "application_name": "orders"}
        connection = await AsyncConnection.connect(url(servers[0]), **options)
        servers[0].clients.request_metrics.slow_seconds = 0
        await connection.execute("CREATE TABLE slow (x)")
        await connection.close()
    (record,) = [r for r in caplog.records if r.getMessage().startswith("slow statement: CREATE")]
    about = record.about  # type: ignore[attr-defined]
    assert about["client"] == "orders"
    assert about["peer"].startswith("ipv4:127.0.0.1:")
    driver = Tree(spans.get_finished_spans()).only("CREATE slow")
    assert about["trace_id"] == f"{driver.context.trace_id:032x}"  # type: ignore[union-attr]


async def test_records_no_spans_for_client_without_tracing(tmp_path: Path) -> None:
    spans = application_spans()
    async with cluster(tmp_path, spans, count=1) as servers:
        off = url(servers[0]).partition("?")[0]
        connection = await AsyncConnection.connect(off, autocommit=True)
        await connection.execute("CREATE TABLE t (x)")
        await connection.execute("SELECT x FROM t")
        await connection.close()
    assert spans.get_finished_spans() == ()
