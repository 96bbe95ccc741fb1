"""Adds explicit rowids to an INSERT, which is the only way in which raftsql rewrites SQL.

SQLite gives a new row the largest rowid plus one, and has no API to choose another value. A
concurrent transaction must get the same rowids each time it is replayed, so the leader passes them
as parameters (see `raftsql.engine.reservations`):

    INSERT INTO t (a) VALUES (?)           ->  INSERT INTO t (a, "id") VALUES (?, ?)
    INSERT INTO t VALUES (NULL, ?)         ->  INSERT INTO t VALUES (?, ?)
    INSERT INTO t DEFAULT VALUES           ->  INSERT INTO t ("id") VALUES (?)

The rewrite works on tokens and leaves all other text unchanged. It supports VALUES lists whose
parameters are either all anonymous (`?`) or all named and passed in a dict.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise
from typing import Final

from raftsql.sql.commands import Parameters, Value
from raftsql_common.tokens import (
    OPERATOR,
    Token,
    TokenKind,
    ascii_upper,
    is_name,
    iter_tokens,
    matching_parentheses,
    quoted,
    word,
)

ROWID_NAMES: Final = ("ROWID", "_ROWID_", "OID")
"""The built-in names of the rowid. A column with such a name hides it."""

_PARAMETER_PREFIX: Final = "raftsql_rowid_"


@dataclass(frozen=True)
class RowidTable:
    """The columns of a table that has rowids."""

    columns: list[str]
    """The columns that an INSERT without a column list fills, in order."""
    rowid_names: list[str]
    """The names that refer to the rowid, starting with the INTEGER PRIMARY KEY if there is one."""


class RowidSource(Enum):
    """The origin of the rowids in one execution of an INSERT."""

    GENERATED = auto()
    """SQLite would choose all of them."""
    EXPLICIT = auto()
    """The client has provided all of them."""
    UNKNOWN = auto()
    """There are some of each, or the parameters don't fit the statement."""


@dataclass(frozen=True)
class _Slot:
    """The rowid of one row in the VALUES list."""

    position: int
    """The number of parameters before it in the original statement."""
    variable: str | None = None
    """The parameter that provides it in the original statement."""
    is_literal: bool = False


@dataclass(frozen=True)
class InsertTemplate:
    """An INSERT that takes one rowid parameter for each row."""

    sql: str
    _slots: list[_Slot]
    _parameter_count: int
    _is_named: bool

    @property
    def row_count(self) -> int:
        return len(self._slots)

    def source(self, parameters: Parameters) -> RowidSource:
        """Return where the original statement gets its rowids with these parameters."""
        if self._is_named:
            if not isinstance(parameters, dict) or any(
                slot.variable and slot.variable[1:] not in parameters for slot in self._slots
            ):
                return RowidSource.UNKNOWN
        elif len(parameters or ()) != self._parameter_count or (
            parameters and isinstance(parameters, dict)
        ):
            return RowidSource.UNKNOWN
        explicit = sum(self._is_explicit(slot, parameters) for slot in self._slots)
        if explicit == 0:
            return RowidSource.GENERATED
        return RowidSource.EXPLICIT if explicit == self.row_count else RowidSource.UNKNOWN

    @staticmethod
    def _is_explicit(slot: _Slot, parameters: Parameters) -> bool:
        if slot.variable is None or parameters is None:
            return slot.is_literal
        if isinstance(parameters, dict):
            return parameters[slot.variable[1:]] is not None
        return parameters[slot.position] is not None

    def bind(self, parameters: Parameters, first_rowid: int) -> list[Value] | dict[str, Value]:
        """Return the parameters for `sql`, with consecutive rowids. `source` must be GENERATED."""
        if self._is_named:
            assert isinstance(parameters, dict)
            rowids = {f"{_PARAMETER_PREFIX}{n}": first_rowid + n for n in range(self.row_count)}
            return {**parameters, **rowids}
        values: list[Value] = list(parameters or ())
        for n, slot in reversed(list(enumerate(self._slots))):
            replaced = 0 if slot.variable is None else 1
            values[slot.position : slot.position + replaced] = [first_rowid + n]
        return values


def insert_template(sql: str, table: RowidTable) -> InsertTemplate | None:
    """Return the template for a valid INSERT into `table`, or None if its form is unsupported."""
    tokens = list(_all_tokens(sql))
    variables = [token for token in tokens if token.kind is TokenKind.VARIABLE]
    is_named = any(token.key != "?" for token in variables)
    if is_named and any(
        token.key[0] == "?" or _PARAMETER_PREFIX in token.key for token in variables
    ):
        return None
    if word(tokens, 0) not in ("INSERT", "REPLACE") or not table.rowid_names:
        return None
    closing = matching_parentheses(tokens)
    rowid = quoted(table.rowid_names[0])

    index = _after_table_name(tokens)
    if word(tokens, index) == "DEFAULT":
        if variables:
            return None
        edit = (tokens[index].start, tokens[index + 1].end, f"({rowid}) VALUES (?)")
        return InsertTemplate(_apply(sql, [edit]), [_Slot(0)], 0, False)

    if _is_operator(tokens, index, "("):
        columns = [ascii_upper(token.key) for token in tokens[index + 1 : closing[index] : 2]]
        end = tokens[closing[index]].start
        add_column = (end, end, f", {rowid}")
        index = closing[index] + 1
    else:
        columns = [ascii_upper(name) for name in table.columns]
        start = tokens[index].start
        add_column = (start, start, f"({', '.join(map(quoted, table.columns))}, {rowid}) ")
    rowid_names = set(map(ascii_upper, table.rowid_names))
    rowid_columns = [n for n, name in enumerate(columns) if name in rowid_names]
    rows = _rows(tokens, index, closing)
    if rows is None or len(rowid_columns) > 1:
        return None

    edits = [] if rowid_columns else [add_column]
    slots: list[_Slot] = []
    position = 0
    for n, row in enumerate(rows):
        marker = f":{_PARAMETER_PREFIX}{n}" if is_named else "?"
        if rowid_columns:
            value = _expressions(tokens, row, closing)[rowid_columns[0]]
            if len(value) != 1 or not _is_simple_value(value[0]):
                return None
            token = value[0]
            edits.append((token.start, token.end, marker))
        else:
            token = tokens[closing[row]]
            edits.append((token.start, token.start, f", {marker}"))
        while position < len(variables) and variables[position].start < token.start:
            position += 1
        variable = token.key if token.kind is TokenKind.VARIABLE else None
        slots.append(_Slot(position, variable, token.kind is TokenKind.NUMBER))
    return InsertTemplate(_apply(sql, edits), slots, len(variables), is_named)


def _all_tokens(sql: str) -> Iterator[Token]:
    """Yield all tokens, including the rows that `iter_tokens` merges into the VALUES token."""
    for token in iter_tokens(sql):
        if token.kind is TokenKind.WORD and token.key == "VALUES":
            end = token.start + len("VALUES")
            yield token._replace(end=end)
            for inner in iter_tokens(sql[end : token.end]):
                yield inner._replace(start=end + inner.start, end=end + inner.end)
        else:
            yield token


def _after_table_name(tokens: list[Token]) -> int:
    """Return the index of the token after `INSERT [OR ...] INTO [schema.]table [AS alias]`."""
    index = 5 if word(tokens, 1) == "OR" else 3
    if _is_operator(tokens, index, "."):
        index += 2
    if word(tokens, index) == "AS" and is_name(tokens, index + 1):
        index += 2
    return index


def _rows(tokens: list[Token], index: int, closing: dict[int, int]) -> list[int] | None:
    """Return the index of each row's opening parenthesis, if a plain VALUES list is at `index`."""
    if word(tokens, index) != "VALUES":
        return None
    rows = [index + 1]
    while _is_operator(tokens, end := closing[rows[-1]] + 1, ","):
        rows.append(end + 1)
    is_last = end == len(tokens) or tokens[end].kind is TokenKind.SEMICOLON
    return rows if is_last or word(tokens, end) in ("ON", "RETURNING") else None


def _expressions(tokens: list[Token], row: int, closing: dict[int, int]) -> list[list[Token]]:
    """Split the row whose opening parenthesis is at index `row` into its values."""
    separators, index = [row], row + 1
    while index < closing[row]:
        if _is_operator(tokens, index, ","):
            separators.append(index)
        index = closing.get(index, index) + 1
    return [tokens[start + 1 : end] for start, end in pairwise([*separators, closing[row]])]


def _is_simple_value(token: Token) -> bool:
    return token.kind in (TokenKind.VARIABLE, TokenKind.NUMBER) or word([token], 0) == "NULL"


def _is_operator(tokens: list[Token], index: int, text: str) -> bool:
    return index < len(tokens) and tokens[index].kind is OPERATOR and tokens[index].key == text


def _apply(sql: str, edits: Sequence[tuple[int, int, str]]) -> str:
    """Replace ranges of `sql`, which are in ascending order."""
    parts, offset = [], 0
    for start, end, text in edits:
        parts += [sql[offset:start], text]
        offset = end
    return "".join(parts) + sql[offset:]
