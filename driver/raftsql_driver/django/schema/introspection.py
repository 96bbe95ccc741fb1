"""Introspection that can read any table's definition.

To find collations, Django splits the definition at every `", "`, and raises IndexError for a list
such as `1, 2, 3` in a check or a default. This backend introspects tables more often than Django's.
"""

import re
from itertools import pairwise
from typing import Any, Final

from django.db.backends.sqlite3 import introspection as sqlite

from raftsql_common.tokens import OPERATOR, WORD, ascii_upper, tokenize

_SHORT_ITEM: Final = re.compile(r", .?\s*, ", re.DOTALL)


def breaks_sqlite_backend(sql: str) -> bool:
    """Return whether Django's own introspection fails if a column's definition ends with `sql`."""
    return bool(_SHORT_ITEM.search(f"{sql}, "))


class DatabaseIntrospection(sqlite.DatabaseIntrospection):
    def _get_column_collations(self, cursor: Any, table_name: str) -> dict[str, str | None]:
        query = (
            "SELECT c.name, t.sql FROM sqlite_schema AS t, pragma_table_xinfo(t.name) AS c"
            " WHERE t.type = 'table' AND t.name = %s"
        )
        rows = cursor.execute(query, [table_name]).fetchall()
        declared = _collations(rows[0][1]) if rows else {}
        return {name: declared.get(ascii_upper(name)) for name, _ in rows}


def _collations(sql: str) -> dict[str, str]:
    """Return the collations that a CREATE TABLE statement declares, by uppercase column name."""
    collations, column, depth = {}, "", 0
    for token, following in pairwise(tokenize(sql)):
        if token.kind is OPERATOR:
            depth += (token.key == "(") - (token.key == ")")
            if depth == 1 and token.key in ("(", ","):
                column = ascii_upper(following.key)
        elif depth == 1 and token.kind is WORD and token.key == "COLLATE":
            collations[column] = sql[following.start : following.end]
    return collations
