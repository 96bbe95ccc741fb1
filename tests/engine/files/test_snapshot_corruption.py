"""Tests for snapshots of a database with corrupted pages."""

from pathlib import Path

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from tests.support.snapshots import take_snapshot


def create_corrupted(path: Path) -> None:
    """Create a database with one flipped bit in its last page."""
    StateMachine.open(path).close()
    connection = open_connection(path, ConnectionKind.WRITER)
    connection.execute("CREATE TABLE t(a); INSERT INTO t VALUES (zeroblob(20000))")
    connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
    connection.close()
    content = bytearray(path.read_bytes())
    content[-2000] ^= 1
    path.write_bytes(content)


def test_snapshot_fails_on_corrupted_page(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    create_corrupted(path)
    with pytest.raises(DatabaseCorrupted, match=r"a\.db: a page does not match"):
        take_snapshot(path, tmp_path / "copy", Disk())
    assert not (tmp_path / "copy").exists()


def test_snapshot_fails_on_corrupted_system_table(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    create_corrupted(path)
    content = bytearray(path.read_bytes())
    for page in range(1, len(content) // 4096):
        content[page * 4096 + 2000] ^= 1
    path.write_bytes(content)
    with pytest.raises(DatabaseCorrupted):
        take_snapshot(path, tmp_path / "copy", Disk())
