"""The names and definitions of the shadow tables in which virtual tables store their data.

SQLite recognizes a shadow table only by its name, and a module trusts whatever has that name. One
rule keeps other objects out: the objects with the names that a virtual table reserves must be
exactly those that SQLite creates for the same virtual table in an empty database.

The rule depends only on the schema, and not on the statements that led to it. It therefore covers
every order of CREATE, ALTER and DROP, and also restored files. `schema_rules.py` enforces it.
"""

from contextlib import closing
from typing import Final

import apsw

from raftsql.sql.access import fold_name
from raftsql_common.tokens import OPERATOR, Token, quoted, tokenize

RTREE_MODULES: Final = ("GEOPOLY", "RTREE", "RTREE_I32")

_RTREE_SUFFIXES: Final = ("node", "parent", "rowid")

_SUFFIXES: Final = {
    "FTS5": ("config", "content", "data", "docsize", "idx"),
    **dict.fromkeys(RTREE_MODULES, _RTREE_SUFFIXES),
}

_OWN_COLUMNS: Final = {"GEOPOLY": 1, "RTREE": 0, "RTREE_I32": 0}
"""The modules that declare one column for each argument, and the number of columns that they add.

They paste the arguments into a CREATE TABLE statement, in which an argument can become a comment or
a constraint. SQLite then reads values for columns that don't exist, which can crash the process."""

_TABLES_SQL: Final = "SELECT name, sql FROM sqlite_schema WHERE rootpage AND sql NOT NULL"

Layout = list[str]
"""The tokens of a definition without the object's name, whose quotes change in a rename."""


def reserved_names(table: str, module: str) -> list[str]:
    """Return the lowercase names that a virtual table reserves, even if it doesn't use them all."""
    return [f"{fold_name(table)}_{suffix}" for suffix in _SUFFIXES.get(module, ())]


def layout_of(sql: str) -> Layout:
    return [token.key for index, token in enumerate(tokenize(sql)) if index != 2]


def module_arguments(tokens: list[Token]) -> list[list[Token]]:
    """Return the arguments in a CREATE VIRTUAL TABLE. Like SQLite, skip the empty ones."""
    arguments: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        operator = token.key if token.kind is OPERATOR else ""
        depth -= operator == ")"
        if depth == 1 and operator == ",":
            arguments.append([])
        elif depth > 0:
            arguments[-1].append(token)
        depth += operator == "("
    return list(filter(None, arguments))


def created_layouts(table: str, module: str, sql: str) -> dict[str, Layout]:
    """Run one CREATE VIRTUAL TABLE in an empty database, and return its shadow tables by name.

    Raises:
        apsw.Error: SQLite can't create the table, or would mishandle it.
    """
    with closing(apsw.Connection(":memory:")) as empty:
        empty.execute(sql)
        if module in _OWN_COLUMNS:
            # Geopoly accepts a PRIMARY KEY, and SQLite then tries to read an index without pages.
            if empty.execute(f"PRAGMA index_list({quoted(table)})").fetchall():
                raise apsw.SQLError("it cannot have a primary key; remove the constraint")
            columns = empty.execute(f"PRAGMA table_xinfo({quoted(table)})").fetchall()
            if len(columns) != _OWN_COLUMNS[module] + len(module_arguments(tokenize(sql))):
                raise apsw.SQLError("each argument must declare one column; remove the others")
        rows = empty.execute(_TABLES_SQL).fetchall()
    return {fold_name(str(name)): layout_of(str(created)) for name, created in rows}
