"""Tests of request metrics and the slow statement log."""

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftsql.replica.requests import Read, Write
from raftsql.replica.write_queue.scheduled_transaction import TransactionRequest
from raftsql.session import metrics
from raftsql.session.metrics import (
    RequestKind,
    RequestMetrics,
    RequestOutcome,
    named_client,
    sql_of,
)
from raftsql.sql.commands import CommandKind, encode
from raftsql_common import frames
from raftsql_common.stored_types import ErrorCode, Many, Statement, Work
from tests.session.stream_harness import StreamHarness, single_node_stage
from tests.support.replica_harness import ReplicaHarness

QUERY = Read("SELECT 1", None, None)  # type: ignore[arg-type]


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[StreamHarness]:
    stage = single_node_stage(tmp_path)
    yield StreamHarness(stage)
    stage.io.close()


CLIENT = named_client("reports\n", "ipv4:10.0.0.9:5123")


def counts(request_metrics: RequestMetrics) -> dict[tuple[str, str], int]:
    request_metrics.record_completed()
    return {
        (kind.name, outcome.name): request_metrics.cells[kind][outcome].count
        for kind in RequestKind
        for outcome in RequestOutcome
        if request_metrics.cells[kind][outcome].count
    }


def test_requests_are_counted_by_kind_and_outcome(harness: StreamHarness) -> None:
    harness.execute("CREATE TABLE once(v UNIQUE)")
    harness.execute("INSERT INTO once VALUES (1)")
    harness.execute("INSERT INTO once VALUES (1)")
    harness.execute("SELECT * FROM once")
    harness.execute("SELECT nothing FROM once")
    assert counts(harness.service.request_metrics) == {
        ("WRITE", "DONE"): 2,
        ("WRITE", "FAILED"): 1,
        ("READ", "DONE"): 1,
        ("READ", "FAILED"): 1,
    }


def test_counts_invalid_statements_separately(harness: StreamHarness) -> None:
    harness.execute("ATTACH 'x' AS y")
    assert harness.service.request_metrics.rejected == 1
    assert counts(harness.service.request_metrics) == {}


def test_counts_forwarded_requests(tmp_path: Path) -> None:
    stage = ReplicaHarness(tmp_path, 3).lead()
    stage.lose_leadership(leader=3)
    harness = StreamHarness(stage)
    harness.service.leader = "n3:1"
    harness.send(harness.run("DELETE FROM t"))
    (run,) = harness.service.forwarded
    late = frames.ErrorResponse(run.id, ErrorCode.TIMEOUT, "late", "")
    harness.stream.relay(run.id, late, None)  # type: ignore[arg-type]
    assert counts(harness.service.request_metrics) == {("FORWARDED", "REJECTED"): 1}
    stage.io.close()


def slow(request: Any, kind: RequestKind = RequestKind.WRITE) -> RequestMetrics:
    request_metrics = RequestMetrics()
    request_metrics.set_slow_ms(1)
    request_metrics.completed.append(
        (kind, -1000.0, RequestOutcome.DONE, request, 0, 0, 5, CLIENT, "")
    )
    request_metrics.record_completed()
    return request_metrics


def test_logs_slow_statement_without_parameter_values(caplog: pytest.LogCaptureFixture) -> None:
    body = encode(Statement("INSERT INTO t VALUES (?)", ["hunter2"]))
    write = Write(CommandKind.WRITE, body, None, session=7, sequence=3)  # type: ignore[arg-type]
    assert slow(write).slow == 1
    (record,) = caplog.records
    assert record.getMessage().endswith(": INSERT INTO t VALUES (?)")
    about = record.about  # type: ignore[attr-defined]
    assert (about["session"], about["sequence"], about["kind"]) == (7, 3, "write")
    assert about["milliseconds"] > 1
    assert (about["client"], about["peer"]) == ("reports?", "ipv4:10.0.0.9:5123")
    assert about["request"] == 5
    assert "trace_id" not in about
    assert "hunter2" not in caplog.text


def test_does_not_log_fast_statements(caplog: pytest.LogCaptureFixture) -> None:
    request_metrics = RequestMetrics()
    for threshold, arrived in ((0, -1000.0), (10_000_000, metrics.perf_counter())):
        request_metrics.set_slow_ms(threshold)
        request_metrics.completed.append(
            (RequestKind.READ, arrived, RequestOutcome.DONE, QUERY, 0, 0, 5, CLIENT, "")
        )
        request_metrics.record_completed()
    assert (request_metrics.slow, caplog.records) == (0, [])


def test_limits_rate_of_slow_statement_log(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(metrics, "perf_counter", lambda: now)
    request_metrics = RequestMetrics()
    request_metrics.set_slow_ms(1)
    for _ in range(25):
        request_metrics.completed.append(
            (RequestKind.READ, 0.0, RequestOutcome.DONE, QUERY, 0, 0, 5, CLIENT, "")
        )
    request_metrics.record_completed()
    assert len(caplog.records) == metrics.MAX_LINES_PER_SECOND
    now = 102.0
    with caplog.at_level(logging.WARNING):
        request_metrics.completed.append(
            (RequestKind.READ, 0.0, RequestOutcome.DONE, QUERY, 0, 0, 5, CLIENT, "")
        )
        request_metrics.record_completed()
    assert "15 more" in caplog.text
    assert request_metrics.slow == 26


def test_counts_each_request_of_a_batch_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(metrics, "perf_counter", lambda: 10.0)
    request_metrics = RequestMetrics()
    for kind, arrived, outcome in (
        (RequestKind.READ, 9.0, RequestOutcome.DONE),
        (RequestKind.READ, 9.0, RequestOutcome.DONE),
        (RequestKind.READ, 9.0, RequestOutcome.FAILED),
        (RequestKind.WRITE, 9.0, RequestOutcome.DONE),
        (RequestKind.WRITE, 9.9, RequestOutcome.DONE),
        (RequestKind.READ, 9.0, RequestOutcome.DONE),
    ):
        request_metrics.completed.append((kind, arrived, outcome, None, 0, 0, 5, CLIENT, ""))
    request_metrics.record_completed()
    request_metrics.record_completed()
    assert counts(request_metrics) == {
        ("READ", "DONE"): 3,
        ("READ", "FAILED"): 1,
        ("WRITE", "DONE"): 2,
    }
    assert request_metrics.cells[RequestKind.READ][RequestOutcome.DONE].total_us == 3_000_000


@pytest.mark.parametrize(
    ("kind", "work", "body", "text"),
    [
        (CommandKind.WRITE, Work.EXECUTE, Statement("A", [1]), "A"),
        (CommandKind.WRITE, Work.MANY, Many("B", [[1], [2]]), "B"),
        (CommandKind.WRITE, Work.SCRIPT, [Statement("C", None), Statement("D", None)], "C; D"),
        (CommandKind.OPEN_SESSION, Work.EXECUTE, [], "OPEN SESSION"),
    ],
)
def test_extracts_sql_from_write(kind: CommandKind, work: Work, body: Any, text: str) -> None:
    assert sql_of(Write(kind, encode(body), None, work=work)) == text  # type: ignore[arg-type]


def test_truncates_long_sql(caplog: pytest.LogCaptureFixture) -> None:
    slow(TransactionRequest([Statement("x" * 3000, None)], None))  # type: ignore[arg-type]
    assert caplog.messages == [f"slow statement: {'x' * metrics.MAX_SQL_CHARACTERS}…"]


def test_comment_in_script_does_not_expose_a_later_literal() -> None:
    body = encode([Statement("A -- B", None), Statement("C 'one\ntwo'", None)])
    write = Write(CommandKind.WRITE, body, None, work=Work.SCRIPT)  # type: ignore[arg-type]
    assert sql_of(write) == "A; C ?"


@pytest.mark.parametrize(("execution_ms", "is_blocked"), [(20, True), (2_900, False)])
def test_slow_log_separates_waiting_from_execution(
    execution_ms: int,
    is_blocked: bool,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(metrics, "perf_counter", lambda: 10.0)
    request_metrics = RequestMetrics()
    request_metrics.set_slow_ms(1)
    request_metrics.now_ms, request_metrics.blocker = lambda: 5_000, ("sleeper", 7.05)
    step = TransactionRequest([Statement("A", None)], None)  # type: ignore[arg-type]
    step.started_ms = 5_000 - execution_ms
    request_metrics.completed.append(
        (RequestKind.STEP, 7.0, RequestOutcome.DONE, step, 0, 2_000, 5, CLIENT, "")
    )
    request_metrics.record_completed()
    (record,) = caplog.records
    about = record.about  # type: ignore[attr-defined]
    assert (about["wait_ms"], about["execution_ms"]) == (3_000 - execution_ms, execution_ms)
    assert ("sleeper" in record.getMessage()) == is_blocked
