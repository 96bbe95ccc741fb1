"""Encoding of results as JSON for the browser and as export files."""

import base64
import csv
import io
import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql.api.common.errors import HttpError
from raftsql.api.common.messages import json_line, parameters
from raftsql.api.console import results as cells
from raftsql.api.console.results import ResultFile

VALUES = st.one_of(
    st.none(),
    st.integers(-(1 << 63), (1 << 63) - 1),
    st.floats(allow_nan=False),
    st.text(st.characters(exclude_categories=["Cs"]), max_size=cells.MAX_TEXT_LENGTH),
    st.binary(max_size=cells.MAX_BLOB_BYTES),
)


@given(st.lists(VALUES, max_size=20))
def test_untruncated_values_round_trip(values: list[Any]) -> None:
    encoded = json.loads(json_line(cells.row(values)))
    assert parameters(encoded) == values


@pytest.mark.slow
@given(st.lists(st.lists(VALUES, min_size=3, max_size=3), max_size=600))
def test_line_contains_all_rows_in_order(rows: list[list[Any]]) -> None:
    line = cells.rows_line(rows)
    assert [parameters(row) for row in json.loads(line)["rows"]] == rows
    assert line.index(b"\n") == len(line) - 1


COLUMN = st.sampled_from(
    [
        st.integers(-3, 3),
        st.integers(-(1 << 63), (1 << 63) - 1),
        st.floats() | st.integers(-3, 3).map(float),
        st.text("aé\n", max_size=3) | st.just("x" * (cells.MAX_TEXT_LENGTH + 1)),
        st.binary(max_size=3),
    ]
)


@pytest.mark.slow
@given(
    st.lists(COLUMN, min_size=1, max_size=4).flatmap(
        lambda columns: st.lists(st.tuples(*(st.none() | strategy for strategy in columns)))
    )
)
def test_column_encoding_matches_cell_encoding(rows: list[Any]) -> None:
    decoded = json.loads(cells.rows_line(rows))["rows"]
    assert decoded == [json.loads(json_line(cells.row(values))) for values in rows]


def test_tags_numbers_that_javascript_cannot_represent() -> None:
    assert cells.cell(1 << 53) == 1 << 53
    assert cells.cell((1 << 53) + 1) == {"int": "9007199254740993"}
    assert cells.cell(-(1 << 63)) == {"int": "-9223372036854775808"}
    assert cells.cell(float("-inf")) == {"real": "-inf"}
    assert cells.cell(float("nan")) == {"real": "nan"}


def test_truncated_values_include_full_length() -> None:
    assert cells.cell("x" * 4097) == {"text": "x" * 4096, "length": 4097}
    encoded = cells.cell(b"\xff" * 300)
    assert (base64.b64decode(encoded["blob"]), encoded["length"]) == (b"\xff" * 256, 300)
    assert cells.truncate("c" * 5000, cells.MAX_NAME_LENGTH) == "c" * 1024 + "…"


def test_size_of_wide_row_is_limited() -> None:
    assert len(cells.rows_line([("x" * 10_000,) * 2000])) < 2 * cells.MAX_ROW_BYTES


@pytest.mark.parametrize(
    "values",
    [
        [{"int": "1e5"}],
        [{"int": "9" * 100}],
        [{"real": "x"}],
        [{"blob": "?"}],
        [{"blob": "é"}],
        [[]],
        [{}],
    ],
)
def test_rejects_invalid_parameters(values: Any) -> None:
    with pytest.raises(HttpError) as caught:
        parameters(values)
    assert caught.value.kind == "bad_request"


def test_converts_booleans_and_tagged_text() -> None:
    assert parameters([True, False]) == [1, 0]
    assert parameters({"a": {"text": "x"}}) == {"a": "x"}
    assert parameters(None) is None


ROWS: list[Any] = [(1, None, "é"), (2, "", 'a "b",\nc'), (3, b"\x00\xff", float("inf"))]


def written(kind: str, names: list[str], *batches: list[Any]) -> str:
    file = ResultFile(names, kind)
    return b"".join([file.head, *map(file.write, batches), file.end()]).decode()


@pytest.mark.parametrize("batches", [[ROWS], [ROWS[:1], ROWS[1:]]])
def test_export_is_independent_of_batch_boundaries(batches: list[Any]) -> None:
    decoded = json.loads(written("json", ["a", "b", "a"], *batches))
    assert decoded == [
        {"a": 1, "b": None, "a_2": "é"},
        {"a": 2, "b": "", "a_2": 'a "b",\nc'},
        {"a": 3, "b": "00ff", "a_2": float("inf")},
    ]
    text = written("csv", ["a", "b", "c"], *batches)
    assert text.startswith('a,b,c\n1,,é\n2,"",')
    assert list(csv.reader(io.StringIO(text, newline="")))[2] == ["2", "", 'a "b",\nc']


def test_empty_export_is_header_or_empty_array() -> None:
    assert written("csv", ["a,b"]) == '"a,b"\n'
    assert json.loads(written("json", ["a"])) == []
