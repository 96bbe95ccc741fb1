"""Tests of the simulated power loss on real files, and of the disk and clock fault settings."""

import os
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.replica import loop
from tests.faults import clocks
from tests.faults.disks import UndoLog, lose
from tests.faults.knobs import Knobs
from tests.faults.nodes import PROJECT


class LoseEverything(random.Random):
    """An rng that always chooses to lose all unsynced writes."""

    def choice(self, choices: Any) -> Any:
        return choices[-1]

    def random(self) -> float:
        return 0.0


class LoggedFile:
    """A file whose writes and syncs are recorded in the undo log."""

    def __init__(self, path: Path, undo: UndoLog) -> None:
        self.path, self._undo = path, undo
        self._file = os.open(path, os.O_RDWR | os.O_CREAT)
        self._inode = os.fstat(self._file).st_ino

    def write(self, offset: int, data: bytes) -> None:
        self._undo.before(self._file, offset, len(data))
        os.pwrite(self._file, data, offset)

    def sync(self) -> None:
        self._undo.synced(self._inode, self._undo.marker(self._inode))

    def close(self) -> None:
        os.close(self._file)


@pytest.fixture
def file(tmp_path: Path) -> Any:
    (tmp_path / "data").mkdir()
    logged = LoggedFile(tmp_path / "data" / "file", UndoLog(tmp_path / "undo"))
    yield logged
    logged.close()


def lost(file: LoggedFile) -> int:
    directory = file.path.parent
    return lose(directory.parent / "undo", directory, LoseEverything())


def test_synced_write_survives(file: LoggedFile) -> None:
    file.write(0, b"abc")
    file.sync()
    assert lost(file) == 0
    assert file.path.read_bytes() == b"abc"


def test_unsynced_writes_are_lost_and_size_is_restored(file: LoggedFile) -> None:
    file.write(0, b"abc")
    file.sync()
    file.write(1, b"XYZ")
    file.write(4, b"!")
    assert lost(file) == 2
    assert file.path.read_bytes() == b"abc"


def test_overlapping_syncs_count_each_write_once(tmp_path: Path) -> None:
    undo = UndoLog(tmp_path / "undo")
    with (tmp_path / "file").open("w+b") as file:
        inode = os.fstat(file.fileno()).st_ino
        undo.before(file.fileno(), 0, 1)
        first = undo.marker(inode)
        undo.before(file.fileno(), 1, 1)
        second = undo.marker(inode)
        undo.before(file.fileno(), 2, 1)
        undo.synced(inode, second)
        undo.synced(inode, first)
    assert lose(tmp_path / "undo", tmp_path, LoseEverything()) == 1


def test_sync_does_not_cover_concurrent_write(file: LoggedFile) -> None:
    file.write(0, b"abc")
    undo, inode = file._undo, file._inode
    marker = undo.marker(inode)
    file.write(0, b"xyz")
    undo.synced(inode, marker)
    assert lost(file) == 1
    assert file.path.read_bytes() == b"abc"


def test_write_may_survive_partially(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    kept = set()
    for seed in range(60):
        file = LoggedFile(tmp_path / "data" / f"file{seed}", UndoLog(tmp_path / "undo"))
        file.write(0, b"a" * 2048)
        file.sync()
        file.write(0, b"b" * 2048)
        lose(tmp_path / "undo", tmp_path / "data", random.Random(seed))
        kept.add(file.path.read_bytes().count(b"b") // 512)
        file.close()
    assert {0, 4} < kept, "expected complete, lost and torn writes"


def test_ignores_deleted_file(file: LoggedFile) -> None:
    file.write(0, b"abc")
    file.path.unlink()
    assert lost(file) == 0


WRITER = """
import os, sys
from pathlib import Path
os.environ["TZ"] = "UTC"
from tests.faults import disks
from tests.faults.knobs import Knobs
directory = Path(sys.argv[1])
knobs = Knobs(directory / "knobs")
disks.install(knobs, directory / "undo")
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
import apsw
path = directory / "data" / "database.db"
connection = open_connection(path, ConnectionKind.WRITER)
connection.execute("CREATE TABLE item(number)")
connection.execute("INSERT INTO item VALUES (1)")
Disk().sync_file(path.with_name("database.db-wal"))
for number in range(2, 50):
    connection.execute("INSERT INTO item VALUES (?)", (number,))
knobs.full = True
try:
    connection.execute("INSERT INTO item VALUES (50)")
except apsw.FullError:
    os._exit(9)
"""


@pytest.mark.e2e
def test_sqlite_recovers_after_losing_unsynced_writes(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    command = [sys.executable, "-c", WRITER, str(tmp_path)]
    process = subprocess.run(command, cwd=PROJECT, capture_output=True, timeout=60, check=False)
    assert process.returncode == 9, process.stderr.decode()
    assert lose(tmp_path / "undo", tmp_path / "data", LoseEverything()) >= 48
    connection = open_connection(tmp_path / "data" / "database.db", ConnectionKind.SERVICE)
    assert connection.execute("SELECT number FROM item").fetchall() == [(1,)]
    connection.close()


def test_knobs_are_shared_through_file(tmp_path: Path) -> None:
    harness, node = Knobs(tmp_path / "knobs"), Knobs(tmp_path / "knobs")
    harness.sync_fails, harness.full, harness.slow_ms = True, True, 70
    harness.wall_ms, harness.monotonic_ppm = -3_600_000, 40_000
    assert (node.sync_fails, node.full, node.slow_ms) == (True, True, 70)
    assert (node.wall_ms, node.monotonic_ppm) == (-3_600_000, 40_000)
    harness.close()
    node.close()


def test_monotonic_clock_drifts_without_going_backward(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    knobs, true_ms = Knobs(tmp_path / "knobs"), 100_000
    monkeypatch.setattr(loop, "_clock_ns", lambda: true_ms * 1_000_000)
    monkeypatch.setattr(time, "time", time.time)  # Lets monkeypatch undo `install`.
    monkeypatch.setattr(time, "time_ns", time.time_ns)
    clocks.install(knobs)
    knobs.monotonic_ppm = 100_000
    assert loop.now_ms() == 100_000
    true_ms = 110_000
    assert loop.now_ms() == 111_000
    knobs.monotonic_ppm = 0
    assert loop.now_ms() == 111_000
    true_ms = 111_000
    assert loop.now_ms() == 112_000
    monkeypatch.undo()
    knobs.close()
