"""Creates backups for users: a plain SQLite file without the system tables, or an SQL dump.

The system tables are removed from a copy of the database. SQLite does not allow dropping a table
whose name starts with `sqlite_`, so the system tables are renamed first. The freed pages are
overwritten with zeros, because the pages contain stored results and secrets.

An SQL dump preserves every value exactly, and can be loaded into plain SQLite.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw

from raftsql.engine.files import checksum, snapshot
from raftsql.engine.files.checksum import Checksum
from raftsql.engine.functions.registry import add_functions
from raftsql.engine.sqlite.authorizer import INTERNAL_PREFIX, SAMPLES
from raftsql.engine.sqlite.schema import PLAIN, stored_columns, tables_with_prefix
from raftsql_common.exact_rows import exact_rows
from raftsql_common.tokens import WORD, literal, quoted, terminated, tokenize


def checksum_of(path: Path) -> Checksum:
    """Return the checksum of a backup file, for comparison with the cluster's checksum."""
    connection = snapshot.open_immutable(path)
    connection.execute("BEGIN")
    try:
        return checksum.compute(connection)
    finally:
        connection.close(True)


def remove_internals(path: Path) -> None:
    """Drop the system tables from a file that no other connection has open."""
    connection = _open_writable(path)
    renamed = _free_prefix(connection)
    connection.pragma("writable_schema", True)
    # SQLite finds an automatic index by name when it parses the table, so rename the indexes too.
    connection.execute(
        "UPDATE sqlite_schema SET tbl_name = ?2 || substr(tbl_name, length(?1) + 1),"
        " name = CASE WHEN name = tbl_name THEN ?2 || substr(name, length(?1) + 1)"
        "   ELSE 'sqlite_autoindex_' || ?2 || substr(name, 18 + length(?1)) END,"
        " sql = replace(sql, ?1, ?2)"
        " WHERE substr(tbl_name, 1, length(?1)) = ?1",
        (INTERNAL_PREFIX, renamed),
    )
    connection.close()
    connection = _open_writable(path)
    for name in tables_with_prefix(connection, renamed):
        connection.execute(f"DROP TABLE {quoted(name)}")
    connection.close()


def _free_prefix(connection: apsw.Connection) -> str:
    """Return a prefix that no name in the schema starts with, for renaming the system tables."""
    names = [str(name).lower() for (name,) in connection.execute("SELECT name FROM sqlite_schema")]
    prefix = INTERNAL_PREFIX.removeprefix("sqlite_")
    while any(name.startswith(prefix) for name in names):
        prefix = f"_{prefix}"
    return prefix


def _open_writable(path: Path) -> apsw.Connection:
    connection = add_functions(apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE))
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
    # An unfinished backup is discarded, so these changes need not survive a crash.
    connection.execute("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
    connection.pragma("secure_delete", True)
    return connection


def dump(connection: apsw.Connection) -> Iterator[str]:
    """Yield the SQL statements that recreate the database, each ending with a semicolon."""
    assert connection.in_transaction, "a dump needs a read transaction"
    objects: list[Any] = connection.execute(
        "SELECT type, name, rootpage, sql FROM sqlite_schema"
        " WHERE substr(tbl_name, 1, ?1) != ?2 ORDER BY rowid",
        (len(INTERNAL_PREFIX), INTERNAL_PREFIX),
    ).fetchall()
    yield "PRAGMA foreign_keys = OFF;\n"
    yield "BEGIN TRANSACTION;\n"
    for setting in ("user_version", "application_id"):
        yield f"PRAGMA {setting} = {connection.pragma(setting)};\n"
    tables = [(name, sql) for kind, name, root, sql in objects if kind == "table" and root]
    virtual = [(name, sql) for kind, name, root, sql in objects if kind == "table" and not root]
    if virtual:
        yield "PRAGMA writable_schema = ON;\n"
    for name, sql in tables:
        yield from _table(connection, name, sql)
    for name, sql in virtual:
        values = ", ".join(literal(value) for value in ("table", name, name, 0, sql))
        yield (
            f"INSERT INTO sqlite_schema(type, name, tbl_name, rootpage, sql) VALUES ({values});\n"
        )
    if any(_has_autoincrement(sql) for _, sql in tables):
        yield "DELETE FROM sqlite_sequence;\n"
        yield from _rows(connection, "sqlite_sequence")
    for kind in ("index", "view", "trigger"):
        yield from (
            terminated(sql)
            for object_type, _, _, sql in objects
            if object_type == kind and sql is not None
        )
    yield "COMMIT;\n"
    if virtual:
        # RESET turns the setting off and reloads the schema, which now has the virtual tables.
        yield "PRAGMA writable_schema = RESET;\n"


def _table(connection: apsw.Connection, name: str, sql: str | None) -> Iterator[str]:
    if name in ("sqlite_sequence", SAMPLES):  # SQLite creates both tables itself.
        return
    if name.startswith("sqlite_stat"):
        yield "ANALYZE sqlite_schema;\n"  # This creates the statistics table.
    else:
        yield terminated(sql or "")
    yield from _rows(connection, name)


def _has_autoincrement(sql: str | None) -> bool:
    """Return whether a table definition uses AUTOINCREMENT.

    SQLite creates sqlite_sequence only for such a table. The source database may contain
    sqlite_sequence anyway, because SQLite keeps it after the last AUTOINCREMENT table is dropped.
    """
    return any(token.kind is WORD and token.key == "AUTOINCREMENT" for token in tokenize(sql or ""))


def _rows(connection: apsw.Connection, name: str) -> Iterator[str]:
    columns = stored_columns(connection, name, (PLAIN,))
    into = f"INSERT INTO {quoted(name)}({', '.join(columns)}) VALUES ("
    for row in exact_rows(connection.execute, f"main.{quoted(name)}", columns):
        yield into + ", ".join(map(literal, row)) + ");\n"
