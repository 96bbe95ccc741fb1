"""Row factories, and the column descriptions and converters of a result.

As in sqlite3, a row factory is called as `factory(cursor, values)`, and can be set on a connection
or a cursor.
"""

import re
import sqlite3
from collections import UserString, namedtuple
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import lru_cache
from typing import Any, Final, Protocol, TypeVar

from raftsql_common.stored_types import Column
from raftsql_common.tokens import quoted
from raftsql_driver.errors import InvalidType, describe_type
from raftsql_driver.sql import conversion
from raftsql_driver.sql.conversion import PARSE_COLNAMES, PARSE_DECLTYPES, Converter, as_bytes

RowT = TypeVar("RowT", covariant=True, default=Any)

type ColumnDescription = tuple[str, UserString | None, None, None, None, None, None]

type Description = tuple[ColumnDescription, ...]

type Values = tuple[Any, ...]


class HasDescription(Protocol):
    """The part of a cursor that a row factory may use."""

    @property
    def description(self) -> Description | None: ...


RowFactory = Callable[[Any, Values], RowT]
"""A function that is called as `factory(cursor, values)` with a tuple, and returns a row."""


class Row:
    """A row that supports access by index and by case-insensitive column name, like `sqlite3.Row`.

    Pass the class as `row_factory=raftsql.Row`. A row can also be sliced, iterated over, compared
    and hashed. An unknown column name raises `IndexError`.

    Args:
        cursor: The cursor that fetched the row.
        values: The column values.
    """

    __module__ = "raftsql"

    __slots__ = ("_names", "_values")

    def __init__(self, cursor: HasDescription, values: Values) -> None:
        try:
            self._names = tuple(column[0] for column in cursor.description or ())
        except AttributeError:
            raise InvalidType(f"Row() requires a cursor, not {describe_type(cursor)}") from None
        self._values = tuple(values)

    def keys(self) -> list[str]:
        """Return the column names, in order."""
        return list(self._names)

    def __getitem__(self, key: int | str | slice) -> Any:
        if isinstance(key, str):
            return self._values[_position(self._names, key)]
        try:
            return self._values[key]
        except TypeError:
            raise IndexError(
                f"row index must be an int, a str or a slice, not {describe_type(key)}"
            ) from None

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._values)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Row):
            return NotImplemented
        return self._names == other._names and self._values == other._values

    def __hash__(self) -> int:
        return hash((self._names, self._values))

    def __repr__(self) -> str:
        fields = ", ".join(
            f"{name}={value!r}" for name, value in zip(self._names, self._values, strict=True)
        )
        return f"Row({fields})"


Sequence.register(Row)


@lru_cache(maxsize=512)
def _position(names: tuple[str, ...], name: str) -> int:
    if name in names:
        return names.index(name)
    folded = [_folded(column) for column in names]
    if _folded(name) in folded:
        return folded.index(_folded(name))
    raise IndexError(f"no column named {name!r}; the columns are {', '.join(names)}")


def _folded(name: str) -> bytes:
    """Convert a name to lowercase as SQLite does, which changes only ASCII letters."""
    return name.encode("utf-8", "surrogatepass").lower()


def is_sqlite3_row(factory: object) -> bool:
    """Return whether a row factory is `sqlite3.Row` or a subclass."""
    return isinstance(factory, type) and issubclass(factory, sqlite3.Row)


def sqlite3_cursor(cursor: HasDescription) -> sqlite3.Cursor:
    """Return a `sqlite3.Cursor` that has the same column names as `cursor`.

    The constructor of `sqlite3.Row` accepts no other type of cursor.
    """
    return _cursor_with_columns(tuple(column[0] for column in cursor.description or ()))


@lru_cache(maxsize=512)
def _cursor_with_columns(names: tuple[str, ...]) -> sqlite3.Cursor:
    with closing(sqlite3.connect(":memory:")) as connection:
        columns = ", ".join(f"NULL AS {quoted(name)}" for name in names)
        return connection.execute(f"SELECT {columns} WHERE 0")


def tuple_row(cursor: HasDescription, values: Values) -> Values:
    """Return a row as a tuple. This is the default behavior.

    Args:
        cursor: The cursor that fetched the row.
        values: The column values.

    Returns:
        The values, unchanged.
    """
    return values


def dict_row(cursor: HasDescription, values: Values) -> dict[str, Any]:
    """Return a row as a dict.

    Args:
        cursor: The cursor that fetched the row.
        values: The column values.

    Returns:
        A dict that maps column names to values. If names repeat, the last column wins.
    """
    return {
        column[0]: value for column, value in zip(cursor.description or (), values, strict=True)
    }


def namedtuple_row(cursor: HasDescription, values: Values) -> Any:
    """Return a row as a named tuple.

    Args:
        cursor: The cursor that fetched the row.
        values: The column values.

    Returns:
        A named tuple. A column whose name is not a valid field name is renamed after its index,
            such as `_1`.
    """
    return _named(tuple(column[0] for column in cursor.description or ()))._make(values)


@lru_cache(maxsize=512)
def _named(names: tuple[str, ...]) -> Any:
    return namedtuple("Row", names, rename=True)


def class_row[T](kind: Callable[..., T]) -> Callable[[HasDescription, Values], T]:
    """Create a row factory that builds instances of a class.

    Args:
        kind: A dataclass, a Pydantic model or any other callable. It is called with one keyword
            argument for each column.

    Returns:
        A row factory to pass as `row_factory`.
    """

    def row(cursor: HasDescription, values: Values) -> T:
        return kind(**dict_row(cursor, values))

    return row


def scalar_row(cursor: HasDescription, values: Values) -> Any:
    """Return only the first column of a row.

    Args:
        cursor: The cursor that fetched the row.
        values: The column values.

    Returns:
        The first value.
    """
    return values[0]


_ALIAS: Final = re.compile(r"(.*?)\s*\[([^\]]*)\]\s*$", re.DOTALL)

_STORAGE_CLASSES: Final = {int: "INTEGER", str: "TEXT", float: "REAL", bytes: "BLOB"}

_type_code: Final = lru_cache(maxsize=256)(UserString)


def describe(columns: list[Column], first: Values | None, detect_types: int) -> Description:
    """Return the PEP 249 description of each column: its name, its type and five None fields.

    The type is the column's declared type. For an expression, the type is taken from the value in
    the first row.

    Each type is a `UserString` instead of a `str`. Given a `str`, Polars assumes that every value
    in the column has that type, which SQLite doesn't guarantee.
    """
    described: list[ColumnDescription] = []
    for number, column in enumerate(columns):
        name, declared = column.name, column.declared
        if detect_types & PARSE_COLNAMES and "[" in name and (alias := _ALIAS.match(name)):
            name = alias[1]
        if declared is None and first is not None:
            declared = _STORAGE_CLASSES.get(type(first[number]))
        kind = None if declared is None else _type_code(declared)
        described.append((name, kind, None, None, None, None, None))
    return tuple(described)


def converters(
    columns: list[Column],
    detect_types: int,
    registered: Mapping[str, Converter] = conversion.converters,
) -> dict[int, Converter]:
    """Return the converters of the columns that have one, by column number."""
    by_alias = detect_types & PARSE_COLNAMES
    by_type = detect_types & PARSE_DECLTYPES
    found = {}
    for number, column in enumerate(columns):
        if by_alias and "[" in column.name and (alias := _ALIAS.match(column.name)):
            name = alias[2].upper()
        elif by_type and column.declared:
            name = _type_name(column.declared)
        else:
            continue
        if name in registered:
            found[number] = registered[name]
    return found


@lru_cache(maxsize=256)
def _type_name(declared: str) -> str:
    return re.split(r"[\s(]", declared, maxsplit=1)[0].upper()


def convert(
    values: Values, converters: Mapping[int, Converter], text_factory: Callable[[bytes], Any]
) -> Values:
    """Apply the converters to a row, and the text factory to TEXT values that have no converter.

    As in sqlite3, a converter is not called for NULL or an empty value, and the result is None.
    """
    converted = list(values)
    for number, converter in converters.items():
        value = values[number]
        data = b"" if value is None else as_bytes(value)
        converted[number] = converter(data) if data else None
    if text_factory is not str:
        for number, value in enumerate(values):
            if type(value) is str and number not in converters:
                converted[number] = text_factory(value.encode())
    return tuple(converted)
