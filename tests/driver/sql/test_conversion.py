"""Conversion of Python values to SQLite values."""

import datetime
import decimal
import enum
import tracemalloc
import uuid
from collections import UserList
from itertools import accumulate
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_driver.errors import DataError, ProgrammingError
from raftsql_driver.sql import conversion
from raftsql_driver.sql.conversion import MAX_CHUNK_BYTES, MAX_CHUNK_ROWS, chunks

PLAIN = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(conversion.MIN_INTEGER, conversion.MAX_INTEGER),
    st.floats(allow_nan=False),
    st.text(),
    st.binary(),
)


@given(st.lists(PLAIN))
def test_native_values_are_unchanged(values: list[Any]) -> None:
    assert conversion.parameters("", values) is values
    body = conversion.pack("SELECT 1", conversion.parameters("", values))
    assert msgspec.msgpack.decode(body) == ["SELECT 1", values]


class Color(enum.IntEnum):
    RED = 3


class Name(str):
    __slots__ = ()


class Celsius:
    def __init__(self, degrees: float) -> None:
        self.degrees = degrees

    def __conform__(self, protocol: object) -> Any:
        return self.degrees if protocol is conversion.PrepareProtocol else None


@pytest.mark.parametrize(
    ("value", "sent"),
    [
        (datetime.date(2024, 2, 29), "2024-02-29"),
        (datetime.datetime(2024, 2, 29, 1, 2, 3), "2024-02-29 01:02:03"),
        (datetime.time(1, 2, 3), "01:02:03"),
        (decimal.Decimal("1.10"), "1.10"),
        (uuid.UUID(int=5), "00000000-0000-0000-0000-000000000005"),
        (bytearray(b"ab"), b"ab"),
        (memoryview(b"ab"), b"ab"),
        (Color.RED, 3),
        (Name("x"), "x"),
        (Celsius(3.5), 3.5),
    ],
)
def test_other_types_are_adapted(value: Any, sent: Any) -> None:
    packed = conversion.parameters("", [value])
    assert packed == [sent]
    assert type(packed[0]) is type(sent)  # type: ignore[index]


@pytest.mark.parametrize("value", [2**63, -(2**63) - 1, 2**64, 2**200])
def test_rejects_integer_beyond_64_bits(value: int) -> None:
    with pytest.raises(DataError, match=r"parameter 2.*64-bit"):
        conversion.parameters("", (1, value))
    with pytest.raises(DataError, match="64"):
        list(chunks("INSERT", [(1,), (value,)]))


@pytest.mark.parametrize("value", [object(), [1], {"a": 1}, {1}, 1j, range(3)])
def test_rejects_unsupported_type_with_hint(value: Any) -> None:
    with pytest.raises(ProgrammingError, match="register_adapter"):
        conversion.parameters("", [value])


@pytest.mark.parametrize("parameters", ["abc", b"abc", 5, (x for x in (1, 2)), {1, 2}])
def test_parameters_must_be_sequence_or_mapping(parameters: Any) -> None:
    with pytest.raises(ProgrammingError, match="tuple, a list or a mapping"):
        conversion.parameters("", parameters)


def test_error_names_invalid_named_parameter() -> None:
    with pytest.raises(DataError, match="parameter a"):
        conversion.parameters("SELECT :a", {"a": 2**70})


def test_accepts_other_sequences() -> None:
    assert conversion.parameters("", UserList([1, "x"])) == [1, "x"]


def test_rejects_lone_surrogate_with_hint() -> None:
    with pytest.raises(DataError, match="surrogate"):
        conversion.pack("SELECT ?", ["\ud800"])


def test_error_identifies_invalid_value_in_batch() -> None:
    with pytest.raises(ProgrammingError, match=r"row 1: parameter 2"):
        list(chunks("", [(1, 2), (1, object())]))
    with pytest.raises(ProgrammingError, match=r"row 1: .*tuple"):
        list(chunks("", [(1, 2), "ab"]))


class Point:
    def __init__(self, x: int, y: int) -> None:
        self.x, self.y = x, y


def test_uses_registered_adapter() -> None:
    conversion.register_adapter(Point, lambda point: f"{point.x};{point.y}")
    assert conversion.parameters("", [Point(1, 2)]) == ["1;2"]


def test_rejects_unsupported_adapter_result() -> None:
    class Unsupported:
        pass

    conversion.register_adapter(Unsupported, lambda odd: odd)
    with pytest.raises(ProgrammingError, match="Unsupported"):
        conversion.parameters("", [Unsupported()])


@pytest.mark.parametrize(("value", "expected"), [(5, b"5"), (1.5, b"1.5"), ("ä", b"\xc3\xa4")])
def test_converter_receives_bytes(value: Any, expected: bytes) -> None:
    assert conversion.as_bytes(value) == expected


@pytest.mark.parametrize(
    ("declared", "kind"),
    [
        ("VARCHAR(20)", conversion.STRING),
        ("text", conversion.STRING),
        ("INTEGER", conversion.NUMBER),
        ("double precision", conversion.NUMBER),
        ("DECIMAL(10, 2)", conversion.NUMBER),
        ("boolean", conversion.NUMBER),
        ("BLOB", conversion.BINARY),
        ("VARBINARY(16)", conversion.BINARY),
        ("timestamp", conversion.DATETIME),
        ("DATE", conversion.DATETIME),
        ("INTEGER", conversion.ROWID),
    ],
)
def test_declared_type_equals_its_type_object(declared: str, kind: conversion.TypeObject) -> None:
    assert declared == kind
    assert kind == declared


def test_type_objects_are_distinct() -> None:
    kinds = [
        conversion.STRING,
        conversion.NUMBER,
        conversion.BINARY,
        conversion.DATETIME,
        conversion.ROWID,
    ]
    assert len(set(kinds)) == 5
    assert conversion.STRING != conversion.NUMBER
    assert conversion.ROWID != "BIGINT"
    assert repr(conversion.STRING) == "raftsql.STRING"


def test_constructors_accept_ticks() -> None:
    timestamp = datetime.datetime(2024, 2, 29, 1, 2, 3)
    ticks = timestamp.timestamp()
    assert conversion.DateFromTicks(ticks) == timestamp.date() == conversion.Date(2024, 2, 29)
    assert conversion.TimeFromTicks(ticks) == timestamp.time() == conversion.Time(1, 2, 3)
    assert (
        conversion.TimestampFromTicks(ticks)
        == timestamp
        == conversion.Timestamp(2024, 2, 29, 1, 2, 3)
    )
    assert conversion.Binary(bytearray(b"ab")) == b"ab"


ROW = st.lists(st.one_of(st.integers(-5, 5), st.text(max_size=5), st.none()), max_size=3)


def decoded(bodies: list[bytes]) -> list[Any]:
    parts = [msgspec.msgpack.decode(body) for body in bodies]
    assert all(sql == "INSERT" for sql, _ in parts)
    return [row for _, rows in parts for row in rows]


@given(st.lists(ROW))
def test_chunks_contain_all_rows_in_order(rows: list[Any]) -> None:
    assert decoded([body for _, body in chunks("INSERT", iter(rows))]) == rows


@pytest.mark.parametrize("size", [1, 100, 5_000, 600_000])
def test_chunks_respect_row_and_byte_limits(size: int) -> None:
    number = 30_000 if size < 1000 else 1_000 if size < 10_000 else 12
    actual = list(chunks("INSERT", iter([("x" * size,)] * number)))
    bodies = [body for _, body in actual]
    counts = [len(decoded([body])) for body in bodies]
    assert [end for end, _ in actual] == list(accumulate(counts))
    assert sum(counts) == number
    assert max(counts) <= MAX_CHUNK_ROWS
    assert max(map(len, bodies)) <= MAX_CHUNK_BYTES


def test_row_can_exceed_chunk_size() -> None:
    assert len(list(chunks("INSERT", iter([(b"x" * (MAX_CHUNK_BYTES * 3),)] * 2)))) == 2


def test_chunks_respect_limit_when_rows_grow() -> None:
    rows = [("x" * (10 if number < 500 else 2_000),) for number in range(5_000)]
    bodies = [body for _, body in chunks("INSERT", iter(rows))]
    assert decoded(bodies) == [list(row) for row in rows]
    assert max(map(len, bodies)) <= MAX_CHUNK_BYTES


def test_invalid_row_fails_after_the_rows_before_it() -> None:
    rows = iter([(1,)] * (MAX_CHUNK_ROWS + 100) + [(2**70,)])
    actual = chunks("INSERT", rows)
    assert [len(decoded([next(actual)[1]])) for _ in range(2)] == [MAX_CHUNK_ROWS, 100]
    with pytest.raises(DataError):
        next(actual)


@pytest.mark.slow
def test_large_batch_uses_memory_of_one_chunk() -> None:
    tracemalloc.start()
    for _ in chunks("INSERT", ((number, "x" * 50) for number in range(200_000))):
        pass
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 20 << 20
