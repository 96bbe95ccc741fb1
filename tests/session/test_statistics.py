"""The statement statistics of one node."""

import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from time import perf_counter

import msgspec
import pytest

from raftsql.session import statistics
from raftsql.session.statistics import StatementRow, StatementTable
from raftsql_common import frames
from raftsql_common.frames import Begin
from raftsql_common.stored_types import Statement
from tests.session.stream_harness import StreamHarness, single_node_stage


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[StreamHarness]:
    stage = single_node_stage(tmp_path)
    harness = StreamHarness(stage)
    harness.execute("CREATE TABLE s(a UNIQUE)")
    yield harness
    stage.io.close()


def row_of(harness: StreamHarness, sql: str) -> StatementRow:
    metrics = harness.service.request_metrics
    metrics.record_completed()
    return metrics.statements.rows[sql]


def test_counts_calls_rows_and_errors(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO s VALUES (1), (2)")
    harness.execute("INSERT INTO s VALUES (?)", 3)
    harness.execute("INSERT INTO s VALUES (3)")
    harness.execute("SELECT a FROM s WHERE a IN (1, 2)")
    harness.execute("SELECT a FROM s WHERE a IN (?)", 3)
    insert = row_of(harness, "INSERT INTO s VALUES (...)")
    select = row_of(harness, "SELECT a FROM s WHERE a IN (...)")
    assert (insert.calls, insert.rows, insert.errors) == (3, 3, 1)
    assert (select.calls, select.rows, select.errors) == (2, 3, 0)
    assert 0 < select.max_seconds < select.seconds


@pytest.mark.parametrize("rows", [0, 127, 128, 300])
def test_counts_changed_rows(harness: StreamHarness, rows: int) -> None:
    harness.execute("INSERT INTO s SELECT value FROM json_each(?)", str(list(range(rows))))
    assert row_of(harness, "INSERT INTO s SELECT value FROM json_each(?)").rows == rows


def test_keeps_slowest_call_that_fits(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    for hours, value in (1, "a"), (3, "b"), (2, "c"), (4, "d" * statistics.MAX_PARAMETER_BYTES):
        with monkeypatch.context() as patch:
            end = perf_counter() + 3600 * hours
            patch.setattr("raftsql.session.metrics.perf_counter", lambda end=end: end)
            harness.execute(f"SELECT {hours}, ?", value)
            row = row_of(harness, "SELECT ?, ?")
    assert msgspec.msgpack.decode(row.sample()) == ["SELECT 3, ?", ["b"], False]


@pytest.mark.parametrize(
    ("sql", "begin", "is_under_lock"),
    [
        ("SELECT a FROM s WHERE a = ?", Begin.DEFERRED, False),
        ("SELECT a FROM s WHERE a = ?", Begin.IMMEDIATE, True),
        ("DELETE FROM s WHERE a = ?", Begin.NO, True),
    ],
)
def test_sample_says_whether_it_ran_under_the_lock(
    harness: StreamHarness, sql: str, begin: Begin, is_under_lock: bool
) -> None:
    harness.execute(sql, 7, begin=begin, transaction=int(begin is not Begin.NO))
    assert msgspec.msgpack.decode(row_of(harness, sql).sample()) == [sql, [7], is_under_lock]


def test_later_page_keeps_the_parameters(harness: StreamHarness) -> None:
    sql = "SELECT value FROM json_each(?)"
    page = harness.request(harness.run(sql, "[1, 2, 3]", page_rows=1))
    while page.cursor:
        page = harness.request(frames.Fetch(harness.next_id(), page.cursor, 1))
    assert msgspec.msgpack.decode(row_of(harness, sql).sample()) == [sql, ["[1, 2, 3]"], False]


def test_failed_call_is_no_sample(harness: StreamHarness) -> None:
    harness.execute("SELECT json(?)", "{")
    assert row_of(harness, "SELECT json(?)").sample() == b""
    harness.execute("SELECT json(?)", "{}")
    assert b"{}" in row_of(harness, "SELECT json(?)").sample()


def test_keeps_no_values_of_statement_without_a_plan(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO s VALUES (?)", "secret")
    assert row_of(harness, "INSERT INTO s VALUES (...)").sample() == b""


def test_later_pages_add_rows_but_no_calls(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO s VALUES (1), (2), (3)")
    page = harness.request(harness.run("SELECT a FROM s", page_rows=1))
    while page.cursor:
        page = harness.request(frames.Fetch(harness.next_id(), page.cursor, 1))
    row = row_of(harness, "SELECT a FROM s")
    assert (row.calls, row.rows) == (1, 3)


@pytest.mark.parametrize("begin", [Begin.NO, Begin.DEFERRED, Begin.IMMEDIATE, Begin.CONCURRENT])
def test_maximum_includes_all_pages_of_a_result(harness: StreamHarness, begin: Begin) -> None:
    harness.execute("INSERT INTO s SELECT randomblob(300000) FROM json_each('[1, 2, 3]')")
    transaction = 0 if begin is Begin.NO else 1
    page = harness.request(harness.run("SELECT a FROM s", transaction=transaction, begin=begin))
    assert page.cursor
    while page.cursor:
        harness.service.request_metrics.record_completed()  # As a connection does when it responds.
        page = harness.request(frames.Fetch(harness.next_id(), page.cursor, 1))
    row = row_of(harness, "SELECT a FROM s")
    assert row.max_seconds == row.seconds


def test_separates_wait_for_write_lock(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO s VALUES (1)", transaction=1, begin=Begin.DEFERRED)
    harness.execute("SELECT a FROM s", transaction=1)
    assert harness.send(harness.run("DELETE FROM s")) == []
    harness.stage.advance(700)
    harness.send(frames.Commit(harness.next_id(), 1))
    assert row_of(harness, "DELETE FROM s").lock_wait_ms == 700
    assert row_of(harness, "INSERT INTO s VALUES (...)").lock_wait_ms == 0
    assert row_of(harness, "SELECT a FROM s").rows == 1
    commit = row_of(harness, "COMMIT")
    assert (commit.calls, commit.rows) == (1, 0)


def test_counts_wait_of_begin_immediate(harness: StreamHarness) -> None:
    harness.service.request_metrics.now_ms = harness.service.database.now_ms
    harness.execute("BEGIN IMMEDIATE", transaction=1, begin=Begin.IMMEDIATE)
    assert row_of(harness, "BEGIN IMMEDIATE").lock_wait_ms == 0
    assert harness.send(harness.run("BEGIN", transaction=2, begin=Begin.IMMEDIATE)) == []
    harness.stage.advance(700)
    harness.send(frames.Rollback(harness.next_id(), 1))
    assert row_of(harness, "BEGIN IMMEDIATE").lock_wait_ms == 700


def test_gives_reason_for_missing_inline_path(harness: StreamHarness) -> None:
    for value in range(10):
        harness.execute("INSERT INTO s VALUES (?)", value)
    row = row_of(harness, "INSERT INTO s VALUES (...)")
    assert 0 < row.slow_path_calls < row.calls
    assert row.slow_path_reason


def test_counts_conflicts_apart_from_errors(harness: StreamHarness) -> None:
    harness.execute("SELECT a FROM s", transaction=1, begin=Begin.DEFERRED)
    harness.execute("INSERT INTO s VALUES (1)")
    harness.execute("UPDATE s SET a = 2", transaction=1)
    row = row_of(harness, "UPDATE s SET a = ?")
    assert (row.calls, row.conflicts, row.errors) == (1, 1, 0)


def call(table: StatementTable, sql: str, now: int, seconds: float = 0.001) -> None:
    table.work = 0
    row = table[sql]
    row.calls, row.seconds, row.used = row.calls + 1, row.seconds + seconds, now


def test_flood_leaves_frequent_expensive_and_new_statements() -> None:
    table = StatementTable()
    for number in range(statistics.MAX_ROWS):  # Stale rows that each beat a newcomer.
        for _ in range(5):
            call(table, f"SELECT old{number}", 0)
    for _ in range(50):
        call(table, "SELECT frequent", 0, seconds=0)
    call(table, "SELECT expensive", 0, seconds=9)
    for now in range(1, 3_001):
        call(table, f"SELECT once{now}", now)
        if now % 200 == 0:
            call(table, "SELECT newcomer", now)
    assert len(table.rows) <= statistics.MAX_ROWS
    calls = [table.rows[f"SELECT {name}"].calls for name in ("frequent", "expensive", "newcomer")]
    assert calls == [50, 1, 15]


def test_burst_of_new_statements_is_counted_without_normalizing_all(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    harness.service.request_metrics.record_completed()
    monkeypatch.setattr(statistics, "MAX_WORK", 10)
    harness.send(*(harness.run(f"SELECT a AS a{number} FROM s") for number in range(5)))
    assert row_of(harness, statistics.OTHERS).calls == 4
    harness.execute("SELECT a AS a4 FROM s")
    assert row_of(harness, "SELECT a AS a4 FROM s").calls == 1


def test_long_statements_use_bounded_memory() -> None:
    table, name = StatementTable(), "\N{OWL}" * 7_000
    tracemalloc.start()
    try:
        for number in range(600):
            call(table, f"SELECT {name}{number}, '{name}'", number)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 10 << 20


def test_samples_count_toward_the_memory_limit() -> None:
    table = StatementTable()
    for number in range(statistics.MAX_ROWS):
        table.work = 0
        statement = Statement(f"SELECT a{number}, ?", ["x" * 16_000])
        table.set_example(table[statement.sql], statement, is_under_lock=False)
    assert (
        1 << 20 < sum(len(row.sample()) for row in table.rows.values()) < statistics.MAX_ROW_BYTES
    )
