"""The limits on the work and the memory for reserving rowids."""

from pathlib import Path

import pytest

from raftsql.engine.statements import compiler
from raftsql.engine.writes.reservations import MAX_COUNTERS, MAX_REWRITTEN_CHARACTERS
from raftsql_common.stored_types import Done, Statement
from tests.support.engine import Harness

INSERT = Statement("INSERT INTO t VALUES (NULL)")


def first_reserved(path: Path, *setup: str) -> int | None:
    harness = Harness(path / "database")
    assert isinstance(harness.script(*setup), Done)
    rewritten = harness.machine.uncommitted.reservations.reserve(INSERT, 0)
    return None if rewritten is None or not rewritten.reservation else rewritten.reservation.first


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ("VALUES ('T', '7'), ('t', 5), ('u', 9), (NULL, 9), ('t', NULL)", 8),
        ("VALUES ('t', zeroblob(1000))", None),
        (f"WITH n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT {MAX_COUNTERS + 1})"
         " SELECT 't', 1 FROM n", None),
    ],
)  # fmt: skip
def test_reads_only_small_counter_table(tmp_path: Path, rows: str, expected: int | None) -> None:
    create = "CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT)"
    assert first_reserved(tmp_path, create, f"INSERT INTO sqlite_sequence {rows}") == expected


def test_reserves_nothing_in_table_with_huge_column_name(tmp_path: Path) -> None:
    column = "c" * (MAX_REWRITTEN_CHARACTERS + 1)
    assert first_reserved(tmp_path, f"CREATE TABLE t({column} INTEGER PRIMARY KEY)") is None


def test_cache_limit_includes_templates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiler, "MAX_CACHED_CHARACTERS", 1_000)
    harness = Harness(tmp_path / "database")
    harness.sql(f"CREATE TABLE t({'c' * 1_000})")
    reserved = harness.machine.uncommitted.reservations
    reserved.reserve(INSERT, 0)
    assert INSERT.sql in harness.machine.statements.compiler.cache
    reserved.reserve(Statement("INSERT INTO t VALUES (1)"), 0)
    assert INSERT.sql not in harness.machine.statements.compiler.cache


@pytest.mark.parametrize(
    "statistics",
    [
        "('t', 'i', '1 1 sz=2')",
        "('t', 'i', '0 0')",
        "('t', 'i', '1 1 sz=2'), ('t', NULL, '2 sz=30000')",
    ],
)
def test_reservation_does_not_scan_table_with_outdated_statistics(
    harness: Harness, statistics: str
) -> None:
    harness.script(
        "CREATE TABLE t(a, b TEXT)",
        "CREATE INDEX i ON t(a)",
        "ANALYZE",
        f"INSERT INTO sqlite_stat1 VALUES {statistics}",
    )
    harness.many("INSERT INTO t(a) VALUES (?)", [[1]] * 1_000)
    steps: list[None] = []
    harness.machine.connection.set_progress_handler(lambda: steps.append(None) or False, 1)
    reserved = harness.machine.uncommitted.reservations
    rewritten = reserved.reserve(Statement("INSERT INTO t(a) VALUES (1), (2)"), 0)
    assert reserved.is_free(rewritten.reservation)
    assert len(steps) < 1_000


def test_rewrite_copies_no_value_to_unused_parameters(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    insert = Statement("INSERT INTO t VALUES (?3)", ["large", None, "used"])
    rewritten = harness.machine.uncommitted.reservations.reserve(insert, 0)
    assert rewritten.statement.parameters == [None, None, "used", 1]


def test_cache_limit_includes_parameters(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiler, "MAX_CACHED_CHARACTERS", 1_000)
    harness.sql("CREATE TABLE t(a)")
    reserved, sql = harness.machine.uncommitted.reservations, "INSERT INTO t VALUES (?1000)"
    reserved.reserve(Statement(sql), 0)
    assert sql in harness.machine.statements.compiler.cache
    reserved.reserve(INSERT, 0)
    assert sql not in harness.machine.statements.compiler.cache
