"""A checksum of the schema and of all rows, to tell whether two databases have the same content.

It is logical: page layout, free pages, indexes and the cluster's tables do not count, so a vacuumed
copy, a backup and a rebuilt node agree. Each value counts with its type, and invalid UTF-8 by its
bytes. The segments of full-text indexes are left out, because their layout depends on how entries
were grouped into transactions. With `cluster`, sessions and other state of the cluster count too.
The work is done in steps, in one read transaction; callers may stop between two steps.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any, Final

import apsw
import msgspec

from raftsql.engine import system_tables
from raftsql.engine.authorizer import INTERNAL_PREFIX
from raftsql.engine.connection import (
    ConnectionKind,
    exact_text,
    has_invalid_bytes,
    open_connection,
    text_bytes,
)
from raftsql.engine.errors import stop_for
from raftsql.engine.schema import (
    GENERATED_STORED,
    OBJECTS_SQL,
    PLAIN,
    Schema,
    stored_columns,
)
from raftsql.engine.sessions import Sessions
from raftsql.raft.messages import Position
from raftsql.sql.access import folded
from raftsql_proto.tokens import quoted

STEP_BYTES: Final = 1 << 18
"""Canonical bytes in one step: about a millisecond's work."""

_DIGEST_BYTES: Final = 16

_DAMAGED_TEXT: Final = 1
"""The msgpack extension that stands for text whose bytes are not UTF-8."""

_encoder: Final = msgspec.msgpack.Encoder()


class TableChecksum(msgspec.Struct, array_like=True, frozen=True):
    rows: int
    digest: bytes


class Checksum(msgspec.Struct, array_like=True, frozen=True):
    """The checksum of a database: its schema, and each table."""

    schema: bytes
    tables: dict[str, TableChecksum]

    @property
    def total(self) -> bytes:
        """One digest over all of it: equal when everything is."""
        digest = hashlib.blake2b(self.schema, digest_size=_DIGEST_BYTES)
        for name in sorted(self.tables):
            digest.update(_encoder.encode((name, self.tables[name])))
        return digest.digest()


class Difference(msgspec.Struct, array_like=True, frozen=True):
    """The difference of two checksums: the schema, or the tables with these names."""

    schema: bool
    tables: list[str]

    def __bool__(self) -> bool:
        return self.schema or bool(self.tables)


def compare(left: Checksum, right: Checksum) -> Difference:
    """Name what differs between two databases; the result is false when nothing does."""
    names = sorted(left.tables.keys() | right.tables.keys())
    return Difference(
        schema=left.schema != right.schema,
        tables=[name for name in names if left.tables.get(name) != right.tables.get(name)],
    )


def checksum_file(
    path: Path,
    begun: Callable[[Position], None] = lambda position: None,
    between: Callable[[], None] = lambda: None,
    *,
    cluster: bool = False,
    vfs: str = "",
) -> Checksum:
    """Sum a database as it is now; `begun` hears its position, and nothing that is applied later is
    summed. `between` is called between two steps, and what it raises ends the work."""
    connection = open_connection(path, ConnectionKind.SERVICE, vfs=vfs)
    try:
        connection.execute("BEGIN")
        begun(system_tables.position(connection)[0])
        steps = in_steps(connection, cluster=cluster)
        while (found := next(steps)) is None:
            between()
        return found
    except apsw.Error as error:
        raise stop_for(path, error) from error
    finally:
        connection.close(True)


def compute(connection: apsw.Connection, *, cluster: bool = False) -> Checksum:
    """Sum the whole database in one go."""
    return next(found for found in in_steps(connection, cluster=cluster) if found is not None)


def in_steps(connection: apsw.Connection, *, cluster: bool = False) -> Generator[Checksum | None]:
    """Sum the database, and yield None after every STEP_BYTES and the sum at the end."""
    assert connection.in_transaction, "a checksum is of one moment: hold a read transaction"
    with exact_text():
        schema = _schema_digest(connection)
        names = list(_summed_tables(connection))
    tables = _cluster_sums(connection) if cluster else {}
    for name in names:
        tables[name] = yield from _table_sum(connection, name)
    yield Checksum(schema, tables)


def _cluster_sums(connection: apsw.Connection) -> dict[str, TableChecksum]:
    position, clock_ms = system_tables.position(connection)
    facts = connection.execute("SELECT * FROM sqlite_raftsql_facts ORDER BY name").fetchall()
    contents: dict[str, list[Any]] = {
        "position": [(position.index, position.term, clock_ms)],
        "facts": facts,
        "sessions": list(Sessions(connection).contents()),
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
        digest.update(_canonical(row))
    return digest.digest()


def _summed_tables(connection: apsw.Connection) -> Iterator[str]:
    """Every table with rows of its own, in the order of their names."""
    schema = Schema(connection.execute(OBJECTS_SQL).fetchall())
    for name, kind in sorted(schema.kinds.items()):
        is_left_out = folded(name) in schema.segments or name.startswith(INTERNAL_PREFIX)
        if kind in ("table", "shadow") and not is_left_out:
            yield name


def _table_sum(connection: apsw.Connection, name: str) -> Generator[None, None, TableChecksum]:
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    rows = 0
    buffer = bytearray()
    with exact_text():
        cursor = connection.execute(_query(connection, name))
    while True:
        with exact_text():
            count, finished = _fill(cursor, buffer)
        rows += count
        digest.update(buffer)
        buffer.clear()
        if finished:
            return TableChecksum(rows, digest.digest())
        yield


def _fill(cursor: apsw.Cursor, buffer: bytearray) -> tuple[int, bool]:
    """Encode rows until a step is full; a row costs its own memory and no more."""
    encode_into = _encoder.encode_into
    count = 0
    for row in cursor:
        count += 1
        start = len(buffer)
        try:
            encode_into(row, buffer, start)
        except UnicodeEncodeError:
            del buffer[start:]
            buffer += _canonical(row)
        if len(buffer) >= STEP_BYTES:
            return count, False
    return count, True


def _canonical(row: tuple[Any, ...]) -> bytes:
    """A row that may hold damaged text; the same bytes as the fast way when it holds none."""
    return _encoder.encode(
        [
            msgspec.msgpack.Ext(_DAMAGED_TEXT, text_bytes(value))
            if isinstance(value, str) and has_invalid_bytes(value)
            else value
            for value in row
        ]
    )


def _query(connection: apsw.Connection, name: str) -> str:
    """All rows by the table's own tree, which is the order of its key."""
    # A virtual generated column is computed from the others; computing it may even fail.
    columns = stored_columns(connection, name, (PLAIN, GENERATED_STORED))
    return f"SELECT {', '.join(columns)} FROM main.{quoted(name)} NOT INDEXED"
