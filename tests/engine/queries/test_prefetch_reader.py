"""Which pages a prefetch reads, and that it evaluates nothing that a client has written."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import apsw
import pytest

from raftsql.engine.queries.prefetch_reader import PrefetchReader, lookup_sql
from raftsql.engine.statements.changed_rows import MAX_LOGGED_ROWIDS
from raftsql.engine.statements.headers import HEADER_BYTES
from raftsql.sql.commands import decode_write
from tests.support.engine import Harness, Log

FILL = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000)"
    " INSERT INTO t(key, other, body) SELECT printf('%040d', i), printf('a%040d', -i), i FROM n"
)


@pytest.fixture
def reader(harness: Harness) -> Iterator[PrefetchReader]:
    with closing(PrefetchReader(harness.machine.path)) as reader:
        yield reader


def prefetch(reader: PrefetchReader, table: str, *rowids: int) -> None:
    reader.pin_schema()
    reader.prefetch(table, rowids)
    reader.end_transaction()


def misses(reader: PrefetchReader, sql: str) -> int:
    """Return the number of pages that a query reads from the file."""
    reader.connection.status(apsw.SQLITE_DBSTATUS_CACHE_MISS, reset=True)
    assert reader.control(sql)
    return reader.connection.status(apsw.SQLITE_DBSTATUS_CACHE_MISS)[0]


@pytest.mark.parametrize(
    "columns",
    [
        "key TEXT PRIMARY KEY, other TEXT UNIQUE, body",
        "id INTEGER PRIMARY KEY, key UNIQUE, other COLLATE NOCASE UNIQUE, body",
        "rowid, key, other, body, UNIQUE (key DESC, body), UNIQUE (other)",
    ],
)
def test_reads_row_and_its_unique_keys(
    harness: Harness, reader: PrefetchReader, columns: str
) -> None:
    harness.script(f"CREATE TABLE t({columns})", FILL)
    prefetch(reader, "t", 700, 10**9)
    assert misses(reader, "SELECT * FROM t WHERE key = printf('%040d', 700) LIMIT 1") == 0
    assert misses(reader, "SELECT * FROM t WHERE other = printf('a%040d', -700) LIMIT 1") == 0
    assert misses(reader, "SELECT * FROM t WHERE key = printf('%040d', 1400)") == 2


def test_follows_schema_changes(harness: Harness, reader: PrefetchReader) -> None:
    prefetch(reader, "t", 1)
    harness.script("CREATE TABLE t(key, other, body)", FILL, "CREATE UNIQUE INDEX a ON t(other)")
    prefetch(reader, "t", 1)
    harness.script("DROP INDEX a", "CREATE UNIQUE INDEX b ON t(key)")
    prefetch(reader, "t", 700)
    assert misses(reader, "SELECT * FROM t WHERE key = printf('%040d', 700) LIMIT 1") == 0


def test_evaluates_no_expression_of_the_schema(harness: Harness, reader: PrefetchReader) -> None:
    harness.script(
        "CREATE TABLE t(a UNIQUE, b, c AS (hex(b)) UNIQUE)",
        "CREATE UNIQUE INDEX by_expression ON t(a, hex(b))",
        "CREATE UNIQUE INDEX partial ON t(b) WHERE hex(b) > ''",
    )
    sql = reader.run_internal(lambda connection: lookup_sql(connection, "t"))
    program = reader.run_internal(lambda c: c.execute(f"EXPLAIN {sql}", [1] * 8).fetchall())
    assert "OpenRead" in str(program)
    assert "hex" not in str(program)


@pytest.mark.parametrize(
    "definition",
    [
        "TABLE other(a)",
        "VIEW t AS SELECT 1 AS rowid",
        "TABLE t(a PRIMARY KEY) WITHOUT ROWID",
        "TABLE t(rowid, _rowid_, oid)",
        "VIRTUAL TABLE t USING fts5(a)",
    ],
)
def test_ignores_hint_without_a_table_of_rowids(
    harness: Harness, reader: PrefetchReader, definition: str
) -> None:
    harness.sql(f"CREATE {definition}")
    assert reader.run_internal(lambda connection: lookup_sql(connection, "t")) is None
    prefetch(reader, "t", 1)


def test_leader_logs_first_updated_and_deleted_rows() -> None:
    log = Log()
    log.script("CREATE TABLE t(key, other, body)", FILL)

    def hints(sql: str) -> dict[str, list[int]]:
        (request,) = decode_write(log.sql(sql).payload[HEADER_BYTES:]).requests
        return request.rowids

    assert hints("INSERT INTO t DEFAULT VALUES") == {}
    assert hints("UPDATE t SET rowid = 9000 WHERE rowid = 7") == {"t": [7]}
    assert hints("DELETE FROM t WHERE rowid IN (8, 9)") == {"t": [8, 9]}
    assert len(hints("UPDATE t SET body = 0")["t"]) == MAX_LOGGED_ROWIDS
