"""Journal recovery: find the valid batches, and distinguish a torn write from corruption.

A crash during a write can leave an incomplete batch, which is safe to discard because it was never
acknowledged. Discarding a corrupted batch that was acknowledged could lose committed data. Recovery
must tell the two cases apart.

A batch is written only after the previous batch is durable, so only the last batch can be
unacknowledged. This gives two rules:

- An invalid batch that is followed by a valid batch is corruption.
- An invalid last batch is discarded only if it looks like a torn write, which means that it has a
  sector of zeros or its end is missing. Anything else is corruption.

See docs/decisions/0002-torn-writes-and-corruption.md for the reasoning and its limits.
"""

from itertools import pairwise
from pathlib import Path

import msgspec

from raftsql.raft.messages import Position
from raftsql.storage.errors import CorruptJournal
from raftsql.storage.files import File, Files
from raftsql.storage.segment import (
    HEADER,
    MAGIC,
    PREAMBLE_BYTES,
    RECORD,
    ZEROS,
    JournalBatch,
    JournalSegment,
    aligned,
    body_is_valid,
    decode_header,
    decode_index,
    encode_preamble,
    index_path,
    segment_name,
    segment_number,
)

SECTOR_BYTES = 512
"""The smallest unit that a disk writes atomically, in bytes."""

_MAGIC_BYTES = MAGIC.to_bytes(4, "little")


class ScannedSegment(msgspec.Struct):
    """The result of scanning a segment up to its last valid batch."""

    segment: JournalSegment
    size: int
    data: bytes
    """The file's contents, without most of the trailing zeros."""
    last_batch_offset: int


class Recovered(msgspec.Struct):
    """The recovered segments in order, the scan of the last segment, and the files to delete."""

    segments: list[JournalSegment]
    active: ScannedSegment | None
    leftovers: list[Path]


def recover(files: Files, directory: Path) -> Recovered:
    """Read and validate the journal in `directory`, without modifying it."""
    numbers = sorted(
        number for name in files.names(directory) if (number := segment_number(name)) is not None
    )
    # Old segments are deleted in order, but a crash can undo any deletion that wasn't durable.
    # Segments before a gap are such leftovers. `_check_continuity` detects real losses.
    gaps = [at for at in range(1, len(numbers)) if numbers[at - 1] + 1 != numbers[at]]
    first = gaps[-1] if gaps else 0
    leftovers = [directory / segment_name(number) for number in numbers[:first]]
    numbers = numbers[first:]
    if not numbers:
        return Recovered([], None, leftovers)
    active = scan(files, directory / segment_name(numbers[-1]), numbers[-1])
    before = [
        _full_segment(files, directory / segment_name(number), number) for number in numbers[:-1]
    ]
    if active.last_batch_offset == 0:
        # The first batch of a new segment is incomplete, so continue with the previous segment.
        if leftovers and not before:
            raise CorruptJournal(
                active.segment.path, 0,
                f"the file has no valid batch and does not follow {leftovers[-1].name}. If it was"
                " put there by mistake, remove it and restart the node",
            )  # fmt: skip
        _check_tail(active, before[-1].last_batch + 1 if before else 1)
        if not before and active.segment.number != 1:
            raise CorruptJournal(
                active.segment.path, 0,
                "the file has no valid batch of log records, and no earlier journal file exists",
            )  # fmt: skip
        leftovers.append(active.segment.path)
        if not before:
            return Recovered([], None, leftovers)
        last = before.pop()
        active = scan(files, last.path, last.number)
    if files.exists(index_path(active.segment.path)):
        # An index file is written only after the next segment has a durable batch.
        raise CorruptJournal(active.segment.path, 0, "the next segment is missing")
    _check_tail(active, active.segment.last_batch + 1)
    segments = [*before, active.segment]
    _check_continuity(segments)
    return Recovered(segments, active, leftovers)


def scan(files: Files, path: Path, number: int) -> ScannedSegment:
    """Read a segment's batches, stopping at the first batch that is invalid or out of sequence."""
    file = files.open(path)
    size, data = file.size(), _read_without_padding(file)
    segment, offset, last = JournalSegment(path, number), PREAMBLE_BYTES, 0
    while (batch := decode_header(data, number, offset)) is not None:
        if last and batch.number != segment.last_batch + 1:
            break
        if not body_is_valid(batch, data[offset : batch.end]):
            break
        segment.admit(batch, *_locate_records(batch, data))
        last, offset = offset, aligned(batch.end)
    if last and data[:PREAMBLE_BYTES] != encode_preamble(number):
        raise CorruptJournal(path, 0, "the preamble is corrupted or has an unknown format version")
    return ScannedSegment(segment, size, data, last)


def _read_without_padding(file: File) -> bytes:
    """Return the file's contents without trailing chunks of zeros.

    The zeros are read in chunks, because allocating memory for all of them would be slow.
    """
    end = file.size()
    while end > 0:
        start = (end - 1) // len(ZEROS) * len(ZEROS)
        if file.read(start, end - start) != ZEROS[: end - start]:
            break
        end = start
    return file.read(0, end)


def _full_segment(files: Files, path: Path, number: int) -> JournalSegment:
    """Load a full segment from its index file.

    If the index is invalid, scan the segment instead.
    """
    index = index_path(path)
    if files.exists(index):
        file = files.open(index)
        segment = decode_index(file.read(0, file.size()), path, number)
        if segment is not None:
            file = files.open(path)  # The segment must exist and be as long as the index records.
            if file.size() < segment.end:
                raise CorruptJournal(path, file.size(), f"the file ends before {segment.end}")
            if file.read(0, PREAMBLE_BYTES) != encode_preamble(number):
                raise CorruptJournal(path, 0, "the preamble is corrupted")
            return segment
    scanned = scan(files, path, number)
    if scanned.last_batch_offset == 0:
        raise CorruptJournal(path, PREAMBLE_BYTES, "a full segment has no valid batch")
    return scanned.segment


def _locate_records(batch: JournalBatch, data: bytes) -> tuple[list[int], list[Position]]:
    """Return the offset of each record in `batch`, and the position at which each term starts."""
    offsets: list[int] = []
    runs: list[Position] = []
    offset = batch.body_offset
    for index in range(batch.prev.index + 1, batch.last.index + 1):
        length, _, term, _, _ = RECORD.unpack_from(data, offset)
        offsets.append(offset)
        if not runs or term != runs[-1].term:
            runs.append(Position(index, term))
        offset += RECORD.size + length
    return offsets, runs


def _check_tail(scanned: ScannedSegment, expected: int) -> None:
    """Raise `CorruptJournal` unless the bytes after the last valid batch could be a torn write."""
    segment, data = scanned.segment, scanned.data
    offset = aligned(segment.end)
    rest = data[offset:]
    if not rest.strip(b"\0"):
        return
    if _has_later_batch(scanned, offset, expected):
        raise CorruptJournal(
            segment.path, offset, f"batch {expected} is corrupted, and later batches exist"
        )
    batch = decode_header(data, segment.number, offset)
    if batch is None:
        # In a torn write, the header is either all zeros or cut short.
        header = rest[: HEADER.size]
        torn = header == bytes(len(header)) or len(rest.rstrip(b"\0")) < HEADER.size
    else:
        torn = batch.number == expected and _body_is_torn(data, batch)
    if not torn:
        raise CorruptJournal(
            segment.path, offset, f"batch {expected} is corrupted, and is not a torn write"
        )


def _has_later_batch(scanned: ScannedSegment, offset: int, expected: int) -> bool:
    """Return whether a valid header after `offset` has a batch number above `expected`.

    Such a header proves that batch `expected` was durable.
    """
    number, data = scanned.segment.number, scanned.data
    at = data.find(_MAGIC_BYTES, offset + 1)
    while at >= 0:
        batch = decode_header(data, number, at)
        if batch is not None and batch.number > expected:
            return True
        at = data.find(_MAGIC_BYTES, at + 1)
    return False


def _body_is_torn(data: bytes, batch: JournalBatch) -> bool:
    """Return whether the batch has a sector of zeros, or its end was never written."""
    if len(data) < batch.end or data[batch.end - 1] == 0:
        return True
    start = batch.offset
    while start < batch.end:
        stop = min(batch.end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if data[start:stop] == bytes(stop - start):
            return True
        start = stop
    return False


def _check_continuity(segments: list[JournalSegment]) -> None:
    """Raise `CorruptJournal` unless the segments form a log with no gaps after its base."""
    for count, (earlier, later) in enumerate(pairwise(segments), 1):
        if later.first_batch != earlier.last_batch + 1:
            raise CorruptJournal(
                earlier.path, aligned(earlier.end), f"batch {earlier.last_batch + 1} is corrupted"
            )
        assert later.cut is not None, "a recovered segment must contain a batch"
        for segment in segments[:count]:
            segment.truncate(later.cut)
    base, last = segments[-1].base, segments[-1].last
    firsts = [segment.first for segment in segments if segment.first is not None]
    if last.index > base.index and (not firsts or firsts[0] > base.index + 1):
        raise CorruptJournal(
            segments[0].path, 0, f"the segment with the entries after {base.index} is missing"
        )
