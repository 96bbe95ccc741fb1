"""Tests of the batch encoding and its checksums."""

import pytest
from crc32c import crc32c

from raftsql.raft.messages import Entry, EntryKind, HardState, Position
from raftsql.storage.segment import (
    ALIGNMENT,
    END_MARK,
    HEADER,
    JournalBatch,
    aligned,
    body_is_valid,
    decode_header,
    encode_body,
    encode_header,
)

ENTRIES = [Entry(3, 8, EntryKind.NOOP, b""), Entry(4, 9, EntryKind.COMMAND, b"payload")]
BODY = encode_body(ENTRIES, 8)
BATCH = JournalBatch(
    number=5,
    state=HardState(4, 2),
    base=Position(2, 1),
    prev=Position(7, 3),
    count=2,
    first_term=3,
    last_term=4,
    body_bytes=len(BODY),
    body_crc=crc32c(BODY),
    offset=3 * ALIGNMENT,
)


def decoded(header: bytes, segment: int = 6, offset: int = BATCH.offset) -> JournalBatch | None:
    return decode_header(bytes(offset) + header, segment, offset)


def test_header_round_trip() -> None:
    data = encode_header(BATCH, 6)
    assert len(data) == HEADER.size <= ALIGNMENT
    assert decoded(data) == BATCH
    assert BATCH.last == Position(9, 4)
    assert BATCH.end - BATCH.body_offset == len(BODY)


@pytest.mark.parametrize(("segment", "offset"), [(7, 3 * ALIGNMENT), (6, 4 * ALIGNMENT)])
def test_rejects_header_from_other_segment_or_offset(segment: int, offset: int) -> None:
    assert decoded(encode_header(BATCH, 6), segment, offset) is None


def test_rejects_header_with_any_bit_flipped() -> None:
    data = encode_header(BATCH, 6)
    for bit in range(8 * len(data)):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        assert decoded(bytes(flipped)) is None
    assert decoded(data[:-1]) is None


def test_rejects_corrupted_or_truncated_body() -> None:
    data = encode_header(BATCH, 6) + BODY
    assert body_is_valid(BATCH, data)
    assert not body_is_valid(BATCH, data[:-1])
    for bit in range(8 * HEADER.size, 8 * len(data)):
        flipped = bytearray(data)
        flipped[bit // 8] ^= 1 << bit % 8
        assert not body_is_valid(BATCH, bytes(flipped))


def test_body_ends_with_nonzero_marker() -> None:
    assert BODY.endswith(END_MARK)
    assert encode_body([], 1) == END_MARK
    assert 0 not in END_MARK


def test_rejects_entries_with_wrong_index() -> None:
    with pytest.raises(AssertionError, match="expected entry 7"):
        encode_body(ENTRIES, 7)


def test_headers_never_cross_sector_boundary() -> None:
    assert [aligned(offset) for offset in (0, 1, 128, 129)] == [0, 128, 128, 256]
    assert 512 % ALIGNMENT == 0
