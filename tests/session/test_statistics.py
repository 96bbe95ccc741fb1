"""The statement statistics of one node."""

import tracemalloc
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from time import perf_counter
from typing import Any

import msgspec
import pytest

from raftsql.session import statistics
from raftsql.session.statistics import StatementRow, StatementTable
from raftsql.sql.commands import ExecuteMany, Many
from raftsql.sql.normalize import normalize
from raftsql_common import frames
from raftsql_common.frames import Begin
from raftsql_common.stored_types import Statement
from raftsql_shell import completion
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


def kept(row: StatementRow) -> list[tuple[Any, ...]]:
    """Return each kept call: its text, values, whether it held the lock, weight and kind."""
    by_text = msgspec.msgpack.decode(row.samples())
    return [(sql, *call) for sql, calls in by_text.items() for call in calls]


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
    assert row.slowest == ("SELECT 3, ?", msgspec.msgpack.encode(["b"]), False, 1)


def test_usual_calls_share_what_the_slowest_leaves(
    harness: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("raftsql.session.metrics.perf_counter", lambda: perf_counter() + 3600)
        harness.execute("SELECT ?", "slowest")
        assert kept(row_of(harness, "SELECT ?")) == [("SELECT ?", ["slowest"], False, 1, True)]
    for number in range(70):
        harness.execute("SELECT ?", number)
    *usual, slowest = kept(row_of(harness, "SELECT ?"))
    assert slowest == ("SELECT ?", ["slowest"], False, 1, False)
    assert [(weight, is_usual) for *_, weight, is_usual in usual] == [(10, True)] * 7


def usual_values(sql: str, calls: int) -> list[int]:
    table = StatementTable()
    row = table[sql]
    while row.next_usual <= calls:
        row.calls = row.next_usual
        table.keep_usual(row, Statement(sql, [row.calls - 1]), is_under_lock=False)
    return [values[0] for _, values, *_ in kept(row)]


@pytest.mark.parametrize("calls", [10, 60, 6_000])
def test_usual_calls_are_uniform_in_time_and_in_a_cycle(calls: int) -> None:
    values = [each for number in range(300) for each in usual_values(f"SELECT a{number}", calls)]
    for groups in Counter(v % 2 for v in values), Counter(v * 5 // calls for v in values):
        assert max(groups.values()) < 1.25 * min(groups.values())
    assert len(values) == 300 * statistics.MAX_USUAL_CALLS


def test_same_calls_give_the_same_sample() -> None:
    assert usual_values("SELECT ?", 1_000) == usual_values("SELECT ?", 1_000)


def test_executemany_stands_for_all_its_executions() -> None:
    table, sql = StatementTable(), "DELETE FROM s WHERE a = ?"
    table[sql].calls = 1
    table.keep_usual(table[sql], ExecuteMany(Many(sql, [[1], [2], [3]]), b""), is_under_lock=True)
    assert kept(table[sql]) == [(sql, [1], True, 3, True)]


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
    assert kept(row_of(harness, sql)) == [(sql, [7], is_under_lock, 1, True)]


def test_later_page_keeps_the_parameters(harness: StreamHarness) -> None:
    sql = "SELECT value FROM json_each(?)"
    page = harness.request(harness.run(sql, "[1, 2, 3]", page_rows=1))
    while page.cursor:
        page = harness.request(frames.Fetch(harness.next_id(), page.cursor, 1))
    assert kept(row_of(harness, sql)) == [(sql, ["[1, 2, 3]"], False, 1, True)]


def test_failed_call_is_no_sample(harness: StreamHarness) -> None:
    harness.execute("SELECT json(?)", "{")
    assert kept(row_of(harness, "SELECT json(?)")) == []
    harness.execute("SELECT json(?)", "{}")
    assert b"{}" in row_of(harness, "SELECT json(?)").samples()


def test_keeps_no_values_of_statement_without_a_plan(harness: StreamHarness) -> None:
    harness.execute("INSERT INTO s VALUES (?)", "secret")
    assert kept(row_of(harness, "INSERT INTO s VALUES (...)")) == []


@pytest.mark.parametrize("sql", [completion.COLUMNS, completion.VIEWS, completion.FUNCTIONS])
def test_query_on_the_schema_gets_no_advice(sql: str) -> None:
    assert not StatementTable()[sql].has_plan


@pytest.mark.parametrize(
    "sql",
    [
        "REPLACE INTO s VALUES (?)",
        "INSERT OR REPLACE INTO s VALUES (?)",
        "INSERT INTO s VALUES (?) ON CONFLICT DO UPDATE SET a = 2",
        "SELECT a FROM s WHERE ? AND a IN (SELECT name FROM sqlite_schema)",
    ],
)
def test_keeps_statement_that_no_stand_in_can_replace(harness: StreamHarness, sql: str) -> None:
    harness.execute(sql, 1)
    assert kept(row_of(harness, normalize(sql)))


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


@pytest.mark.parametrize("in_text", [False, True])
def test_samples_keep_the_memory_limit_and_favor_busy_statements(in_text: bool) -> None:
    def use(name: str, calls: int) -> StatementRow:
        table.work = 0
        row = table[sql := f"SELECT {name}, ?"]
        for row.calls in range(1, calls + 1):
            statement = Statement(sql, [f"{row.calls:16000}"])
            if in_text:
                statement = Statement(f"SELECT {name}, '{row.calls:\N{OWL}>2000}'")
            table.keep_slowest(row, statement, is_under_lock=False)
            if row.calls >= row.next_usual:
                table.keep_usual(row, statement, is_under_lock=False)
        return row

    table = StatementTable()
    tracemalloc.start()
    try:
        early = use("early", 100)
        for number in range(200):
            use(f"rare{number}", 3)
        late = use("late", 100)
        for row in table.rows.values():
            row.samples()
        size, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.5 < size / statistics.MAX_KEPT_BYTES < 1.15
    assert len(table.rows) == 202
    assert len(early.usual) == len(late.usual) == statistics.MAX_USUAL_CALLS
