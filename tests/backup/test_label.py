"""The label at the end of a backup file."""

import sqlite3
from contextlib import closing
from io import BytesIO
from pathlib import Path

import pytest

from raftsql_common.backup_label import (
    BackupOrigin,
    DigestCheck,
    add_label,
    read_label,
    remove_label,
)

ORIGIN = BackupOrigin("0123456789abcdef", "a" * 63, "2026-05-01 09:00:02.114 UTC")


@pytest.fixture(params=[512, 4096, 65_536])
def path(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    with closing(sqlite3.connect(tmp_path / "backup.db")) as connection:
        connection.executescript(f"PRAGMA page_size = {request.param}; CREATE TABLE t(a)")
    return tmp_path / "backup.db"


def test_label_can_be_replaced_and_removed(path: Path) -> None:
    original = path.read_bytes()
    assert read_label(BytesIO(original)) is None
    add_label(path, BackupOrigin(database="other"))
    add_label(path, ORIGIN)
    assert read_label(BytesIO(path.read_bytes())) == ORIGIN
    remove_label(path)
    assert path.read_bytes() == original


@pytest.mark.parametrize("journal_mode", ["DELETE", "WAL"])
def test_sqlite_reads_and_extends_labeled_file(path: Path, journal_mode: str) -> None:
    add_label(path, ORIGIN)
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        connection.execute(f"PRAGMA journal_mode = {journal_mode}")
        connection.execute("INSERT INTO t VALUES (zeroblob(200000))")
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert read_label(BytesIO(path.read_bytes())) is None


def is_changed(data: bytes, part_bytes: int = 0) -> bool:
    check = DigestCheck()
    for at in range(0, len(data), part_bytes) if part_bytes else ():
        check.update(data[at : at + part_bytes])
    return check.is_changed(BytesIO(data))


@pytest.mark.parametrize("part_bytes", [0, 7, 1000])
def test_digest_covers_pages_and_label(path: Path, part_bytes: int) -> None:
    assert not is_changed(path.read_bytes(), part_bytes), "an ordinary file has no digest"
    add_label(path, ORIGIN)
    data = path.read_bytes()
    assert not is_changed(data, part_bytes)
    for changed in data.replace(b"t(a)", b"t(b)"), data.replace(b"2026", b"2027"), data + b"\0":
        assert is_changed(changed, part_bytes)


def test_reading_does_not_change_backup(path: Path) -> None:
    add_label(path, ORIGIN)
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript("SELECT * FROM t; PRAGMA integrity_check; BEGIN IMMEDIATE; END")
    assert not is_changed(path.read_bytes())


def test_damaged_label_is_ignored(path: Path) -> None:
    add_label(path, ORIGIN)
    assert read_label(BytesIO(path.read_bytes().replace(b"UTC", b"\xff\xff\xff"))) is None
    nested = path.read_bytes().replace(b'{"cluster"', b'{"x":' + b"[" * 60_000)
    assert read_label(BytesIO(nested)) is None
