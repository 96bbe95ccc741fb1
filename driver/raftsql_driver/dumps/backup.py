"""Copies the cluster's database into a local SQLite database, for `Connection.backup()`."""

import sqlite3
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from raftsql_common.exact_rows import Query
from raftsql_common.tokens import literal
from raftsql_driver.dumps.export import InsertRows, Style, walk
from raftsql_driver.errors import NotSupportedError

_NATIVE_ADAPTERS: Final = [(kind, sqlite3.PrepareProtocol) for kind in (int, float, str, bytes)]


def copy_database(query: Query, local: sqlite3.Connection) -> None:
    """Fill the empty database `local`. All calls of `query` must read the same snapshot."""
    local.executescript("PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON; BEGIN")
    for step in walk(query, Style.COPY):
        if isinstance(step, InsertRows):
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


def _insert(local: sqlite3.Connection, rows: InsertRows) -> None:
    """Bind the values, because an older SQLite may round a number that it reads from SQL."""
    insert = f"{rows.insert} ({','.join('?' * len(rows.columns))})"
    for row in rows.values:
        try:
            local.execute(insert, _without_adapters(row))
        except UnicodeEncodeError:  # sqlite3 can't bind TEXT that is not valid UTF-8.
            marks = ",".join(literal(value) if isinstance(value, str) else "?" for value in row)
            others = [value for value in row if not isinstance(value, str)]
            local.execute(f"{rows.insert} ({marks})", _without_adapters(others))


def _without_adapters(values: Sequence[Any]) -> Sequence[Any]:
    """Return parameters that sqlite3 stores unchanged, whichever adapters it has."""
    if not any(key in sqlite3.adapters for key in _NATIVE_ADAPTERS):
        return values
    return [None if value is None else _Protected(value) for value in values]


class _Protected(NamedTuple):
    """A value that sqlite3 binds without applying an adapter."""

    value: Any

    def __conform__(self, _: object) -> Any:
        return self.value
