"""Every page of a snapshot or backup must have a valid checksum.

Nodes refuse to read a page without one.
"""

from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.backup.files import find_file_corruption
from raftsql.engine.apply import StateMachine
from raftsql.engine.files import backup, snapshot
from raftsql.engine.files.restore import copy_with_checksums
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql_common.file_header import CHECKSUM_BYTES
from tests.support.marks import sample
from tests.support.snapshots import page_checksum, take_backup, take_snapshot

ROWS = 6000


def write_rows(path: Path) -> None:
    """Write more rows than SQLite's page cache holds, leaving all of them in the WAL."""
    connection = open_connection(path, ConnectionKind.SERVICE)
    connection.execute("BEGIN")
    connection.executemany("INSERT INTO t VALUES (?)", [("x" * 1000,) for _ in range(ROWS)])
    connection.execute("COMMIT")
    connection.close()


def pages_with_bad_checksum(path: Path) -> list[int]:
    content = path.read_bytes()
    size = int.from_bytes(content[16:18], "big")
    size = 65_536 if size == 1 else size
    pages = [content[at : at + size] for at in range(0, len(content), size)]
    return [n for n, page in enumerate(pages, 1) if page_checksum(page) != page[-8:]]


@pytest.mark.slow
@pytest.mark.parametrize("page_size", [4096, 512, 65536])
def test_pages_copied_from_wal_have_checksums(tmp_path: Path, page_size: int) -> None:
    original, path = tmp_path / "given.db", tmp_path / "database.db"
    connection = apsw.Connection(str(original))
    connection.execute(f"PRAGMA page_size = {page_size}; CREATE TABLE t(a)")
    connection.close()
    copy_with_checksums(original, path)
    machine = StateMachine.open(path)
    write_rows(path)
    for take in (take_snapshot, take_backup):
        target = tmp_path / take.__name__
        take(path, target, Disk())
        assert target.read_bytes()[20] == CHECKSUM_BYTES
        assert pages_with_bad_checksum(target) == []
        assert find_file_corruption(target) == ""
        assert backup.checksum_of(target).tables["t"].rows == ROWS
    machine.close()


def test_backup_of_database_without_checksums_keeps_rows_intact(tmp_path: Path) -> None:
    path, target = tmp_path / "database.db", tmp_path / "copy.db"
    connection = apsw.Connection(str(path))
    connection.execute("PRAGMA journal_mode = WAL")
    system_tables.create(connection)
    connection.execute("CREATE TABLE t(a)")
    write_rows(path)
    take_backup(path, target, Disk())
    connection.close()
    assert target.read_bytes()[20] == 0
    assert find_file_corruption(target) == ""
    assert backup.checksum_of(target).tables["t"].rows == ROWS


SHAPES = ("page_size = 512", "page_size = 65536", "encoding = 'UTF-16'", "auto_vacuum = FULL")


@pytest.mark.parametrize(
    ("shape", "rows"),
    [
        *sample(("user_version = 7", rows) for rows in (1, ROWS)),
        *((shape, 1) for shape in SHAPES),
        *sample(((shape, ROWS) for shape in SHAPES), 0),
    ],
)
def test_adds_checksums_to_every_page_of_external_file(
    tmp_path: Path, shape: str, rows: int
) -> None:
    """Copying a plain SQLite file adds a valid checksum to every page.

    The case with 6000 rows exceeds SQLite's page cache, which makes SQLite write page 1 last.
    """
    path, target = tmp_path / "file.db", tmp_path / "laid-out.db"
    connection = apsw.Connection(str(path))
    connection.execute(f"PRAGMA {shape}; CREATE TABLE t(a); CREATE INDEX i ON t(a); BEGIN")
    connection.executemany("INSERT INTO t VALUES (?)", [("x" * 1000,) for _ in range(rows)])
    connection.execute("COMMIT")
    connection.close()
    original = path.read_bytes()
    assert not snapshot.has_snapshot_format(original)
    copy_with_checksums(path, target)
    assert snapshot.has_snapshot_format(target.read_bytes())
    assert pages_with_bad_checksum(target) == []
    assert find_file_corruption(target) == ""
    assert backup.checksum_of(target) == backup.checksum_of(path)
    for pragma in ("page_size", "encoding", "auto_vacuum", "user_version"):
        sql = f"PRAGMA {pragma}"
        assert query(target, sql) == query(path, sql)
    assert path.read_bytes() == original
    assert sorted(p.name for p in tmp_path.iterdir()) == ["file.db", "laid-out.db"]


def query(path: Path, sql: str) -> Any:
    connection = snapshot.open_immutable(path)
    try:
        return connection.execute(sql).fetchall()
    finally:
        connection.close()
