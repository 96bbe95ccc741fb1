"""Queries, cursors and read views on read-only connections."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import msgspec
import pytest

from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.queries.reader import (
    ConnectionCounters,
    FatalReadError,
    PageLimits,
    Reader,
    RowPage,
    ServerCursor,
)
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.authorizer import AuthorizerMode
from raftsql.engine.sqlite.connection import open_writer
from raftsql.raft.messages import Position
from raftsql.replica.reads import worker_pool
from raftsql.replica.reads.worker_pool import MAX_CURSORS
from raftsql.replica.requests import Read
from raftsql.sql.allowlist import GET_PRAGMAS
from raftsql_common.stored_types import Column, ErrorCode, Failed, Parameters
from tests.support.engine import store_position
from tests.support.readers import Outcome, Readers, Rejected

SMALL = 10
MANY = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?) SELECT i FROM n"


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "database"


@pytest.fixture
def writer(path: Path) -> apsw.Connection:
    connection, _, authorizer = open_writer(path)
    authorizer.mode = AuthorizerMode.INTERNAL
    connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT, b, c REAL)")
    connection.execute("INSERT INTO t VALUES (1, 'x', x'00', 1.5), (2, NULL, 9e999, 2.0)")
    system_tables.create(connection)
    store_position(connection, 7, 3, 1000)
    return connection


@pytest.fixture
def readers(
    path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Readers]:
    monkeypatch.setattr(worker_pool, "MAX_HELD", 2)
    readers = Readers(path)
    yield readers
    readers.close()
    assert readers.holds == 0


def page(result: RowPage | Failed) -> RowPage:
    assert isinstance(result, RowPage), result
    return result


def rows(result: RowPage | Failed) -> list[list[Any]]:
    decoded: list[list[Any]] = msgspec.msgpack.decode(page(result).rows)
    assert len(decoded) == page(result).length
    return decoded


def remaining_cursor(result: RowPage | Failed) -> ServerCursor:
    more = page(result).more
    assert more is not None
    return more


def test_preserves_value_types_and_declared_column_types(readers: Readers) -> None:
    result = readers.read("SELECT *, id + 1 AS next FROM t")
    assert rows(result) == [[1, "x", b"\x00", 1.5, 2], [2, None, float("inf"), 2.0, 3]]
    assert page(result).columns == [
        Column("id", "INTEGER"),
        Column("a", "TEXT"),
        Column("b", None),
        Column("c", "REAL"),
        Column("next", None),
    ]
    assert page(result).more is None


def test_empty_result_has_columns(readers: Readers) -> None:
    result = readers.read("SELECT a, b FROM t WHERE id = :id", {"id": 3})
    assert rows(result) == []
    assert [column.name for column in page(result).columns] == ["a", "b"]


def test_empty_virtual_table_result_has_columns(readers: Readers) -> None:
    for _ in range(2):
        result = readers.read("SELECT name, type FROM pragma_table_info('missing')")
        assert rows(result) == []
        assert [column.name for column in page(result).columns] == ["name", "type"]
        view = readers.open_read_view()
        assert rows(readers.read("SELECT key FROM json_each('[]')", view=view)) == []
        assert rows(readers.read("SELECT * FROM pragma_table_info('missing')", view=view)) == []
        view.close()


def test_columns_follow_schema_change(readers: Readers, writer: apsw.Connection) -> None:
    for where in ("", " WHERE id = 9", " WHERE id = 8"):
        assert len(page(readers.read("SELECT * FROM t" + where)).columns) == 4
    writer.execute("ALTER TABLE t ADD COLUMN later INT")
    for where in ("", " WHERE id = 9", " WHERE id = 8"):
        assert len(page(readers.read("SELECT * FROM t" + where)).columns) == 5
    assert page(readers.read("SELECT * FROM t")).columns[4] == Column("later", "INT")
    assert rows(readers.read("SELECT * FROM t WHERE id = 1")) == [[1, "x", b"\x00", 1.5, None]]


def test_new_query_after_schema_change_has_new_columns(
    readers: Readers, writer: apsw.Connection
) -> None:
    """The first run of a query after ALTER TABLE reports the new columns.

    SQLite compiles the query with the stale schema, and recompiles it at the first step.
    """
    writer.execute("CREATE TABLE p(id, price, stock); INSERT INTO p VALUES (1, 100, 7)")
    swap = "ALTER TABLE p DROP COLUMN price; ALTER TABLE p ADD COLUMN sold DEFAULT 55"
    names = {
        swap: "id stock sold",
        "ALTER TABLE p DROP COLUMN stock": "id sold",
        "ALTER TABLE p RENAME COLUMN sold TO bought": "id bought",
    }
    for number, (change, expected) in enumerate(names.items()):
        page(readers.read("SELECT 1 FROM p"))
        writer.execute(change)
        sql = f"SELECT * FROM p WHERE id != {-number}"
        actual = page(readers.read(sql))
        assert [column.name for column in actual.columns] == expected.split()
        assert [len(row) for row in rows(actual)] == [len(actual.columns)]


def test_later_pages_come_from_same_read_view(readers: Readers, writer: apsw.Connection) -> None:
    writer.execute(
        "WITH RECURSIVE n(i) AS (SELECT 3 UNION ALL SELECT i + 1 FROM n LIMIT 23)"
        " INSERT INTO t (id) SELECT i FROM n"
    )
    result = readers.read("SELECT id FROM t ORDER BY id", page_rows=SMALL)
    seen = rows(result)
    writer.execute("DELETE FROM t")
    while page(result).more is not None:
        assert readers.holds == 1
        result = readers.next_page(remaining_cursor(result), SMALL)
        seen += rows(result)
    assert seen == [[i] for i in range(1, 26)]
    assert readers.holds == 0
    assert rows(readers.read("SELECT count(*) FROM t")) == [[0]]


def test_result_that_exactly_fills_page_has_no_cursor(readers: Readers) -> None:
    result = readers.read(MANY, [10], page_rows=SMALL)
    assert page(result).length == 10
    assert page(result).more is None


def test_page_is_limited_in_bytes_but_has_at_least_one_row(readers: Readers) -> None:
    sql = "SELECT zeroblob(150000) FROM t UNION ALL SELECT zeroblob(900000) FROM t"
    result = readers.read(sql)
    sizes = [page(result).length]
    while page(result).more is not None:
        result = readers.next_page(remaining_cursor(result))
        sizes.append(page(result).length)
    assert sizes == [2, 1, 1]


def test_cursor_limit_leaves_room_for_short_reads(readers: Readers) -> None:
    held = [remaining_cursor(readers.read(MANY, [100], page_rows=SMALL)) for _ in range(2)]
    waiting = Outcome()
    readers.pool.submit(Read(MANY, [100], waiting, page_rows=SMALL))
    assert waiting.value is None
    assert rows(readers.read("SELECT 1")) == [[1]]
    held[0].close()
    assert page(waiting.get()).more is not None


def test_rejects_fetch_from_closed_cursor(readers: Readers) -> None:
    more = remaining_cursor(readers.read(MANY, [100], page_rows=SMALL))
    more.close()
    more.close()
    with pytest.raises(Rejected):
        readers.next_page(more)


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t VALUES (9, 9, 9, 9)",
        "INSERT INTO t VALUES (9, 9, 9, 9) RETURNING id",
        "DELETE FROM t",
        "CREATE TABLE u (a)",
        "CREATE TEMP TABLE u (a)",
        "DROP TABLE t",
        "BEGIN",
        "COMMIT",
        "SAVEPOINT s",
        "ATTACH ':memory:' AS other",
        "DETACH main",
        "VACUUM",
        "VACUUM INTO 'elsewhere'",
        "PRAGMA query_only = 0",
        "PRAGMA user_version = 5",
        "PRAGMA journal_mode = DELETE",
        "PRAGMA locking_mode = EXCLUSIVE",
        "PRAGMA busy_timeout = 5000",
        "PRAGMA wal_checkpoint",
        "PRAGMA optimize",
        "PRAGMA incremental_vacuum",
        "PRAGMA writable_schema = 1",
        "SELECT load_extension('x')",
        "SELECT fts3_tokenizer('x')",
        "SELECT 1; SELECT 2",
        "SELECT 1; DELETE FROM t",
        "",
        "-- nothing",
    ],
)
def test_rejects_anything_but_single_query(
    readers: Readers, writer: apsw.Connection, sql: str
) -> None:
    for _ in range(2):
        result = readers.read(sql)
        assert isinstance(result, Failed)
        assert result.error_code is ErrorCode.SQL
    assert writer.execute("SELECT count(*) FROM t").fetchall() == [(2,)]
    assert rows(readers.read("SELECT count(*) FROM t")) == [[2]]


@pytest.mark.parametrize(
    "sql",
    [
        "VALUES (1)",
        "SELECT 1; -- with a remark",
        "WITH a AS (SELECT 1) SELECT * FROM a",
        "EXPLAIN INSERT INTO t VALUES (1, 2, 3, 4)",
        "EXPLAIN QUERY PLAN SELECT * FROM t",
        "PRAGMA table_info(t)",
        "PRAGMA user_version",
        "PRAGMA quick_check",
        "SELECT name FROM pragma_table_info('t')",
        "SELECT * FROM sqlite_schema",
        "SELECT sqlite_version(), total_changes()",
    ],
)
def test_runs_query(readers: Readers, sql: str) -> None:
    assert page(readers.read(sql)).length >= 1


@pytest.mark.parametrize("name", sorted(GET_PRAGMAS))
def test_read_only_pragma_can_run_repeatedly(readers: Readers, name: str) -> None:
    for _ in range(2):
        assert page(readers.read(f"PRAGMA {name}")).length <= 1


def test_unqualified_system_tables_appear_empty(readers: Readers) -> None:
    listed = page(readers.read("SELECT name FROM sqlite_schema WHERE name LIKE 'sqlite_raftsql%'"))
    assert listed.length == 4
    for (name,) in msgspec.msgpack.decode(listed.rows):
        assert page(readers.read(f"SELECT * FROM {name}")).length == 0
        assert page(readers.read(f"PRAGMA table_info({name})")).length > 0


def test_denies_qualified_system_tables(readers: Readers) -> None:
    readers.open_read_view().close()
    result = readers.read(system_tables.POSITION_SQL)
    assert isinstance(result, Failed)
    assert result.code & 0xFF == apsw.SQLITE_AUTH


@pytest.mark.parametrize(
    ("sql", "parameters", "position"),
    [
        ("SELEC 1", None, 0),
        ("SELECT 'é', nonsense FROM t", None, 12),
        ("SELECT * FROM missing", None, -1),
        ("SELECT abs(-9223372036854775808)", None, -1),
        ("SELECT ?", [1, 2], -1),
        ("SELECT ?", [1 << 70], -1),
        ("SELECT :a", {}, -1),
        ("SELECT zeroblob(1000000000)", None, -1),
    ],
)
def test_sql_error_is_returned_with_position(
    readers: Readers, sql: str, parameters: Parameters, position: int
) -> None:
    result = readers.read(sql, parameters)
    assert isinstance(result, Failed)
    assert result.error_code is ErrorCode.SQL
    assert result.position == position
    assert result.message


def test_error_in_later_page_closes_cursor(readers: Readers) -> None:
    sql = "SELECT abs(value) FROM json_each('[1,2,3,-9223372036854775808]')"
    more = remaining_cursor(readers.read(sql, page_rows=2))
    result = readers.next_page(more)
    assert isinstance(result, Failed)
    assert "overflow" in result.message
    assert readers.holds == 0


def test_rejects_second_statement_after_long_result(
    readers: Readers, writer: apsw.Connection
) -> None:
    more = remaining_cursor(readers.read(MANY + "; DELETE FROM t", [25], page_rows=SMALL))
    more = remaining_cursor(readers.next_page(more, SMALL))
    assert isinstance(readers.next_page(more, SMALL), Failed)
    assert readers.holds == 0
    assert writer.execute("SELECT count(*) FROM t").fetchall() == [(2,)]


def test_counter_functions_return_client_values(readers: Readers) -> None:
    sql = "SELECT last_insert_rowid(), changes(), total_changes()"
    assert rows(readers.read(sql, counters=ConnectionCounters(42, 3, 10))) == [[42, 3, 10]]
    assert rows(readers.read(sql)) == [[0, 0, 0]]


def test_fetching_invalid_utf8_fails(readers: Readers, writer: apsw.Connection) -> None:
    writer.execute("UPDATE t SET a = CAST(x'41ff' AS TEXT) WHERE id = 2")
    first = readers.read("SELECT a FROM t")
    long = "SELECT 'ok' FROM t, t, t UNION ALL SELECT a FROM t"
    later = readers.next_page(remaining_cursor(readers.read(long, page_rows=2)))
    for failed in (first, later):
        assert isinstance(failed, Failed)
        assert (failed.error_code, failed.code) == (ErrorCode.SQL, apsw.SQLITE_ERROR)
    assert rows(readers.read("SELECT CAST(a AS BLOB) FROM t")) == [[b"x"], [b"A\xff"]]


def test_read_view_is_stable_across_statements(readers: Readers, writer: apsw.Connection) -> None:
    view = readers.open_read_view()
    writer.execute("BEGIN; DELETE FROM t; UPDATE sqlite_raftsql_position SET log_index = 8; COMMIT")
    assert view.position == Position(index=7, term=3)
    assert rows(readers.read("SELECT count(*) FROM t", view=view)) == [[2]]
    more = remaining_cursor(readers.read(MANY, [25], page_rows=SMALL, view=view))
    assert rows(readers.next_page(more))[-1] == [25]
    assert isinstance(readers.read("DELETE FROM t", view=view), Failed)
    assert isinstance(readers.read("COMMIT", view=view), Failed)
    assert rows(readers.read("SELECT count(*) FROM t", view=view)) == [[2]]
    assert readers.holds == 1
    view.close()
    with pytest.raises(Rejected):
        readers.read("SELECT 1", view=view)
    assert readers.open_read_view().position.index == 8


def test_read_view_limits_cursors_and_closes_them(readers: Readers) -> None:
    view = readers.open_read_view()
    cursors = [
        remaining_cursor(readers.read(MANY, [25], page_rows=SMALL, view=view))
        for _ in range(MAX_CURSORS)
    ]
    with pytest.raises(Rejected):
        readers.read("SELECT 1", view=view)
    cursors[0].close()
    with pytest.raises(Rejected):
        readers.next_page(cursors[0])
    assert rows(readers.read("SELECT 1", view=view)) == [[1]]
    view.close()
    with pytest.raises(Rejected):
        readers.next_page(cursors[1])


def test_finished_read_view_stays_open_until_cursors_close(readers: Readers) -> None:
    view = readers.open_read_view()
    one, other = (
        remaining_cursor(readers.read(MANY, [25], page_rows=SMALL, view=view)) for _ in range(2)
    )
    view.finish()
    last = readers.next_page(one)
    while page(last).more is not None:
        last = readers.next_page(remaining_cursor(last))
    assert rows(last)[-1] == [25]
    assert readers.holds == 1
    other.close()
    assert readers.holds == 0
    with pytest.raises(Rejected):
        readers.next_page(other)


def test_finished_read_view_without_cursors_closes_immediately(readers: Readers) -> None:
    view = readers.open_read_view()
    readers.read("SELECT 1", view=view)
    view.finish()
    assert readers.holds == 0


def test_finished_read_view_can_be_closed_with_open_cursors(readers: Readers) -> None:
    view = readers.open_read_view()
    more = remaining_cursor(readers.read(MANY, [25], page_rows=SMALL, view=view))
    view.finish()
    view.close()
    assert readers.holds == 0
    with pytest.raises(Rejected):
        readers.next_page(more)


def test_closing_readers_closes_cursors_and_read_views(path: Path, writer: apsw.Connection) -> None:
    readers = Readers(path)
    more = remaining_cursor(readers.read(MANY, [25], page_rows=SMALL))
    view = readers.open_read_view()
    readers.close()
    with pytest.raises(Rejected):
        readers.next_page(more)
    with pytest.raises(Rejected):
        readers.read("SELECT 1", view=view)
    with pytest.raises(Rejected):
        readers.read("SELECT 1")


def test_corrupted_file_raises_fatal_error(
    path: Path, writer: apsw.Connection, tmp_path: Path
) -> None:
    writer.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    writer.close()
    corrupted = tmp_path / "corrupted"
    data = bytearray(path.read_bytes())
    data[4096 : 4096 + 64] = b"\xff" * 64
    corrupted.write_bytes(data)
    readers = Readers(corrupted)
    with pytest.raises(FatalReadError) as raised:
        readers.read("SELECT * FROM t")
    reason = raised.value.reason(corrupted)
    assert isinstance(reason, DatabaseCorrupted)
    assert f"{corrupted}: a page does not match its checksum" in str(reason)
    readers.close()
    with pytest.raises(Rejected, match="cannot read the database"):
        Readers(tmp_path / "missing").read("SELECT 1")


def test_explain_is_not_cached_across_schema_changes(tmp_path: Path) -> None:
    """SQLite crashes if it runs a prepared EXPLAIN after a schema change."""
    path = tmp_path / "d.db"
    writer = apsw.Connection(str(path))
    writer.pragma("journal_mode", "wal")
    writer.execute("CREATE TABLE t (a, b)")
    readers = Readers(path)
    for turn in range(30):
        assert isinstance(readers.read("EXPLAIN INSERT INTO t(a, b) VALUES (1, 2)"), RowPage)
        assert isinstance(readers.read("/* c */ explain DELETE FROM t"), RowPage)
        writer.execute(f"CREATE TABLE t{turn} (a, b); CREATE INDEX i{turn} ON t{turn} (a)")
        writer.execute("DROP TABLE t; CREATE TABLE t (a, b, c DEFAULT 'z')")
    writer.close()
    (worker,) = readers.pool._idle
    reader = worker.query_worker._spare[False].reader
    hits = reader.connection.cache_stats(True)["entries"]
    assert not [one for one in hits if one["query"].lstrip("/* c").lower().startswith("explain")]
    readers.close()


@pytest.mark.parametrize(
    ("index", "condition", "value"),
    [("(c) WHERE a = 'x'", "a = ? AND c > 0", "x"), ("(a COLLATE NOCASE)", "a LIKE ?", "x%")],
)
def test_parameter_selects_index(
    readers: Readers, writer: apsw.Connection, index: str, condition: str, value: str
) -> None:
    writer.execute(f"CREATE INDEX chosen ON t {index}")
    plan = page(readers.read(f"EXPLAIN QUERY PLAN SELECT * FROM t WHERE {condition}", [value]))
    assert msgspec.msgpack.decode(plan.rows)[0][-1].startswith("SEARCH t USING INDEX chosen")


def test_query_that_is_planned_for_its_parameters_runs_once(
    path: Path, writer: apsw.Connection
) -> None:
    reader = Reader(path)
    calls: list[int] = []
    reader.connection.create_scalar_function("called", lambda: calls.append(1), 0)

    def columns() -> list[str]:
        sql = "SELECT * FROM t WHERE id = 1 AND called() LIMIT ?"
        result = page(reader.first(sql, [1], ConnectionCounters(), PageLimits()))
        reader.end_transaction()
        return [column.name for column in result.columns]

    assert columns() == columns() == ["id", "a", "b", "c"]
    assert len(calls) == 2
    writer.execute("ALTER TABLE t DROP COLUMN b")
    assert columns() == ["id", "a", "c"]
    calls.clear()
    assert columns() == ["id", "a", "c"]
    assert len(calls) == 1
    reader.close()
