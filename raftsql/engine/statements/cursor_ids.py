"""Rejects a write that uses the cursor ID of an FTS5 table.

An FTS5 table has a hidden column with the table's name, whose value identifies the current search.
Each connection numbers its searches independently, so the value differs between nodes. Auxiliary
functions such as bm25() look up a search by that number.

The check reads the statement's bytecode, in which SQLite has resolved every name and expanded every
view and trigger. SQLite passes MATCH to the virtual table without reading the hidden column. Any
other use of the column compiles to a VColumn instruction.

For ORDER BY rank, FTS5 runs an internal query that passes the hidden column to the rank function.
A search can name any SQL function as its rank function, so that plan is rejected too.
"""

from collections.abc import Collection
from typing import Final

import apsw

from raftsql.engine.errors import StatementFailure
from raftsql.engine.sqlite.bytecode import inspect_bytecode
from raftsql.sql.classify import leading_word, without_leading_blank
from raftsql_common.stored_types import ErrorCode, Failed
from raftsql_common.tokens import quoted, words

_AUXILIARY_FUNCTIONS: Final = words("bm25 fts5_get_locale highlight snippet")

_USES_CURSOR_ID: Final = Failed(
    ErrorCode.NONDETERMINISTIC,
    0,
    "a write cannot read the hidden column of an FTS5 table or call a function such as bm25() or"
    " snippet(), because they use a cursor ID that differs between nodes; use MATCH and the rank"
    " column, or read the value with a separate SELECT",
)

_SORTS_BY_RANK: Final = Failed(
    ErrorCode.NONDETERMINISTIC,
    0,
    "a write cannot use ORDER BY rank on an FTS5 table, because FTS5 then sorts with a cursor ID"
    " that differs between nodes; use ORDER BY +rank",
)

_ORDER_BY_RANK: Final = 0x20
"""The flag in FTS5's number for a plan that means that FTS5 sorts the rows by rank."""


def check_cursor_ids(connection: apsw.Connection, sql: str, fts5_tables: Collection[str]) -> None:
    """Check that one statement doesn't use a cursor ID of the given tables.

    The caller must disable the authorizer.

    Raises:
        StatementFailure: The statement uses a cursor ID.
        apsw.Error: The bytecode is not available, so the statement must not run.
    """
    if leading_word(sql) == "PRAGMA":  # It has no expressions, and compiling it can have effects.
        return
    uses = inspect_bytecode(connection, without_leading_blank(sql))
    if not uses.tables:
        return
    # SQLite resolves an auxiliary function only if its first argument is a column or the rowid of
    # the table.
    calls_auxiliary = not uses.functions.isdisjoint(_AUXILIARY_FUNCTIONS)
    for name in map(quoted, fts5_tables):
        try:
            probe = inspect_bytecode(connection, f"SELECT t.{name} FROM main.{name} AS t")
        except apsw.SQLError:  # SQLite can't open this table, so the statement doesn't use it.
            continue
        (hidden,) = probe.columns
        if hidden in uses.columns or (calls_auxiliary and hidden[0] in uses.tables):
            raise StatementFailure(_USES_CURSOR_ID, ran=False)
        if any(table == hidden[0] and plan & _ORDER_BY_RANK for table, plan in uses.plans):
            raise StatementFailure(_SORTS_BY_RANK, ran=False)
