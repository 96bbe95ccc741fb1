"""Hides raftsql's system tables from a redirected program's queries of `sqlite_master`.

Programs count its rows to find out whether the database is new. SQLite lets no view take the name
of the schema table, but a common table expression can.
"""

from itertools import pairwise
from typing import Final

from raftsql_common.tokens import QUOTED, STRING, WORD, tokenize, word, words

_NAMES: Final = words("sqlite_master sqlite_schema")

_ROWID_NAMES: Final = words("rowid _rowid_ oid")

_BEFORE_COLUMN: Final = words("select distinct all , .")


def without_system_tables(sql: str) -> str:
    """Return a query that doesn't see the system tables.

    A common table expression has a rowid only as an ordinary column, which `*` would include. A
    query that uses both is therefore returned unchanged.
    """
    tokens = tokenize(sql)
    keys = [token.key if token.kind is not STRING else "" for token in tokens]
    used = {token.key for token in tokens if token.kind in (WORD, QUOTED)}
    names, rowids = sorted(used & _NAMES), sorted(used & _ROWID_NAMES)
    has_star = any(before in _BEFORE_COLUMN and key == "*" for before, key in pairwise(keys))
    if not names or (rowids and has_star) or word(tokens, 0) not in ("SELECT", "VALUES", "WITH"):
        return sql
    for index in reversed(range(len(keys) - 2)):  # `main.` would bypass the expression.
        if keys[index : index + 2] == ["MAIN", "."] and keys[index + 2] in _NAMES:
            sql = sql[: tokens[index].start] + " " + sql[tokens[index + 2].start :]
    columns = ", ".join(["*", *(f"rowid AS {name.lower()}" for name in rowids)])
    tables = ", ".join(
        f"{name.lower()} AS (SELECT {columns} FROM main.sqlite_master WHERE type != 'TABLE')"
        for name in names
    )
    if keys[0] != "WITH":
        return f"WITH {tables} {sql}"
    end = tokens[1 if word(tokens, 1) == "RECURSIVE" else 0].end
    return f"{sql[:end]} {tables},{sql[end:]}"
