import tracemalloc
from contextlib import closing
from pathlib import Path

import apsw
import msgspec
import pytest

from raftsql.engine.queries.reader import (
    FatalReadError,
    LocalCursor,
    PageLimits,
    ReadBusy,
    ReadCancelled,
    RowPage,
    query_failure,
)
from raftsql.engine.sqlite.connection import QUERY_CACHE_SIZE, open_writer
from raftsql_common.frames import decode_rows
from raftsql_common.stored_types import Column, ErrorCode, Failed
from tests.support.engine import Harness
from tests.support.readers import Readers, with_schema


def open_cursor(count: int, blob: int = 10) -> LocalCursor:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE t (i, pad)")
    connection.executemany(
        "INSERT INTO t VALUES (?, zeroblob(?))", [(i, blob) for i in range(count)]
    )
    cursor = connection.execute("SELECT * FROM t ORDER BY i")
    return LocalCursor("", [Column("i", None), Column("pad", None)], cursor, ())


@pytest.mark.parametrize(
    ("count", "limits", "lengths"),
    [
        (0, PageLimits(), [0]),
        (1, PageLimits(), [1]),
        (7, PageLimits(max_rows=3), [3, 3, 1]),
        (6, PageLimits(max_rows=3), [3, 3]),
        (3, PageLimits(max_rows=1), [1, 1, 1]),
        (5, PageLimits(max_bytes=1), [1, 1, 1, 1, 1]),
        (5, PageLimits(max_bytes=40), [3, 2]),
    ],
)
def test_pages_respect_limits_and_contain_every_row_once(
    count: int, limits: PageLimits, lengths: list[int]
) -> None:
    query: LocalCursor | None = open_cursor(count)
    pages = []
    while query is not None:
        page = query.fill(limits)
        pages.append(page)
        query = page.more
    assert [page.length for page in pages] == lengths
    rows = [row for page in pages for row in msgspec.msgpack.decode(page.rows)]
    assert rows == [[i, bytes(10)] for i in range(count)]


@pytest.mark.parametrize(
    ("error", "raised"),
    [
        (apsw.exception_for(apsw.SQLITE_IOERR_DATA), FatalReadError),
        (apsw.exception_for(apsw.SQLITE_IOERR_READ), ReadBusy),
        (apsw.exception_for(apsw.SQLITE_INTERRUPT), ReadCancelled),
        (apsw.exception_for(apsw.SQLITE_BUSY), ReadBusy),
        (apsw.exception_for(apsw.SQLITE_LOCKED), ReadBusy),
    ],
)
def test_node_errors_are_raised(error: apsw.Error, raised: type[Exception]) -> None:
    with pytest.raises(raised):
        query_failure(error, "SELECT 1")


@pytest.mark.parametrize(
    "error",
    [
        apsw.exception_for(apsw.SQLITE_ERROR),
        apsw.exception_for(apsw.SQLITE_CORRUPT),
        apsw.exception_for(apsw.SQLITE_CORRUPT_VTAB),
        apsw.exception_for(apsw.SQLITE_IOERR_WRITE),
        apsw.exception_for(apsw.SQLITE_CANTOPEN),
        apsw.exception_for(apsw.SQLITE_INTERNAL),
        apsw.exception_for(apsw.SQLITE_TOOBIG),
        apsw.exception_for(apsw.SQLITE_FULL),
        apsw.exception_for(apsw.SQLITE_NOMEM),
        apsw.BindingsError("2 parameters, 1 given"),
        OverflowError("int too big"),
        KeyError("name"),
    ],
)
def test_query_errors_are_returned(error: Exception) -> None:
    result = query_failure(error, "SELECT 1")
    assert isinstance(result, Failed)
    assert result.error_code is ErrorCode.SQL
    assert result.code


@pytest.mark.slow
def test_long_queries_are_not_cached(tmp_path: Path) -> None:
    """An application that inlines values, as in `id IN (1, 2, ...)`, never repeats a query.

    Caching such queries would only waste memory.
    """
    open_writer(tmp_path / "database")[0].close()
    readers = Readers(tmp_path / "database")
    long = "x" * 250_000
    tracemalloc.start()
    try:
        for number in range(100):
            result = readers.read(f"SELECT {number} AS n WHERE '{long}' <> ''")
            assert isinstance(result, RowPage)
            assert msgspec.msgpack.decode(result.rows) == [[number]]
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        readers.close()
    assert held_bytes < 10 * len(long)


def test_pragma_works_after_cache_eviction(tmp_path: Path) -> None:
    open_writer(tmp_path / "database")[0].close()
    readers = Readers(tmp_path / "database")
    for number in range(2 * QUERY_CACHE_SIZE):
        assert isinstance(readers.read(f"SELECT {number}"), RowPage)
        assert isinstance(readers.read("PRAGMA journal_mode"), RowPage)
    readers.close()


@pytest.mark.parametrize(
    ("change", "sql"),
    [
        ("CREATE INDEX by_a ON t(a)", "EXPLAIN QUERY PLAN SELECT * FROM t WHERE a = 1"),
        ("ALTER TABLE t ADD COLUMN b REFERENCES t(a)", "PRAGMA foreign_key_list(t)"),
    ],
)
def test_explain_and_pragma_see_latest_schema(harness: Harness, change: str, sql: str) -> None:
    harness.sql("CREATE TABLE t(a)")
    used, fresh = Readers(harness.path), Readers(harness.path)
    before = used.read(sql)
    harness.sql(change)
    now = used.read(sql)
    assert now == fresh.read(sql) != before
    used.close()
    fresh.close()


def test_query_that_is_invalid_in_previous_schema_succeeds(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    with closing(Readers(harness.path)) as readers:
        readers.read("SELECT count(*) FROM t, json_each('[]')")  # This query needs a worker.
        harness.script("DROP TABLE t", "CREATE VIRTUAL TABLE t USING fts5(a)")
        assert isinstance(readers.read("SELECT * FROM t('word')"), RowPage)


def test_integrity_check_sees_latest_full_text_index(harness: Harness) -> None:
    harness.sql("CREATE VIRTUAL TABLE docs USING fts5(a)")
    with closing(Readers(harness.path)) as readers:
        for _ in range(2):
            harness.sql("INSERT INTO docs VALUES ('word')")
            page = readers.read("PRAGMA integrity_check")
            assert isinstance(page, RowPage)
            assert msgspec.msgpack.decode(page.rows) == [["ok"]]


def test_explain_hides_memory_addresses(harness: Harness) -> None:
    harness.sql("CREATE VIRTUAL TABLE ft USING fts5(a)")
    explain = "EXPLAIN SELECT * FROM ft"
    readers = Readers(harness.path)
    read = readers.read(explain)
    readers.close()
    assert isinstance(read, RowPage)
    for rows in (decode_rows(read.rows), harness.sql(explain).rows):
        assert [row[5] for row in rows if row[1] == "VOpen"] == ["vtab"]


def test_database_list_hides_file_path(harness: Harness) -> None:
    readers = Readers(harness.path)
    queries = {
        "PRAGMA database_list": (0, "main", ""),
        "SELECT * FROM pragma_database_list": (0, "main", None),
        "SELECT seq, name, quote(file) FROM PRAGMA_DATABASE_LIST": (0, "main", "NULL"),
    }
    for sql, expected in queries.items():
        read = readers.read(sql)
        assert isinstance(read, RowPage)
        assert tuple(decode_rows(read.rows)[0]) == expected
    read = readers.read("EXPLAIN PRAGMA database_list")
    readers.close()
    assert isinstance(read, RowPage)
    assert str(harness.path.parent) not in str(decode_rows(read.rows))


def test_address_hiding_does_not_affect_next_statement(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.sql("EXPLAIN SELECT * FROM t")
    assert harness.sql("INSERT INTO t VALUES ('vtab:x') RETURNING a").rows == [["vtab:x"]]


def test_failed_write_does_not_make_readers_reload_schema(harness: Harness) -> None:
    """With thousands of tables, reloading the schema would delay the next query of every reader."""
    harness.script("CREATE TABLE t(a UNIQUE)", "CREATE VIRTUAL TABLE ft USING fts5(x)")
    harness.sql(
        "CREATE TRIGGER found AFTER INSERT ON t BEGIN"
        " INSERT INTO ft VALUES (new.a); INSERT INTO t VALUES (new.a); END"
    )
    before = harness.rows("PRAGMA schema_version")
    assert isinstance(harness.sql("INSERT INTO t VALUES (1)"), Failed)
    assert harness.rows("PRAGMA schema_version") == before


def test_readers_use_latest_analyze_statistics(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a, b)", "CREATE INDEX by_a ON t(a)", "CREATE INDEX by_b ON t(b)")
    harness.sql("INSERT INTO t VALUES (1, 1)")
    harness.sql("ANALYZE")
    readers = Readers(harness.path)

    def plan() -> bytes:
        result = readers.read("EXPLAIN QUERY PLAN SELECT * FROM t WHERE a = 1 AND b = 1")
        assert isinstance(result, RowPage)
        return result.rows

    assert b"by_b" not in plan()
    harness.many("INSERT INTO t VALUES (1, ?)", [[number] for number in range(2000)])
    harness.sql("ANALYZE")
    assert b"by_b" in plan()
    readers.close()


def test_internal_job_returns_error_for_broken_view(harness: Harness) -> None:
    harness.sql("CREATE TABLE t(a)")
    harness.sql("CREATE VIEW v AS SELECT absent FROM t")
    readers = Readers(harness.path)
    failed = with_schema(
        readers.inline.run_internal,
        lambda connection: connection.execute("SELECT * FROM v").fetchall(),
    )
    readers.close()
    assert isinstance(failed, Failed)
    assert "no such column: absent" in failed.message
