"""Connection setup: the pinned clock and seed, limits, and the fingerprint."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.errors import StateMachineStopped
from raftsql.engine.functions.seeded_random import SeededRandom
from raftsql.engine.queries.reader import Reader
from raftsql.engine.sqlite import connection, fingerprint, system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection, open_writer
from raftsql.engine.sqlite.fingerprint import fingerprint as compute_fingerprint
from raftsql_common.stored_types import Failed

CLOCK_MS = 1_700_000_000_123


def scalar(connection: apsw.Connection, sql: str) -> object:
    return connection.execute(sql).fetchall()[0][0]


def test_time_functions_use_pinned_clock(tmp_path: Path) -> None:
    connection, pinned, _ = open_writer(tmp_path / "a.db")
    pinned.set(CLOCK_MS, 1)
    assert scalar(connection, "SELECT CURRENT_TIMESTAMP") == "2023-11-14 22:13:20"
    assert scalar(connection, "SELECT CURRENT_DATE") == "2023-11-14"
    assert scalar(connection, "SELECT strftime('%f')") == "20.123"
    assert scalar(connection, "SELECT unixepoch('subsec')") == 1_700_000_000.123
    assert scalar(connection, "SELECT julianday('now')") == pytest.approx(2460263.425927, abs=1e-6)


def test_each_database_has_own_clock(tmp_path: Path) -> None:
    first, first_pinned, _ = open_writer(tmp_path / "a.db")
    second, second_pinned, _ = open_writer(tmp_path / "b.db")
    first_pinned.set(1_000, 1)
    second_pinned.set(2_000, 1)
    assert scalar(first, "SELECT unixepoch()") == 1
    assert scalar(second, "SELECT unixepoch()") == 2


def test_random_depends_on_seed_and_differs_per_row(tmp_path: Path) -> None:
    connection, pinned, _ = open_writer(tmp_path / "a.db")
    rng = SeededRandom(7)
    pinned.set(0, 7)
    rows = connection.execute("SELECT random() FROM (VALUES (1), (2), (3))").fetchall()
    assert rows == [(rng.random(),), (rng.random(),), (rng.random(),)]
    assert len(set(rows)) == 3


@pytest.mark.parametrize(
    ("size", "length"),
    [
        ("16", 16),
        ("'4'", 4),
        ("' 3x'", 3),
        ("2.9", 2),
        ("0", 1),
        ("-5", 1),
        ("NULL", 1),
        ("'-'", 1),
    ],
)
def test_randomblob_converts_size_like_sqlite(tmp_path: Path, size: str, length: int) -> None:
    connection, _, _ = open_writer(tmp_path / "a.db")
    assert scalar(connection, f"SELECT length(randomblob({size}))") == length
    assert scalar(apsw.Connection(""), f"SELECT length(randomblob({size}))") == length


def test_rejects_oversized_randomblob(tmp_path: Path) -> None:
    connection, _, _ = open_writer(tmp_path / "a.db")
    with pytest.raises(apsw.TooBigError):
        connection.execute("SELECT length(randomblob(200000000))")


def test_pinned_random_works_in_defaults_triggers_and_views(tmp_path: Path) -> None:
    connection, pinned, _ = open_writer(tmp_path / "a.db")
    connection.execute(
        """CREATE TABLE t(a, b DEFAULT (random()));
        CREATE TABLE u(c);
        CREATE TRIGGER r AFTER INSERT ON t BEGIN INSERT INTO u VALUES (hex(randomblob(4))); END;
        CREATE VIEW v AS SELECT random() AS d;"""
    )
    pinned.set(0, 9)
    connection.execute("INSERT INTO t(a) VALUES (1)")
    rng = SeededRandom(9)
    assert scalar(connection, "SELECT b FROM t") == rng.random()
    assert scalar(connection, "SELECT c FROM u") == rng.blob(4).hex().upper()
    assert scalar(connection, "SELECT d FROM v") == rng.random()


def test_reader_cannot_write_or_read_system_tables(tmp_path: Path) -> None:
    connection, _, authorizer = open_writer(tmp_path / "a.db")
    connection.execute("CREATE TABLE t(a)")
    with authorizer.disabled():
        system_tables.create(connection)
    reader = Reader(tmp_path / "a.db").connection
    hidden = "SELECT * FROM main.sqlite_raftsql_facts"
    for sql in ("INSERT INTO t VALUES (1)", "PRAGMA query_only = OFF", "ATTACH 'x' AS y", hidden):
        with pytest.raises((apsw.Error, ValueError), match=r"not a query|authorized|prohibited"):
            reader.execute(sql)


def test_database_uses_wal_mode_and_fixed_page_size(tmp_path: Path) -> None:
    connection, _, _ = open_writer(tmp_path / "a.db")
    assert scalar(connection, "PRAGMA journal_mode") == "wal"
    assert scalar(connection, "PRAGMA page_size") == 4096
    assert scalar(connection, "PRAGMA synchronous") == 1
    assert scalar(connection, "PRAGMA wal_autocheckpoint") == 0


def test_fingerprint_contains_sqlite_version() -> None:
    assert apsw.sqlite_lib_version() in compute_fingerprint()
    assert compute_fingerprint() == compute_fingerprint()


def test_oversized_randomblob_fails_only_its_command(harness: Any) -> None:
    harness.sql("CREATE TABLE t(a)")
    for _ in range(4):
        result = harness.sql("INSERT INTO t VALUES (randomblob(?))", [10**10])
        assert result.code == apsw.SQLITE_TOOBIG
    assert harness.sql("INSERT INTO t VALUES (randomblob(?))", [4]).changes == 1


def test_fingerprint_depends_on_floating_point_probe(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    here = fingerprint.build_id()
    monkeypatch.setattr(fingerprint, "probe", lambda: "another library's")
    assert fingerprint.build_id.__wrapped__() != here


@pytest.fixture
def zone(monkeypatch: pytest.MonkeyPatch) -> Iterator[pytest.MonkeyPatch]:
    yield monkeypatch
    monkeypatch.undo()
    time.tzset()


@pytest.mark.parametrize("name", ["XXX-3", "YYY+0:01", "EST5EDT,M3.2.0,M11.1.0", "GMT0BST"])
def test_rejects_process_time_zone_other_than_utc(
    tmp_path: Path, zone: pytest.MonkeyPatch, name: str
) -> None:
    zone.setenv("TZ", name)
    time.tzset()
    with pytest.raises(StateMachineStopped, match="TZ=UTC"):
        open_writer(tmp_path / "a.db")


@pytest.mark.parametrize("name", ["UTC", "GMT0", ""])
def test_accepts_aliases_of_utc(tmp_path: Path, zone: pytest.MonkeyPatch, name: str) -> None:
    zone.setenv("TZ", name)
    time.tzset()
    open_writer(tmp_path / "a.db")[0].close()


def test_localtime_and_utc_modifiers_have_no_effect(harness: Any) -> None:
    harness.sql("CREATE TABLE t(a)")
    for modifier in ("subsec", "localtime", "utc"):
        harness.sql(f"INSERT INTO t VALUES (datetime(1700000000, 'unixepoch', '{modifier}'))")
    assert harness.rows("SELECT DISTINCT substr(a, 1, 19) FROM t") == [("2023-11-14 22:13:20",)]


@pytest.mark.parametrize("limit", sorted(connection.LIMITS))
def test_limits_apply_to_writer_and_reader(tmp_path: Path, limit: int) -> None:
    writer, _, _ = open_writer(tmp_path / "a.db")
    reader = open_connection(tmp_path / "a.db", ConnectionKind.READER)
    assert writer.limit(limit) == reader.limit(limit) == connection.LIMITS[limit]


@pytest.mark.parametrize(
    "sql",
    [
        "INSERT INTO t VALUES (zeroblob(64 * 1024 * 1024 + 1))",
        "INSERT INTO t VALUES (printf('%.*c', 99000000, 'x'))",
        "INSERT INTO t SELECT group_concat(hex(zeroblob(9000000))) FROM f",
        "UPDATE f SET a = a LIKE printf('%.*c', 1001, 'x')",
        "UPDATE f SET a = a GLOB printf('%.*c', 1001, 'x')",
    ],
)
def test_exceeding_limit_fails_statement(harness: Any, sql: str) -> None:
    insert = "INSERT INTO f VALUES (1), (2), (3), (4)"
    harness.script("CREATE TABLE t(a)", "CREATE TABLE f(a)", insert)
    result = harness.sql(sql)
    assert isinstance(result, Failed)
    assert "too big" in result.message or "too complex" in result.message
    assert harness.rows("SELECT * FROM t") == []


@pytest.mark.slow
@pytest.mark.parametrize("levels", [12, 15, 20])
@pytest.mark.parametrize(
    "doubled",
    [
        "SELECT (SELECT max(a) FROM {v}) + (SELECT max(a) FROM {v}) AS a FROM t",
        "SELECT a FROM {v} UNION ALL SELECT a FROM {v}",
    ],
)
def test_rejects_exponentially_nested_views(harness: Any, doubled: str, levels: int) -> None:
    harness.script("CREATE TABLE t(a)", "CREATE VIEW v0 AS SELECT a FROM t")
    for level in range(1, levels + 1):
        harness.sql(f"CREATE VIEW v{level} AS {doubled.format(v=f'v{level - 1}')}")
    result = harness.sql(f"INSERT INTO t SELECT a FROM v{levels}")
    assert isinstance(result, Failed)
    assert "too complex" in result.message or "too many" in result.message
    assert harness.sql("INSERT INTO t SELECT a FROM v3").changes >= 0


def test_rejects_node_specific_function_in_existing_default(
    tmp_path: Path,
) -> None:
    path = tmp_path / "a.db"
    with closing(open_writer(path)[0]) as connection:
        connection.authorizer = None
        connection.execute("CREATE TABLE t(a, b DEFAULT (fts5_locale('en', 'x')))")
        with pytest.raises(apsw.SQLError, match="unsafe use of fts5_locale"):
            connection.execute("INSERT INTO t(a) VALUES (1)")
