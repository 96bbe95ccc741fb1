"""Tests of metadata files: atomic replacement and checksums."""

from pathlib import Path
from random import Random

import pytest

from raftsql.storage.files import CorruptMetadata, Files, read_metadata, write_metadata
from tests.simulator.faulty_files import Fault, MemoryFiles, PowerLoss

PATH = Path("/node/metadata")
VALUES = {"cluster": 2**63, "name": 'é"\n', "members": [1, 2, 3], "nothing": None}


def files_with_metadata() -> MemoryFiles:
    files = MemoryFiles()
    files.make_directory(PATH.parent)
    write_metadata(files, PATH, VALUES)
    return files


def test_round_trip(tmp_path: Path) -> None:
    write_metadata(Files(), tmp_path / "metadata", VALUES)
    assert read_metadata(Files(), tmp_path / "metadata") == VALUES


def test_write_replaces_whole_file() -> None:
    files = files_with_metadata()
    write_metadata(files, PATH, {"a": 1})
    assert read_metadata(files, PATH) == {"a": 1}
    assert files.names(PATH.parent) == ["metadata"]


def test_detects_any_bit_flip_and_names_file() -> None:
    for offset in range(len(files_with_metadata().content(PATH))):
        for bit in range(8):
            files = files_with_metadata()
            files.flip(PATH, offset, bit)
            with pytest.raises(CorruptMetadata, match=str(PATH)):
                read_metadata(files, PATH)


def test_detects_truncated_file() -> None:
    size = len(files_with_metadata().content(PATH))
    for length in range(size):
        files = files_with_metadata()
        files.open(PATH).truncate(length)
        with pytest.raises(CorruptMetadata):
            read_metadata(files, PATH)


def test_crash_at_any_call_leaves_old_or_new_contents() -> None:
    call = 0
    while True:
        call += 1
        for seed in range(4):
            files = files_with_metadata()
            files.fail_at(call, Fault.POWER)
            try:
                write_metadata(files, PATH, {"a": 1})
            except PowerLoss:
                files.crash(Random(seed))
                assert read_metadata(files, PATH) in (VALUES, {"a": 1})
            else:
                assert call > 4, "expected more file system calls"
                return
