"""Finds the foreign keys that a migration can have broken.

A migration runs with foreign keys off, and Django's SQLite backend checks all of them at its end.
That scans the whole database under the write lock. But a foreign key can only break if its child
table gains a value, or its parent table loses one. `TableChanges` therefore watches every statement
of the connection, whether it comes from the schema editor, `RunSQL` or `RunPython`.

The result may name too many tables, but never too few. For that reason `TableChanges` only ever
adds names, so it needn't know whether a statement has failed or was rolled back.
"""

from collections import defaultdict
from collections.abc import Callable
from itertools import groupby
from operator import itemgetter
from typing import Any, Final

from raftsql_common.tokens import Token, ascii_upper, tokenize, word, words
from raftsql_driver.django.schema import statements

Query = Callable[..., list[Any]]
"""A function that runs a statement with optional parameters, and returns its rows."""

_WRITES: Final = words("INSERT REPLACE UPDATE DELETE WITH")

_HARMLESS: Final = words(
    "SELECT VALUES EXPLAIN ANALYZE REINDEX VACUUM BEGIN COMMIT END ROLLBACK SAVEPOINT RELEASE"
)

_ROWID: Final = words("ROWID OID _ROWID_")

_TRIGGERS_SQL: Final = "SELECT sql FROM sqlite_schema WHERE type = 'trigger'"

_TABLES_SQL: Final = "SELECT name, sql FROM sqlite_schema WHERE type = 'table'"

_FOREIGN_KEYS_SQL: Final = """
SELECT child.name, upper(link."table"), link.id, upper(link."from"), upper(coalesce(
    link."to", (SELECT name FROM pragma_table_info(link."table") WHERE pk = link.seq + 1)
))
FROM sqlite_schema AS child, pragma_foreign_key_list(child.name) AS link
WHERE child.type = 'table'
ORDER BY 1, 3"""

_PARENT_KEYS_SQL: Final = """
SELECT upper(parent.name), NULL, upper(part.name)
FROM sqlite_schema AS parent, pragma_table_info(parent.name) AS part
WHERE parent.type = 'table' AND parent.sql NOT LIKE 'CREATE VIRTUAL %' AND part.pk
UNION ALL
SELECT upper(parent.name), listed.name, upper(part.name)
FROM sqlite_schema AS parent, pragma_index_list(parent.name) AS listed,
    pragma_index_info(listed.name) AS part
WHERE parent.type = 'table' AND listed."unique" AND NOT listed.partial AND listed.name NOT IN (
    SELECT name FROM sqlite_schema WHERE type = 'index' AND sql LIKE '%COLLATE%'
)
ORDER BY 1, 2"""


class TableChanges:
    """What the statements of one migration may have done to each table."""

    def __init__(self, query: Query) -> None:
        self._query = query
        self.is_complete = True
        """Whether every statement was seen and understood."""
        self._gained: set[str] = set()
        """The tables that may have new values in any column."""
        self._lost: set[str] = set()
        """The tables that may have lost values in any column."""
        self._updated: defaultdict[str, set[str]] = defaultdict(set)
        """The columns of each table that may have both gained and lost values."""
        self._triggered: defaultdict[str, set[str]] = defaultdict(set)
        """The tables to which the triggers of each table or view write."""
        self._has_legacy_renames = bool(query("PRAGMA legacy_alter_table")[0][0])
        """Whether foreign keys may keep referring to the old name of a renamed table."""
        for (sql,) in query(_TRIGGERS_SQL):
            self._add_trigger(tokenize(sql))

    def record(self, sql: str) -> None:
        """Record a statement that is about to run."""
        tokens = tokenize(sql)
        while tokens and tokens[0].key == ";":
            del tokens[0]
        first = word(tokens, 0)
        if first in _WRITES:
            self._record_write(tokens)
        elif first in ("CREATE", "ALTER", "DROP"):
            self._record_definition(tokens)
        elif first == "PRAGMA":
            names = {ascii_upper(token.key) for token in tokens}
            self._has_legacy_renames |= "LEGACY_ALTER_TABLE" in names
        elif tokens and first not in _HARMLESS:
            self.is_complete = False

    def _record_write(self, tokens: list[Token]) -> None:
        verb, table = next(statements.written_tables(tokens), ("", ""))
        keywords = statements.keywords(tokens)
        if verb == "INTO":
            self._gained.add(table)
        if verb == "DELETE" or "REPLACE" in keywords:
            self._lost.add(table)
        if "UPDATE" in keywords:  # This includes an upsert.
            self._updated[table] |= statements.assigned_columns(tokens)
        reached: set[str] = set()
        pending = set(self._triggered[table])
        while pending:
            reached |= pending
            pending = {other for name in pending for other in self._triggered[name]} - reached
        self._gained |= reached
        self._lost |= reached

    def _record_definition(self, tokens: list[Token]) -> None:
        match word(tokens, 0), word(tokens, 1):
            case "CREATE", "TRIGGER":
                self._add_trigger(tokens)
            case "DROP", "TABLE" | "VIEW":
                self._lost.add(statements.dropped_name(tokens))
            case "ALTER", _:
                self._record_alteration(*statements.alteration(tokens))

    def _add_trigger(self, tokens: list[Token]) -> None:
        written = {table for _, table in statements.written_tables(tokens)}
        self._triggered[statements.owning_table(tokens)] |= written

    def _record_alteration(self, table: str, verb: str, rest: list[Token]) -> None:
        first = statements.name_at(rest, 0)
        keywords = statements.keywords(rest)
        if verb == "RENAME" and word(rest, 0) == "TO":
            self._rename_table(table, statements.name_at(rest, 1))
        elif verb == "RENAME" and first in self._updated[table]:
            self._updated[table].add(statements.name_at(rest, 2))
        elif verb == "ADD" and "REFERENCES" in keywords and keywords & {"DEFAULT", "AS"}:
            self._gained.add(table)
        elif statements.drops_column(verb, rest):
            self._updated[table].add(first)  # A new column may take its place as a parent key.

    def _rename_table(self, old: str, new: str) -> None:
        for names in (self._gained, self._lost, *self._triggered.values()):
            if old in names:
                names.add(new)
        self._updated[new] |= self._updated[old]
        self._triggered[new] |= self._triggered[old]
        if self._has_legacy_renames:
            self._lost.add(old)

    def tables_to_check(self) -> list[str]:
        """Return the child table of each foreign key that may be violated or invalid now."""
        gained, lost = self._with_side_effects()
        parent_keys = self._parent_keys()
        children = set()
        for (child, parent, _), rows in groupby(
            self._query(_FOREIGN_KEYS_SQL), itemgetter(0, 1, 2)
        ):
            *_, columns, referenced = map(frozenset, zip(*rows, strict=True))
            table = ascii_upper(child)
            if (
                not self.is_complete
                or table in gained
                or parent in lost
                or columns & self._updated[table]
                or referenced & self._updated[parent]
                or (parent, referenced) not in parent_keys  # "foreign key mismatch"
            ):
                children.add(child)
        return sorted(children)

    def _parent_keys(self) -> set[tuple[str, frozenset[str]]]:
        """Return the table and the columns of each key to which a foreign key may refer."""
        keys = groupby(self._query(_PARENT_KEYS_SQL), itemgetter(0, 1))
        return {(table, frozenset(row[2] for row in rows)) for (table, _), rows in keys}

    def _with_side_effects(self) -> tuple[set[str], set[str]]:
        """Return `_gained` and `_lost`, plus the effects that the tables' definitions add.

        ON CONFLICT REPLACE deletes rows, and a generated column changes along with other columns.
        """
        gained, lost = set(self._gained), set(self._lost)
        for name, sql in self._query(_TABLES_SQL):
            table = ascii_upper(name)
            columns = self._updated[table]
            if not columns and table not in gained:
                continue
            keywords = statements.keywords(tokenize(sql))
            if "REPLACE" in keywords:
                lost.add(table)
            if columns & _ROWID or (columns and "AS" in keywords):
                gained.add(table)
                lost.add(table)
        return gained, lost
