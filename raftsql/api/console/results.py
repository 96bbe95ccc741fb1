"""Encodes query results as JSON for the browser, or as a file for export.

A number that JavaScript cannot represent exactly is sent as a tagged string, such as
`{"int": "9007199254740993"}`. Long strings and blobs are truncated and sent with their full length.
Exports are never truncated.
"""

import base64
import math
from collections import deque
from collections.abc import Iterable, Sequence
from types import NoneType
from typing import Any, Final

from raftsql.api.common.messages import json_line
from raftsql.session.sql.results import Summary
from raftsql_shell.formats import DisplayOptions, Row, formatted

MAX_EXACT_INTEGER: Final = 1 << 53
"""The magnitude above which JavaScript numbers cannot represent every integer exactly."""
MAX_TEXT_LENGTH: Final = 4096
"""Maximum number of characters to send from a string."""
MAX_BLOB_BYTES: Final = 256
"""Maximum number of bytes to send from a blob."""
MAX_NAME_LENGTH: Final = 1024
"""Maximum length of a column name. Names can be long, because a column without an alias is named
after its expression."""
MAX_DEFINITION_LENGTH: Final = 20_000
"""Maximum number of characters to send from a CREATE statement."""
MAX_ROW_BYTES: Final = 256 << 10
"""Approximate maximum size of a wide row. Each column gets an equal share of this size."""
WIDE_ROW_COLUMNS: Final = 64
"""Number of columns above which a row counts as wide."""


def truncate(text: str | None, limit: int = MAX_DEFINITION_LENGTH) -> str | None:
    """Truncate a definition or name to `limit` characters, adding an ellipsis."""
    return text if text is None or len(text) <= limit else f"{text[:limit]}…"


def column_names(summary: Summary) -> list[str | None]:
    return [truncate(column.name, MAX_NAME_LENGTH) for column in summary.columns or ()]


def cell(value: Any, max_length: int = MAX_TEXT_LENGTH) -> Any:
    """Convert a SQLite value to its JSON representation."""
    kind = type(value)
    if kind is str:
        return (
            value
            if len(value) <= max_length
            else {"text": value[:max_length], "length": len(value)}
        )
    if kind is int:
        return value if -MAX_EXACT_INTEGER <= value <= MAX_EXACT_INTEGER else {"int": str(value)}
    if kind is float:
        exact = math.isfinite(value) and not value.is_integer()
        # JavaScript doesn't distinguish 8.0 from 8, and JSON has neither infinity nor NaN.
        return value if exact else {"real": repr(value)}
    if kind is bytes:
        return {"blob": base64.b64encode(value[:MAX_BLOB_BYTES]).decode(), "length": len(value)}
    return value


def row(values: Sequence[Any]) -> list[Any]:
    """Convert a row to its JSON representation."""
    max_length = (
        MAX_TEXT_LENGTH
        if len(values) <= WIDE_ROW_COLUMNS
        else max(64, MAX_ROW_BYTES // len(values))
    )
    return [cell(value, max_length) for value in values]


def _simple_rows(rows: Sequence[Sequence[Any]]) -> list[Any] | None:
    """Convert rows to their JSON representation. Return None if the rows may need truncation.

    This function checks whole columns, which is two to three times faster than checking cells.
    """
    width = len(rows[0]) if rows else 0
    if not 0 < width <= WIDE_ROW_COLUMNS:
        return None
    columns: list[Iterable[Any]] = []
    for column in zip(*rows, strict=True):
        kinds = set(map(type, column)) - {NoneType}
        if kinds == {int} and max(map(abs, filter(None, column)), default=0) <= MAX_EXACT_INTEGER:
            columns.append(column)
        elif kinds <= {int, float}:
            columns.append(map(cell, column))
        elif kinds == {str} and max(map(len, filter(None, column)), default=0) <= MAX_TEXT_LENGTH:
            columns.append(column)
        else:
            return None
    return list(zip(*columns, strict=True))


def rows_line(rows: Sequence[Sequence[Any]]) -> bytes:
    """Encode a chunk of rows as one line of JSON."""
    return json_line({"rows": _simple_rows(rows) or [row(values) for values in rows]})


class ResultFile:
    """An incremental encoder for a CSV or JSON export, using the shell's output formats."""

    def __init__(self, names: Sequence[str], kind: str) -> None:
        self._batches: deque[list[Row] | None] = deque()
        batches: Any = iter(self._batches.popleft, None)
        self._output = formatted(names, batches, DisplayOptions(mode=kind))
        self.head = next(self._output).encode() if kind == "csv" else b""

    def write(self, rows: list[Row]) -> bytes:
        self._batches.append(rows)
        return next(self._output).encode()

    def end(self) -> bytes:
        self._batches.append(None)
        return "".join(self._output).encode()
