"""Results for a browser: values as JSON, exact or visibly cut, and whole results as files.

A number that JavaScript can't hold exactly is sent as text in an object that names its type. Long
texts and blobs are cut, and sent with their length.
"""

from __future__ import annotations

import base64
import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from types import NoneType
from typing import Any, Final

from raftsql.http.messages import json_line
from raftsql_driver.connection_async import AsyncCursor
from raftsql_shell.formats import DisplayOptions, Row, formatted

EXACT: Final = 1 << 53
"""Integers up to this are exact in JavaScript."""
TEXT_MAX: Final = 4096
"""Characters of a text that are shown."""
BLOB_MAX: Final = 256
"""Bytes of a blob that are shown."""
NAME_MAX: Final = 1024
"""Characters of a column's name that are shown; without AS it is the expression."""
DEFINITION_MAX: Final = 20_000
"""Characters of a definition that are shown."""
CHUNK_BYTES: Final = 128 << 10
"""The approximate length of a chunk; encoding it takes a millisecond."""
CHUNK_CELLS: Final = 4096
CHUNK_ROWS: Final = 256
ROW_BYTES_MAX: Final = 256 << 10
"""A row with many long texts shows less of each."""
WIDE: Final = 64
"""Rows of more columns than this show less of each text."""


def cut(text: str | None, most: int = DEFINITION_MAX) -> str | None:
    """Return the part of a definition or a name that is shown."""
    return text if text is None or len(text) <= most else f"{text[:most]}…"


def column_names(cursor: AsyncCursor) -> list[str | None]:
    return [cut(column[0], NAME_MAX) for column in cursor.description or ()]


def cell(value: Any, text_max: int = TEXT_MAX) -> Any:
    """Return a value as the page gets it."""
    kind = type(value)
    if kind is str:
        return value if len(value) <= text_max else {"text": value[:text_max], "length": len(value)}
    if kind is int:
        return value if -EXACT <= value <= EXACT else {"int": str(value)}
    if kind is float:
        exact = math.isfinite(value) and not value.is_integer()
        # A browser would take 8.0 for 8, and JSON has no infinity and no NaN.
        return value if exact else {"real": repr(value)}
    if kind is bytes:
        return {"blob": base64.b64encode(value[:BLOB_MAX]).decode(), "length": len(value)}
    return value


def row(values: Sequence[Any]) -> tuple[list[Any], int]:
    """Return a row as the page gets it, and its approximate length."""
    text_max = TEXT_MAX if len(values) <= WIDE else max(64, ROW_BYTES_MAX // len(values))
    cells = [cell(value, text_max) for value in values]
    size = 8 * len(cells)
    for one in cells:
        if type(one) is str:
            size += len(one)
        elif type(one) is dict:
            size += len(one.get("text") or one.get("blob") or "")
    return cells, size


def _simple_rows(rows: Sequence[Sequence[Any]]) -> list[Any] | None:
    """Return rows that fit one chunk and have no long value, or None.

    Checking them by column costs a third to a half of checking each cell.
    """
    width = len(rows[0]) if rows else 0
    if not 0 < width <= WIDE or len(rows) > min(CHUNK_ROWS, CHUNK_CELLS // width):
        return None
    columns: list[Iterable[Any]] = []
    for column in zip(*rows, strict=True):
        kinds = set(map(type, column)) - {NoneType}
        if kinds == {int} and max(map(abs, filter(None, column)), default=0) <= EXACT:
            columns.append(column)
        elif kinds <= {int, float}:
            columns.append(map(cell, column))
        elif kinds == {str} and _is_short(list(map(len, filter(None, column))), width):
            columns.append(column)
        else:
            return None
    return list(zip(*columns, strict=True))


def _is_short(lengths: list[int], width: int) -> bool:
    return max(lengths, default=0) <= TEXT_MAX and sum(lengths) <= CHUNK_BYTES // width


def chunks(rows: Sequence[Sequence[Any]]) -> Iterator[bytes]:
    """Yield rows as lines of JSON of limited length."""
    if alike := _simple_rows(rows):
        yield json_line({"rows": alike})
        return
    waiting: list[list[Any]] = []
    size = cells = 0
    for values in rows:
        shown, length = row(values)
        waiting.append(shown)
        size += length
        cells += len(shown)
        if size >= CHUNK_BYTES or cells >= CHUNK_CELLS or len(waiting) >= CHUNK_ROWS:
            yield json_line({"rows": waiting})
            waiting, size, cells = [], 0, 0
    if waiting:
        yield json_line({"rows": waiting})


class ResultFile:
    """A whole result as csv or as a JSON array, in the formats of the shell."""

    def __init__(self, names: Sequence[str], kind: str) -> None:
        self._batches: deque[list[Row] | None] = deque()
        batches: Any = iter(self._batches.popleft, None)
        self._pieces = formatted(names, batches, DisplayOptions(mode=kind))
        self.head = next(self._pieces).encode() if kind == "csv" else b""

    def write(self, rows: list[Row]) -> bytes:
        self._batches.append(rows)
        return next(self._pieces).encode()

    def end(self) -> bytes:
        self._batches.append(None)
        return "".join(self._pieces).encode()
