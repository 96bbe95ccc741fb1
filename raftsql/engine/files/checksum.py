"""Computes a checksum of the schema and all rows, to compare the contents of two databases.

The checksum is logical. The computation ignores page layout, free pages and the system tables, so a
vacuumed copy, a backup and a rebuilt node all have the same checksum. The checksum covers the type
of each value, and the raw bytes of invalid UTF-8. An index is only counted. A partial index's
count is part of its table's digest, and any other index must have one entry for each row. The
segments of full-text indexes are only read, because they contain counters that differ between
nodes. If a full-text table doesn't store its own content, the checksum covers the terms in its
index instead.
With `cluster=True`, the checksum also covers sessions and the other replicated state.

The work is done in small steps within one read transaction. The caller can stop the computation
between steps.
"""

import hashlib
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from raftsql.engine.errors import DatabaseCorrupted, code_of, is_checksum_failure, with_code
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.authorizer import INTERNAL_PREFIX
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.engine.sqlite.schema import (
    GENERATED_STORED,
    OBJECTS_SQL,
    PLAIN,
    Schema,
    stored_columns,
)
from raftsql.engine.writes.sessions import WriteSessions
from raftsql.raft.messages import Position
from raftsql.sql.access import fold_name
from raftsql_common.exact_rows import exact_rows
from raftsql_common.tokens import quoted

STEP_BYTES: Final = 1 << 18
"""The number of encoded bytes to hash in one step, which takes about a millisecond."""

_DIGEST_BYTES: Final = 16

_INVALID_TEXT: Final = 1
"""The msgpack extension type for text that is not valid UTF-8."""

_TREES: Final = """SELECT s.name, tbl_name, partial FROM sqlite_schema AS s
    LEFT JOIN pragma_index_list(tbl_name) AS i ON i.name = s.name WHERE rootpage ORDER BY 1"""

_PAGES: Final = "SELECT pagetype, ncell, pgsize FROM temp.raftsql_pages WHERE name = ?"

_encoder: Final = msgspec.msgpack.Encoder()


class TableChecksum(msgspec.Struct, array_like=True, frozen=True):
    rows: int
    digest: bytes


class Checksum(msgspec.Struct, array_like=True, frozen=True):
    """The checksums of a database's schema and of each of its tables."""

    schema: bytes
    tables: dict[str, TableChecksum]

    @property
    def total(self) -> bytes:
        """A single digest of the schema and all tables."""
        digest = hashlib.blake2b(self.schema, digest_size=_DIGEST_BYTES)
        for name in sorted(self.tables):
            digest.update(_encoder.encode((name, self.tables[name])))
        return digest.digest()


class Difference(msgspec.Struct, array_like=True, frozen=True):
    """The parts in which two checksums differ: the schema, individual tables, or both."""

    schema: bool
    tables: list[str]

    def __bool__(self) -> bool:
        return self.schema or bool(self.tables)


def compare(left: Checksum, right: Checksum) -> Difference:
    """Return the difference between two checksums. The result is falsy if they are equal."""
    names = sorted(left.tables.keys() | right.tables.keys())
    return Difference(
        schema=left.schema != right.schema,
        tables=[name for name in names if left.tables.get(name) != right.tables.get(name)],
    )


def checksum_file(
    path: Path,
    on_start: Callable[[Position], None] = lambda position: None,
    on_step: Callable[[], None] = lambda: None,
    *,
    cluster: bool = False,
    indexes: bool = True,
    vfs: str = "",
) -> Checksum:
    """Return the current checksum of a database file.

    `on_start` is called with the log position of the read view. See `compute` for `on_step`.

    Raises:
        DatabaseCorrupted: A page has failed its checksum.
        apsw.Error: The file could not be read for another reason.
    """
    connection = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
    try:
        connection.execute("BEGIN")
        on_start(system_tables.position(connection)[0])
        return compute(connection, on_step, cluster=cluster, indexes=indexes)
    except apsw.Error as error:
        if is_checksum_failure(error):
            raise DatabaseCorrupted(path, error) from error
        raise
    finally:
        connection.close(True)


def compute(
    connection: apsw.Connection,
    on_step: Callable[[], None] = lambda: None,
    *,
    cluster: bool = False,
    indexes: bool = True,
) -> Checksum:
    """Return the checksum of the connection's read view.

    `on_step` is called after every `STEP_BYTES`, table and index. It may raise to stop the work.
    """
    assert connection.in_transaction, "a checksum needs a read transaction"
    tables = _cluster_checksums(connection) if cluster else {}
    schema = Schema(connection.execute(OBJECTS_SQL).fetchall())
    for name, kind in sorted(schema.kinds.items()):
        is_omitted = fold_name(name) in schema.segments or name.startswith(INTERNAL_PREFIX)
        if kind in ("table", "shadow") and not is_omitted:
            tables[name] = _table_checksum(connection, name, on_step)
    for table in schema.virtual.values():
        if table.contents:  # The table is contentless, or has external content.
            tables[f"{table.name}_data"] = _terms_checksum(connection, table.name, on_step)
    trees: list[Any] = connection.execute(_TREES).fetchall() if indexes else []
    for name, table, is_partial in trees:
        if name in tables:
            continue
        entries = _count_entries(connection, name, on_step)
        if table not in tables or table.startswith(INTERNAL_PREFIX):
            continue  # It need only be readable, like the segments of a full-text index.
        if is_partial:
            counted = _encoder.encode((tables[table], entries))
            digest = hashlib.blake2b(counted, digest_size=_DIGEST_BYTES).digest()
            tables[table] = TableChecksum(tables[table].rows, digest)
        elif entries != (rows := tables[table].rows):
            raise _corrupted(f"index {name} has {entries} entries, but its table has {rows} rows")
    return Checksum(_schema_digest(connection), tables)


def _count_entries(connection: apsw.Connection, tree: str, on_step: Callable[[], None]) -> int:
    """Walk the pages of a B-tree, and return its number of cells. Raises apsw.CorruptError."""
    connection.execute("CREATE VIRTUAL TABLE IF NOT EXISTS temp.raftsql_pages USING dbstat(main)")
    entries = read_bytes = 0
    for kind, cells, page_bytes in connection.execute(_PAGES, (tree,)):
        if kind == "corrupted":  # For example, a page of zeros, whose checksum is valid.
            raise _corrupted(f"{tree} has a malformed page")
        entries += cells
        read_bytes += page_bytes
        if read_bytes % STEP_BYTES == 0:
            on_step()
    on_step()
    return entries


def _corrupted(problem: str) -> apsw.Error:
    return with_code(apsw.CorruptError(problem), apsw.SQLITE_CORRUPT)


def _cluster_checksums(connection: apsw.Connection) -> dict[str, TableChecksum]:
    position, clock_ms = system_tables.position(connection)
    facts = connection.execute("SELECT * FROM sqlite_raftsql_facts ORDER BY name").fetchall()
    contents: dict[str, list[Any]] = {
        "position": [(position.index, position.term, clock_ms)],
        "facts": facts,
        "sessions": list(WriteSessions(connection).contents()),
        "history": connection.execute("SELECT * FROM sqlite_raftsql_history").fetchall(),
    }
    return {
        INTERNAL_PREFIX + name: TableChecksum(
            len(rows),
            hashlib.blake2b(_encoder.encode(rows), digest_size=_DIGEST_BYTES).digest(),
        )
        for name, rows in contents.items()
    }


def _schema_digest(connection: apsw.Connection) -> bytes:
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for setting in ("encoding", "user_version", "application_id"):
        digest.update(_encoder.encode(connection.pragma(setting)))
    for row in connection.execute(
        "SELECT type, name, tbl_name, sql FROM sqlite_schema"
        " WHERE substr(tbl_name, 1, ?1) != ?2 AND substr(name, 1, ?1) != ?2"
        " ORDER BY type, name",
        (len(INTERNAL_PREFIX), INTERNAL_PREFIX),
    ):
        digest.update(_encoder.encode(row))
    return digest.digest()


def _table_checksum(
    connection: apsw.Connection, name: str, on_step: Callable[[], None]
) -> TableChecksum:
    """Return the checksum of a table's rows, in primary key order."""
    # Skip VIRTUAL generated columns: they follow from the others, and computing them may fail.
    columns = stored_columns(connection, name, (PLAIN, GENERATED_STORED))
    return _rows_checksum(exact_rows(connection.execute, f"main.{quoted(name)}", columns), on_step)


def _terms_checksum(
    connection: apsw.Connection, name: str, on_step: Callable[[], None]
) -> TableChecksum:
    """Return the checksum of every occurrence of a term in the index of an FTS5 table."""
    terms, cursor = "temp.raftsql_terms", connection.cursor()
    cursor.execute(f"CREATE VIRTUAL TABLE {terms} USING fts5vocab(main, {quoted(name)}, instance)")
    try:
        columns = ["term", "doc", "col", "offset"]
        return _rows_checksum(exact_rows(cursor.execute, terms, columns), on_step)
    except apsw.CorruptError as error:
        if code_of(error) != apsw.SQLITE_CORRUPT_VTAB:
            raise
        # SQL can corrupt such an index on all nodes, for example by deleting the wrong values.
        return TableChecksum(0, bytes(_DIGEST_BYTES))
    finally:
        cursor.close(force=True)
        connection.execute(f"DROP TABLE IF EXISTS {terms}")


def _rows_checksum(source: Iterable[Sequence[Any]], on_step: Callable[[], None]) -> TableChecksum:
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    encode_into, buffer, rows = _encoder.encode_into, bytearray(), 0
    for row in source:
        rows += 1
        start = len(buffer)
        try:
            encode_into(row, buffer, start)
        except UnicodeEncodeError:
            del buffer[start:]
            buffer += _encode_invalid_text(row)
        if len(buffer) >= STEP_BYTES:
            digest.update(buffer)
            buffer.clear()
            on_step()
    digest.update(buffer)
    on_step()
    return TableChecksum(rows, digest.digest())


def _encode_invalid_text(row: Sequence[Any]) -> bytes:
    """Encode a row that contains invalid UTF-8, which a msgpack string cannot hold."""
    return _encoder.encode(
        [
            msgspec.msgpack.Ext(_INVALID_TEXT, value.encode("utf-8", "surrogateescape"))
            if isinstance(value, str)
            else value
            for value in row
        ]
    )
