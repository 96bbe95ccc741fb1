"""The driver's OpenTelemetry spans, tested against the fake cluster."""

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftsql_common import frames as f
from raftsql_common.stored_types import ErrorCode
from raftsql_driver.connection.blocking import Connection, connect
from raftsql_driver.errors import OperationalError, OutcomeUnknown
from raftsql_driver.tracing import MAX_TEXT_LENGTH, summarize
from tests.driver.fake import FakeServer
from tests.support.tracing import application_spans, span_names


@pytest.fixture
def spans() -> InMemorySpanExporter:
    return application_spans()


@pytest.fixture
def traced(server: FakeServer, spans: InMemorySpanExporter) -> Iterator[Connection]:
    connection = connect(server.url, timeout=10, autocommit=True, tracing="on")
    connection.execute("CREATE TABLE t(a INTEGER PRIMARY KEY, b TEXT)")
    spans.clear()
    yield connection
    connection.close()


def only(spans: InMemorySpanExporter) -> ReadableSpan:
    (found,) = spans.get_finished_spans()
    return found


def attributes(span: ReadableSpan) -> dict[str, Any]:
    return dict(span.attributes or {})


def test_retried_write_is_one_span(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    server.faults.reject.append(f.ErrorResponse(0, ErrorCode.OVERLOADED, "later"))
    traced.execute("INSERT INTO t VALUES (1, 'x')")
    span = only(spans)
    (event,) = span.events
    assert (event.name, dict(event.attributes or {})["raftsql.reason"]) == ("retry", "overloaded")
    assert attributes(span)["raftsql.retries"] == 1
    assert "error.type" not in attributes(span)


def test_error_code_of_newer_node_raises_driver_error(
    server: FakeServer, traced: Connection
) -> None:
    server.faults.reject.append(f.ErrorResponse(0, 99, "a new reason"))
    with pytest.raises(OperationalError):
        traced.execute("INSERT INTO t VALUES (1, 'x')")


def test_span_records_unknown_outcome(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    server.faults.drop_responses = -1
    with pytest.raises(OutcomeUnknown):
        traced.execute("INSERT INTO t VALUES (1, 'x')", timeout=0.3)
    assert attributes(only(spans))["error.type"] == "OutcomeUnknown"


def test_pipelined_commit_is_traced(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    with traced.pipeline():
        traced.execute("INSERT INTO t VALUES (1, 'x')")
    _, transaction = spans.get_finished_spans()
    assert attributes(transaction)["raftsql.outcome"] == "committed"
    run, commit = server.frames[-2:]
    assert commit.trace == run.trace != ""


def test_executemany_span_is_batch(traced: Connection, spans: InMemorySpanExporter) -> None:
    traced.executemany("INSERT INTO t VALUES (?, ?)", [(n, "secret") for n in range(12_000)])
    found = attributes(only(spans))
    assert found["db.operation.batch.size"] == 12_000
    assert found["db.operation.name"] == "BATCH INSERT"
    assert found["db.query.text"] == "INSERT INTO t VALUES (?, ?)"


def test_script_is_one_span(traced: Connection, spans: InMemorySpanExporter) -> None:
    traced.executescript("INSERT INTO t VALUES (1, 'a'); DELETE FROM t WHERE a = 1;")
    span = only(spans)
    assert span.name == "INSERT t; DELETE t"
    expected = "INSERT INTO t VALUES (?, ?); DELETE FROM t WHERE a = ?"
    assert attributes(span)["db.query.text"] == expected
    assert attributes(span)["db.operation.batch.size"] == 2


def test_statement_detail_is_configurable(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    texts = {}
    for mode in ("names", "on", "text"):
        with connect(server.url, autocommit=True, tracing=mode) as connection:
            connection.execute("SELECT a FROM t WHERE b = 'secret' AND a = ?", ["parameter"])
        texts[mode] = attributes(only(spans)).get("db.query.text")
        assert "parameter" not in only(spans).to_json()
        spans.clear()
        connection.close()
    assert texts == {
        "names": None,
        "on": "SELECT a FROM t WHERE b = ? AND a = ?",
        "text": "SELECT a FROM t WHERE b = 'secret' AND a = ?",
    }


def test_implicit_transaction_span_records_outcome(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    with connect(server.url, tracing="on") as connection:
        connection.execute("INSERT INTO t VALUES (1, 'x')")
        connection.rollback()
    assert span_names(list(spans.get_finished_spans())) == ["transaction", "INSERT t", "ROLLBACK"]
    transaction_span = next(s for s in spans.get_finished_spans() if s.name == "transaction")
    assert attributes(transaction_span)["raftsql.outcome"] == "rolled back"
    connection.close()


def test_local_operation_creates_no_span(traced: Connection, spans: InMemorySpanExporter) -> None:
    traced.execute("PRAGMA foreign_keys")
    traced.execute("BEGIN")
    traced.execute("COMMIT")
    assert spans.get_finished_spans() == ()


def test_sqlalchemy_accepts_tracing_option_in_url(
    server: FakeServer, traced: Connection, spans: InMemorySpanExporter
) -> None:
    sqlalchemy = pytest.importorskip("sqlalchemy")
    engine = sqlalchemy.create_engine(server.url + "?tracing=on")
    with engine.connect() as connection:
        connection.execute(sqlalchemy.text("SELECT a FROM t")).all()
    engine.dispose()
    assert "SELECT t" in span_names(list(spans.get_finished_spans()))


def _program(text: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", text], capture_output=True, text=True, timeout=60, check=False
    )


@pytest.mark.e2e
def test_missing_extra_error_says_what_to_install() -> None:
    done = _program(
        "import sys; sys.modules['opentelemetry'] = None\n"
        "import raftsql\n"
        "raftsql.connect('raftsql://127.0.0.1:9/?tracing=on')"
    )
    assert "pip install 'raftsql[opentelemetry]'" in done.stderr
    assert "InterfaceError" in done.stderr


@pytest.mark.e2e
def test_opentelemetry_is_imported_only_for_tracing() -> None:
    done = _program(
        "import sys, raftsql, raftsql.server.serve, raftsql_driver.connection.blocking, raftsql_driver.connection.aio\n"  # noqa: E501
        "import raftsql.server.web, raftsql_driver.network.transport, raftsql_shell.prompt\n"
        "try: raftsql.connect('raftsql://127.0.0.1:9/', connect_timeout=0.2)\n"
        "except raftsql.OperationalError: pass\n"
        "assert 'raftsql.session.client_stream' in sys.modules\n"
        "print([name for name in sys.modules if name.startswith('opentelemetry')])"
    )
    assert done.stdout.strip() == "[]", done.stderr


MASKED = [
    ("SELECT * FROM t WHERE a = 'it''s' AND b > 1.5e-3", "SELECT * FROM t WHERE a = ? AND b > ?"),
    (
        "INSERT INTO t VALUES (?, :name, ?2, -7, x'ff', 0x1F)",
        "INSERT INTO t VALUES (?, :name, ?2, -?, ?, ?)",
    ),
    ('SELECT "a 1", [b 2], `c 3` FROM t1', 'SELECT "a 1", [b 2], `c 3` FROM t1'),
    ("SELECT 1 -- password 'x'\n, 2 /* 3 */", "SELECT ?  \n, ?"),
    ("SELECT 'never closed", "SELECT ?"),
    ("SELECT .5, 1_000, 'a'||'b'", "SELECT ?, ?, ?||?"),
    ("UPDATE größe SET x1 = 12 WHERE é2 = 3", "UPDATE größe SET x1 = ? WHERE é2 = ?"),
]


@pytest.mark.parametrize(("sql", "masked"), MASKED)
def test_literals_are_masked(sql: str, masked: str) -> None:
    assert summarize(sql).masked == masked


SUMMARIES = [
    ("select * from a join b on a.x = b.x", "SELECT a b"),
    ("INSERT INTO t SELECT * FROM s", "INSERT t s"),
    ("insert or replace into t values (1)", "INSERT t"),
    ("INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET x = 1", "INSERT t"),
    ("UPDATE OR IGNORE t SET x = 1", "UPDATE t"),
    ("DELETE FROM main.t", "DELETE main"),
    ("CREATE TABLE IF NOT EXISTS t (x)", "CREATE t"),
    ("SELECT 1 WHERE x IS DISTINCT FROM y", "SELECT"),
    ("SELECT x FROM (SELECT 1 AS x)", "SELECT"),
    ("SELECT * FROM a, a JOIN b JOIN c JOIN d", "SELECT a b c"),
    ("PRAGMA table_info(t)", "PRAGMA"),
    ("", "SQL"),
]


@pytest.mark.parametrize(("sql", "summary"), SUMMARIES)
def test_summary_contains_operation_and_tables(sql: str, summary: str) -> None:
    assert summarize(sql).summary == summary


def test_long_statement_is_truncated_and_still_masked() -> None:
    found = summarize("INSERT INTO t VALUES ('" + "secret" * MAX_TEXT_LENGTH + "')")
    assert found.masked == "INSERT INTO t VALUES (?"
    assert found.summary == "INSERT t"
