"""Derives the properties of tables, views and triggers from sqlite_schema.

This module avoids `pragma_table_list`, which compiles every view to count its columns. Compiling
can take minutes for deeply nested views.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from functools import cached_property
from itertools import pairwise, product
from typing import Any, Final

import apsw

from raftsql.sql.access import CATALOG_TABLES, fold_name
from raftsql.sql.allowlist import (
    COUNTER_FUNCTIONS,
    INTERNAL_PREFIX,
    TABLE_FUNCTIONS,
    table_rejection,
)
from raftsql.sql.classify import alter_action_index
from raftsql.sql.nesting import TOO_DEEP, find_deep_view, is_too_deep
from raftsql.sql.references import joined_tables, tables_read
from raftsql_common.tokens import (
    OPERATOR,
    ascii_upper,
    matching_parentheses,
    quoted,
    tokenize,
    word,
)

_ROWID_NAMES: Final = ("rowid", "_rowid_", "oid")
"""The aliases of the rowid. A column with one of these names hides that alias."""

OBJECTS_SQL: Final = (
    "SELECT type, name, tbl_name, sql, rootpage = 0 FROM sqlite_schema WHERE sql IS NOT NULL"
)

_SHADOW_SUFFIXES: Final = (
    ("_data", "_idx", "_config", "_content", "_docsize"),
    ("_segdir", "_segments", "_content", "_docsize", "_stat"),
    ("_node", "_parent", "_rowid"),
)
"""Name suffixes of the shadow tables of FTS5, FTS3/FTS4 and R-trees. A virtual table is assumed to
have shadow tables if tables with the first two suffixes of a group exist."""

_SEGMENT_SUFFIXES: Final = ("_data", "_idx", "_segments", "_segdir", "_stat")

_DATA_SUFFIXES: Final = ("_content", "_node", "_parent", "_rowid")

_FTS3_SETTINGS_COLUMNS: Final = "(id INTEGER PRIMARY KEY, value BLOB)"
"""The columns of the `_stat` table of an FTS3 or FTS4 table, as SQLite spells them."""

FOREIGN_SETTINGS: Final = (
    "full-text table {} would store its settings in {}, which already exists; rename one of them"
)

MISPLACED: Final = (
    "{} cannot refer to {}, which is internal to SQLite or to a virtual table: indexes, foreign"
    " keys, triggers and views on such tables can crash SQLite. If the table is your own,"
    " rename it, because SQLite reserves names such as docs_content for a virtual table docs"
)

INVALID_CONTENT: Final = (
    "full-text table {} cannot read its external content from {}, not even through a view;"
    " use an ordinary table as the content"
)

VOCABULARY_OF_VIEW: Final = (
    "fts5vocab table {} cannot refer to the view {}; name an FTS5 table instead"
)

NESTED_TOO_DEEPLY: Final = f"{{}} is not allowed: {TOO_DEEP.reason}; {TOO_DEEP.alternative}"

HIDES_FUNCTION: Final = (
    "the name {} is reserved, because it would hide SQLite's table-valued function of that name;"
    " choose another name"
)

_TABLE_FUNCTIONS: Final = frozenset(map(fold_name, TABLE_FUNCTIONS))

_COUNTER_NAME: Final = re.compile("|".join(COUNTER_FUNCTIONS), re.IGNORECASE)

_NO_ARGUMENTS: Final = [["(", following] for following in (")", "*", "ALL", "DISTINCT", "ORDER")]
"""The token sequences that can follow the name of a function that is called without arguments."""

FAIL: Final = re.compile(r"\bFAIL\b", re.IGNORECASE)

LIKE: Final = re.compile(r"LIKE\b", re.IGNORECASE)
"""Matches every use of LIKE. The keyword need not start at a word boundary, as in `?1LIKE ?2`."""

_WORD_CHARACTER: Final = re.compile(r"\w", re.ASCII)

_GENERATED: Final = re.compile(r"\bAS\b", re.IGNORECASE)


class Schema:
    """The properties of one version of the schema. Names are lowercase unless noted."""

    def __init__(self, rows: Collection[Any] = ()) -> None:
        """Analyze the rows of `OBJECTS_SQL`."""
        self._objects: list[tuple[str, str, str, str]] = [row[:4] for row in rows]
        self.kinds: dict[str, str] = {
            name: "virtual" if kind == "table" and has_no_pages else kind
            for kind, name, _, _, has_no_pages in rows
            if kind in ("table", "view")
        }
        """The kind ("table", "view", "virtual" or "shadow") of each name, in its original case."""
        self.virtual = self._of_kind("virtual")
        self._mark_shadows()
        self._shadows = self._of_kind("shadow")
        self.segments = {name for name in self._shadows if name.endswith(_SEGMENT_SUFFIXES)}
        """The shadow tables that store the internal state of full-text indexes.

        The rows of these tables may differ between nodes, although search results are the same. For
        example, FTS5 counts changes to its settings.
        """
        self.views = self._definitions_of("view")
        """The SQL of each view."""
        self.triggers = self._definitions_of("trigger")
        """The SQL of each trigger."""
        text = "\n".join(sql for *_, sql in self._objects).lower()
        self.characters = len(text)
        """The total length of all definitions."""
        self.defers = "deferred" in text
        """Whether a foreign key may be deferred."""
        self.uses_fail = FAIL.search(text) is not None
        """Whether a constraint or a trigger may use the conflict resolution FAIL."""
        self.uses_like = LIKE.search(text) is not None
        """Whether a definition may evaluate LIKE."""
        self.uses_counters = any(_calls_counter(sql) for *_, sql in self._objects)
        """Whether a definition may call changes(), total_changes() or last_insert_rowid()."""

    def definitions(self, name: str | None) -> list[str]:
        """Return the SQL of the view and the trigger with this name, which they can share."""
        return [objects[name] for objects in (self.views, self.triggers) if name in objects]

    def may_expose_other_tables(self, table: str) -> bool:
        """Return whether reading `table` may read other tables without calling the authorizer."""
        if table in self.virtual or table.startswith("pragma_"):
            return True
        return table.startswith("sqlite_") and table not in CATALOG_TABLES

    @property
    def hidden_function(self) -> str | None:
        """The name of a table-valued function that a user's table or view shadows, or None.

        The engine's internal queries depend on some of these functions. Also, a connection that has
        used a view of such a function would keep the function's columns for the view.
        """
        return min(_TABLE_FUNCTIONS.intersection(map(fold_name, self.kinds)), default=None)

    def _of_kind(self, wanted: str) -> set[str]:
        return {fold_name(name) for name, kind in self.kinds.items() if kind == wanted}

    def _definitions_of(self, wanted: str) -> dict[str, str]:
        return {fold_name(name): sql for kind, name, _, sql in self._objects if kind == wanted}

    def _mark_shadows(self) -> None:
        """Recognize shadow tables by their names and by the presence of their sibling tables."""
        spelled = {fold_name(name): name for name, kind in self.kinds.items() if kind == "table"}
        for owner, suffixes in product(self.virtual, _SHADOW_SUFFIXES):
            if all(owner + suffix in spelled for suffix in suffixes[:2]):
                shadows = [spelled[owner + s] for s in suffixes if owner + s in spelled]
                self.kinds.update(dict.fromkeys(shadows, "shadow"))

    @cached_property
    def full_text(self) -> set[str]:
        """The full-text tables, and the virtual tables that read their indexes."""
        modules = "FTS3", "FTS3TOKENIZE", "FTS4", "FTS4AUX", "FTS5", "FTS5VOCAB"
        return set(map(fold_name, self._using(*modules)))

    @cached_property
    def fts5(self) -> list[str]:
        """The FTS5 tables, in their original case."""
        return self._using("FTS5")

    @cached_property
    def fts3(self) -> list[str]:
        """The FTS3 and FTS4 tables, in their original case."""
        return self._using("FTS3", "FTS4")

    def _using(self, *modules: str) -> list[str]:
        return [
            name
            for kind, name, _, sql in self._objects
            if kind == "table" and self.kinds[name] == "virtual" and _module_of(sql) in modules
        ]

    def tables_mentioning(self, pattern: re.Pattern[str]) -> set[str]:
        """Return the tables whose own definition, or that of an index, matches `pattern`."""
        return {
            fold_name(table)
            for kind, _, table, sql in self._objects
            if kind in ("table", "index") and pattern.search(sql)
        }

    @cached_property
    def data_tables(self) -> frozenset[str]:
        """The tables whose rows change in the same way on every node, in their original case.

        System tables and the indexes of full-text tables are left out. Their rows depend on where
        a node ends its SQLite transactions.
        """
        return frozenset(
            name
            for name, kind in self.kinds.items()
            if (kind == "table" and not ascii_upper(name).startswith(INTERNAL_PREFIX))
            or (kind == "shadow" and name.endswith(_DATA_SUFFIXES))
        )

    @cached_property
    def computed(self) -> set[str]:
        """The tables whose values are computed on each read.

        These are views, virtual tables and tables with generated columns.
        """
        generated = {
            fold_name(name)
            for _, name, _, sql in self._objects
            if self.kinds.get(name) in ("table", "shadow")
            and _GENERATED.search(sql)
            and generated_expressions(sql)
        }
        return generated | self.virtual | self._of_kind("view")

    @cached_property
    def stores_like(self) -> bool:
        """Whether an index or a generated column evaluates LIKE."""
        return any(
            _calls_like(text)
            for kind, _, _, sql in self._objects
            if kind in ("index", "table") and LIKE.search(sql)
            for text in ([sql] if kind == "index" else generated_expressions(sql))
        )

    @cached_property
    def grant_tables(self) -> dict[str, str]:
        """A map from each table or view to the table whose grants apply to it.

        A shadow table maps to its virtual table. Every other name maps to itself.
        """
        names = (*map(fold_name, self.kinds), "sqlite_schema", "sqlite_temp_schema")
        result = {name: name for name in names}
        for name in self._shadows:
            result[name] = max((t for t in self.virtual if name.startswith(f"{t}_")), key=len)
        return result

    @cached_property
    def joins(self) -> dict[str, set[str]]:
        """The tables that each view and trigger may read through NATURAL or USING joins."""
        result: dict[str, set[str]] = {}
        for _, name, _, sql in self._objects:
            if tables := joined_tables(sql):
                result.setdefault(fold_name(name), set()).update(map(fold_name, tables))
        return result

    @property
    def first_uses(self) -> list[str]:
        """Queries that initialize each virtual table without reading any rows.

        A virtual table prepares internal statements on first use. Running these queries in advance
        keeps the authorizer from attributing the internal statements to a client.
        """
        virtual = (name for name, kind in self.kinds.items() if kind == "virtual")
        return [f"SELECT 1 FROM {quoted(name)} LIMIT 0" for name in virtual]

    @property
    def full_text_contents(self) -> list[str]:
        """The external content of each full-text table. Shared content is listed for each table."""
        tables = {*self.fts3, *self.fts5}
        names = set(map(fold_name, self.kinds))
        definitions = (sql for _, name, _, sql in self._objects if name in tables)
        return [
            table for sql in definitions for table in names.intersection(self._content_tables(sql))
        ]

    @property
    def too_deep(self) -> str | None:
        """The first table or view that could overflow SQLite's stack, or None."""
        tables = (
            name for kind, name, _, sql in self._objects if kind == "table" and is_too_deep(sql)
        )
        return next(tables, find_deep_view(self.views))

    @property
    def misplaced(self) -> tuple[str, str] | None:
        """The first object that depends on an internal table, and the name of that table.

        Internal tables are shadow tables and those whose names start with sqlite_. SQLite writes to
        internal tables without the usual checks. An index, foreign key or trigger on an internal
        table can therefore crash the process or cause false reports of corruption.
        """
        # Most definitions contain none of these substrings, and need not be tokenized.
        hints = {"sqlite_"}.union(*_SHADOW_SUFFIXES if self._shadows else ())
        for kind, name, table, sql in self._objects:
            if kind != "index" and not any(map(sql.lower().__contains__, hints)):
                continue
            if name.startswith("sqlite_"):
                continue
            for other in sorted(_base_tables(kind, table, sql)):
                if other in self._shadows or other.startswith("sqlite_"):
                    return name, other
        return None

    @property
    def foreign_settings(self) -> tuple[str, str] | None:
        """The first FTS3 or FTS4 table whose `_stat` table SQLite didn't define, and that table.

        SQLite adopts an existing table or view of that name, and may write to it during COMMIT. A
        constraint or a trigger would then fail the COMMIT of a logged write on every node.
        """
        owners = {f"{fold_name(name)}_stat": name for name in self.fts3}
        for kind, name, _, sql in self._objects:
            owner = owners.get(fold_name(name)) if kind in ("table", "view") else None
            if owner is not None and sql[tokenize(sql)[2].end :] != _FTS3_SETTINGS_COLUMNS:
                return owner, name
        return None

    @property
    def invalid_content(self) -> tuple[str, str] | None:
        """The first full-text table with forbidden external content, and the table that it reads.

        SQLite reads the content with its own statements, which the checks for writes don't see.
        Content from a full-text table or an integrity check could form a cycle, which would
        overflow SQLite's stack. It could also include cursor IDs or page numbers, which differ
        between nodes.
        """
        for kind, name, _, sql in self._objects:
            if kind == "table" and fold_name(name) in self.full_text:
                content = self._read_through(set(self._content_tables(sql)))
                local = {t for t in content if table_rejection(ascii_upper(t), in_write=True)}
                if others := local | (content & (self.full_text | CATALOG_TABLES)):
                    return name, min(others)
        return None

    @property
    def vocabulary_of_view(self) -> tuple[str, str] | None:
        """The first fts5vocab table that names a view as its FTS5 table, and that view.

        An fts5vocab table queries the table that it names. A view could read another fts5vocab
        table, and a long chain of them would overflow SQLite's stack.
        """
        vocabularies = set(self._using("FTS5VOCAB"))
        for _, name, _, sql in self._objects:
            if name not in vocabularies:
                continue
            text = fold_name(sql)
            for before, token in pairwise(tokenize(sql)):
                # Find the first argument. SQLite skips empty ones.
                if before[:2] in ((OPERATOR, "("), (OPERATOR, ",")) and token[:2] != (
                    OPERATOR,
                    ",",
                ):
                    for view in self.views:
                        if view == fold_name(token.key) or _is_name_at(text, token.start, view):
                            return name, view
                    break
        return None

    def _content_tables(self, sql: str) -> Iterator[str]:
        """Yield each table that the `content` option of a full-text table's definition may name."""
        tokens, text = tokenize(sql), fold_name(sql)
        names = list(map(fold_name, self.kinds))
        for index, (operator, value) in enumerate(pairwise(tokens)):
            if not operator.key.startswith("="):
                continue
            option = word(tokens, index - 1)
            if option and "CONTENT".startswith(option):  # FTS5 accepts any abbreviation.
                yield fold_name(value.key)
                # FTS4 takes an unquoted value verbatim, even if it consists of several tokens.
                yield from (name for name in names if _is_name_at(text, operator.start + 1, name))

    def _read_through(self, names: set[str]) -> set[str]:
        """Return `names`, and all tables that the views among them read directly or indirectly."""
        result: set[str] = set()
        while names:
            result |= names
            read: set[str] = set()
            for name in names & self.views.keys():
                read.update(map(fold_name, tables_read(self.views[name])))
            names = read - result
        return result


def _is_name_at(text: str, start: int, name: str) -> bool:
    """Return whether `text` has the unquoted `name` at `start`, and not just a longer word."""
    return text.startswith(name, start) and not _WORD_CHARACTER.match(text, start + len(name))


def _module_of(sql: str) -> str:
    """Return the uppercase module name in a CREATE VIRTUAL TABLE statement."""
    tokens = tokenize(sql)
    names = (token.key for index, token in enumerate(tokens) if word(tokens, index - 1) == "USING")
    return ascii_upper(next(names, ""))


def _calls_counter(sql: str) -> bool:
    """Return whether a definition calls one of `COUNTER_FUNCTIONS`."""
    if not _COUNTER_NAME.search(sql):
        return False
    keys = [token.key for token in tokenize(sql)]
    return any(
        key in COUNTER_FUNCTIONS and keys[index + 1 : index + 3] in _NO_ARGUMENTS
        for index, key in enumerate(keys)
    )


def _calls_like(sql: str) -> bool:
    """Return whether an index definition or an expression has the LIKE operator or function."""
    tokens = tokenize(sql)
    start = next((index for index, token in enumerate(tokens) if token.key == "("), 0)
    return any(
        token.key == "LIKE"
        and (word(tokens, index) == "LIKE" or following.key == "(")
        and following[:2] not in ((OPERATOR, ","), (OPERATOR, ")"))  # Otherwise it is a column.
        for index, (token, following) in enumerate(pairwise(tokens[start:]), start)
    )


def _base_tables(kind: str, table: str, sql: str) -> set[str]:
    """Return the tables that a schema object depends on.

    SQLite's own tables (sqlite_*) are left out if the object only reads them.
    """
    if kind == "index":
        return {fold_name(table)}
    tokens = tokenize(sql)
    if kind == "table" and word(tokens, 1) == "VIRTUAL":
        arguments = (token.key for before, token in pairwise(tokens) if before.key == "=")
        return {fold_name(name) for name in arguments if not name.startswith("sqlite_")}
    if kind == "table":
        return {
            fold_name(token.key)
            for index, token in enumerate(tokens)
            if index and word(tokens, index - 1) == "REFERENCES"
        }
    read = {fold_name(name) for name in tables_read(sql)}
    return {name for name in read if not name.startswith("sqlite_")} | {fold_name(table)} - {""}


def tables_with_prefix(connection: apsw.Connection, prefix: str) -> list[str]:
    """Return the tables whose names begin with `prefix`."""
    rows = connection.execute(
        "SELECT name FROM sqlite_schema WHERE lower(type) = 'table' AND substr(name, 1, ?) = ?",
        (len(prefix), prefix),
    ).fetchall()
    return [str(name) for (name,) in rows]


PLAIN, GENERATED_STORED = 0, 3
"""The values of the `hidden` column in PRAGMA table_xinfo for an ordinary column and for a STORED
generated column."""


def stored_columns(connection: apsw.Connection, table: str, kinds: Collection[int]) -> list[str]:
    """Return the columns of `table` that have one of the given `kinds`.

    If the table has a rowid that no column aliases, the rowid comes first.
    """
    result = connection.execute("SELECT name, hidden FROM pragma_table_xinfo(?)", (table,))
    columns = [quoted(str(name)) for name, hidden in result.fetchall() if hidden in kinds]
    rowid = _hidden_rowid(connection, table)
    return columns if rowid is None else [rowid, *columns]


HAS_ROWID_SQL: Final = (
    "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage != 0"
    "   AND name = ?1 COLLATE NOCASE)"
    " AND NOT EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk'"
    "   AND name NOT IN (SELECT name FROM sqlite_schema WHERE type = 'index'))"
)
"""A query for whether a table has rowids. The primary key index of a WITHOUT ROWID table is the
table itself, so it has no entry in sqlite_schema."""


def rowid_name(connection: apsw.Connection, table: str) -> str | None:
    """Return a name that refers to the table's rowid, or None if there is no such name."""
    if not _has_rowid_alias(connection, table):
        return _hidden_rowid(connection, table)
    key = "SELECT name FROM pragma_table_xinfo(?) WHERE pk"
    ((column,),) = connection.execute(key, (table,)).fetchall()
    return quoted(str(column))


def _hidden_rowid(connection: apsw.Connection, table: str) -> str | None:
    """Return a name for the table's rowid, or None if the rowid is absent or aliased."""
    has_rowids = connection.execute(HAS_ROWID_SQL, (table,)).fetchall() == [(1,)]
    if not has_rowids or _has_rowid_alias(connection, table):
        return None
    columns = connection.execute("SELECT lower(name) FROM pragma_table_xinfo(?)", (table,))
    taken = {name for (name,) in columns.fetchall()}
    return next((name for name in _ROWID_NAMES if name not in taken), None)


def _has_rowid_alias(connection: apsw.Connection, table: str) -> bool:
    """Return whether the table's primary key is an alias for the rowid.

    The column type is not enough to decide this. `INTEGER PRIMARY KEY DESC` and composite keys have
    their own index and a separate rowid.
    """
    ((keyed, indexed),) = connection.execute(
        "SELECT EXISTS (SELECT 1 FROM pragma_table_xinfo(?1) WHERE pk),"
        " EXISTS (SELECT 1 FROM pragma_index_list(?1) WHERE origin = 'pk')",
        (table,),
    ).fetchall()
    return bool(keyed) and not indexed


def defines_indexable_expression(sql: str) -> bool:
    """Return whether a statement defines an index or a generated column."""
    tokens = tokenize(sql)
    if word(tokens, 1) == "TABLE":
        return bool(generated_expressions(sql))
    return "INDEX" in (word(tokens, 1), word(tokens, 2))


def added_column_query(sql: str) -> str | None:
    """Return a query that evaluates the generated column that an ALTER TABLE adds, if any."""
    tokens, computed = tokenize(sql), generated_expressions(sql)
    adding = alter_action_index(tokens)
    if not computed or word(tokens, 0) != "ALTER" or word(tokens, adding) != "ADD":
        return None
    return f"SELECT {computed[0]} FROM {sql[tokens[2].start : tokens[adding].start]}"


def generated_expressions(sql: str) -> list[str]:
    """Return the parenthesized expressions of the generated columns in a definition."""
    tokens, end = tokenize(sql), 0
    expressions = []
    for opening, closing in sorted(matching_parentheses(tokens).items()):
        # Copying nested expressions would take quadratic memory.
        if opening > end and word(tokens, opening - 1) == "AS" and tokens[closing].key == ")":
            expressions.append(sql[tokens[opening].start : tokens[closing].end])
            end = closing
    return expressions
