"""last_insert_rowid(), changes() and total_changes() on the shared writer connection."""

import pytest

from raftsql.sql.commands import Counters
from raftsql_common.stored_types import Done
from tests.support.engine import TIMED_OUT, Harness

HUGE = Counters(changes=1 << 62)


def test_cost_of_changes_does_not_depend_on_its_value(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    assert harness.sql("INSERT INTO t VALUES (changes())", counters=HUGE, checks=100) == Done(1, 1)
    assert harness.rows("SELECT a FROM t") == [(HUGE.changes,)]


def test_trigger_sees_previous_count_until_its_own_first_write(harness: Harness) -> None:
    harness.script(
        "CREATE TABLE t(a)",
        "CREATE TABLE log(a)",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN INSERT INTO log VALUES (changes());"
        " DELETE FROM t WHERE 0; INSERT INTO log VALUES (changes()); END",
    )
    insert = "INSERT INTO t VALUES (changes()), (changes())"
    assert harness.sql(insert, counters=Counters(changes=7)).counted == (2, 6)
    assert harness.rows("SELECT a FROM t") == [(7,), (7,)]
    assert harness.rows("SELECT a FROM log") == [(7,), (0,), (7,), (0,)]
    assert harness.sql(insert, counters=HUGE, checks=100) == TIMED_OUT


@pytest.mark.parametrize(
    ("definition", "expected"),
    [
        ("exchanges(a)", False),
        ("changes(changes, last_insert_rowid DEFAULT 'changes()')", False),
        ('t(a DEFAULT ("Changes" /* */ ()))', True),
        ("t(a CHECK (a > total_changes()))", True),
        ("t(a DEFAULT (last_insert_rowid()))", True),
    ],
)
def test_schema_uses_counters_only_if_it_calls_them(
    harness: Harness, definition: str, expected: bool
) -> None:
    assert isinstance(harness.sql(f"CREATE TABLE {definition}"), Done)
    assert harness.machine.statements.schema.uses_counters is expected


def test_result_does_not_depend_on_statement_cache(harness: Harness) -> None:
    """A statement with a column alias named `changes` has the same result on every run.

    The alias matters because the leader logs the client's counters for any SQL that contains the
    name of a counter function.
    """
    insert = "INSERT OR IGNORE INTO t SELECT 1 AS changes"
    harness.script("CREATE TABLE t(a PRIMARY KEY)", "INSERT INTO t VALUES (1)")
    results = [harness.sql(insert, counters=Counters(last_insert_rowid=9)) for _ in range(4)]
    assert results == [results[0]] * 4
