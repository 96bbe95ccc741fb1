"""The database as a file: its pages, their checksums, and a disk that counts its bytes."""

from __future__ import annotations

from pathlib import Path

import apsw
import pytest

from raftsql.engine import checksum, snapshot, system_tables
from raftsql.engine.apply import StateMachine
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql.engine.errors import DatabaseDamaged
from raftsql.engine.snapshot import Disk
from raftsql.raft.messages import Position, SnapshotMeta
from raftsql.replica.compaction import Compactor
from tests.copies import checked, digest, take_snapshot
from tests.engine.conftest import Bench, keep_position


@pytest.fixture
def writer(tmp_path: Path) -> apsw.Connection:
    connection = open_connection(tmp_path / "database", ConnectionKind.WRITER)
    system_tables.create(connection)
    connection.execute("CREATE TABLE t (id INTEGER PRIMARY KEY, pad)")
    with connection:
        system_tables.keep_fact(connection, system_tables.MEMBERSHIP, b"one, two, three")
        apply(connection, 1, 500)
    return connection


def apply(connection: apsw.Connection, first: int, last: int) -> None:
    rows = ((index,) for index in range(first, last + 1))
    connection.executemany("INSERT INTO t VALUES (?, randomblob(2000))", rows)
    keep_position(connection, last, 2, 0)


def summed(connection: apsw.Connection) -> checksum.Checksum:
    with connection:
        return checksum.compute(connection)


def test_a_copy_is_of_the_moment_it_began_however_much_is_written_meanwhile(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = summed(writer)
    steps = 0

    def write(_: int) -> None:
        nonlocal steps
        with writer:
            apply(writer, 501 + steps * 10, 510 + steps * 10)
        writer.execute("PRAGMA wal_checkpoint")
        steps += 1

    monkeypatch.setattr(snapshot, "PAGES_A_STEP", 20)
    meta = snapshot.copy(tmp_path / "database", tmp_path / "copy", Disk(), write)
    assert steps > 5
    assert meta == SnapshotMeta(Position(index=500, term=2), b"one, two, three")
    assert checked(tmp_path / "copy") == meta
    assert not checksum.compare(summed(snapshot.open_immutable(tmp_path / "copy")), before)
    assert checksum.compare(summed(writer), before)


def test_a_copy_stands_alone(tmp_path: Path, writer: apsw.Connection) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    assert [path.name for path in tmp_path.glob("copy*")] == ["copy"]
    meta = checked(tmp_path / "copy")
    assert meta.last == Position(index=500, term=2)
    connection = apsw.Connection(str(tmp_path / "copy"))
    assert connection.pragma("journal_mode") == "delete"
    assert connection.execute("SELECT count(*) FROM t").fetchall() == [(500,)]
    connection.close()
    assert [path.name for path in tmp_path.glob("copy*")] == ["copy"]


def test_a_copy_becomes_a_database_that_can_be_written(
    tmp_path: Path, writer: apsw.Connection
) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    connection = open_connection(tmp_path / "copy", ConnectionKind.WRITER)
    system_tables.create(connection)
    with connection:
        apply(connection, 501, 510)
    assert system_tables.position(connection)[0].index == 510


def test_an_abandoned_copy_leaves_nothing_and_holds_nothing(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def abandon(percent: int) -> None:
        assert 0 < percent < 100
        raise KeyError("abandoned")

    monkeypatch.setattr(snapshot, "PAGES_A_STEP", 10)
    with pytest.raises(KeyError, match="abandoned"):
        snapshot.copy(tmp_path / "database", tmp_path / "copy", Disk(), abandon)
    assert not list(tmp_path.glob("copy*"))
    with writer:
        apply(writer, 501, 510)
    assert writer.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE) == (0, 0)


def test_a_damaged_page_is_found(tmp_path: Path, writer: apsw.Connection) -> None:
    take_snapshot(tmp_path / "database", tmp_path / "copy", Disk())
    whole = digest(tmp_path / "copy")
    data = bytearray((tmp_path / "copy").read_bytes())
    data[40 * 4096 : 40 * 4096 + 16] = b"\xaa" * 16
    (tmp_path / "copy").write_bytes(data)
    assert digest(tmp_path / "copy") != whole


def test_a_copy_is_synced_on_its_way(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    class CountingDisk(Disk):
        syncs = 0

        def sync_file(self, path: Path) -> None:
            self.syncs += 1
            super().sync_file(path)

    disk, syncs = CountingDisk(), list[int]()
    monkeypatch.setattr(snapshot, "PAGES_A_STEP", 50)
    monkeypatch.setattr(snapshot, "PAGES_BETWEEN_SYNCS", 100)
    snapshot.copy(
        tmp_path / "database", tmp_path / "copy", disk, lambda _: syncs.append(disk.syncs)
    )
    assert syncs[:5] == [0, 1, 1, 2, 2]
    assert disk.syncs == syncs[-1] + 1


def test_a_full_disk_ends_the_copy_and_nothing_else(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FullDisk(Disk):
        def sync_file(self, path: Path) -> None:
            raise OSError(28, "No space left on device")

    monkeypatch.setattr(snapshot, "PAGES_A_STEP", 50)
    monkeypatch.setattr(snapshot, "PAGES_BETWEEN_SYNCS", 50)
    with pytest.raises(OSError, match="can't be copied"):
        snapshot.copy(tmp_path / "database", tmp_path / "copy", FullDisk())
    assert not list(tmp_path.glob("copy*"))
    with writer:
        apply(writer, 501, 510)


PAGE = 4096


@pytest.fixture
def whole(tmp_path: Path) -> Path:
    """A database that is all in its file."""
    path = tmp_path / "a.db"
    StateMachine.open(path).close()
    connection = apsw.Connection(str(path))
    connection.pragma("wal_checkpoint", "TRUNCATE")
    connection.close()
    return path


@pytest.mark.parametrize("bytes_cut", [1, 100, 2000, 4095])
def test_a_file_that_ends_within_a_page_is_not_opened(whole: Path, bytes_cut: int) -> None:
    """SQLite would read zeros where the end of the last page was."""
    with whole.open("r+b") as file:
        file.truncate(whole.stat().st_size - bytes_cut)
    with pytest.raises(
        DatabaseDamaged, match=r"a\.db: it ends within a page, at byte \d+.*join again"
    ):
        StateMachine.open(whole)


@pytest.mark.parametrize("size", [0, 1 << 11 | 1 << 12, 1 << 8])
def test_a_file_whose_header_says_pages_that_no_database_has_is_damaged(
    whole: Path, size: int
) -> None:
    content = bytearray(whole.read_bytes())
    content[16:18] = size.to_bytes(2, "big")
    whole.write_bytes(content)
    with pytest.raises(DatabaseDamaged, match=r"a\.db.*join again"):
        StateMachine.open(whole)


@pytest.fixture
def grown(tmp_path: Path) -> Bench:
    """A database of some hundred pages in its file, and a page or two in its WAL."""
    bench = Bench(tmp_path / "a.db")
    bench.sql("CREATE TABLE t(a)")
    for number in range(100):
        bench.sql("INSERT INTO t VALUES (?)", [f"{number} " + "x" * 3900])
    compactor = Compactor(bench.path, Disk())
    compactor.compact()
    compactor.close()
    bench.sql("UPDATE t SET a = 'small' WHERE rowid = 1")
    return bench


@pytest.mark.parametrize("bytes_cut", [1, PAGE, PAGE + 1, 50 * PAGE])
def test_a_file_that_was_cut_is_found_beside_a_filled_wal(grown: Bench, bytes_cut: int) -> None:
    grown.machine.close()
    with grown.path.open("r+b") as file:
        file.truncate(grown.path.stat().st_size - bytes_cut)
    pages = -(-bytes_cut // PAGE)
    with pytest.raises(
        DatabaseDamaged, match=rf"lacks {pages} of the \d+ pages of 4096.*join again"
    ):
        StateMachine.open(grown.path)


def test_pages_that_only_the_wal_has_are_not_missed(grown: Bench) -> None:
    """Also where the WAL was begun again, and has frames of its earlier run behind the new ones."""
    size = grown.path.stat().st_size
    for number in range(10):
        grown.sql("INSERT INTO t VALUES (?)", [f"{number} " + "y" * 3900])
    assert grown.path.stat().st_size == size, "the rows are in the WAL alone"
    grown.reopen()
    assert grown.rows("SELECT count(*) FROM t") == [(110,)]


def test_a_page_of_an_earlier_run_of_the_wal_does_not_stand_for_one_that_is_gone(
    grown: Bench,
) -> None:
    """The WAL still has every page behind its newest frames, and SQLite reads none of them."""
    frames = grown.path.with_name("a.db-wal").stat().st_size // PAGE
    assert frames > 100
    test_a_file_that_was_cut_is_found_beside_a_filled_wal(grown, PAGE)


def test_a_rename_takes_the_place_of_what_was_there(tmp_path: Path) -> None:
    (tmp_path / "new").write_bytes(b"new")
    (tmp_path / "old").write_bytes(b"old")
    Disk().rename(tmp_path / "new", tmp_path / "old")
    Disk().sync_folder(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
    assert (tmp_path / "old").read_bytes() == b"new"


def test_what_is_not_there_is_removed_already_but_can_not_be_synced(tmp_path: Path) -> None:
    Disk().remove(tmp_path / "nothing")
    with pytest.raises(FileNotFoundError):
        Disk().sync_file(tmp_path / "nothing")
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(NotADirectoryError):
        Disk().sync_folder(tmp_path / "file")
