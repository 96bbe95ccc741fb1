"""Tests of the journal's recovery from the files that it finds at startup."""

from pathlib import Path

import pytest

from raftsql.raft.messages import HardState, Position
from raftsql.storage.errors import CorruptJournal
from raftsql.storage.recovery import recover, scan
from raftsql.storage.segment import index_path, segment_name
from tests.simulator.faulty_files import MemoryFiles
from tests.storage.model import DIRECTORY, Append, Compact, Model, Vote, apply_step, opened


def segment(number: int) -> Path:
    return DIRECTORY / segment_name(number)


def written(*steps: Append | Vote | Compact) -> MemoryFiles:
    """Return the files of a journal whose process was killed after these steps."""
    files = MemoryFiles()
    journal, model = opened(files), Model()
    for step in steps:
        model = apply_step(journal, model, step)
    return files


SEVERAL = tuple(Append(count=10, payload_bytes=150) for _ in range(6))


def test_empty_directory_has_no_log() -> None:
    files = MemoryFiles()
    files.make_directory(DIRECTORY)
    recovered = recover(files, DIRECTORY)
    assert (recovered.segments, recovered.active, recovered.leftovers) == ([], None, [])


def test_last_batch_contains_whole_state() -> None:
    files = written(Append(count=3, payload_bytes=10, new_term=True), Vote())
    active = recover(files, DIRECTORY).active
    assert active is not None
    assert active.segment.last.index == 3
    assert active.segment.state.term >= active.segment.last.term
    assert active.segment.state.vote != 0


def test_recovery_modifies_no_files() -> None:
    files = written(*SEVERAL)
    before = {name: files.content(DIRECTORY / name) for name in files.names(DIRECTORY)}
    recover(files, DIRECTORY)
    assert {name: files.content(DIRECTORY / name) for name in files.names(DIRECTORY)} == before


def test_scans_full_segment_if_index_is_corrupted() -> None:
    files = written(*SEVERAL)
    first = recover(files, DIRECTORY).segments[0]
    files.flip(index_path(segment(1)), 40, 3)
    again = recover(files, DIRECTORY).segments[0]
    assert (again.last, again.records, again.runs) == (first.last, first.records, first.runs)


def test_deleted_segment_restored_by_crash_is_leftover() -> None:
    files = written(*SEVERAL)
    old = files.content(segment(1))
    journal = opened(files)
    journal.compact(journal.last)
    [left] = [name for name in files.names(DIRECTORY) if name.endswith(".segment")]
    assert left > segment_name(2), "expected a gap before the remaining segment"
    files.create(segment(1)).write(0, old)
    assert recover(files, DIRECTORY).leftovers == [segment(1)]


def test_new_segment_without_batch_is_leftover() -> None:
    files = written(*SEVERAL)
    [*_, last] = [name for name in files.names(DIRECTORY) if name.endswith(".segment")]
    number = int(last.partition(".")[0])
    position = recover(files, DIRECTORY).segments[-1].last
    files.create(segment(number + 1)).preallocate(4096)
    recovered = recover(files, DIRECTORY)
    assert recovered.leftovers == [segment(number + 1)]
    assert recovered.segments[-1].last == position


def test_index_file_reveals_missing_next_segment() -> None:
    files = written(*SEVERAL)
    names = [name for name in files.names(DIRECTORY) if name.endswith(".segment")]
    files.unlink(DIRECTORY / names[-1])
    with pytest.raises(CorruptJournal, match="next segment is missing"):
        recover(files, DIRECTORY)


def test_scan_stops_at_invalid_batch() -> None:
    files = written(Append(count=2, payload_bytes=10), Append(count=2, payload_bytes=10))
    intact = scan(files, segment(1), 1)
    files.flip(segment(1), intact.segment.end - 6, 0)
    shortened = scan(files, segment(1), 1)
    assert shortened.segment.last_batch == intact.segment.last_batch - 1
    assert shortened.segment.last == Position(2, intact.segment.last.term)
    assert shortened.segment.state == HardState(
        shortened.segment.last.term, shortened.segment.state.vote
    )
