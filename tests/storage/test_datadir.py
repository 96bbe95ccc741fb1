"""Tests of the data directory's identity file and lock."""

import os
from pathlib import Path
from random import Random

import pytest

from raftsql.storage.datadir import DataDir, Identity, is_data_dir
from raftsql.storage.errors import DataDirError
from raftsql.storage.files import Files
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss

IDENTITY = Identity(cluster=0xABCDEF, node=3, unique="5f0c")


def test_reopens_created_directory_with_its_identity(tmp_path: Path) -> None:
    directory = tmp_path / "a" / "node"
    created = DataDir.create(directory, Files(), IDENTITY)
    assert created.identity == IDENTITY
    created.close()
    opened = DataDir.open(directory, Files(), node=3)
    assert opened.identity == IDENTITY
    assert opened.journal.parent == opened.snapshots.parent == opened.database.parent == directory
    opened.close()


def test_lock_error_names_owning_process(tmp_path: Path) -> None:
    created = DataDir.create(tmp_path, Files(), IDENTITY)
    with pytest.raises(DataDirError, match=rf"process {os.getpid()}\)"):
        DataDir.open(tmp_path, Files())
    created.close()
    DataDir.open(tmp_path, Files()).close()


def test_lock_excludes_a_node_that_uses_another_link(tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    for name in "a", "b":
        (tmp_path / name).symlink_to("disk")
    created = DataDir.create(tmp_path / "a", Files(), IDENTITY)
    with pytest.raises(DataDirError, match="in use"):
        DataDir.open(tmp_path / "b", Files())
    created.close()
    DataDir.open(tmp_path / "b", Files()).close()


def test_rejects_directory_with_other_files(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("user data")
    with pytest.raises(DataDirError, match=r"thesis\.tex"):
        DataDir.create(tmp_path, Files(), IDENTITY)
    with pytest.raises(DataDirError, match="is not a raftsql data directory"):
        DataDir.open(tmp_path, Files())


def test_rejects_creating_directory_twice(tmp_path: Path) -> None:
    DataDir.create(tmp_path, Files(), IDENTITY).close()
    with pytest.raises(DataDirError, match="identity"):
        DataDir.create(tmp_path, Files(), IDENTITY)


def test_failed_open_releases_lock(tmp_path: Path) -> None:
    DataDir.create(tmp_path, Files(), IDENTITY).close()
    with pytest.raises(DataDirError, match="belongs to node 3"):
        DataDir.open(tmp_path, Files(), node=4)
    DataDir.open(tmp_path, Files(), node=3).close()


def test_rejects_other_node_id(tmp_path: Path) -> None:
    DataDir.create(tmp_path, Files(), IDENTITY).close()
    with pytest.raises(DataDirError, match="belongs to node 3, not to node 4"):
        DataDir.open(tmp_path, Files(), node=4)


def test_rejects_newer_format(tmp_path: Path) -> None:
    newer = Identity(cluster=1, node=1, unique="", format=99)
    DataDir.create(tmp_path, Files(), newer).close()
    with pytest.raises(DataDirError, match="format version 99"):
        DataDir.open(tmp_path, Files())


def test_rejects_corrupted_identity() -> None:
    files, directory = MemoryFiles(), Path("/node")
    DataDir.create(directory, files, IDENTITY).close()
    for offset in range(len(files.content(directory / "identity"))):
        files.flip(directory / "identity", offset, 0)
        with pytest.raises(DataDirError, match="corrupted"):
            DataDir.open(directory, files)
        files.flip(directory / "identity", offset, 0)
    assert DataDir.open(directory, files).identity == IDENTITY


@pytest.mark.parametrize("fault", list(Fault))
def test_creation_is_atomic_under_faults(fault: Fault) -> None:
    directory = Path("/node")
    for call in range(1, 9):
        files = MemoryFiles()
        files.fail_at(call, fault)
        try:
            DataDir.create(directory, files, IDENTITY).close()
        except OSError, PowerLoss:
            files.forget_faults()
            files.crash(Random(call))
        files.forget_faults()
        if not is_data_dir(directory, files):
            DataDir.create(directory, files, IDENTITY).close()
        files.crash(Random(call))
        assert DataDir.open(directory, files).identity == IDENTITY
