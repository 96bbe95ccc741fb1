"""Looks rows up only to bring their pages into the page cache (see `replica/row_prefetch.py`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import apsw

from raftsql.engine.queries.reader import Reader
from raftsql.engine.sqlite.schema import (
    GENERATED_STORED,
    HAS_ROWID_SQL,
    PLAIN,
    rowid_name,
    stored_columns,
)
from raftsql_common.tokens import quoted

ROWS_PER_LOOKUP: Final = 8
"""A lookup reads one page at a time, so a write with many rows is spread over several threads."""


class PrefetchReader(Reader):
    """Reads a row, and its entries in the unique indexes, by which a write has probably found it.

    Other indexes are left out. A write that changes them waits for the leader's disk too, so the
    followers keep up, and reading them for every update would waste the disk's time.
    """

    def __init__(self, path: Path, *, vfs: str = "") -> None:
        super().__init__(path, vfs=vfs)
        self._lookups: dict[str, str | None] = {}

    def _load_schema(self) -> None:
        self._lookups = {}

    def prefetch(self, table: str, rowids: Sequence[int]) -> None:
        """Read up to `ROWS_PER_LOOKUP` rows. Missing tables and rows are ignored."""

        def look_up(connection: apsw.Connection) -> None:
            if table not in self._lookups:
                self._lookups[table] = lookup_sql(connection, table)
            if sql := self._lookups[table]:
                padding = [None] * (ROWS_PER_LOOKUP - len(rowids))
                connection.execute(sql, [*rowids, *padding]).fetchall()

        self.run_internal(look_up)


def lookup_sql(connection: apsw.Connection, table: str) -> str | None:
    """Return a query that reads rows by their rowids, or None if there is no such table.

    The query uses only stored values, so it evaluates none of the schema's expressions.
    """
    if not connection.execute(HAS_ROWID_SQL, (table,)).get:
        return None
    if (rowid := rowid_name(connection, table)) is None:
        return None
    name = f"main.{quoted(table)}"
    counts = [
        f"count((SELECT 1 FROM {name} AS i INDEXED BY {index} WHERE {condition}))"
        for index, condition in _unique_indexes(connection, table)
    ]
    keys = ", ".join("?" * ROWS_PER_LOOKUP)
    return f"SELECT {', '.join(['count(*)', *counts])} FROM {name} AS r WHERE r.{rowid} IN ({keys})"


def _unique_indexes(connection: apsw.Connection, table: str) -> Iterator[tuple[str, str]]:
    """Yield each unique index on stored columns, with the condition that finds row `r` in it."""
    stored = stored_columns(connection, table, (PLAIN, GENERATED_STORED))
    indexes = 'SELECT name FROM pragma_index_list(?) WHERE "unique" AND NOT partial'
    columns = "SELECT coalesce(name, ''), coll FROM pragma_index_xinfo(?) WHERE key"
    for (index,) in connection.execute(indexes, (table,)).fetchall():
        rows = connection.execute(columns, (index,)).fetchall()
        key = [(quoted(str(name)), quoted(str(collation))) for name, collation in rows]
        if all(name in stored for name, _ in key):
            terms = (f"i.{name} = r.{name} COLLATE {collation}" for name, collation in key)
            yield quoted(str(index)), " AND ".join(terms)
