"""The table of statement statistics."""

from typing import cast

import pytest

from raftsql_proto.responses import StatementStatistics
from raftsql_shell.statistics import MAX_SQL_CHARACTERS, abbreviated, notes


def orm_query(column: str) -> str:
    table, other = '"catalogue_productattributevalue"', '"catalogue_productattribute"'
    columns = ", ".join(f'{table}."field{number}"' for number in range(9))
    return (
        f'SELECT {columns} FROM {table} INNER JOIN {other} ON ({table}."attribute_id" ='
        f' {other}."id") WHERE ({table}."{column}" = ? AND {other}."code" = ?)'
        f' ORDER BY {other}."position" ASC, {table}."id" ASC LIMIT ?'
    )


def test_long_statement_keeps_its_conditions() -> None:
    short = abbreviated(orm_query("value_text"))
    assert len(short) <= MAX_SQL_CHARACTERS
    assert "WHERE (value_text = ? AND code = ?)" in short


def test_short_statement_is_unchanged() -> None:
    sql = 'SELECT "t"."a" FROM "t" INNER JOIN u ON t.a = u.a'
    assert abbreviated(sql) == sql


@pytest.mark.parametrize(
    ("calls", "slow_path_calls", "has_note"), [(1, 1, False), (6, 3, False), (40, 40, True)]
)
def test_first_calls_get_no_note(calls: int, slow_path_calls: int, has_note: bool) -> None:
    fields = {"scans": [], "slow": False, "lock_idle_ms": 0, "slow_path_reason": "is new"}
    statement = fields | {"calls": calls, "slow_path_calls": slow_path_calls}
    assert bool(list(notes(cast(StatementStatistics, statement)))) == has_note
