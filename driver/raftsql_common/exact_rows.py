"""Reads all rows of a table, including TEXT values that are not valid UTF-8.

SQLite stores any bytes as TEXT, for example the result of `CAST(x'ff' AS TEXT)`, and fetching such
a value is an error. Checksums and dumps need every row.
"""

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

_MAX_COLUMNS: Final = 2_000
"""SQLite's limit for the columns of a table, and also of a result."""

_TAGGED: Final = (
    "CASE typeof({0}) WHEN 'text' THEN CAST(char(0xFEFF) || {0} AS BLOB)"
    " WHEN 'blob' THEN CAST(CASE hex('b') WHEN '62' THEN 'b' || {0} ELSE hex({0}) END AS BLOB)"
    " ELSE {0} END"
)
"""A SQL expression that returns a TEXT or BLOB value as bytes that show its type.

TEXT follows a byte order mark, which shows the database's encoding. A BLOB follows `b`. In a UTF-16
database it is hexadecimal instead, because `||` would drop an odd last byte.
"""

type Query = Callable[[str], Iterable[Sequence[Any]]]


def exact_rows(execute: Query, table: str, columns: Sequence[str]) -> Iterator[Sequence[Any]]:
    """Yield the same rows as `tagged_rows`, but from a faster query while the text is valid.

    `execute` must run all queries in one transaction, and raise UnicodeDecodeError for invalid
    UTF-8. `table` and `columns` must already be quoted.
    """
    # Without an index, both queries return the rows in the same order.
    source, count = f"{table} NOT INDEXED", 0
    if len(columns) <= _MAX_COLUMNS:
        with suppress(UnicodeDecodeError):
            for row in execute(f"SELECT {', '.join(columns)} FROM {source}"):
                yield row
                count += 1
            return
    yield from tagged_rows(execute, source, columns, count)


def tagged_rows(
    execute: Query, source: str, columns: Sequence[str], offset: int = 0
) -> Iterator[Sequence[Any]]:
    """Yield `SELECT columns FROM source`, with invalid bytes in TEXT decoded by "surrogateescape".

    The query returns TEXT as bytes, so no converter or `text_factory` can change a value.
    """
    if len(columns) > _MAX_COLUMNS:  # The rowid can be one column too many.
        first = tagged_rows(execute, source, columns[:1], offset)
        rest = tagged_rows(execute, source, columns[1:], offset)
        yield from ((*left, *right) for left, right in zip(first, rest, strict=True))
        return
    # The expression repeats its column, so long names could exceed the limit on a query's length.
    aliased = ", ".join(f"{column} AS c{number}" for number, column in enumerate(columns))
    tagged = ", ".join(_TAGGED.format(f"c{number}") for number in range(len(columns)))
    query = f"SELECT {tagged} FROM (SELECT {aliased} FROM {source}) LIMIT -1 OFFSET {offset}"
    for row in execute(query):
        yield tuple(map(_untagged, row))


def _untagged(value: Any) -> Any:
    if not isinstance(value, bytes):
        return value
    if value.startswith(b"b"):
        return value[1:]
    if value.startswith(BOM_UTF8):
        return value.removeprefix(BOM_UTF8).decode("utf-8", "surrogateescape")
    if value.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
        utf8 = value.decode("utf-16", "surrogatepass").encode("utf-8", "surrogatepass")
        return utf8.decode("utf-8", "surrogateescape")
    return bytes.fromhex(value.replace(b"\0", b"").decode())
