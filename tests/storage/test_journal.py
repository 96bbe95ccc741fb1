"""Example-based tests of the journal's operations."""

import shutil
from pathlib import Path

import pytest

from raftsql.raft.messages import ORIGIN, Entry, EntryKind, HardState, Position
from raftsql.storage.errors import DataDirReplaced, EntriesCompacted, JournalPoisoned
from raftsql.storage.files import Files
from raftsql.storage.journal import Journal
from tests.simulator.faulty_files import Fault, MemoryFile, MemoryFiles

DIRECTORY = Path("/node/journal")
SMALL = 8192
TERM = HardState(1, 0)


def entry(index: int, term: int = 1, payload: bytes | None = None) -> Entry:
    return Entry(term, index, EntryKind.COMMAND, payload or b"command %d of %d" % (index, term))


def entries(first: int, last: int, term: int = 1) -> list[Entry]:
    return [entry(index, term) for index in range(first, last + 1)]


def all_entries(journal: Journal) -> list[Entry]:
    if journal.base.index == journal.last.index:
        return []
    return journal.read(journal.base.index + 1, journal.last.index, 1 << 30)


def opened(files: MemoryFiles) -> Journal:
    return Journal.open(DIRECTORY, files, segment_bytes=SMALL)


def test_new_journal_is_empty() -> None:
    journal = opened(MemoryFiles())
    assert (journal.state, journal.base, journal.last) == (HardState(0, 0), ORIGIN, ORIGIN)
    assert journal.runs() == []


def test_size_after_leaves_out_older_segments(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path, Files(), segment_bytes=SMALL)
    for index in range(1, 5):
        journal.save(TERM, [entry(index, payload=bytes(SMALL))])
    assert [journal.size_after(index) // SMALL for index in range(4)] == [4, 3, 2, 1]
    journal.close()


def test_creates_no_segment_in_a_directory_that_has_replaced_its_own(tmp_path: Path) -> None:
    directory = tmp_path / "journal"
    journal = Journal.open(directory, Files(), segment_bytes=SMALL)
    journal.save(TERM, entries(1, 2))
    shutil.copytree(directory.rename(tmp_path / "hidden"), directory)
    before = Files().names(directory)
    with pytest.raises(DataDirReplaced, match="replaced"):
        journal.save(TERM, [entry(3, payload=bytes(SMALL))])
    journal.close()
    assert Files().names(directory) == before


def test_saved_data_survives_restart(tmp_path: Path) -> None:
    journal = Journal.open(tmp_path / "journal", Files())
    journal.save(HardState(3, 2), entries(1, 100, term=2) + entries(101, 200, term=3))
    journal.close()
    reopened = Journal.open(tmp_path / "journal", Files())
    assert reopened.state == HardState(3, 2)
    assert reopened.last == Position(200, 3)
    assert reopened.runs() == [Position(1, 2), Position(101, 3)]
    assert all_entries(reopened) == entries(1, 100, term=2) + entries(101, 200, term=3)
    reopened.close()


def test_save_is_one_write_and_one_sync() -> None:
    files = MemoryFiles()
    journal = opened(files)
    calls: list[str] = []
    files.log = calls.append
    journal.save(HardState(1, 1), entries(1, 50))
    assert calls == ["write", "sync"]


def test_save_without_changes_does_no_io() -> None:
    files = MemoryFiles()
    journal = opened(files)
    before = files.calls
    journal.save(None, [])
    journal.save(HardState(0, 0), [])
    assert files.calls == before


def test_reads_entries_across_segments() -> None:
    files = MemoryFiles()
    journal = opened(files)
    for first in range(1, 1001, 10):
        journal.save(HardState(1, 0), entries(first, first + 9))
    assert len([name for name in files.names(DIRECTORY) if name.endswith(".segment")]) > 3
    assert all_entries(journal) == entries(1, 1000)
    assert all_entries(opened(files)) == entries(1, 1000)


def test_batch_can_exceed_segment_size() -> None:
    files = MemoryFiles()
    journal = opened(files)
    large = [entry(1), entry(2, payload=b"x" * 5 * SMALL), entry(3)]
    journal.save(TERM, large)
    journal.save(TERM, [entry(4)])
    assert all_entries(opened(files)) == [*large, entry(4)]


def test_read_respects_limit_but_returns_at_least_one_entry() -> None:
    journal = opened(MemoryFiles())
    journal.save(TERM, [entry(index, payload=b"p" * 100) for index in range(1, 51)])
    assert [e.index for e in journal.read(10, 50, 1)] == [10]
    assert [e.index for e in journal.read(10, 50, 350)] == [10, 11, 12]
    assert [e.index for e in journal.read(10, 12, 1 << 20)] == [10, 11, 12]


@pytest.mark.parametrize("segment_bytes", [1024, SMALL, 1 << 20])
def test_conflicting_suffix_is_replaced(segment_bytes: int) -> None:
    files = MemoryFiles()
    journal = Journal.open(DIRECTORY, files, segment_bytes=segment_bytes)
    for first in range(1, 101, 5):
        journal.save(HardState(1, 0), entries(first, first + 4))
    journal.save(HardState(2, 0), entries(38, 45, term=2))
    journal.save(HardState(3, 0), entries(41, 90, term=3))
    expected = entries(1, 37) + entries(38, 40, term=2) + entries(41, 90, term=3)
    assert all_entries(journal) == expected
    assert journal.runs() == [Position(1, 1), Position(38, 2), Position(41, 3)]
    reopened = Journal.open(DIRECTORY, files, segment_bytes=segment_bytes)
    assert all_entries(reopened) == expected
    assert reopened.runs() == journal.runs()
    for first in range(1, 91):
        assert reopened.read(first, 90, 1 << 20) == expected[first - 1 :]


def test_compaction_advances_base_and_deletes_segments() -> None:
    files = MemoryFiles()
    journal = opened(files)
    for first in range(1, 1001, 10):
        journal.save(HardState(4, 1), entries(first, first + 9, term=4))
    before = len(files.names(DIRECTORY))
    journal.compact(Position(777, 4))
    assert len(files.names(DIRECTORY)) < before
    for instance in (journal, opened(files)):
        assert instance.base == Position(777, 4)
        assert instance.last == Position(1000, 4)
        assert instance.runs() == [Position(778, 4)]
        assert instance.state == HardState(4, 1)
        assert all_entries(instance) == entries(778, 1000, term=4)
        with pytest.raises(EntriesCompacted):
            instance.read(777, 800, 100)


def test_read_during_concurrent_compaction_raises(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    journal = opened(MemoryFiles())
    for first in range(1, 1001, 10):
        journal.save(HardState(1, 0), entries(first, first + 9))
    extents = journal._extents

    def compacted() -> object:
        journal.compact(Position(777, 1))
        return extents()

    monkeypatch.setattr(journal, "_extents", compacted)
    with pytest.raises(EntriesCompacted):
        journal.read(1, 800, 100)


def test_can_append_after_compacting_whole_log() -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.save(HardState(1, 0), entries(1, 500))
    journal.compact(Position(500, 1))
    assert (journal.base, journal.last, journal.runs()) == (Position(500, 1), Position(500, 1), [])
    journal.save(TERM, entries(501, 510))
    assert all_entries(opened(files)) == entries(501, 510)


@pytest.mark.parametrize("base", [Position(50, 2), Position(100, 2), Position(5000, 2)])
def test_reset_leaves_empty_log_after_base(base: Position) -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.save(HardState(1, 0), entries(1, 100))
    journal.reset(base, HardState(2, 0))
    for instance in (journal, opened(files)):
        assert (instance.base, instance.last, instance.state) == (base, base, HardState(2, 0))
        assert instance.runs() == []
    journal = opened(files)
    more = entries(base.index + 1, base.index + 70, term=2)
    journal.save(None, more)
    assert all_entries(journal) == more
    assert all_entries(opened(files)) == more
    assert journal.runs() == [Position(base.index + 1, 2)]


def test_save_rejects_index_gap() -> None:
    journal = opened(MemoryFiles())
    journal.save(TERM, entries(1, 3))
    with pytest.raises(AssertionError, match="does not follow"):
        journal.save(TERM, [entry(5)])
    with pytest.raises(AssertionError, match="expected entry"):
        journal.save(TERM, [entry(4), entry(6)])
    assert all_entries(journal) == entries(1, 3)


def test_save_rejects_lower_term_or_changed_vote() -> None:
    journal = opened(MemoryFiles())
    journal.save(HardState(5, 0), [])
    journal.save(HardState(5, 1), [])
    with pytest.raises(AssertionError, match="must not decrease"):
        journal.save(HardState(4, 1), [])
    for vote in (0, 2):
        with pytest.raises(AssertionError, match="cannot change the vote"):
            journal.save(HardState(5, vote), [])


def test_save_rejects_entry_from_unsaved_term() -> None:
    journal = opened(MemoryFiles())
    with pytest.raises(AssertionError, match="saved term"):
        journal.save(HardState(1, 0), [entry(1, term=2)])


@pytest.mark.parametrize("fault", [Fault.EIO, Fault.ENOSPC, Fault.SHORT_WRITE, Fault.LOST_SYNC])
@pytest.mark.parametrize("call", [1, 2])
def test_failed_write_or_sync_poisons_journal(fault: Fault, call: int) -> None:
    files = MemoryFiles()
    journal = opened(files)
    journal.save(TERM, entries(1, 3))
    files.fail_at(call, fault)
    with pytest.raises(JournalPoisoned):
        journal.save(TERM, entries(4, 6))
    calls = files.calls
    for later in (
        lambda: journal.save(TERM, entries(4, 6)),
        lambda: journal.read(1, 2, 100),
        lambda: journal.compact(Position(2, 1)),
        lambda: journal.reset(Position(9, 9)),
    ):
        with pytest.raises(JournalPoisoned):
            later()
    journal.close()
    assert files.calls == calls, "a poisoned journal must not touch the disk"
    assert all_entries(opened(files))[:3] == entries(1, 3)


def test_full_disk_at_new_segment_loses_nothing() -> None:
    files = MemoryFiles()
    journal = opened(files)
    last = 0
    # The call after "create" is the preallocation.
    files.log = lambda name: files.fail_at(1, Fault.ENOSPC) if name == "create" else None
    for last in range(100):
        try:
            journal.save(TERM, [entry(last + 1, payload=b"p" * 300)])
        except JournalPoisoned:
            break
    assert 10 < last < 99
    files.log = None
    reopened = opened(files)
    assert reopened.last.index == last
    reopened.save(None, [entry(last + 1)])
    assert all_entries(opened(files))[-1] == entry(last + 1)


def test_corrupted_or_missing_index_is_ignored() -> None:
    files = MemoryFiles()
    journal = opened(files)
    for first in range(1, 501, 10):
        journal.save(HardState(1, 0), entries(first, first + 9))
    journal.save(HardState(2, 0), entries(200, 210, term=2))
    journal.close()
    expected = entries(1, 199) + entries(200, 210, term=2)
    names = [name for name in files.names(DIRECTORY) if name.endswith(".index")]
    assert names
    for name in names:
        files.flip(DIRECTORY / name, 60, 3)
    assert all_entries(opened(files)) == expected
    for name in names:
        files.unlink(DIRECTORY / name)
    assert all_entries(opened(files)) == expected


def test_compaction_keeps_exactly_entries_after_base() -> None:
    for upto in range(1, 131):
        files = MemoryFiles()
        journal = Journal.open(DIRECTORY, files, segment_bytes=1024)
        for first in range(1, 121, 4):
            journal.save(TERM, entries(first, first + 3))
        journal.save(HardState(2, 0), entries(115, 130, term=2))
        journal.compact(Position(upto, journal.term(upto)))
        expected = (entries(1, 114) + entries(115, 130, term=2))[upto:]
        assert all_entries(journal) == expected
        assert all_entries(Journal.open(DIRECTORY, files, segment_bytes=1024)) == expected


def test_segments_restored_by_crash_are_deleted_again() -> None:
    for restored_mask in range(1, 16):
        files = MemoryFiles()
        journal = opened(files)
        for first in range(1, 1001, 10):
            journal.save(TERM, entries(first, first + 9))
        names = [name for name in files.names(DIRECTORY) if name.endswith(".segment")]
        removed = {name: files.seen[str(DIRECTORY / name)] for name in names[:4]}
        journal.compact(Position(900, 1))
        assert len(names) > 5
        for bit, name in enumerate(removed):
            if restored_mask >> bit & 1:
                files.seen[str(DIRECTORY / name)] = removed[name]
        assert all_entries(opened(files)) == entries(901, 1000)
        assert not set(removed) & set(files.names(DIRECTORY))


def test_first_within_counts_whole_segments() -> None:
    journal = opened(MemoryFiles())
    for index in range(1, 41):
        journal.save(TERM, [entry(index, payload=b"x" * 1000)])
    assert 40_000 < journal.size < 60_000
    assert journal.first_within(1 << 30) == 1
    first = journal.first_within(20_000)
    assert 20 < first <= 33, "at most 20 entries of 1000 bytes, and whole segments only"
    assert journal.first_within(0) > first, "the newest segment is always included"


def test_first_within_after_reset_is_past_base() -> None:
    journal = opened(MemoryFiles())
    journal.save(TERM, entries(1, 5))
    journal.reset(Position(9, 1))
    assert journal.first_within(1 << 30) == 10


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> list[tuple[MemoryFile, range]]:
    """Record the file and the byte range of each write."""
    recorded = []
    write = MemoryFile.write

    def record(file: MemoryFile, offset: int, data: bytes) -> None:
        recorded.append((file, range(offset, offset + len(data))))
        write(file, offset, data)

    monkeypatch.setattr(MemoryFile, "write", record)
    return recorded


def test_few_small_saves_reach_unwritten_blocks(writes: list[tuple[MemoryFile, range]]) -> None:
    """The first sync of a preallocated block also commits the file system's own journal."""
    files, segment_bytes = MemoryFiles(), 600_000
    journal = Journal.open(DIRECTORY, files, segment_bytes=segment_bytes)
    written: set[tuple[MemoryFile, int]] = set()
    costly_saves = 0
    for index in range(1, 501):
        journal.save(TERM, [entry(index, payload=b"x" * 3000)])
        blocks = {(file, at // 4096) for file, span in writes for at in span[::512]}
        costly_saves += not blocks <= written
        written |= blocks
        writes.clear()
    assert costly_saves < 15
    assert {len(files.content(path)) for path in journal.paths[::2]} == {segment_bytes}
    assert journal.size < 500 * 3300
    assert len(all_entries(journal)) == 500


def test_large_saves_are_written_once(writes: list[tuple[MemoryFile, range]]) -> None:
    journal = Journal.open(DIRECTORY, MemoryFiles(), segment_bytes=2 << 20)
    writes.clear()
    for index in range(1, 11):
        journal.save(TERM, [entry(index, payload=b"x" * 100_000)])
    assert sum(len(span) for _, span in writes) <= journal.size
