"""Copying the database file, detecting truncated files, and the `Disk` operations."""

from pathlib import Path

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.errors import DatabaseCorrupted
from raftsql.engine.files import checksum, snapshot
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.raft.messages import Position, SnapshotMeta
from raftsql.replica.checkpoints.compactor import Compactor
from tests.support.engine import Harness, store_position
from tests.support.snapshots import digest, take_snapshot, validate_snapshot


@pytest.fixture
def writer(tmp_path: Path) -> apsw.Connection:
    connection = open_connection(tmp_path / "database", ConnectionKind.WRITER)
    system_tables.create(connection)
    connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, pad)")
    with connection:
        system_tables.set_fact(connection, system_tables.MEMBERSHIP, b"one, two, three")
        apply(connection, 1, 500)
    return connection


def apply(connection: apsw.Connection, first: int, last: int) -> None:
    rows = ((index,) for index in range(first, last + 1))
    connection.executemany("INSERT INTO t VALUES (?, randomblob(2000))", rows)
    store_position(connection, last, 2, 0)


def compute_checksum(connection: apsw.Connection) -> checksum.Checksum:
    with connection:
        return checksum.compute(connection)


def test_copy_reflects_state_at_start_despite_writes(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = compute_checksum(writer)
    steps = 0

    def write(_: int) -> None:
        nonlocal steps
        with writer:
            apply(writer, 501 + steps * 10, 510 + steps * 10)
        writer.execute("PRAGMA wal_checkpoint")
        steps += 1

    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 20)
    meta = snapshot.copy(tmp_path / "database", tmp_path / "copy", Disk(), write)
    assert steps > 5
    assert meta == SnapshotMeta(Position(index=500, term=2), b"one, two, three")
    assert validate_snapshot(tmp_path / "copy") == meta
    assert not checksum.compare(
        compute_checksum(snapshot.open_immutable(tmp_path / "copy")), before
    )
    assert checksum.compare(compute_checksum(writer), before)


def test_copy_needs_no_wal(tmp_path: Path, writer: apsw.Connection) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    assert [path.name for path in tmp_path.glob("copy*")] == ["copy"]
    meta = validate_snapshot(tmp_path / "copy")
    assert meta.last == Position(index=500, term=2)
    connection = apsw.Connection(str(tmp_path / "copy"))
    assert connection.pragma("journal_mode") == "delete"
    assert connection.execute("SELECT count(*) FROM t").fetchall() == [(500,)]
    connection.close()
    assert [path.name for path in tmp_path.glob("copy*")] == ["copy"]


def test_copy_can_be_opened_for_writing(tmp_path: Path, writer: apsw.Connection) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    connection = open_connection(tmp_path / "copy", ConnectionKind.WRITER)
    system_tables.create(connection)
    with connection:
        apply(connection, 501, 510)
    assert system_tables.position(connection)[0].index == 510


def test_aborted_copy_removes_file_and_releases_snapshot(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def abandon(percent: int) -> None:
        assert 0 < percent < 100
        raise KeyError("abandoned")

    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 10)
    with pytest.raises(KeyError, match="abandoned"):
        snapshot.copy(tmp_path / "database", tmp_path / "copy", Disk(), abandon)
    assert not list(tmp_path.glob("copy*"))
    with writer:
        apply(writer, 501, 510)
    assert writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE) == (0, 0)


def test_file_digest_detects_corrupted_page(tmp_path: Path, writer: apsw.Connection) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    whole = digest(tmp_path / "copy")
    data = bytearray((tmp_path / "copy").read_bytes())
    data[40 * 4096 : 40 * 4096 + 16] = b"\xaa" * 16
    (tmp_path / "copy").write_bytes(data)
    assert digest(tmp_path / "copy") != whole


def test_full_disk_fails_only_copy(tmp_path: Path, writer: apsw.Connection) -> None:
    class FullDisk(Disk):
        def sync_file(self, path: Path) -> None:
            raise OSError(28, "No space left on device")

    with pytest.raises(OSError, match="cannot copy"):
        snapshot.copy(tmp_path / "database", tmp_path / "copy", FullDisk())
    assert not list(tmp_path.glob("copy*"))
    with writer:
        apply(writer, 501, 510)


PAGE = 4096


@pytest.fixture
def whole(tmp_path: Path) -> Path:
    """Return the path of a fully checkpointed database."""
    path = tmp_path / "a.db"
    StateMachine.open(path).close()
    connection = apsw.Connection(str(path))
    connection.pragma("wal_checkpoint", "TRUNCATE")
    connection.close()
    return path


@pytest.mark.parametrize("bytes_cut", [1, 100, 2000, 4095])
def test_rejects_file_that_ends_in_middle_of_page(whole: Path, bytes_cut: int) -> None:
    """SQLite would read zeros for the missing part of the last page."""
    with whole.open("r+b") as file:
        file.truncate(whole.stat().st_size - bytes_cut)
    with pytest.raises(DatabaseCorrupted, match=r"a\.db: the file is truncated"):
        StateMachine.open(whole)


@pytest.mark.parametrize("size", [0, 1 << 11 | 1 << 12, 1 << 8])
def test_rejects_file_with_invalid_page_size(whole: Path, size: int) -> None:
    content = bytearray(whole.read_bytes())
    content[16:18] = size.to_bytes(2, "big")
    whole.write_bytes(content)
    with pytest.raises(DatabaseCorrupted, match=r"corrupted.*a\.db"):
        StateMachine.open(whole)


@pytest.fixture
def grown(tmp_path: Path) -> Harness:
    """Return a database with about a hundred pages in its file, and a few in its WAL."""
    harness = Harness(tmp_path / "a.db")
    harness.sql("CREATE TABLE t(a)")
    for number in range(100):
        harness.sql("INSERT INTO t VALUES (?)", [f"{number} " + "x" * 3900])
    compactor = Compactor(harness.path, Disk())
    compactor.compact()
    compactor.close()
    harness.sql("UPDATE t SET a = 'small' WHERE rowid = 1")
    return harness


@pytest.mark.parametrize("bytes_cut", [1, PAGE, PAGE + 1, 50 * PAGE])
def test_detects_truncated_file_with_nonempty_wal(grown: Harness, bytes_cut: int) -> None:
    grown.machine.close()
    with grown.path.open("r+b") as file:
        file.truncate(grown.path.stat().st_size - bytes_cut)
    pages = -(-bytes_cut // PAGE)
    with pytest.raises(DatabaseCorrupted, match=rf": {pages} of \d+ pages are missing"):
        StateMachine.open(grown.path)


def test_accepts_pages_that_exist_only_in_wal(grown: Harness) -> None:
    """A database reopens successfully if its newest pages exist only in the WAL.

    The WAL has been reset, so the new frames are followed by stale frames.
    """
    size = grown.path.stat().st_size
    for number in range(10):
        grown.sql("INSERT INTO t VALUES (?)", [f"{number} " + "y" * 3900])
    assert grown.path.stat().st_size == size, "the rows are in the WAL alone"
    grown.reopen()
    assert grown.rows("SELECT count(*) FROM t") == [(110,)]


def test_stale_wal_frames_do_not_hide_missing_page(
    grown: Harness,
) -> None:
    """The WAL has a stale frame for every page, but SQLite ignores stale frames."""
    frames = grown.path.with_name("a.db-wal").stat().st_size // PAGE
    assert frames > 100
    test_detects_truncated_file_with_nonempty_wal(grown, PAGE)


def test_rename_replaces_target(tmp_path: Path) -> None:
    (tmp_path / "new").write_bytes(b"new")
    (tmp_path / "old").write_bytes(b"old")
    Disk().rename(tmp_path / "new", tmp_path / "old")
    Disk().sync_directory(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
    assert (tmp_path / "old").read_bytes() == b"new"


def test_missing_file_can_be_removed_but_not_synced(tmp_path: Path) -> None:
    Disk().remove(tmp_path / "nothing")
    with pytest.raises(FileNotFoundError):
        Disk().sync_file(tmp_path / "nothing")
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(NotADirectoryError):
        Disk().sync_directory(tmp_path / "file")
