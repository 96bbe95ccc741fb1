"""Journal segments: the file format, the in-memory index, and reading entries.

A segment file has a preamble (format name, version and segment number), a sequence of batches, and
zeros up to the end of the file. Each `Journal.save` writes one batch. Recovery keeps or discards a
batch as a whole. A batch has this layout:

    header, 96 bytes, at an offset that is a multiple of 128:
        magic | header crc | batch number | body bytes | body crc | entry count | 0
        term | vote | base index | base term | prev index | prev term | first term | last term
    body:
        a record for each entry:  length | crc | term | index | kind | payload
        END, four bytes that are not zero

Every header contains the journal's complete state: the term, the vote, the base, and `prev`, the
index and term of the entry preceding the batch. As a result, a term is durable no later than its
entries, a single batch can truncate or compact the log atomically, and old segments can be deleted
without copying anything.

The header checksum is seeded with the segment number and the header's offset, so a misdirected
write is never mistaken for a batch. A header never crosses a sector boundary, so a torn write
leaves either the whole header or only zeros (docs/decisions/0002-torn-writes-and-corruption.md).
"""

import struct
from array import array
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import msgspec
from crc32c import crc32c
from msgspec import Struct, field

from raftsql.raft.messages import NO_NODE, ORIGIN, Entry, EntryKind, HardState, Position
from raftsql.storage.errors import CorruptJournal
from raftsql.storage.files import File

# Batches.

MAGIC = 0xF1A5B10C
"""The first four bytes of a batch header. The value is larger than any valid record length."""

END = 0xFFFFFFFF
"""The last four bytes of a batch body. Nonzero bytes make an incomplete write detectable."""

ALIGNMENT = 128
"""Header alignment in bytes, which keeps each header within one 512-byte sector."""

MAX_BODY_BYTES = 1 << 30
"""Size limit of a batch body in bytes, which keeps record lengths below `MAGIC` and `END`."""

HEADER = struct.Struct("<IIQIIIIQQQQQQQQ")
RECORD = struct.Struct("<IIQQB")
END_MARK = struct.pack("<I", END)
_LEAD = struct.Struct("<II")
_CHECKED = struct.Struct("<QQB")
_CHECKED_BYTES = _CHECKED.size
UNCHECKED_BYTES = _LEAD.size
"""The size of a record's length and checksum fields, which the checksum doesn't cover."""

ZEROS = bytes(1 << 18)
"""A chunk of zeros, used to detect and write the padding after a segment's last batch."""

_LOCATION = struct.Struct("<QQ")
KINDS = tuple(EntryKind)
"""Entry kinds by number. Indexing this tuple is ten times faster than `EntryKind(number)`."""


class JournalBatch(Struct):
    """A batch header, with its offset in the segment."""

    number: int
    state: HardState
    base: Position
    prev: Position
    count: int
    first_term: int
    last_term: int
    body_bytes: int
    body_crc: int
    offset: int

    @property
    def body_offset(self) -> int:
        return self.offset + HEADER.size

    @property
    def end(self) -> int:
        """The offset just past the batch's last byte."""
        return self.offset + HEADER.size + self.body_bytes

    @property
    def last(self) -> Position:
        """The last position in the log after this batch is appended."""
        if self.count == 0:
            return self.prev
        return Position(self.prev.index + self.count, self.last_term)


def aligned(offset: int) -> int:
    """Return the first offset for a header at or after `offset`."""
    return -(-offset // ALIGNMENT) * ALIGNMENT


def encode_body(entries: Sequence[Entry], first_index: int) -> bytes:
    """Encode `entries`, which must start at `first_index`, followed by the end marker."""
    parts: list[bytes] = []
    checked_pack, lead_pack, append = _CHECKED.pack, _LEAD.pack, parts.append
    index = first_index
    for entry in entries:
        assert entry.index == index, f"expected entry {index}, got {entry.index}"
        # Copying the payload is cheaper than a second call to crc32c.
        checked = checked_pack(entry.term, index, entry.kind) + entry.payload
        append(lead_pack(len(checked) - _CHECKED_BYTES, crc32c(checked)))
        append(checked)
        index += 1
    append(END_MARK)
    return b"".join(parts)


def encode_header(batch: JournalBatch, segment: int) -> bytes:
    """Encode a header, with a checksum that also covers its segment number and offset."""
    data = HEADER.pack(
        MAGIC,
        0,
        batch.number,
        batch.body_bytes,
        batch.body_crc,
        batch.count,
        0,
        batch.state.term,
        batch.state.vote,
        batch.base.index,
        batch.base.term,
        batch.prev.index,
        batch.prev.term,
        batch.first_term,
        batch.last_term,
    )
    return _LEAD.pack(MAGIC, _header_crc(data, segment, batch.offset)) + data[_LEAD.size :]


def decode_header(data: bytes, segment: int, offset: int) -> JournalBatch | None:
    """Decode the header at `offset` in a segment's contents. Return None if it is invalid."""
    raw = data[offset : offset + HEADER.size]
    if len(raw) < HEADER.size:
        return None
    magic, crc, number, body_bytes, body_crc, count, _, *log = HEADER.unpack(raw)
    if magic != MAGIC or crc != _header_crc(raw, segment, offset):
        return None
    term, vote, base_index, base_term, prev_index, prev_term, first_term, last_term = log
    state = HardState(term, vote)
    base, prev = Position(base_index, base_term), Position(prev_index, prev_term)
    return JournalBatch(
        number, state, base, prev, count, first_term, last_term, body_bytes, body_crc, offset
    )


def body_is_valid(batch: JournalBatch, data: bytes) -> bool:
    """Return whether the batch's body is intact. `data` starts at the batch's header."""
    body = data[HEADER.size : HEADER.size + batch.body_bytes]
    return (
        len(body) == batch.body_bytes and body.endswith(END_MARK) and crc32c(body) == batch.body_crc
    )


def _header_crc(raw: bytes, segment: int, offset: int) -> int:
    return crc32c(raw[_LEAD.size :], crc32c(_LOCATION.pack(segment, offset)))


# Segments.

VERSION = 1
"""The version of the segment file format."""

PREAMBLE_BYTES = ALIGNMENT
"""The size of the preamble in bytes, chosen so that the first batch is aligned."""
_PREAMBLE = struct.Struct("<16sIQ")
_PREAMBLE_NAME = b"raftsql journal\n"

_INDEX_NAME = b"raftsql j-index 2\n"
_Index = tuple[int, int, int, int, int, HardState, Position, Position, int, bytes, list[Position]]
_decode_index: Callable[[bytes], Any] = msgspec.msgpack.Decoder(_Index).decode


def segment_name(number: int) -> str:
    """Return the file name of segment `number`. The names sort in numeric order."""
    return f"{number:016d}.segment"


def segment_number(name: str) -> int | None:
    """Return the number in a segment's file name, or None if the name is not a segment's."""
    stem, dot, suffix = name.partition(".")
    return int(stem) if dot and suffix == "segment" and stem.isdigit() else None


def index_path(segment_path: Path) -> Path:
    return segment_path.with_suffix(".index")


def encode_preamble(number: int) -> bytes:
    data = _PREAMBLE.pack(_PREAMBLE_NAME, VERSION, number)
    data += b"\xff" * (PREAMBLE_BYTES - 4 - len(data))
    return data + struct.pack("<I", crc32c(data))


class JournalSegment(Struct, eq=False):
    """The in-memory index of one segment file."""

    path: Path
    number: int
    file: File | None = None
    """The open file of the active segment. Full segments are opened for each read."""
    first_batch: int = 0
    last_batch: int = 0
    end: int = PREAMBLE_BYTES
    """The end offset of the last batch, or `PREAMBLE_BYTES` if the segment is empty."""
    cut: int | None = None
    """The lowest `prev` index of this segment's batches.

    Entries above this index in earlier segments are obsolete, because this segment replaces them.
    """
    state: HardState = HardState(0, NO_NODE)
    base: Position = ORIGIN
    last: Position = ORIGIN
    """The last position in the log after this segment's last batch."""
    records: tuple[int, array[int]] = field(default_factory=lambda: (0, array("Q")))
    """The index of the segment's first entry, and the file offset of each record.

    The offsets take 8 MB per million entries. Appends extend the array in place, but truncation
    replaces the whole tuple, so a reader in another thread always sees a consistent pair.
    """
    runs: list[Position] = []
    """The position of the first entry of each term in this segment."""

    @property
    def first(self) -> int | None:
        """The index of the segment's first entry that is still valid, or None."""
        start, offsets = self.records
        return start if offsets else None

    def truncate(self, last_index: int) -> None:
        start, offsets = self.records
        self.records = start, offsets[: max(0, last_index + 1 - start)]
        self.runs = [run for run in self.runs if run.index <= last_index]

    def admit(self, batch: JournalBatch, offsets: Iterable[int], runs: Sequence[Position]) -> None:
        """Add a durable batch to the index.

        `offsets` gives the file offset of each record, and `runs` gives the position at which each
        term starts.
        """
        if self.cut is None:
            self.first_batch, self.cut = batch.number, batch.prev.index
        self.cut = min(self.cut, batch.prev.index)
        if self.last.index > batch.prev.index:
            self.truncate(batch.prev.index)
        for run in runs:
            if not self.runs or self.runs[-1].term != run.term:
                self.runs.append(run)
        self.last_batch, self.end = batch.number, batch.end
        self.state, self.base, self.last = batch.state, batch.base, batch.last
        start, known = self.records
        if start + len(known) == batch.prev.index + 1:
            known.extend(offsets)
        elif batch.count:  # These are the segment's first entries, or the first after a snapshot.
            self.records = batch.prev.index + 1, array("Q", offsets)


def offsets_of(entries: Sequence[Entry], offset: int) -> Iterable[int]:
    """Return the file offset of each entry's record, if the first record starts at `offset`."""
    sizes = [RECORD.size + len(entry.payload) for entry in entries]
    return accumulate(sizes[:-1], initial=offset) if entries else ()


def runs_of(entries: Sequence[Entry]) -> list[Position]:
    """Return the position of the first entry of each term in `entries`."""
    if not entries:
        return []
    runs = [Position(entries[0].index, entries[0].term)]
    if entries[-1].term == entries[0].term:
        return runs
    for entry in entries:
        if entry.term != runs[-1].term:
            assert entry.term > runs[-1].term, "entry terms must not decrease"
            runs.append(Position(entry.index, entry.term))
    return runs


def encode_index(segment: JournalSegment) -> bytes:
    """Encode the segment's in-memory index as the contents of an index file."""
    assert segment.cut is not None, "an empty segment has no index"
    start, offsets = segment.records
    fields: _Index = (
        segment.number,
        segment.first_batch,
        segment.last_batch,
        segment.end,
        segment.cut,
        segment.state,
        segment.base,
        segment.last,
        start,
        offsets.tobytes(),
        segment.runs,
    )
    body = msgspec.msgpack.encode(fields)
    return _INDEX_NAME + crc32c(body).to_bytes(4) + body


def decode_index(data: bytes, path: Path, number: int) -> JournalSegment | None:
    """Decode an index file. Return None if it is corrupted or belongs to another segment."""
    body = data[len(_INDEX_NAME) + 4 :]
    if data != _INDEX_NAME + crc32c(body).to_bytes(4) + body:
        return None
    fields = _decode_index(body)
    if fields[0] != number:
        return None
    segment = JournalSegment(path, number, None, *fields[1:8])
    segment.records = fields[8], array("Q", fields[9])
    segment.runs = fields[10]
    return segment


def read_records(
    file: File, segment: JournalSegment, *, first: int, last: int, max_bytes: int
) -> list[Entry]:
    """Return the entries from `first` to `last`, stopping at `max_bytes`.

    The first entry is always returned, even if it exceeds `max_bytes`.
    """
    start, offsets = segment.records
    assert start <= first, f"entry {first} is not in {segment.path}"
    begin = offsets[first - start]
    # Fetch all records that start within `max_bytes` with a single read.
    within = bisect_right(offsets, begin + max_bytes, first - start)
    last = min(last, start + within - 1)
    end = offsets[last + 1 - start] if last + 1 - start < len(offsets) else segment.end
    data = file.read(begin, end - begin).ljust(end - begin, b"\0")
    entries: list[Entry] = []
    size = 0
    for index in range(first, last + 1):
        offset = offsets[index - start]
        at = offset - begin
        length, crc, term, stored_index, kind = RECORD.unpack_from(data, at)
        stop = at + RECORD.size + length
        size += length
        is_whole = stored_index == index and stop <= len(data)
        if is_whole and entries and size > max_bytes:
            break
        if not is_whole or crc32c(data[at + UNCHECKED_BYTES : stop]) != crc:
            reason = f"the record of entry {index} is corrupted"
            raise CorruptJournal(segment.path, offset, reason)
        entries.append(Entry(term, index, KINDS[kind], data[at + RECORD.size : stop]))
    return entries
