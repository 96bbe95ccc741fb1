"""Tests that every corruption of the journal is either reported or has no effect on the
contents.
"""

import tracemalloc
from collections.abc import Callable

import pytest

from raftsql.raft.messages import ORIGIN, Entry, EntryKind
from raftsql.storage.errors import CorruptJournal
from raftsql.storage.segment import (
    ALIGNMENT,
    HEADER,
    PREAMBLE_BYTES,
    RECORD,
    JournalBatch,
    encode_header,
)
from tests.simulator.faulty_files import MemoryFiles
from tests.storage.model import (
    DIRECTORY,
    Append,
    Compact,
    Model,
    Vote,
    apply_step,
    contents,
    opened,
)

FIRST = DIRECTORY / "0000000000000001.segment"


def written(files: MemoryFiles, *, close: bool) -> Model:
    """Write a journal with three segments, and return its model."""
    journal, model = opened(files), Model()
    for step in (
        Append(count=20, payload_bytes=50),
        Append(count=3, payload_bytes=90, replaced=2),
        Vote(),
        Append(count=30, payload_bytes=70),
        Append(count=10, payload_bytes=150),
        Append(count=10, payload_bytes=70, new_term=True),
        Compact(percent=3),
        Append(count=1, payload_bytes=70),
    ):
        model = apply_step(journal, model, step)
    if close:
        journal.close()
    return model


def check_recovery(files: MemoryFiles, model: Model) -> CorruptJournal | None:
    """Open the journal, and return the error if corruption is reported.

    Otherwise, check that the journal matches `model`, and return None.
    """
    try:
        actual = contents(opened(files))
    except CorruptJournal as error:
        return error
    assert actual == model
    return None


@pytest.mark.slow
def test_bit_flip_in_closed_journal_is_reported_or_harmless() -> None:
    reference = MemoryFiles()
    model = written(reference, close=True)
    paths = [DIRECTORY / name for name in reference.names(DIRECTORY)]
    assert len([path for path in paths if path.suffix == ".segment"]) >= 2
    reported = 0
    for path in paths:
        used = len(reference.content(path).rstrip(b"\0"))
        for offset in [*range(0, used, 5), used - 1, used]:
            if offset >= len(reference.content(path)):
                continue
            files = MemoryFiles()
            written(files, close=True)
            files.flip(path, offset, offset % 8)
            corruption = check_recovery(files, model)
            if corruption is not None:
                assert corruption.file == path
                assert corruption.offset <= offset
                reported += 1
    assert reported > 1000


def test_corruption_in_full_segment_is_detected_on_read() -> None:
    files = MemoryFiles()
    written(files, close=True)
    offset = PREAMBLE_BYTES + ALIGNMENT + HEADER.size + 200
    files.flip(FIRST, offset, 0)
    journal = opened(files)
    with pytest.raises(CorruptJournal) as raised:
        contents(journal)
    assert raised.value.file == FIRST
    assert raised.value.offset <= offset


def test_corrupted_length_is_detected_without_large_allocation() -> None:
    files = MemoryFiles()
    journal, model = opened(files), Model()
    for _ in range(2):
        model = apply_step(journal, model, Append(count=30, payload_bytes=70))
    assert FIRST.with_suffix(".index").name in files.names(DIRECTORY), "the first segment is full"
    record = PREAMBLE_BYTES + ALIGNMENT + HEADER.size + RECORD.size + 70
    files.flip(FIRST, record + 3, 5)
    tracemalloc.start()
    try:
        with pytest.raises(CorruptJournal) as raised:
            journal.read(2, 2, 100)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (raised.value.file, raised.value.offset) == (FIRST, record)
    assert peak < 1 << 20


def test_bit_flip_in_unindexed_segment_is_detected_on_open() -> None:
    reference = MemoryFiles()
    written(reference, close=True)
    used = len(reference.content(FIRST).rstrip(b"\0"))
    for offset in range(0, used, 13):
        files = MemoryFiles()
        model = written(files, close=True)
        files.unlink(FIRST.with_suffix(".index"))
        files.flip(FIRST, offset, offset % 8)
        corruption = check_recovery(files, model)
        if corruption is None:
            # The flip must have hit the padding between two batches.
            assert reference.content(FIRST)[offset] == 0
        else:
            assert corruption.file == FIRST
            assert corruption.offset <= offset


def last_batch(files: MemoryFiles) -> tuple[int, int]:
    """Return the start and end offsets of the last batch in a journal with one segment."""
    content = files.content(FIRST)
    start = content.rindex(b"\x0c\xb1\xa5\xf1")
    return start, len(content.rstrip(b"\0"))


def one_segment() -> tuple[MemoryFiles, Model]:
    files = MemoryFiles()
    journal, model = opened(files), Model()
    for count in (3, 4, 14):
        model = apply_step(journal, model, Append(count=count, payload_bytes=90))
    return files, model


@pytest.mark.slow
def test_bit_flip_in_last_batch_is_not_mistaken_for_torn_write() -> None:
    files, _ = one_segment()
    start, end = last_batch(files)
    assert end - start > 1024
    for offset in range(start, end):
        files, _ = one_segment()
        files.flip(FIRST, offset, offset % 8)
        with pytest.raises(CorruptJournal) as raised:
            opened(files)
        assert (raised.value.file, raised.value.offset) == (FIRST, start)


def zero(files: MemoryFiles, start: int, stop: int) -> None:
    inode = files.seen[str(FIRST)]
    inode.seen[start:stop] = inode.disk[start:stop] = bytes(stop - start)


def sector_of(files: MemoryFiles, *, batch: int, sector: int) -> tuple[int, int]:
    content, start = files.content(FIRST), 0
    for _ in range(batch):
        start = content.index(b"\x0c\xb1\xa5\xf1", start + 1)
    first = (start // 512 + sector) * 512
    return max(start, first), first + 512


@pytest.mark.parametrize(
    "lost",
    [
        lambda files: sector_of(files, batch=4, sector=0),
        lambda files: sector_of(files, batch=4, sector=1),
        lambda files: sector_of(files, batch=4, sector=2),
        lambda files: (last_batch(files)[0] + 50, 4096),
        lambda files: (last_batch(files)[1] - 1, 4096),
        lambda files: (last_batch(files)[0], 4096),
    ],
    ids=["first sector", "second", "third", "in the header", "the last byte", "all"],
)
def test_torn_last_batch_is_discarded(lost: Callable[[MemoryFiles], tuple[int, int]]) -> None:
    files, model = one_segment()
    zero(files, *lost(files))
    journal = opened(files)
    assert journal.last.index == 7
    assert contents(journal).entries == model.entries[:7]
    after = apply_step(journal, contents(journal), Append(count=1, payload_bytes=1))
    assert contents(opened(files)) == after


def test_lost_sector_before_last_batch_is_corruption() -> None:
    files, _ = one_segment()
    start, stop = sector_of(files, batch=3, sector=0)
    zero(files, start, stop)
    with pytest.raises(CorruptJournal, match="later batches"):
        opened(files)


def test_detects_missing_or_zeroed_segment() -> None:
    names = ["0000000000000001.segment", "0000000000000002.segment", "0000000000000003.segment"]
    for missing in names:
        for wiped in (True, False):
            files = MemoryFiles()
            written(files, close=True)
            assert [name for name in files.names(DIRECTORY) if name.endswith("t")] == names
            files.unlink(DIRECTORY / missing)
            if wiped:
                files.create(DIRECTORY / missing).preallocate(4096)
            with pytest.raises(CorruptJournal):
                opened(files)


def test_detects_renamed_segment() -> None:
    files = MemoryFiles()
    written(files, close=True)
    names = [name for name in files.names(DIRECTORY) if name.endswith(".segment")]
    files.rename(DIRECTORY / names[0], DIRECTORY / names[1])
    with pytest.raises(CorruptJournal):
        opened(files)


def test_detects_batch_from_another_journal() -> None:
    files, other = MemoryFiles(), MemoryFiles()
    for file_system, sizes in ((files, (60, 60, 60)), (other, (316, 60))):
        journal, model = opened(file_system), Model()
        for size in sizes:
            model = apply_step(journal, model, Append(count=1, payload_bytes=size))
    start, end = last_batch(other)
    assert last_batch(files) == (start, end), "both journals must have a batch at this offset"
    inode = files.seen[str(FIRST)]
    inode.seen[start:end] = other.content(FIRST)[start:end]
    with pytest.raises(CorruptJournal) as raised:
        opened(files)
    assert raised.value.offset == start


def test_detects_truncated_full_segment_on_open() -> None:
    files = MemoryFiles()
    written(files, close=True)
    used = len(files.content(FIRST).rstrip(b"\0"))
    files.open(FIRST).truncate(used - 1)
    with pytest.raises(CorruptJournal, match="ends before") as raised:
        opened(files)
    assert raised.value.file == FIRST


def test_detects_zeroed_only_segment_of_compacted_log() -> None:
    files = MemoryFiles()
    journal = opened(files)
    model = Model()
    for _ in range(3):
        model = apply_step(journal, model, Append(count=10, payload_bytes=300))
    apply_step(journal, model, Compact(percent=100))
    [name] = files.names(DIRECTORY)
    size = len(files.content(DIRECTORY / name))
    files.create(DIRECTORY / name).preallocate(size)
    with pytest.raises(CorruptJournal, match="no valid batch"):
        opened(files)


def test_header_bytes_in_payload_are_not_mistaken_for_batch() -> None:
    files = MemoryFiles()
    journal = opened(files)
    model = apply_step(journal, Model(), Append(count=3, payload_bytes=10))
    later = JournalBatch(99, model.state, ORIGIN, model.last, 0, 0, 0, 0, 0, offset=4 * ALIGNMENT)
    payload = b"x" * 900 + encode_header(later, 1) * 20
    journal.save(None, [Entry(1, 4, EntryKind.COMMAND, payload)])
    start, end = last_batch_start(files), len(files.content(FIRST).rstrip(b"\0"))
    zero(files, max(start, 512), 1024)
    assert start < 1024 < end
    assert contents(opened(files)) == model


def last_batch_start(files: MemoryFiles) -> int:
    """Return the offset of the third batch, by searching for batch headers at aligned offsets."""
    content = files.content(FIRST)
    starts = [at for at in range(0, 2048, ALIGNMENT) if content[at : at + 4] == b"\x0c\xb1\xa5\xf1"]
    return starts[2]
