"""Tests for rows, row factories and cursor descriptions."""

import datetime
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from raftsql_common.stored_types import Column
from raftsql_driver import rows
from raftsql_driver.sql import conversion

COLUMNS = [Column("id", "INTEGER"), Column("Name", "VARCHAR(20)"), Column("x", None)]


class FakeCursor:
    description = rows.describe(COLUMNS, (1, "a", 2.5), 0)


def row(*values: Any) -> rows.Row:
    return rows.Row(FakeCursor(), values)


def test_row_is_indexed_by_position_and_case_insensitive_name() -> None:
    one = row(1, "a", 2.5)
    assert (one[0], one["NAME"], one["name"], one[-1], one[0:2]) == (1, "a", "a", 2.5, (1, "a"))
    assert (list(one), len(one), one.keys()) == ([1, "a", 2.5], 3, ["id", "Name", "x"])
    with pytest.raises(IndexError, match="no column named 'nmae'; the columns are id, Name, x"):
        one["nmae"]


def test_rows_with_equal_content_are_equal() -> None:
    assert row(1, "a", 2) == row(1, "a", 2)
    assert hash(row(1, "a", 2)) == hash(row(1, "a", 2))
    assert row(1, "a", 2) != row(1, "a", 3)
    assert row(1, "a", 2) != (1, "a", 2)
    assert repr(row(1, "a", None)) == "Row(id=1, Name='a', x=None)"


def test_row_factories_convert_rows() -> None:
    values = (1, "a", 2.5)
    cursor = FakeCursor()
    assert rows.tuple_row(cursor, values) is values
    assert rows.dict_row(cursor, values) == {"id": 1, "Name": "a", "x": 2.5}
    assert rows.namedtuple_row(cursor, values).Name == "a"
    assert rows.scalar_row(cursor, values) == 1


def test_invalid_field_names_are_numbered() -> None:
    class Odd:
        description = rows.describe([Column("count(*)", None), Column("class", None)], None, 0)

    assert rows.namedtuple_row(Odd(), (1, 2))._fields == ("_0", "_1")


def test_description_has_seven_fields_and_infers_expression_types() -> None:
    described = rows.describe(COLUMNS, (1, "a", b"x"), 0)
    assert [column[:2] for column in described] == [
        ("id", "INTEGER"),
        ("Name", "VARCHAR(20)"),
        ("x", "BLOB"),
    ]
    assert {len(column) for column in described} == {7}
    assert rows.describe(COLUMNS, None, 0)[2][1] is None


def test_converters_are_found_by_declared_type_and_by_alias() -> None:
    columns = [Column("a", "date not null"), Column("b [timestamp]", None), Column("c", None)]
    assert rows.converters(columns, 0) == {}
    by_type = rows.converters(columns, conversion.PARSE_DECLTYPES)
    assert list(by_type) == [0]
    both = rows.converters(columns, conversion.PARSE_DECLTYPES | conversion.PARSE_COLNAMES)
    timestamp = datetime.datetime(2024, 2, 29, 1, 2, 3)
    converted = rows.convert(("2024-02-29", timestamp.isoformat(" "), 5), both, str)
    assert converted == (timestamp.date(), timestamp, 5)
    assert rows.convert((None, b"", 6), both, str) == (None, None, 6)
    assert rows.convert(("", "", ""), both, str) == (None, None, "")
    assert rows.describe(columns, None, conversion.PARSE_COLNAMES)[1][0] == "b"


def test_rows_are_unchanged_without_converter() -> None:
    assert rows.converters([Column("a", "INTEGER")], conversion.PARSE_DECLTYPES) == {}


def test_class_row_builds_instances_from_columns() -> None:
    @dataclass
    class Person:
        id: int
        name: str

    cursor = SimpleNamespace(description=(("id",), ("name",)))
    assert rows.class_row(Person)(cursor, (7, "Ada")) == Person(7, "Ada")
