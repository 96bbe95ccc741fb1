"""Translates the virtual tables in SQLite's dumps into SQL that a cluster accepts.

A dump from `sqlite3 .dump` or `sqlite3.Connection.iterdump()` doesn't create a virtual table.
Instead, the dump turns on PRAGMA writable_schema, inserts the definition into sqlite_schema, and
fills the table's shadow tables directly. Nodes reject writes to sqlite_schema and to shadow tables,
because invalid contents can crash SQLite.

`DumpLoader` rewrites such a dump while it is loaded. The shadow tables are loaded as ordinary
tables. At the end of the dump, the virtual table replaces them, and the text is indexed again.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

from raftsql_common.tokens import (
    STRING,
    Token,
    ascii_upper,
    iter_tokens,
    literal,
    quoted,
    tokenize,
    word,
)
from raftsql_driver.errors import NotSupportedError

_RTREE_SHADOWS: Final = ("node", "parent", "rowid")

_SHADOWS: Final = {
    "FTS5": ("content", "data", "idx", "docsize", "config"),
    "GEOPOLY": _RTREE_SHADOWS,
    "RTREE": _RTREE_SHADOWS,
    "RTREE_I32": _RTREE_SHADOWS,
}
"""The name suffixes of the shadow tables of each virtual table module. Modules that are not listed
store no data, or are rejected by the nodes."""

_WRITABLE_SCHEMA: Final = re.compile(r"\s*PRAGMA\s+writable_schema\s*=\s*(\w+)[\s;]*", re.I)

_SCHEMA_INSERT: Final = re.compile(
    r"\s*INSERT INTO sqlite_(?:master|schema)\s*\(type, ?name, ?tbl_name, ?rootpage, ?sql\)"
    r"\s*VALUES\s*\((.*)\)[\s;]*",
    re.IGNORECASE | re.DOTALL,
)


@dataclass(frozen=True)
class VirtualTable:
    """The parts of a CREATE VIRTUAL TABLE statement."""

    name: str
    sql: str
    module: str
    columns: list[str]
    """The names of the stored columns."""
    content: str | None
    """The name of the external table that holds the text of a full-text table. The value is None if
    the full-text table stores its own text, and an empty string if the full-text table is
    contentless."""

    @classmethod
    def parse(cls, name: str, sql: str) -> VirtualTable:
        tokens = tokenize(sql)
        start = next((i for i in range(len(tokens)) if word(tokens, i - 1) == "USING"), 0)
        columns, options = [], {}
        for first, *rest in _arguments(tokens[start + 2 : -1]):
            if rest and rest[0].key == "=":
                options[ascii_upper(first.key)] = rest[1].key if rest[1:] else ""
            elif first.key == "+" and rest:  # An auxiliary column of an R-tree.
                columns.append(rest[0].key)
            else:
                columns.append(first.key)
        module = ascii_upper(tokens[start].key)
        if module == "GEOPOLY":
            columns.insert(0, "_shape")
        return cls(name, sql, module, columns, options.get("CONTENT"))

    @property
    def shadows(self) -> list[str]:
        """The names of the shadow tables that may exist."""
        suffixes = _SHADOWS.get(self.module, ())
        return [f"{self.name}_{s}" for s in suffixes if s != "content" or self.content is None]

    @property
    def schema_insert(self) -> str:
        """The statement with which a dump defines the table without creating its shadow tables."""
        values = ",".join(map(literal, ("table", self.name, self.name, 0, self.sql)))
        return f"INSERT INTO sqlite_master(type,name,tbl_name,rootpage,sql) VALUES({values})"

    @property
    def insert(self) -> str:
        """The SQL prefix `INSERT INTO table(columns)`, listing the rowid and all stored columns."""
        return f"INSERT INTO {quoted(self.name)}({', '.join(self.row)})"

    @property
    def row(self) -> list[str]:
        """The quoted names of the rowid and the stored columns.

        An R-tree has no separate rowid, because its first column is the rowid.
        """
        rowid = [] if self.module.startswith("RTREE") else ["rowid"]
        return rowid + [quoted(column) for column in self.columns]

    @property
    def command(self) -> str:
        """The SQL prefix `INSERT INTO table(table`, which starts a full-text command."""
        return f"INSERT INTO {quoted(self.name)}({quoted(self.name)}"


def _arguments(tokens: list[Token]) -> list[list[Token]]:
    """Split the arguments of a module at the commas outside parentheses."""
    arguments: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        symbol = "" if token.kind is STRING else token.key
        depth += (symbol == "(") - (symbol == ")")
        if symbol == "," and depth == 0:
            arguments.append([])
        else:
            arguments[-1].append(token)
    return [argument for argument in arguments if argument]


def _inserted_table(sql: str) -> VirtualTable | None:
    """Return the virtual table that `sql` inserts into sqlite_schema, or None for any other SQL."""
    match = _SCHEMA_INSERT.fullmatch(sql)
    strings = [t.key for t in tokenize(match[1]) if t.kind is STRING] if match else []
    if len(strings) != 4 or word(tokenize(strings[3]), 1) != "VIRTUAL":
        return None
    return VirtualTable.parse(strings[1], strings[3])


def _target(sql: str) -> str:
    """Return the uppercase name of the table in a dump's INSERT or CREATE TABLE, or ""."""
    match [ascii_upper(token.key) for token in islice(iter_tokens(sql), 3)]:
        case ["INSERT", "INTO", name] | ["CREATE", "TABLE", name]:
            return name
        case _:
            return ""


class DumpLoader:
    """Translates the statements of a script one at a time.

    Most statements are returned unchanged.
    """

    def __init__(self) -> None:
        self._in_dump = False
        """Whether the script has turned writable_schema on."""
        self._pending: dict[str, VirtualTable] = {}
        """The virtual tables that the dump has defined, but that don't exist yet."""

    def translate(self, sql: str) -> list[str]:
        """Return the statements to execute instead of `sql`.

        Raises:
            NotSupportedError: The dump doesn't contain the rows of a virtual table.
        """
        if match := _WRITABLE_SCHEMA.fullmatch(sql):
            if match[1].upper() == "ON":
                self._in_dump = True
                return []
            if match[1].upper() in ("OFF", "RESET"):
                tables, self._pending, self._in_dump = self._pending.values(), {}, False
                return [statement for table in tables for statement in _recreate(table)]
        if not self._in_dump:
            return [sql]
        if sql.startswith("CREATE TABLE IF NOT EXISTS sqlite_sequence("):
            return []  # SQLite creates this table with the first AUTOINCREMENT column.
        if table := _inserted_table(sql):
            if table.content == "" or _SHADOWS.get(table.module) is _RTREE_SHADOWS:
                raise NotSupportedError(
                    f"cannot load the virtual table {table.name!r}: the dump contains only its"
                    " index, not its rows; load the dump into a file with sqlite3, and run"
                    " `raftsql restore FILE`"
                )
            self._pending[ascii_upper(table.name)] = table
            return []
        # Python's sqlite3 dumps the rows of a virtual table in addition to its shadow tables.
        return [] if _target(sql) in self._pending else [sql]

    def finish(self) -> None:
        """Check that the script has turned writable_schema off again, as every dump does."""
        is_incomplete, self._in_dump, self._pending = self._in_dump, False, {}
        if is_incomplete:
            raise NotSupportedError(
                "PRAGMA writable_schema is supported only for the virtual tables of a complete"
                " dump, which ends with PRAGMA writable_schema = OFF; use CREATE, ALTER TABLE and"
                " DROP"
            )


def _recreate(table: VirtualTable) -> Iterator[str]:
    """Yield the statements that replace a table's loaded shadow tables with the virtual table."""
    copies: list[tuple[str, str]] = []  # Pairs of a source SELECT and an INSERT prefix.
    if table.module == "FTS5":
        query = f"SELECT k, v FROM {quoted(f'{table.name}_config')} WHERE k != 'version'"
        copies.append((query, f"{table.command}, rank)"))
    if table.shadows and table.content is None:
        numbered = ", ".join(f"c{number}" for number in range(len(table.columns)))
        columns = f"id, {numbered}" if table.module == "FTS5" else "*"
        copies.append((f"SELECT {columns} FROM {quoted(f'{table.name}_content')}", table.insert))
    for number, (query, _) in enumerate(copies):
        yield f"CREATE TABLE raftsql_dump_{number} AS {query}"
    yield from (f"DROP TABLE IF EXISTS {quoted(shadow)}" for shadow in table.shadows)
    yield table.sql
    for number, (_, insert) in enumerate(copies):
        yield f"{insert} SELECT * FROM raftsql_dump_{number}"
        yield f"DROP TABLE raftsql_dump_{number}"
    if table.content:
        yield f"{table.command}) VALUES ('rebuild')"


def translate_script(script: Iterable[str]) -> list[str]:
    """Apply a `DumpLoader` to all statements of a script."""
    loader = DumpLoader()
    translated = [statement for sql in script for statement in loader.translate(sql)]
    loader.finish()
    return translated
