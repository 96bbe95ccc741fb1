"""The script of `backup --sql` has the same checksum as its source."""

import random
import sqlite3
from collections.abc import Iterator

import apsw
import pytest

from raftsql.engine.files import checksum
from raftsql.engine.sqlite import system_tables
from raftsql_common.sqlite_config import PRAGMAS
from raftsql_driver.dumps.export import copy_script
from tests.engine.files.test_checksum import ROWS, SCHEMA, compute_checksum


@pytest.fixture
def writer() -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    system_tables.create(connection)
    connection.execute(f"PRAGMA analysis_limit = {PRAGMAS['analysis_limit']}")
    connection.execute(SCHEMA)
    for statement in ROWS:
        connection.execute(statement)
    return connection


def loaded(statements: Iterator[str]) -> apsw.Connection:
    connection = apsw.Connection(":memory:")
    for statement in statements:
        connection.execute(statement)
    return connection


def round_trip(connection: apsw.Connection) -> apsw.Connection:
    with connection:
        return loaded(copy_script(connection.execute))


def test_dump_recreates_equal_database(writer: apsw.Connection) -> None:
    writer.execute("PRAGMA user_version = 5; PRAGMA application_id = 77; ANALYZE")
    restored = round_trip(writer)
    assert not checksum.compare(compute_checksum(restored), compute_checksum(writer))
    assert restored.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert restored.pragma("user_version") == 5


def test_dump_preserves_hidden_rowids(writer: apsw.Connection) -> None:
    restored = round_trip(writer)
    for table in ("plain", "paired", "descending"):
        query = f"SELECT rowid, * FROM {table} ORDER BY rowid"
        assert restored.execute(query).fetchall() == writer.execute(query).fetchall()


def test_dump_preserves_every_value(writer: apsw.Connection) -> None:
    rng = random.Random(1)
    writer.execute("CREATE TABLE v (a)")
    values: list[object] = [
        None, 0, -1, 2**63 - 1, -(2**63), 0.0, -0.0, 1.0, 1e22, 5e-324, 1.7976931348623157e308,
        float("inf"), float("-inf"), "", "it's", "line\nbreak\r\n", "nul\x00inside", "é\U0001f600",
        b"", b"\x00\xff'",
    ]  # fmt: skip
    values += [rng.uniform(-1, 1) * 10 ** rng.randrange(-300, 300) for _ in range(2000)]
    writer.executemany("INSERT INTO v VALUES (?)", [(value,) for value in values])
    writer.execute("INSERT INTO v VALUES (CAST(x'ff27e9' AS TEXT))")
    restored = round_trip(writer)
    assert not checksum.compare(compute_checksum(restored), compute_checksum(writer))


def test_dump_quotes_names() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute('CREATE TABLE "a ""b"" c" ("select" INT, "x y", rowid)')
    connection.execute("""INSERT INTO "a ""b"" c" VALUES (1, 'z', 5)""")
    assert not checksum.compare(
        compute_checksum(round_trip(connection)), compute_checksum(connection)
    )


def test_dump_omits_system_tables(writer: apsw.Connection) -> None:
    with writer:
        assert "raftsql" not in "".join(copy_script(writer.execute))


def test_dump_yields_one_statement_at_a_time(writer: apsw.Connection) -> None:
    writer.execute("CREATE TABLE big (a)")
    writer.execute("INSERT INTO big SELECT zeroblob(500000) FROM plain, plain")
    with writer:
        statements = copy_script(writer.execute)
        assert max(len(statement) for statement in statements) < 1_100_000


def test_plain_sqlite_loads_dump(writer: apsw.Connection) -> None:
    other = sqlite3.connect(":memory:")
    with writer:
        other.executescript("".join(copy_script(writer.execute)))
    assert other.execute("SELECT name FROM keyed ORDER BY id").fetchall() == [("A",), ("é",)]
    assert other.execute("SELECT low, high FROM boxes WHERE id = 1").fetchall() == [(0.5, 2.5)]
    assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    other.close()


def test_dump_preserves_analyze_statistics(writer: apsw.Connection) -> None:
    writer.execute("ANALYZE")
    other = sqlite3.connect(":memory:")
    with writer:
        other.executescript("".join(copy_script(writer.execute)))
    rows = "SELECT * FROM sqlite_stat1 ORDER BY rowid"
    assert other.execute(rows).fetchall() == writer.execute(rows).fetchall() != []
    other.close()


def test_dump_loads_after_last_autoincrement_table_was_dropped() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE TABLE a (id INTEGER PRIMARY KEY AUTOINCREMENT); DROP TABLE a")
    connection.execute("CREATE TABLE b (a); INSERT INTO b VALUES (1)")
    assert round_trip(connection).execute("SELECT a FROM b").fetchall() == [(1,)]


def test_trailing_comment_in_view_does_not_hide_next_statement() -> None:
    connection = apsw.Connection(":memory:")
    connection.execute("CREATE VIEW a AS SELECT 1 -- one\n; CREATE VIEW b AS SELECT 2 /* two */")
    connection.execute("CREATE VIEW c AS SELECT 3 /* three")
    with connection:
        script = "".join(copy_script(connection.execute))
    assert loaded(iter([script])).execute("SELECT * FROM a, b, c").fetchall() == [(1, 2, 3)]
