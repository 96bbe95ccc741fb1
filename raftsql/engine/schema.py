"""Questions about tables to the schema, and the check for the last rowid.

The answers come from sqlite_schema. `pragma_table_list` is never used: it compiles every view to
count its columns, which can take minutes for views of views.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from itertools import pairwise
from typing import Any, Final

import apsw

from raftsql.sql.access import folded
from raftsql.sql.allowlist import MULTIPLYING_FUNCTIONS
from raftsql.sql.classify import alters_at
from raftsql.sql.commands import Failed, Refusal
from raftsql.sql.names import closings, joined_tables, tables_read
from raftsql_proto.tokens import quoted, tokenize, word

_ROW_NUMBERS: Final = ("rowid", "_rowid_", "oid")
"""The names of the row number; a column with such a name hides it."""

TABLES_SQL: Final = (
    "SELECT name, CASE rootpage WHEN 0 THEN iif(type = 'view', type, 'virtual') ELSE type END"
    " FROM sqlite_schema WHERE type IN ('table', 'view')"
)
"""Tables, views and virtual tables; `with_shadows` tells which tables lie beneath those."""

_BENEATH: Final = (
    ("_data", "_idx", "_config", "_content", "_docsize"),
    ("_segdir", "_segments", "_content", "_docsize", "_stat"),
    ("_node", "_parent", "_rowid"),
)
"""Suffixes of the tables that FTS5, FTS3/FTS4 and R-trees create. The first two identify them."""


def with_shadows(tables: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return the kind of each table and view: table, view, virtual, or shadow.

    `tables` are the rows of TABLES_SQL. A shadow is recognised by its name and its siblings.
    """
    kinds = dict(tables)
    owners = [folded(name) for name, kind in kinds.items() if kind == "virtual"]
    if not owners:
        return kinds
    spelled = {folded(name): name for name, kind in kinds.items() if kind == "table"}
    for owner in owners:
        for suffixes in _BENEATH:
            if all(owner + suffix in spelled for suffix in suffixes[:2]):
                beneath = [spelled[owner + s] for s in suffixes if owner + s in spelled]
                kinds.update(dict.fromkeys(beneath, "shadow"))
    return kinds


OBJECTS_SQL: Final = "SELECT type, name, tbl_name, sql FROM sqlite_schema WHERE sql IS NOT NULL"

STANDS_UPON: Final = (
    "{} can't be defined upon {}, which belongs to SQLite or to a virtual table: indexes, foreign"
    " keys, triggers and views there may end the process of every node"
)


def misplaced(
    kinds: dict[str, str], objects: Iterable[tuple[str, str, str, str]]
) -> tuple[str, str] | None:
    """Return the first object that is defined on a table of SQLite's own, and that table.

    Those are the shadows of virtual tables, and names with sqlite_. Modules write to them without
    checks: an index, a foreign key or a trigger there ends the process, or looks like a damaged
    file. So does a full-text table whose content is read from itself, through others.
    `kinds` come from `with_shadows`, and `objects` are the rows of OBJECTS_SQL.
    """
    shadows = {folded(name) for name, kind in kinds.items() if kind == "shadow"}
    virtual = {folded(name) for name, kind in kinds.items() if kind == "virtual"}
    objects = list(objects)
    parts = _OF_SQLITE | _OF_SHADOWS if shadows else _OF_SQLITE
    for kind, name, table, sql in objects:
        if kind != "index" and not any(map(sql.lower().__contains__, parts)):
            continue
        if folded(name) in shadows or name.startswith("sqlite_"):
            continue
        for other in sorted(_stands_upon(kind, table, sql)):
            if other in shadows or other.startswith("sqlite_"):
                return name, other
    for _, name, _, sql in objects:
        if folded(name) in virtual and "=" in sql:
            for other in sorted(_stands_upon("table", name, sql)):
                if folded(name) in _read_by({other}, virtual, objects):
                    return name, other
    return None


def _read_by(
    names: set[str], virtual: set[str], objects: list[tuple[str, str, str, str]]
) -> set[str]:
    """Return these tables and views, and all that views and the content of virtual tables read."""
    found: set[str] = set()
    while names:
        found |= names
        read: set[str] = set()
        for kind, name, table, sql in objects:
            if folded(name) in names and (kind == "view" or folded(name) in virtual):
                read |= _stands_upon(kind, table, sql)
        names = read - found
    return found


_OF_SQLITE: Final = frozenset({"sqlite_"})
_OF_SHADOWS: Final = frozenset(suffix for suffixes in _BENEATH for suffix in suffixes)
"""Each definition that stands upon a table of SQLite's own, or upon a shadow, has one of these."""


def _stands_upon(kind: str, table: str, sql: str) -> set[str]:
    """Return the tables of an object, without those that any view or trigger may read."""
    if kind == "index":
        return {folded(table)}
    tokens = tokenize(sql)
    if kind == "table" and word(tokens, 1) == "VIRTUAL":
        return {folded(name) for name in _arguments(sql) if not name.startswith("sqlite_")}
    if kind == "table":
        return {
            folded(token.key)
            for place, token in enumerate(tokens)
            if place and word(tokens, place - 1) == "REFERENCES"
        }
    read = {folded(name) for name in tables_read(sql)}
    return {name for name in read if not name.startswith("sqlite_")} | {folded(table)} - {""}


def governing(tables: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Map each table and view to the table whose grant counts: shadows to their virtual table.

    `tables` are the rows of TABLES_SQL.
    """
    kinds = {folded(name): kind for name, kind in with_shadows(tables).items()}
    kinds |= dict.fromkeys(("sqlite_schema", "sqlite_temp_schema"), "table")
    virtual = [name for name, kind in kinds.items() if kind == "virtual"]
    found = {}
    for name, kind in kinds.items():
        above = [each for each in virtual if name.startswith(f"{each}_")]
        found[name] = max(above, key=len) if kind == "shadow" and above else name
    return found


_MULTIPLYING: Final = re.compile(rf"\b(?:{'|'.join(MULTIPLYING_FUNCTIONS)})\b", re.IGNORECASE)

_GENERATED: Final = re.compile(r"\bAS\b", re.IGNORECASE)


def multiplies(table: str) -> bool:
    """Whether a generated column of this definition may call one of `MULTIPLYING_FUNCTIONS`, which
    SQLite does not report when it is read."""
    return bool(_GENERATED.search(table) and _MULTIPLYING.search(table))


DEFINITIONS_SQL: Final = "SELECT name, sql FROM sqlite_schema WHERE sql IS NOT NULL"


def unasked(definitions: Iterable[tuple[str, str]]) -> dict[str, set[str]]:
    """Map views and triggers to the tables of joins that SQLite does not report, in small letters.

    `definitions` are the rows of DEFINITIONS_SQL.
    """
    found: dict[str, set[str]] = {}
    for name, sql in definitions:
        if tables := joined_tables(sql):
            found.setdefault(folded(name), set()).update(map(folded, tables))
    return found


PENDING_SUFFIXES: Final = ("_data", "_idx", "_segments", "_segdir", "_stat")
"""Tables beneath full-text tables whose rows may depend on where transactions ended: FTS4 merges
them then, FTS5 counts changes of its settings. What is found through the full-text table does not.
"""


def pending(kinds: dict[str, str]) -> frozenset[str]:
    """Return those tables in small letters. `kinds` come from `with_shadows`."""
    shadows = (folded(name) for name, kind in kinds.items() if kind == "shadow")
    return frozenset(name for name in shadows if name.endswith(PENDING_SUFFIXES))


def is_full_text(sql: str) -> bool:
    return _OF_FULL_TEXT.search(sql) is not None and word(tokenize(sql), 1) == "VIRTUAL"


_OF_FULL_TEXT: Final = re.compile(r"\busing\b.*fts[345]", re.IGNORECASE | re.DOTALL)


def _arguments(sql: str) -> set[str]:
    tokens = tokenize(sql)
    return {token.key for before, token in pairwise(tokens) if before.key == "="}


def first_uses(tables: Iterable[tuple[str, str]]) -> list[str]:
    """Return a query for each virtual table that uses it and reads no rows.

    At its first use, a virtual table prepares statements of its own. Done in advance, they do not
    count as uses and steps of a client's statement. `tables` are the rows of TABLES_SQL.
    """
    return [f"SELECT 1 FROM {quoted(name)} LIMIT 0" for name, kind in tables if kind == "virtual"]


def tables_called(connection: apsw.Connection, prefix: str) -> list[str]:
    """Return the tables whose names begin with `prefix`."""
    rows = connection.execute(
        "SELECT name FROM sqlite_schema WHERE lower(type) = 'table' AND substr(name, 1, ?) = ?",
        (len(prefix), prefix),
    ).fetchall()
    return [str(name) for (name,) in rows]


PLAIN, GENERATED_STORED = 0, 3
"""Values of `hidden` in table_xinfo."""


def stored_columns(connection: apsw.Connection, table: str, kinds: Collection[int]) -> list[str]:
    """Return the columns of these kinds, after the row number if no column shows it."""
    found = connection.execute("SELECT name, hidden FROM pragma_table_xinfo(?)", (table,))
    columns = [quoted(str(name)) for name, hidden in found.fetchall() if hidden in kinds]
    row_number = hidden_row_number(connection, table)
    return columns if row_number is None else [row_number, *columns]


HAS_ROW_NUMBERS_SQL: Final = (
    "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage != 0"
    "   AND name = ?1 COLLATE NOCASE)"
    " AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'"
    "   AND name NOT IN (SELECT name FROM sqlite_schema WHERE type = 'index'))"
)
"""Whether a table has row numbers. In a table WITHOUT ROWID the index of the primary key is the
table itself, and so not in the schema."""


def row_number(connection: apsw.Connection, table: str) -> str | None:
    """Return a name of the table's row number, also if a column shows it; None without one."""
    if not _shows_row_number(connection, table):
        return hidden_row_number(connection, table)
    key = "SELECT name FROM pragma_table_xinfo(?) WHERE pk"
    ((column,),) = connection.execute(key, (table,)).fetchall()
    return quoted(str(column))


def hidden_row_number(connection: apsw.Connection, table: str) -> str | None:
    """Return a name of the table's row number, unless a column shows it."""
    has_row_numbers = connection.execute(HAS_ROW_NUMBERS_SQL, (table,)).fetchall() == [(1,)]
    if not has_row_numbers or _shows_row_number(connection, table):
        return None
    columns = connection.execute("SELECT lower(name) FROM pragma_table_xinfo(?)", (table,))
    taken = {name for (name,) in columns.fetchall()}
    return next((name for name in _ROW_NUMBERS if name not in taken), None)


def _shows_row_number(connection: apsw.Connection, table: str) -> bool:
    """Whether the primary key is the row number, and not something with an index of its own.

    The type says too little: `INTEGER PRIMARY KEY DESC`, and an INTEGER that is one of several in a
    primary key, have indexes beside a row number that nothing shows.
    """
    ((keyed, indexed),) = connection.execute(
        "SELECT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1) WHERE pk),"
        " EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk')",
        (table,),
    ).fetchall()
    return bool(keyed) and not indexed


def feeds_index(sql: str) -> bool:
    """Whether a text defines an index or a computed column, which may be indexed."""
    tokens = tokenize(sql)
    if word(tokens, 1) == "TABLE":
        return bool(computed_in(sql))
    return "INDEX" in (word(tokens, 1), word(tokens, 2))


def added_query(sql: str) -> str | None:
    """Return a query with the expression of a computed column that ALTER TABLE adds."""
    tokens, computed = tokenize(sql), computed_in(sql)
    adding = alters_at(tokens)
    if not computed or word(tokens, 0) != "ALTER" or word(tokens, adding) != "ADD":
        return None
    return f"SELECT {computed[0]} FROM {sql[tokens[2].start : tokens[adding].start]}"


def computed_in(sql: str) -> list[str]:
    """Return the expressions of a definition's computed columns, in parentheses."""
    tokens = tokenize(sql)
    return [
        sql[tokens[opening].start : tokens[closing].end]
        for opening, closing in sorted(closings(tokens).items())
        if word(tokens, opening - 1) == "AS" and tokens[closing].key == ")"
    ]


# After a row with the number 2^63 - 1, SQLite draws numbers from a generator of the process, which
# no command can pin. So a command that writes that number is undone. A call back for every insert
# would cost 0.5 µs; statements that can't choose a large number are recognised and not watched.

ROWID_MAX: Final = (1 << 63) - 2
"""The highest row number that a command may write."""

TOO_HIGH: Final = Failed(
    Refusal.DETERMINISM,
    apsw.SQLITE_FULL,
    f"the row number {ROWID_MAX + 1} can't be used: SQLite would number later rows at random",
)

_UNSURE: Final = frozenset({"Program", "VUpdate", "RowCell"})
"""Opcodes whose writes the program does not show: triggers, virtual tables, whole copies."""

_LOOPS: Final = frozenset({"Next", "Prev", "Yield", "VNext", "SorterNext", "RowSetRead"})


def needs_watching(program: list[Any], *, tells_rowid: bool) -> bool:
    """Whether a statement could write a chosen row number that its own answer does not tell.

    `program` is the result of EXPLAIN; `tells_rowid` says that last_insert_rowid() is the row's.
    """
    names = {row[1] for row in program}
    if names & _UNSURE:
        return True
    written = {row[2] for row in program if row[1] == "OpenWrite"}
    if names & _LOOPS and any(row[1] == "NewRowid" and row[2] in written for row in program):
        return True  # After the highest number, SQLite numbers the next row at random.
    # Without this opcode SQLite chooses the row number, or keeps the old one.
    return "MustBeInt" in names and (bool(names & _LOOPS) or not tells_rowid)
