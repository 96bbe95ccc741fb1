"""Tests that the real file system and the in-memory one behave the same way."""

import errno
import os
from pathlib import Path
from random import Random

import pytest

from raftsql.storage.files import File, Files
from tests.simulator.faulty_files import Fault, MemoryFiles


@pytest.fixture(params=["real", "memory"])
def files(request: pytest.FixtureRequest) -> Files:
    return Files() if request.param == "real" else MemoryFiles()


def test_positional_read_and_write(files: Files, tmp_path: Path) -> None:
    directory = tmp_path / "x" / "y"
    files.make_directory(directory)
    file = files.create(directory / "a")
    file.write(3, b"three")
    file.write(4, b"HR")
    assert file.read(0, 100) == b"\0\0\0tHRee"
    assert file.read(100, 5) == b""
    file.preallocate(20)
    assert file.size() == 20
    file.preallocate(10)
    assert file.size() == 20
    file.truncate(5)
    assert file.read(0, 100) == b"\0\0\0tH"
    file.sync()
    file.close()
    file.close()
    assert files.open(directory / "a").read(0, 100) == b"\0\0\0tH"
    assert files.create(directory / "a").size() == 0


def test_list_rename_and_unlink(files: Files, tmp_path: Path) -> None:
    directory = tmp_path / "x"
    files.make_directory(directory)
    for name in ("b", "a"):
        files.create(directory / name).close()
    assert files.names(directory) == ["a", "b"]
    files.rename(directory / "a", directory / "b")
    assert files.names(directory) == ["b"]
    assert files.exists(directory / "b")
    assert not files.exists(directory / "a")
    files.unlink(directory / "b")
    files.sync_directory(directory)
    assert files.names(directory) == []
    with pytest.raises(FileNotFoundError):
        files.open(directory / "b")
    with pytest.raises(FileNotFoundError):
        files.names(directory / "nowhere")


def test_open_file_is_readable_after_unlink(files: Files, tmp_path: Path) -> None:
    files.make_directory(tmp_path / "x")
    file = files.create(tmp_path / "x" / "a")
    file.write(0, b"here")
    files.unlink(tmp_path / "x" / "a")
    assert file.read(0, 4) == b"here"


def test_lock_is_exclusive_until_closed(files: Files, tmp_path: Path) -> None:
    files.make_directory(tmp_path / "x")
    lock = files.lock(tmp_path / "x" / "lock")
    assert lock is not None
    assert files.lock(tmp_path / "x" / "lock") is None
    lock.close()
    assert files.lock(tmp_path / "x" / "lock") is not None


def test_short_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real_pwrite, file = os.pwrite, Files().create(tmp_path / "a")
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: real_pwrite(fd, bytes(data)[:7], at))
    file.write(2, b"0123456789" * 3)
    assert file.read(0, 99) == b"\0\0" + b"0123456789" * 3


def test_write_to_full_disk_raises() -> None:
    full = File(os.open("/dev/full", os.O_RDWR))
    with pytest.raises(OSError, match="No space") as raised:
        full.write(0, b"x")
    assert raised.value.errno == errno.ENOSPC


def test_crash_keeps_synced_data_and_any_subset_of_unsynced_data() -> None:
    seen = set()
    for seed in range(200):
        files, path = MemoryFiles(), Path("/a")
        file = files.create(path)
        file.write(0, b"s" * 1024)
        file.sync()
        files.sync_directory(path.parent)
        file.write(0, b"n" * 1024)
        files.crash(Random(seed))
        content = files.content(path)
        assert len(content) == 1024
        seen.add((content[:512].count(b"n") // 511, content[512:].count(b"n") // 511))
    assert seen == {(0, 0), (0, 1), (1, 0), (1, 1)}


def test_failed_sync_loses_data_although_retry_succeeds() -> None:
    files, path = MemoryFiles(), Path("/a")
    file = files.create(path)
    files.sync_directory(path.parent)
    file.write(0, b"lost")
    files.fail_at(1, Fault.LOST_SYNC)
    with pytest.raises(OSError, match="sync failed"):
        file.sync()
    file.sync()
    assert file.read(0, 4) == b"lost"
    files.crash(Random(1))
    assert files.content(path) == b""


def test_make_directory_tolerates_concurrent_creation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, exists = tmp_path / "archive", Path.exists

    def created_meanwhile(path: Path) -> bool:
        os.makedirs(directory, exist_ok=True)
        return exists(path)

    monkeypatch.setattr(Path, "exists", created_meanwhile)
    Files().make_directory(directory)
    assert directory.is_dir()
