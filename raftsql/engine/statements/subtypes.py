"""Finds an index that depends on the subtype of a value.

The result of a function such as json() has a subtype, which functions such as json_quote() read.
SQLite doesn't store subtypes, but it computes a new index entry from the values before they are
stored. The entry then doesn't match its row, and SQLite later reports the index as corrupt.
"""

from typing import Final

import apsw

from raftsql.engine.sqlite.bytecode import inspect_bytecode
from raftsql.engine.sqlite.schema import Schema
from raftsql.sql.access import fold_name
from raftsql.sql.allowlist import SUBTYPE_FUNCTIONS
from raftsql_common.tokens import quoted

INDEXES_SUBTYPE: Final = (
    "index {} cannot use {}(), because SQLite can compute different results for a new row and a"
    " stored row, which corrupts the index; index a STORED generated column instead"
)


def find_subtype_index(connection: apsw.Connection, schema: Schema) -> tuple[str, str] | None:
    """Return the first index that calls one of `SUBTYPE_FUNCTIONS`, and that function.

    The call may be in an expression, in the WHERE clause, or in a VIRTUAL generated column that the
    index uses. The caller must disable the authorizer.
    """
    tables = {
        each.table
        for each in schema.objects
        if each.may_read_subtypes and each.kind in ("table", "index")
    }
    if not tables:
        return None
    sql = "SELECT name, tbl_name FROM sqlite_schema WHERE type = 'index' ORDER BY name"
    for name, table in connection.execute(sql).fetchall():
        if fold_name(str(table)) in tables:
            uses = inspect_bytecode(connection, f"REINDEX main.{quoted(str(name))}")
            if functions := uses.functions & SUBTYPE_FUNCTIONS:
                return str(name), min(functions).lower()
    return None
