"""The calls that stand for a statement: those that the nodes have kept, and stand-ins for writes.

The copy already shows the effect of every write. An INSERT would violate a constraint there, and a
DELETE would find nothing. A *stand-in* writes the table's newest rows instead, which runs the same
triggers and foreign keys, and maintains the same indexes.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import apsw

from raftsql.advisor.candidates import TableSchema
from raftsql.sql.access import fold_name
from raftsql_common.tokens import quoted, tokenize

MAX_STAND_IN_ROWS: Final = 100

_SAFE_ERROR: Final = re.compile("no such (?:table|column|function)|constraint failed")
"""The only parts of an error message that are shown, because the rest can quote a value."""


class StatementTotals(NamedTuple):
    sql: str
    """The text without its values."""
    calls: int = 1
    rows: int = 1
    total_ms: float = 0
    """The time on the cluster, which is only reported."""
    is_plain_insert: bool = False
    """Whether a stand-in does all that the statement does, so that the nodes keep no call."""


@dataclass(frozen=True, eq=False)
class Sample:
    """One call of a statement. Its text and its parameters must never be shown."""

    statement: StatementTotals
    sql: str = field(repr=False)
    """Empty if no call of the statement was kept."""
    parameters: Any = field(default=None, repr=False)
    is_under_lock: bool = True
    weight: float = 1
    """The number of calls for which this one stands."""
    is_usual: bool = True
    """False if the call was kept only because it was the slowest."""
    has_foreign_keys: bool = True


class SampleFailed(Exception):
    """A sample can't run on the copy. The message contains no value."""


@contextmanager
def hiding_values() -> Iterator[None]:
    """Turn a sample's error into SampleFailed."""
    try:
        yield
    except apsw.FullError, apsw.IOError, SampleFailed:
        raise  # Continuing after an error of the disk would change the advice.
    except Exception as error:
        known = _SAFE_ERROR.search(str(error))
        problem = known[0] if known else type(error).__name__
        raise SampleFailed(f"a call fails on the copy: {problem}") from None


def written_table(statement: StatementTotals) -> tuple[str, bool]:
    """Return the lowercase name of an INSERT's or DELETE's table, and whether it inserts."""
    match [token.key for token in tokenize(statement.sql)]:
        case ["INSERT", "OR", _, word, *rest] | ["INSERT" | "REPLACE" | "DELETE", word, *rest]:
            name = rest[2:3] if rest[1:2] == ["."] else rest[:1]  # Skip the schema's name.
            return fold_name("".join(name)), word == "INTO"
    return "", False


def newest_rows(table: TableSchema, count: int) -> str:
    return f"FROM {quoted(table.name)} ORDER BY {' DESC, '.join(table.key)} DESC LIMIT {count}"


def stand_in(statement: StatementTotals, table: TableSchema, *, inserts: bool) -> Sample:
    """Return a write that inserts or deletes as many rows as the statement's average call."""
    rows = min(max(statement.rows // max(statement.calls, 1), 1), MAX_STAND_IN_ROWS)
    name, key, columns = quoted(table.name), ", ".join(table.key), ", ".join(table.stored)
    newest = newest_rows(table, rows)
    if inserts:  # Foreign keys would treat each replaced row as deleted.
        sql = f"REPLACE INTO {name} ({columns}) SELECT {columns} {newest}"
    else:
        sql = f"DELETE FROM {name} WHERE ({key}) IN (SELECT {key} {newest})"
    return Sample(statement, sql, weight=statement.rows / rows, has_foreign_keys=not inserts)
