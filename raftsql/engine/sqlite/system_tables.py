"""raftsql's system tables, which are updated in the same transactions as the user's data.

The table names start with `sqlite_raftsql_`, so SQLite does not allow dropping, altering or
indexing the tables. In sqlite_schema, the tables have the type `TABLE` in uppercase. SQLite ignores
the case of the type, but tools that list tables with `WHERE type = 'table'` skip the system tables.
Creating the tables and setting their type briefly requires a writable schema.
"""

import re
from pathlib import Path
from typing import Any, Final

import apsw

from raftsql.engine.errors import StateMachineStopped, UnsupportedVersion
from raftsql.engine.sqlite.connection import FORMAT_VERSION
from raftsql.raft.messages import Position
from raftsql.sql.access import NO_USERS, Access, decode_access
from raftsql.sql.commands import (
    MAX_CLUSTER_VERSION,
    ClusterState,
    Metadata,
    decode_cluster_state,
    decode_metadata,
    decode_number,
)

TABLES: Final = """
CREATE TABLE sqlite_raftsql_position(
    log_index INTEGER PRIMARY KEY,
    term INTEGER NOT NULL,
    clock_ms INTEGER NOT NULL,
    answers BLOB NOT NULL
) STRICT;
CREATE TABLE sqlite_raftsql_facts(name TEXT PRIMARY KEY, value BLOB NOT NULL) STRICT, WITHOUT ROWID;
CREATE TABLE sqlite_raftsql_sessions(
    number INTEGER PRIMARY KEY,
    nonce BLOB NOT NULL,
    keep_ms INTEGER NOT NULL,
    active_ms INTEGER NOT NULL
) STRICT;
CREATE TABLE sqlite_raftsql_history(
    log_index INTEGER PRIMARY KEY,
    clock_ms INTEGER NOT NULL,
    content BLOB NOT NULL
) STRICT;
INSERT INTO sqlite_raftsql_position VALUES (0, 0, 0, x'');
"""
"""The SQL that creates the system tables. The history table holds the change feed."""

_SET_TYPE: Final = "UPDATE sqlite_schema SET type = 'TABLE' WHERE name GLOB 'sqlite_raftsql_*';"

# The position table has one row per batch of commands, with the batch's last index and the results
# that clients may retry. The newest row is the applied position. An older row stays until all its
# results are acknowledged. A batch thus costs one insert and one delete, usually in the same page.

POSITION_SQL: Final = (
    "SELECT log_index, term, clock_ms FROM main.sqlite_raftsql_position"
    " ORDER BY log_index DESC LIMIT 1"
)
"""A query for the applied index, term and clock, which identify a read view."""

MEMBERSHIP: Final = "membership"

FORMAT: Final = "format"

KEPT: Final = "kept"
"""The key in the facts table for the index of the last KEEP_DATA entry."""

AGE: Final = "age"
"""The key in the facts table for the clock that expires sessions, in milliseconds."""

WATCHED: Final = "watched"
"""The key in the facts table for the state of the change feed (`changes.Watched`)."""

CLUSTER: Final = "cluster"
"""The key in the facts table for the `ClusterState`."""

METADATA: Final = "metadata"

LINEAGE: Final = "lineage"
"""The key in the facts table for the log's timelines (`raftsql.engine.lineage.Lineage`)."""

ACCESS: Final = "access"
"""The key in the facts table for the users and grants (`raftsql.sql.access.Access`)."""


def create(connection: apsw.Connection) -> None:
    """Create the system tables if they are missing. Reject a file from another release."""
    if connection.table_exists("main", "sqlite_raftsql_position"):
        check_supported(connection, cluster_state(connection))
        value = (get_fact(connection, FORMAT) or b"").decode(errors="replace")
        if value != str(FORMAT_VERSION):
            raise StateMachineStopped(
                f"database {connection.filename} has format version {value}, but this release"
                f" needs version {FORMAT_VERSION}; use the release of raftsql that created it"
            )
        return
    connection.execute("BEGIN IMMEDIATE")
    _define(connection, TABLES + _SET_TYPE)
    set_fact(connection, FORMAT, b"%d" % FORMAT_VERSION)
    connection.execute("COMMIT")


def _define(connection: apsw.Connection, tables: str) -> None:
    connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 0)
    connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)
    try:
        connection.execute(tables)
    finally:
        connection.config(apsw.SQLITE_DBCONFIG_WRITABLE_SCHEMA, 0)
        connection.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)


_PLACEHOLDER_TABLES: Final = "".join(
    f"CREATE TEMP TABLE {definition};"
    for definition in re.findall(r"CREATE TABLE (.*?);", TABLES, re.DOTALL)
)


def hide(connection: apsw.Connection) -> None:
    """Hide the system tables from a reader behind empty temporary tables with the same names.

    SQLite resolves an unqualified name in `temp` first.
    """
    connection.execute("PRAGMA query_only = OFF")
    _define(connection, _PLACEHOLDER_TABLES)
    connection.execute("PRAGMA query_only = ON")


def get_fact(connection: apsw.Connection, name: str) -> bytes | None:
    sql = "SELECT value FROM main.sqlite_raftsql_facts WHERE name = ?"
    value: Any = connection.execute(sql, (name,)).get
    return None if value is None else bytes(value)


SET_FACT: Final = "INSERT OR REPLACE INTO sqlite_raftsql_facts VALUES (?, ?)"


def set_fact(connection: apsw.Connection, name: str, value: bytes) -> None:
    """Store a named value in the facts table, in the open transaction."""
    connection.execute(SET_FACT, (name, value))


def cluster_state(connection: apsw.Connection) -> ClusterState:
    value = get_fact(connection, CLUSTER)
    return ClusterState() if value is None else decode_cluster_state(value)


def metadata(connection: apsw.Connection) -> Metadata:
    value = get_fact(connection, METADATA)
    return Metadata() if value is None else decode_metadata(value)


def kept_index(connection: apsw.Connection) -> int:
    value = get_fact(connection, KEPT)
    return 0 if value is None else decode_number(value)


def check_supported(connection: apsw.Connection, state: ClusterState) -> None:
    """Raise UnsupportedVersion if this release is too old for the cluster version in `state`."""
    if state.version > MAX_CLUSTER_VERSION:
        raise UnsupportedVersion(Path(connection.filename), state.version, MAX_CLUSTER_VERSION)


def access(connection: apsw.Connection) -> Access:
    value = get_fact(connection, ACCESS)
    return NO_USERS if value is None else decode_access(value)


def position(connection: apsw.Connection) -> tuple[Position, int]:
    """Return the last applied log position, and the clock of the last command."""
    index, term, clock_ms = connection.execute(POSITION_SQL).get
    return Position(index=index, term=term), clock_ms


INSERT_BATCH: Final = "INSERT INTO sqlite_raftsql_position VALUES (?, ?, ?, ?)"

DELETE_BATCH: Final = "DELETE FROM sqlite_raftsql_position WHERE log_index = ?"

DELETE_BATCHES: Final = "DELETE FROM sqlite_raftsql_position"


RESULTS: Final = "SELECT log_index, answers FROM sqlite_raftsql_position ORDER BY log_index"
"""A query for the last index and the packed results of each stored batch."""

SESSIONS: Final = (
    "SELECT number, nonce, keep_ms, active_ms FROM sqlite_raftsql_sessions ORDER BY number"
)

UPSERT_SESSION: Final = "INSERT OR REPLACE INTO sqlite_raftsql_sessions VALUES (?, ?, ?, ?)"

DELETE_SESSION: Final = "DELETE FROM sqlite_raftsql_sessions WHERE number = ?"
