"""Copies keep the checksums that their pages have: what reads them would stop at one without."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine import backup, snapshot, system_tables
from raftsql.engine.apply import StateMachine
from raftsql.engine.connection import CHECKSUM_BYTES, ConnectionKind, open_connection
from raftsql.engine.restore import copy_with_checksums
from raftsql.engine.snapshot import Disk
from raftsql.server.backup_files import find_damage
from tests.copies import page_checksum, take_backup, take_snapshot
from tests.marks import sample

ROWS = 6000


def written(path: Path) -> None:
    """More than SQLite's cache holds, and all of it in the WAL."""
    connection = open_connection(path, ConnectionKind.SERVICE)
    connection.execute("BEGIN")
    connection.executemany("INSERT INTO t VALUES (?)", [("x" * 1000,) for _ in range(ROWS)])
    connection.execute("COMMIT")
    connection.close()


def unsummed(path: Path) -> list[int]:
    content = path.read_bytes()
    size = int.from_bytes(content[16:18], "big")
    size = 65_536 if size == 1 else size
    pages = [content[at : at + size] for at in range(0, len(content), size)]
    return [n for n, page in enumerate(pages, 1) if page_checksum(page) != page[-8:]]


@pytest.mark.long
@pytest.mark.parametrize("page_size", [512, 4096, 65536])
def test_a_copy_out_of_the_wal_has_a_checksum_in_every_page(tmp_path: Path, page_size: int) -> None:
    given, path = tmp_path / "given.db", tmp_path / "database.db"
    connection = apsw.Connection(str(given))
    connection.execute(f"PRAGMA page_size = {page_size}; CREATE TABLE t(a)")
    connection.close()
    copy_with_checksums(given, path)
    machine = StateMachine.open(path)
    written(path)
    for take in (take_snapshot, take_backup):
        target = tmp_path / take.__name__
        take(path, target, Disk())
        assert target.read_bytes()[20] == CHECKSUM_BYTES
        assert unsummed(target) == []
        assert find_damage(target) == ""
        assert backup.checksum_of(target).tables["t"].rows == ROWS
    machine.close()


def test_a_copy_of_a_database_without_checksums_has_none_over_its_rows(tmp_path: Path) -> None:
    path, target = tmp_path / "database.db", tmp_path / "copy.db"
    connection = apsw.Connection(str(path))
    connection.execute("PRAGMA journal_mode = WAL")
    system_tables.create(connection)
    connection.execute("CREATE TABLE t(a)")
    written(path)
    take_backup(path, target, Disk())
    connection.close()
    assert target.read_bytes()[20] == 0
    assert find_damage(target) == ""
    assert backup.checksum_of(target).tables["t"].rows == ROWS


SHAPES = ("page_size = 512", "page_size = 65536", "encoding = 'UTF-16'", "auto_vacuum = FULL")


@pytest.mark.parametrize("rows", sample([1, 6000]))
@pytest.mark.parametrize("shape", ["user_version = 7", *SHAPES])
def test_a_strangers_file_is_laid_out_with_a_checksum_in_every_page(
    tmp_path: Path, shape: str, rows: int
) -> None:
    """With 6000 rows it is more than SQLite's cache holds, which writes page 1 last."""
    path, target = tmp_path / "file.db", tmp_path / "laid-out.db"
    connection = apsw.Connection(str(path))
    connection.execute(f"PRAGMA {shape}; CREATE TABLE t(a); CREATE INDEX i ON t(a); BEGIN")
    connection.executemany("INSERT INTO t VALUES (?)", [("x" * 1000,) for _ in range(rows)])
    connection.execute("COMMIT")
    connection.close()
    given = path.read_bytes()
    assert not snapshot.has_snapshot_format(given)
    copy_with_checksums(path, target)
    assert snapshot.has_snapshot_format(target.read_bytes())
    assert unsummed(target) == []
    assert find_damage(target) == ""
    assert backup.checksum_of(target) == backup.checksum_of(path)
    for pragma in ("page_size", "encoding", "auto_vacuum", "user_version"):
        ask = f"PRAGMA {pragma}"
        assert said(target, ask) == said(path, ask)
    assert path.read_bytes() == given
    assert sorted(p.name for p in tmp_path.iterdir()) == ["file.db", "laid-out.db"]


def said(path: Path, sql: str) -> Any:
    connection = snapshot.open_immutable(path)
    try:
        return connection.execute(sql).fetchall()
    finally:
        connection.close()
