"""The decision at start: which batches count, which tail is cut, and which bytes are damaged.

A batch is written only after the one before it is durable. So at most one
batch was not acknowledged: the last one. From this follows the whole of recovery:

- all bytes before a later valid batch were acknowledged; damage there is an error;
- the last batch, if it is not whole, is cut when it looks as a torn write looks (a sector of
  zeros, or an end that never came), and is an error when it does not.

The reasoning and its limits: docs/decisions/0010-torn-or-damaged.md
"""

from __future__ import annotations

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
    Batch,
    Segment,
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
"""The unit that a disk writes whole or not at all; larger units are multiples of it."""

_MAGIC_BYTES = MAGIC.to_bytes(4, "little")


class Scan(msgspec.Struct):
    """A segment that was read through, up to its last valid batch."""

    segment: Segment
    size: int
    data: bytes
    """The file's content without the zeros at its end."""
    last_batch_offset: int


class Recovered(msgspec.Struct):
    """The segments of the log in order, the last one with its bytes, and files to remove."""

    segments: list[Segment]
    active: Scan | None
    leftovers: list[Path]


def recover(files: Files, folder: Path) -> Recovered:
    """Find what the journal in `folder` holds, changing nothing."""
    numbers = sorted(
        number for name in files.names(folder) if (number := segment_number(name)) is not None
    )
    # Old segments are removed in order, but a crash may bring back any of them whose removal was
    # not yet durable. That none is missing is seen later: the log must start at its base.
    gaps = [at for at in range(1, len(numbers)) if numbers[at - 1] + 1 != numbers[at]]
    first = gaps[-1] if gaps else 0
    leftovers = [folder / segment_name(number) for number in numbers[:first]]
    numbers = numbers[first:]
    if not numbers:
        return Recovered([], None, leftovers)
    active = scan(files, folder / segment_name(numbers[-1]), numbers[-1])
    before = [
        _full_segment(files, folder / segment_name(number), number) for number in numbers[:-1]
    ]
    if active.last_batch_offset == 0:
        # A new segment whose first batch never became whole; the one before goes on.
        if leftovers and not before:
            raise CorruptJournal(
                active.segment.path, 0,
                f"it holds no valid batch and does not follow {leftovers[-1].name}. If it was put"
                " there by mistake, take it away and start again",
            )  # fmt: skip
        _check_tail(active, before[-1].last_batch + 1 if before else 1)
        if not before and active.segment.number != 1:
            raise CorruptJournal(active.segment.path, 0, "the only segment holds no valid batch")
        leftovers.append(active.segment.path)
        if not before:
            return Recovered([], None, leftovers)
        last = before.pop()
        active = scan(files, last.path, last.number)
    if files.exists(index_path(active.segment.path)):
        # The index was written when the next segment held a durable batch.
        raise CorruptJournal(active.segment.path, 0, "the segment that followed it is lost")
    _check_tail(active, active.segment.last_batch + 1)
    segments = [*before, active.segment]
    _check_continuity(segments)
    return Recovered(segments, active, leftovers)


def scan(files: Files, path: Path, number: int) -> Scan:
    """Read a whole segment, taking in batches until one is not valid or not the next."""
    file = files.open(path)
    size, data = file.size(), _written(file)
    segment, offset, last = Segment(path, number), PREAMBLE_BYTES, 0
    while (batch := decode_header(data, number, offset)) is not None:
        if last and batch.number != segment.last_batch + 1:
            break
        if not body_is_valid(batch, data[offset : batch.end]):
            break
        segment.admit(batch, *_locate_records(batch, data))
        last, offset = offset, aligned(batch.end)
    if last and data[:PREAMBLE_BYTES] != encode_preamble(number):
        raise CorruptJournal(path, 0, "the preamble is damaged or of another format version")
    return Scan(segment, size, data, last)


def _written(file: File) -> bytes:
    """Return the content without the zeros at its end. They are read piece by piece: memory for all
    of them would take most of the time."""
    end = file.size()
    while end > 0:
        start = (end - 1) // len(ZEROS) * len(ZEROS)
        if file.read(start, end - start) != ZEROS[: end - start]:
            break
        end = start
    return file.read(0, end)


def _full_segment(files: Files, path: Path, number: int) -> Segment:
    """Load a segment that is not the last: from its index if that is valid, else by reading it."""
    index = index_path(path)
    if files.exists(index):
        file = files.open(index)
        segment = decode_index(file.read(0, file.size()), path, number)
        if segment is not None:
            file = files.open(path)  # It has to be there, and as long as the index says.
            if file.size() < segment.end:
                raise CorruptJournal(path, file.size(), f"ends before {segment.end}")
            if file.read(0, PREAMBLE_BYTES) != encode_preamble(number):
                raise CorruptJournal(path, 0, "the preamble is damaged")
            return segment
    scanned = scan(files, path, number)
    if scanned.last_batch_offset == 0:
        raise CorruptJournal(path, PREAMBLE_BYTES, "no valid batch in a segment that was full")
    return scanned.segment


def _locate_records(batch: Batch, data: bytes) -> tuple[list[int], list[Position]]:
    """Return the offsets of the records of a valid batch, and the runs of its terms."""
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


def _check_tail(scanned: Scan, expected: int) -> None:
    """Raise unless what follows the valid batches of the last segment is what a crash may leave."""
    segment, data = scanned.segment, scanned.data
    offset = aligned(segment.end)
    rest = data[offset:]
    if not rest.strip(b"\0"):
        return
    if _has_later_batch(scanned, offset, expected):
        raise CorruptJournal(segment.path, offset, f"batch {expected} is damaged, later ones exist")
    batch = decode_header(data, segment.number, offset)
    if batch is None:
        # The header's sector never came, or only its beginning did.
        header = rest[: HEADER.size]
        torn = header == bytes(len(header)) or len(rest.rstrip(b"\0")) < HEADER.size
    else:
        torn = batch.number == expected and _body_is_torn(data, batch)
    if not torn:
        raise CorruptJournal(
            segment.path, offset, f"batch {expected} is damaged, and not as a torn write is"
        )


def _has_later_batch(scanned: Scan, offset: int, expected: int) -> bool:
    """Return whether a valid header after `offset` proves that batch `expected` was durable."""
    number, data = scanned.segment.number, scanned.data
    at = data.find(_MAGIC_BYTES, offset + 1)
    while at >= 0:
        batch = decode_header(data, number, at)
        if batch is not None and batch.number > expected:
            return True
        at = data.find(_MAGIC_BYTES, at + 1)
    return False


def _body_is_torn(data: bytes, batch: Batch) -> bool:
    """Return whether a sector of the batch never came, or the write stopped before its end."""
    if len(data) < batch.end or data[batch.end - 1] == 0:
        return True
    start = batch.offset
    while start < batch.end:
        stop = min(batch.end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if data[start:stop] == bytes(stop - start):
            return True
        start = stop
    return False


def _check_continuity(segments: list[Segment]) -> None:
    """Raise unless the segments make one log, without a hole between its base and its end."""
    for count, (earlier, later) in enumerate(pairwise(segments), 1):
        if later.first_batch != earlier.last_batch + 1:
            raise CorruptJournal(
                earlier.path, aligned(earlier.end), f"batch {earlier.last_batch + 1} is damaged"
            )
        assert later.cut is not None, "a recovered segment holds a batch"
        for segment in segments[:count]:
            segment.truncate(later.cut)
    base, last = segments[-1].base, segments[-1].last
    firsts = [segment.first for segment in segments if segment.first is not None]
    if last.index > base.index and (not firsts or firsts[0] > base.index + 1):
        raise CorruptJournal(
            segments[0].path, 0, f"entries after {base.index} are in no file: a segment is missing"
        )
