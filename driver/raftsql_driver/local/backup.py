"""Copies the cluster's database into a local SQLite database, for `Connection.backup()`.

The copy uses ordinary queries, so it needs only the permission to read the tables. A virtual table
is copied as SQLite's own dumps do it: its definition goes directly into `sqlite_schema`, and its
shadow tables are copied like other tables. The local SQLite therefore doesn't need the module.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeAlias

from raftsql_common.tokens import quoted
from raftsql_driver.errors import NotSupportedError
from raftsql_driver.local.copy import rowid_name, without_adapters

Query: TypeAlias = Callable[[str], Iterable[Any]]

_DEFINITIONS: Final = """SELECT type, name, sql FROM sqlite_schema
    WHERE sql IS NOT NULL AND name NOT GLOB 'sqlite_*' ORDER BY type = 'trigger', rowid"""
"""Triggers come last, so that the copied rows don't fire them."""

_SEQUENCES: Final = "SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"


def copy_database(query: Query, local: sqlite3.Connection) -> None:
    """Fill the empty database `local`. All calls of `query` must read the same snapshot."""
    local.executescript("PRAGMA foreign_keys = OFF; PRAGMA ignore_check_constraints = ON; BEGIN")
    for kind, name, sql in list(query(_DEFINITIONS)):
        if sql.startswith("CREATE VIRTUAL"):
            _define_virtual_table(local, name, sql)
            continue
        try:
            local.execute(sql)
        except sqlite3.OperationalError as error:
            raise NotSupportedError(
                f"cannot copy the {kind} {name} into Python's SQLite {sqlite3.sqlite_version}"
                f" ({error}); run `raftsql backup FILE`"
            ) from None
        if kind == "table":
            _copy_rows(query, local, name)
    if local.execute(_SEQUENCES).fetchall():
        local.execute("DELETE FROM sqlite_sequence")
        _copy_rows(query, local, "sqlite_sequence")
    for pragma in ("user_version", "application_id"):
        ((value,),) = query(f"PRAGMA {pragma}")
        local.execute(f"PRAGMA {pragma} = {int(value)}")
    local.execute("COMMIT")


def _define_virtual_table(local: sqlite3.Connection, name: str, sql: str) -> None:
    local.execute("PRAGMA writable_schema = ON")
    insert = "INSERT INTO sqlite_master VALUES ('table', ?, ?, 0, ?)"
    local.executemany(insert, without_adapters([(name, name, sql)]))
    local.execute("PRAGMA writable_schema = OFF")


def _copy_rows(query: Query, local: sqlite3.Connection, table: str) -> None:
    """Copy the rowids and all columns that are not generated."""
    columns = local.execute(f"PRAGMA table_xinfo({quoted(table)})").fetchall()
    names = rowid_name(local, table, [name for _, name, *_ in columns])
    names += [quoted(name) for _, name, *_, is_generated in columns if not is_generated]
    listed, marks = ", ".join(names), ", ".join("?" * len(names))
    rows = without_adapters(query(f"SELECT {listed} FROM {quoted(table)}"))
    local.executemany(f"INSERT INTO {quoted(table)}({listed}) VALUES ({marks})", rows)
