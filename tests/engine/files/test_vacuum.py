"""VACUUM shrinks the file, changes nothing that a write can observe, and may fail on any node."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import apsw
import pytest

from raftsql.engine.errors import with_code
from raftsql.engine.files.checksum import checksum_file
from raftsql.engine.files.vacuum import index_in
from raftsql.sql.commands import CommandKind
from raftsql_common.stored_types import Done, Failed
from tests.engine.faulty_disk import FaultyDisk
from tests.support.engine import Harness

SCHEMA = (
    "CREATE TABLE junk(b)",
    "CREATE VIRTUAL TABLE search USING fts5(body)",
    "CREATE VIEW first_view AS SELECT 1",
    "CREATE TABLE unindexed(a)",
    "CREATE TABLE indexed(a UNIQUE, b CHECK (b IN (1, 2, 3)), c AS (a || 'c' COLLATE NOCASE))",
    "CREATE INDEX partial ON indexed(lower(c)) WHERE b IS NOT TRUE",
    "CREATE TRIGGER junk AFTER DELETE ON indexed BEGIN SELECT 1; END",
    "CREATE TABLE dropped(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "CREATE TABLE numbered(id INTEGER PRIMARY KEY AUTOINCREMENT)",
    "INSERT INTO dropped VALUES (1)",
    "INSERT INTO numbered VALUES (7)",
    "DROP TABLE dropped",
    "INSERT INTO unindexed(rowid, a) VALUES (5, 'not JSON'), (9, CAST(x'ff' AS TEXT))",
    "INSERT INTO indexed(rowid, a, b) VALUES (5, 1, 1), (9, 2, 2)",
    "INSERT INTO search VALUES ('word')",
    "ALTER TABLE unindexed ADD COLUMN fails AS (a ->> 'name')",
    "PRAGMA user_version = 3",
    "ANALYZE",
    "INSERT INTO junk VALUES (zeroblob(400000))",
    "DELETE FROM junk",
)


def fill(harness: Harness, *more: str) -> None:
    for sql in (*SCHEMA, *more):
        assert isinstance(harness.sql(sql), Done), sql


def contents(harness: Harness) -> list[Any]:
    return [
        checksum_file(harness.path),
        harness.rows("SELECT rowid, type, name, sql FROM sqlite_schema"),
        harness.machine.sessions.contents(),
    ]


def free_pages(harness: Harness) -> int:
    return int(harness.rows("PRAGMA freelist_count")[0][0])


@pytest.mark.parametrize("more", [(), ("DROP TABLE numbered",)], ids=["", "no AUTOINCREMENT left"])
def test_keeps_rowids_and_order_of_schema(harness: Harness, more: tuple[str, ...]) -> None:
    fill(harness, "INSERT INTO sqlite_sequence VALUES ('later', 4)", *more)
    before, pages = contents(harness), harness.rows("PRAGMA page_count")
    assert harness.sql("VACUUM") == Done(-1, 0)
    assert harness.rows("PRAGMA page_count") < pages
    harness.machine.statements.execute_internal("PRAGMA wal_checkpoint(TRUNCATE)")
    harness.reopen()
    assert contents(harness) == before
    assert harness.rows("SELECT rowid FROM unindexed") == [(5,), (9,)]
    assert harness.rows("PRAGMA integrity_check(indexed)") == [("ok",)]
    assert isinstance(harness.sql("INSERT INTO search VALUES ('more')"), Done)
    assert not list(harness.path.parent.glob("*vacuum*"))


@pytest.mark.parametrize(
    "sql",
    [
        "CREATE INDEX i ON raise(a) WHERE 1 OR RAISE(IGNORE)",
        "CREATE INDEX i ON raise(CASE WHEN 1 OR raise /**/ (FAIL, 'no') THEN a END)",
        "ALTER TABLE raise ADD COLUMN b AS (CASE WHEN 1 OR RAISE(IGNORE) THEN 1 END)",
    ],
)
def test_rejects_definitions_that_prevent_copying_rows(harness: Harness, sql: str) -> None:
    harness.sql("CREATE TABLE raise(a)")
    assert isinstance(harness.sql("CREATE INDEX allowed ON raise(a)"), Done)
    assert "use RAISE() only in triggers" in harness.sql(sql).message


def test_skips_vacuum_that_would_renumber_rows(harness: Harness) -> None:
    harness.script("CREATE TABLE t(a)", "INSERT INTO t(rowid, a) VALUES (1, 1), (9, 2)")
    # Clients can't create this index, which stands for any schema that SQLite copies row by row.
    harness.machine.statements.execute_internal("CREATE INDEX i ON t(a) WHERE 1 OR RAISE(IGNORE)")
    harness.reopen()
    assert "renumber the rows of t" in harness.sql("VACUUM").message
    assert harness.rows("SELECT rowid FROM t") == [(1,), (9,)]


def test_node_without_space_skips_vacuum_and_stays_identical(
    harness: Harness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = harness.apply(harness.log.open_session(b"client")).session
    fill(harness)
    assert harness.sql("VACUUM", session=session, sequence=1) == Done(-1, 0)
    harness.sql("INSERT INTO junk SELECT name FROM sqlite_schema")
    harness.sql("INSERT INTO unindexed(a) VALUES ('{}')")

    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1 << 20))
    full = Harness(tmp_path / "full.db")
    *_, skipped, _, _ = map(full.apply, harness.log.entries)
    full.machine.close()
    assert isinstance(skipped, Failed)
    assert skipped.code == apsw.SQLITE_FULL
    assert free_pages(full) > free_pages(harness)
    assert checksum_file(full.path, cluster=True) == checksum_file(harness.path, cluster=True)


def test_retry_gets_index_of_first_attempt(harness: Harness) -> None:
    numbers = {"session": harness.apply(harness.log.open_session(b"client")).session, "sequence": 1}
    first, retry = (harness.log.append(CommandKind.VACUUM, b"", **numbers) for _ in range(2))
    assert [index_in(each) for each in harness.machine.apply([first, retry])] == [first.index] * 2


def test_skips_vacuum_if_another_database_takes_the_space(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(harness)
    before, free = free_pages(harness), iter([1 << 40])
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=next(free, 0)))
    assert harness.sql("VACUUM").code == apsw.SQLITE_FULL
    assert free_pages(harness) >= before > 0
    assert not list(harness.path.parent.glob("*-vacuum*"))


class QuotaDisk(FaultyDisk):
    """A disk on which the files whose names end with `suffix` can't grow beyond `max_bytes`."""

    suffix, max_bytes = "", 1 << 62

    def before(self, file: Any = None, data: bytes = b"", offset: int = 0) -> None:
        if file is not None and file.path.endswith(self.suffix) and offset > self.max_bytes:
            raise with_code(apsw.FullError("disk full"), apsw.SQLITE_FULL)


@pytest.mark.parametrize("suffix", ["-vacuum", "-wal"])
def test_disk_that_fills_up_during_vacuum_does_not_stop_node(tmp_path: Path, suffix: str) -> None:
    disk = QuotaDisk()
    harness = Harness(tmp_path / "a.db", vfs=disk.name)
    harness.script("CREATE TABLE t(a)", "INSERT INTO t VALUES (zeroblob(3000000))")
    harness.machine.statements.execute_internal("PRAGMA wal_checkpoint(TRUNCATE)")
    before = contents(harness)
    disk.suffix, disk.max_bytes = suffix, 1_000_000
    assert harness.sql("VACUUM").code == apsw.SQLITE_FULL
    assert contents(harness) == before
    assert not list(tmp_path.glob("*vacuum*"))
    assert harness.sql("INSERT INTO t VALUES (1)") == Done(1, 2)
    harness.machine.close()
