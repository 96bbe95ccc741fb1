"""Adds explicit rowids to an INSERT, which is the only way in which raftsql rewrites SQL.

SQLite gives a new row the largest rowid plus one, and has no API to choose another value. A
concurrent transaction must get the same rowids each time it is replayed, so the leader passes them
as parameters (see `raftsql.engine.writes.reservations`):

    INSERT INTO t (a) VALUES (?)           ->  INSERT INTO t (a, "id") VALUES (?, ?)
    INSERT INTO t VALUES (NULL, ?)         ->  INSERT INTO t VALUES (?, ?)
    INSERT INTO t DEFAULT VALUES           ->  INSERT INTO t ("id") VALUES (?)

The rewrite works on tokens and leaves all other text unchanged. It supports VALUES lists and every
parameter style, except for a mix of numbered parameters (`?1`) and other styles.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import dropwhile, pairwise, repeat
from typing import Final

from raftsql_common.stored_types import Parameters, Value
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
"""The built-in names of the rowid. A column of the same name takes precedence."""

MAX_PARAMETERS: Final = 32_766
"""SQLite's limit on the number of parameters in a statement."""

_PARAMETER_PREFIX: Final = ":raftsql_rowid_"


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
    """SQLite would choose every rowid."""
    EXPLICIT = auto()
    """The client has provided every rowid."""
    UNKNOWN = auto()
    """Generated and explicit rowids are mixed, or the parameters don't match the statement."""


@dataclass(frozen=True)
class _Parameter:
    """One occurrence of a parameter in a statement."""

    name: str
    """The parameter's key in a dict of values. The key is empty for `?`."""
    index: int
    """The parameter's position in a list of values."""


@dataclass(frozen=True)
class _Slot:
    """The rowid of one row in the VALUES list."""

    marker: str
    """The parameter that provides the rowid in the rewritten statement."""
    original: _Parameter | None = None
    """The parameter that provides the rowid in the original statement, if any."""
    is_literal: bool = False
    """Whether the original statement gives the rowid as a number."""


@dataclass(frozen=True)
class InsertTemplate:
    """An INSERT that takes one rowid parameter for each row."""

    sql: str
    _slots: list[_Slot]
    _parameter_count: int
    """The length of a list of values for the original statement."""
    _order: list[int | None]
    """The source of each parameter value in the rewritten `sql`. Each item is an index into the
    original parameter values followed by the rowids, or None for an unused position."""

    @property
    def row_count(self) -> int:
        return len(self._slots)

    @property
    def size(self) -> int:
        """The length of the SQL plus the number of parameters, which `?30000` makes much larger."""
        return len(self.sql) + len(self._order)

    def source(self, parameters: Parameters) -> RowidSource:
        """Return whether the original statement uses generated or explicit rowids when it is
        executed with `parameters`."""
        if not self._fits(parameters):
            return RowidSource.UNKNOWN
        explicit = sum(map(_is_explicit, self._slots, repeat(parameters)))
        if explicit == 0:
            return RowidSource.GENERATED
        return RowidSource.EXPLICIT if explicit == self.row_count else RowidSource.UNKNOWN

    def _fits(self, parameters: Parameters) -> bool:
        if not isinstance(parameters, dict):
            return len(parameters or ()) == self._parameter_count
        if self._slots[0].marker == "?":
            return self._parameter_count == 0
        return all(slot.original.name in parameters for slot in self._slots if slot.original)

    def bind(self, parameters: Parameters, first_rowid: int) -> list[Value] | dict[str, Value]:
        """Return the parameters for `sql`, with consecutive rowids. `source` must be GENERATED."""
        if isinstance(parameters, dict) and self._parameter_count:
            rowids = {slot.marker[1:]: n for n, slot in enumerate(self._slots, first_rowid)}
            return {**parameters, **rowids}
        values: list[Value] = list(parameters) if isinstance(parameters, list) else []
        values += range(first_rowid, first_rowid + self.row_count)
        return [None if index is None else values[index] for index in self._order]


@dataclass(frozen=True)
class Insert:
    """An INSERT into a table with rowids."""

    table: str
    template: InsertTemplate | None = None
    """The rewritten statement, or None if the statement cannot be rewritten."""
    highest_sql: str = ""
    """If there is a template, a query for the table's highest rowid."""
    exists_sql: str = ""
    """If there is a template, a query for whether the table has a given rowid."""

    @property
    def size(self) -> int:
        """The approximate number of characters in this object."""
        template_size = 0 if self.template is None else self.template.size
        return template_size + len(self.highest_sql) + len(self.exists_sql)


def _is_explicit(slot: _Slot, parameters: Parameters) -> bool:
    if slot.original is None or parameters is None:
        return slot.is_literal
    if isinstance(parameters, dict):
        return parameters[slot.original.name] is not None
    return parameters[slot.original.index] is not None


def insert_template(sql: str, table: RowidTable) -> InsertTemplate | None:
    """Return the template for a valid INSERT into `table`, or None if its form is unsupported."""
    tokens = list(dropwhile(lambda token: token.kind is TokenKind.SEMICOLON, _all_tokens(sql)))
    if word(tokens, 0) not in ("INSERT", "REPLACE") or not table.rowid_names:
        return None
    places = _rowid_places(tokens, table)
    variables = [token for token in tokens if token.kind is TokenKind.VARIABLE]
    if places is None or _PARAMETER_PREFIX[1:] in sql:
        return None
    edits, rows = places
    names = [token.key for token in variables]
    indexes = _parameter_indexes(names)
    count = max(indexes, default=-1) + 1
    markers = _markers(names, count, len(rows))
    if markers is None or count + len(rows) > MAX_PARAMETERS:
        return None

    # The parameters of the rewritten statement, by their offset in the original text.
    parameters = {token.start: (token.key, indexes[n]) for n, token in enumerate(variables)}
    slots = []
    for n, (place, marker) in enumerate(zip(rows, markers, strict=True)):
        edits.append((place.start, place.end, place.text.format(marker)))
        name, index = parameters.get(place.start, ("", -1))
        original = _Parameter(name[1:], index) if name else None
        slots.append(_Slot(marker, original, place.is_literal))
        parameters[place.start] = marker, count + n
    rewritten = [parameters[offset] for offset in sorted(parameters)]
    new_indexes = _parameter_indexes([name for name, _ in rewritten])
    order: list[int | None] = [None] * (max(new_indexes) + 1)
    for new_index, (_, index) in zip(new_indexes, rewritten, strict=True):
        order[new_index] = index
    return InsertTemplate(_apply(sql, edits), slots, count, order)


def _parameter_indexes(names: list[str]) -> list[int]:
    """Return the zero-based position that SQLite gives to each occurrence of a parameter."""
    named: dict[str, int] = {}
    indexes, count = [], 0
    for name in names:
        if name == "?":
            index = count
        elif name[0] == "?":
            index = int(name.lstrip("?0")) - 1  # int() rejects thousands of leading zeros.
        else:
            index = named.setdefault(name, count)
        indexes.append(index)
        count = max(count, index + 1)
    return indexes


def _markers(names: list[str], count: int, rows: int) -> list[str] | None:
    """Return one new parameter marker per row, in the style of the existing markers `names`.

    `count` is the number of existing parameters. Return None if numbered parameters are mixed with
    other styles.
    """
    numbered = sum(name[0] == "?" and name != "?" for name in names)
    if 0 < numbered < len(names):
        return None  # A new parameter could shift another one onto a number that is in use.
    if numbered:
        return [f"?{count + n + 1}" for n in range(rows)]
    if not names or "?" in names:
        return ["?"] * rows
    return [f"{_PARAMETER_PREFIX}{n}" for n in range(rows)]


_Edit = tuple[int, int, str]
"""The start and end of a range of the SQL, and the text that replaces it."""


@dataclass(frozen=True)
class _Place:
    """The range of the SQL that is replaced to pass one row's rowid."""

    start: int
    end: int
    text: str = "{}"
    """The replacement, as a format string for the parameter."""
    is_literal: bool = False


def _rowid_places(
    tokens: list[Token], table: RowidTable
) -> tuple[list[_Edit], list[_Place]] | None:
    """Return the edits that add the rowid to the column list, and where each row's rowid goes.

    Return None if the form of the INSERT is unsupported.
    """
    closing = matching_parentheses(tokens)
    rowid = quoted(table.rowid_names[0])
    index = _after_table_name(tokens)
    if word(tokens, index) == "DEFAULT":
        default, keyword = tokens[index : index + 2]
        place = _Place(keyword.start, keyword.end, "VALUES ({})")
        return [(default.start, default.end, f"({rowid})")], [place]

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
    if not rowid_columns:
        ends = [tokens[closing[row]].start for row in rows]
        return [add_column], [_Place(end, end, ", {}") for end in ends]

    values = [_expressions(tokens, row, closing)[rowid_columns[0]] for row in rows]
    if not all(len(value) == 1 and _is_simple_value(value[0]) for value in values):
        return None
    return [], [
        _Place(token.start, token.end, is_literal=token.kind is TokenKind.NUMBER)
        for (token,) in values
    ]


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


def _apply(sql: str, edits: Sequence[_Edit]) -> str:
    """Replace ranges of `sql`, which are in ascending order."""
    parts, offset = [], 0
    for start, end, text in edits:
        parts += [sql[offset:start], text]
        offset = end
    return "".join(parts) + sql[offset:]
