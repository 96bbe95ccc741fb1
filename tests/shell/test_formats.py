"""Properties of the output formats. The transcripts cover their exact appearance."""

import csv
import json
import tracemalloc
from collections.abc import Iterator
from io import StringIO

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftsql_shell.formats import (
    MODES,
    SAMPLE_ROWS,
    DisplayOptions,
    Row,
    display_width,
    format_float,
    format_value,
    formatted,
    truncate,
)
from raftsql_shell.statements import literal

VALUES = st.one_of(
    st.none(),
    st.integers(-(2**63), 2**63 - 1),
    st.floats(allow_nan=False),
    st.text(st.characters(exclude_categories=["Cs"])),
    st.binary(),
)
TABLES = st.integers(1, 4).flatmap(lambda n: st.lists(st.tuples(*[VALUES] * n), max_size=6))


def render(mode: str, columns: list[str], rows: list[Row], **options_: object) -> str:
    options = DisplayOptions(mode, **options_)  # type: ignore[arg-type]
    return "".join(formatted(columns, iter([rows] if rows else []), options))


def names(rows: list[Row]) -> list[str]:
    return [f"c{k}" for k in range(len(rows[0]) if rows else 2)]


@given(TABLES)
def test_csv_round_trip(rows: list[Row]) -> None:
    text = render("csv", names(rows), rows)
    parsed = [row or [""] for row in csv.reader(StringIO(text, newline=""), strict=True)]
    shown = [
        ["" if v is None else v.hex() if isinstance(v, bytes) else plain(v) for v in row]
        for row in rows
    ]
    assert parsed == [names(rows), *shown]


def plain(value: object) -> str:
    if isinstance(value, float) and value not in (float("inf"), float("-inf")):
        return msgspec.json.encode(value).decode()
    return format_float(value) if isinstance(value, float) else str(value)


@given(TABLES)
def test_json_round_trip(rows: list[Row]) -> None:
    expected = [
        dict(zip(names(rows), [v.hex() if isinstance(v, bytes) else v for v in row], strict=True))
        for row in rows
    ]
    assert json.loads(render("json", names(rows), rows)) == expected
    lines = render("jsonl", names(rows), rows).split("\n")
    assert [json.loads(line) for line in lines if line] == expected


@given(TABLES)
def test_tables_contain_no_control_characters(rows: list[Row]) -> None:
    for mode in ("box", "table", "markdown"):
        lines = render(mode, names(rows), rows).split("\n")[:-1]
        assert all(line.isprintable() or "�" in line or " " in line for line in lines)
        assert not any(ord(char) < 32 or char in "\x7f\x9b" for line in lines for char in line)


@given(VALUES)
def test_literal_round_trips_through_sqlite(value: object) -> None:
    import sqlite3

    connection = sqlite3.connect(":memory:")
    parsed = connection.execute(f"SELECT {literal(value)}").fetchone()[0]
    connection.close()
    # SQLite may parse the last bit of a very small number incorrectly.
    tiny = isinstance(value, float) and abs(value) < 1e-290
    assert parsed == (pytest.approx(value, rel=1e-15, abs=0) if tiny else value)
    assert type(parsed) is type(value)


def test_wide_characters_keep_columns_aligned() -> None:
    text = render("box", ["日本"], [("e\u0301",), ("👍",), ("語語語",)])
    assert {display_width(line) for line in text.splitlines()} == {10}


def test_escapes_terminal_control_sequences() -> None:
    for mode in ("box", "table", "column", "markdown", "vertical", "line"):
        text = render(mode, ["a\x1b[2J"], [("\x1b]0;title\x07",), ("\x9b31m",), ("\u202eabc",)])
        assert not {"\x1b", "\x07", "\x9b", "\u202e"} & set(text)


def test_switches_to_vertical_format_if_row_exceeds_screen() -> None:
    row = ("x" * 30, "y" * 30)
    assert "│" in render("box", ["a", "b"], [row], screen=67)
    assert "1. row" in render("box", ["a", "b"], [row], screen=66)
    assert "|" in render("markdown", ["a", "b"], [row], screen=20)


def test_does_not_truncate_long_value_after_sample() -> None:
    sample = [("x",)] * SAMPLE_ROWS
    batches: Iterator[list[Row]] = iter([sample, [("a longer one",)]])
    text = "".join(formatted(["c"], batches, DisplayOptions("box")))
    assert "│ a longer one │" in text


def peak_bytes(mode: str, batches: int) -> int:
    """Return the peak memory used to format the given number of batches."""
    rows = ([(k, f"{k:x>2000}", k * 1.5, None) for k in range(50)] for _ in range(batches))
    tracemalloc.start()
    for _ in formatted(["a", "b", "c", "d"], rows, DisplayOptions(mode)):
        pass
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_streams_result_in_constant_memory(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftsql_shell.formats.SAMPLE_ROWS", 100)
    small = peak_bytes(mode, 4)
    # The 20 additional batches hold 2 MB of text.
    assert peak_bytes(mode, 24) - small < 500_000, "memory grows with the number of rows"


def test_json_escapes_column_names() -> None:
    name = "a ||\n'\"\\'"  # SQLite names a column without an alias after its expression.
    rows: list[Row] = [(1, b"\0"), (None, float("inf"))]
    expected = [{name: 1, "b": "00"}, {name: None, "b": float("inf")}]
    assert json.loads(render("json", [name, "b"], rows)) == expected
    assert list(map(json.loads, render("jsonl", [name, "b"], rows).splitlines())) == expected


def test_truncates_by_display_width() -> None:
    assert [truncate("日本語", width) for width in (0, 6, 5, 4, 1)] == [
        "日本語",
        "日本語",
        "日本…",
        "日…",
        "…",
    ]
    assert truncate("abcdef", 4) == "abc…"
    assert format_value("a\tb", "") == "a␉b"


def test_csv_shortcut_matches_general_formatting() -> None:
    plain: list[Row] = [(1, "a b", 1e22, None), (-5, "]", 0.1, None), (7, "null", 2.0, None)]
    fast = render("csv", ["a", "b", "c", "d"], plain, headers=False)
    slow = render("csv", ["a", "b", "c", "d"], [*plain, (0, '"', 0.0, b"")], headers=False)
    assert slow.startswith(fast)
    assert fast == "1,a b,1e22,\n-5,],0.1,\n7,null,2.0,\n"


def test_json_numbers_duplicate_column_names() -> None:
    (row,) = json.loads(render("json", ["a", "b", "a", "a_2", "a"], [(1, 2, 3, 4, 5)]))
    assert list(row) == ["a", "b", "a_2", "a_2_2", "a_3"]
