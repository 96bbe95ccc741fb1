"""Copies the cluster's database into a local SQLite database, for `Connection.backup()`."""

from __future__ import annotations

import sqlite3

from raftsql_common.exact_rows import Query
from raftsql_common.tokens import literal
from raftsql_driver.errors import NotSupportedError
from raftsql_driver.local.copy import without_adapters
from raftsql_driver.sql.export import Rows, Style, walk


def copy_database(query: Query, local: sqlite3.Connection) -> None:
    """Fill the empty database `local`. All calls of `query` must read the same snapshot."""
    local.executescript("PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON; BEGIN")
    for step in walk(query, Style.COPY):
        if isinstance(step, Rows):
            _insert(local, step)
            continue
        try:
            local.execute(step.sql)
        except sqlite3.OperationalError as error:
            raise NotSupportedError(
                f"cannot copy {step.name} into Python's SQLite {sqlite3.sqlite_version}"
                f" ({error}); run `raftsql backup FILE`"
            ) from None
    local.execute("COMMIT")


def _insert(local: sqlite3.Connection, rows: Rows) -> None:
    """Bind the values, because an older SQLite may round a number that it reads from SQL."""
    insert = f"{rows.insert} ({','.join('?' * len(rows.columns))})"
    for row in rows.values:
        try:
            local.executemany(insert, without_adapters([row]))
        except UnicodeEncodeError:  # sqlite3 can't bind TEXT that is not valid UTF-8.
            marks = ",".join(literal(value) if isinstance(value, str) else "?" for value in row)
            others = [value for value in row if not isinstance(value, str)]
            local.executemany(f"{rows.insert} ({marks})", without_adapters([others]))
