"""Installing a database file is atomic, whenever a power loss occurs.

Any subset of a directory's unsynced changes may survive. An unsynced file may be empty.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count, product
from pathlib import Path

import apsw
import pytest

from raftsql.engine.files.restore import finish_install, install
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from tests.support.admin_cluster import query_file
from tests.support.snapshots import take_snapshot


class PowerLoss(Exception):
    pass


class RecordingDisk(Disk):
    """A `Disk` that tracks which operations are durable, and loses power at a given step."""

    def __init__(self, directory: Path, stop_before: int) -> None:
        self.directory = directory
        self.steps = 0
        self.stop_before = stop_before
        self.durable = {path.name: path.read_bytes() for path in directory.iterdir()}
        self.synced_files = set(self.durable) - {"incoming"}
        self.pending: list[Callable[[dict[str, bytes]], None]] = []

    def _step(self) -> None:
        if self.steps == self.stop_before:
            raise PowerLoss
        self.steps += 1

    def sync_file(self, path: Path) -> None:
        self._step()
        self.synced_files.add(path.name)

    def sync_directory(self, path: Path) -> None:
        self._step()
        for change in self.pending:
            change(self.durable)
        self.pending = []

    def rename(self, source: Path, target: Path) -> None:
        self._step()
        assert source.name in self.synced_files
        super().rename(source, target)
        self.synced_files.add(target.name)
        data = target.read_bytes()

        def change(names: dict[str, bytes]) -> None:
            names.pop(source.name, None)
            names[target.name] = data

        self.pending.append(change)

    def remove(self, path: Path) -> None:
        self._step()
        super().remove(path)
        self.pending.append(lambda names: (names.pop(path.name, None), None)[1])

    def survivors(self) -> Iterator[dict[str, bytes]]:
        for kept in product([False, True], repeat=len(self.pending)):
            names = dict(self.durable)
            for keep, change in zip(kept, self.pending, strict=True):
                if keep:
                    change(names)
            if "incoming" in names and "incoming" not in self.synced_files:
                names["incoming"] = b""
            yield names


def database(path: Path, value: str) -> apsw.Connection:
    connection = open_connection(path, ConnectionKind.WRITER)
    system_tables.create(connection)
    connection.execute("CREATE TABLE t (value); CREATE TABLE pad (a)")
    connection.execute("INSERT INTO pad VALUES (randomblob(50000))")
    connection.execute("PRAGMA wal_checkpoint")
    connection.execute("INSERT INTO pad VALUES (randomblob(50000))")
    connection.execute("INSERT INTO t VALUES (?)", (value,))
    return connection


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Return a directory with a crashed database and a replacement file to install.

    Some of the crashed database's data is only in its WAL.
    """
    new = database(tmp_path / "new", "new")
    new.execute("DROP TABLE pad")
    take_snapshot(tmp_path / "new", tmp_path / "incoming", Disk())
    running = database(tmp_path / "running", "old")
    directory = tmp_path / "data"
    directory.mkdir()
    for suffix in ("", "-wal", "-shm"):
        shutil.copy(tmp_path / f"running{suffix}", directory / f"database{suffix}")
    shutil.move(tmp_path / "incoming", directory / "incoming")
    running.close()
    return directory


def value_after_restart(directory: Path) -> str:
    finish_install(directory / "database", Disk())
    connection = open_connection(directory / "database", ConnectionKind.WRITER)
    assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    ((value,),) = connection.execute("SELECT value FROM t").fetchall()
    connection.close()
    assert not list(directory.glob("*-ready"))
    return str(value)


def test_install_replaces_database(directory: Path) -> None:
    assert (directory / "database-wal").stat().st_size > 0
    install(directory / "incoming", directory / "database", Disk())
    assert [path.name for path in directory.iterdir()] == ["database"]
    assert value_after_restart(directory) == "new"


def test_power_loss_leaves_old_or_new_database(directory: Path, tmp_path: Path) -> None:
    outcomes: list[str] = []
    for stop_before in range(20):
        attempt = tmp_path / f"attempt {stop_before}"
        shutil.copytree(directory, attempt)
        disk = RecordingDisk(attempt, stop_before)
        try:
            install(attempt / "incoming", attempt / "database", disk)
        except PowerLoss:
            pass
        else:
            break
        for number, names in enumerate(disk.survivors()):
            surviving = tmp_path / f"left {stop_before} {number}"
            surviving.mkdir()
            for name, data in names.items():
                (surviving / name).write_bytes(data)
            outcomes.append(value_after_restart(surviving))
    else:
        pytest.fail("the installation never completed")
    assert stop_before == 10
    assert set(outcomes) == {"old", "new"}


def test_recovers_from_power_loss_during_recovery(directory: Path, tmp_path: Path) -> None:
    with pytest.raises(PowerLoss):
        install(directory / "incoming", directory / "database", RecordingDisk(directory, 3))
    tried = 0
    for stop_before in range(10):
        attempt = tmp_path / f"attempt {stop_before}"
        shutil.copytree(directory, attempt)
        disk = RecordingDisk(attempt, stop_before)
        disk.synced_files = set(disk.durable)
        try:
            finish_install(attempt / "database", disk)
            break
        except PowerLoss:
            pass
        for number, names in enumerate(disk.survivors()):
            surviving = tmp_path / f"left {stop_before} {number}"
            surviving.mkdir()
            for name, data in names.items():
                (surviving / name).write_bytes(data)
            assert value_after_restart(surviving) == "new"
            tried += 1
    assert tried > 8


def test_old_database_is_kept_despite_power_loss(directory: Path, tmp_path: Path) -> None:
    outcomes: set[str] = set()
    for stop_before in count():
        attempt = tmp_path / f"attempt {stop_before}"
        shutil.copytree(directory, attempt)
        disk = RecordingDisk(attempt, stop_before)
        with suppress(PowerLoss):
            install(attempt / "incoming", attempt / "database", disk, keep_old=True)
            break
        for number, names in enumerate(disk.survivors()):
            surviving = tmp_path / f"left {stop_before} {number}"
            surviving.mkdir()
            for name, data in names.items():
                (surviving / name).write_bytes(data)
            outcomes.add(value := value_after_restart(surviving))
            kept = [
                query_file(path, "SELECT value FROM t") for path in surviving.glob("replaced-*.db")
            ]
            assert kept == ([[("old",)]] if value == "new" else [])
    assert outcomes == {"old", "new"}


def test_keeps_only_newest_replaced_databases(tmp_path: Path) -> None:
    live = tmp_path / "database"
    live.write_text("0")
    for number in range(1, 12):
        (tmp_path / "database-wal").write_text(f"WAL {number - 1}")
        (tmp_path / "incoming").write_text(str(number))
        install(tmp_path / "incoming", live, Disk(), keep_old=True)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {
        "database": "11",
        "replaced-10.db": "9",
        "replaced-10.db-wal": "WAL 9",
        "replaced-11.db": "10",
        "replaced-11.db-wal": "WAL 10",
    }


def test_finish_install_does_nothing_without_pending_file(directory: Path) -> None:
    assert not finish_install(directory / "database", Disk())
    assert value_after_restart(directory) == "old"
