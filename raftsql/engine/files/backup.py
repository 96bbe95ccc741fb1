"""Creates backups for users: a plain SQLite file without the system tables.

The system tables are removed from a copy of the database. SQLite does not allow dropping a table
whose name starts with `sqlite_`, so the system tables are renamed first. The freed pages are
overwritten with zeros, because the pages contain stored results and secrets.
"""

from pathlib import Path

import apsw

from raftsql.engine.files import checksum, snapshot
from raftsql.engine.files.checksum import Checksum
from raftsql.engine.functions.registry import add_functions
from raftsql.engine.sqlite.authorizer import INTERNAL_PREFIX
from raftsql.engine.sqlite.schema import tables_with_prefix
from raftsql_common.tokens import quoted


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
