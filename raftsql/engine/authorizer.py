"""SQLite's authorizer callback: the rules of `raftsql.sql`, enforced by SQLite itself.

`raftsql.sql` checks a statement's text before it enters the log and explains a refusal. SQLite asks
this callback while it compiles the statement, so it also sees into triggers and views. Its answer
is the same on every node: a gap in the first check leads to a refused statement, not to a
difference.
"""

from __future__ import annotations

from typing import Final

import apsw

from raftsql.sql import classify
from raftsql.sql.access import CATALOGUES, READS, SHAPES, WRITES, Use, folded
from raftsql.sql.allowlist import (
    ALLOWED_FUNCTIONS,
    REFUSED_FUNCTIONS,
    REFUSED_MODULES,
    REPLICATED_MODULES,
    SCHEMA_PRAGMAS,
    WRITE_PRAGMAS,
)
from raftsql.sql.names import FULL_TEXT_FUNCTIONS, joined_tables, tells_cursor
from raftsql_proto.tokens import ascii_capitals

INTERNAL_PREFIX: Final = classify.INTERNAL_PREFIX.lower()
"""The prefix of the system tables; SQLite refuses to drop or alter tables with it."""

SAMPLES: Final = "sqlite_stat4"
"""The table of samples that ANALYZE takes in some builds of SQLite. With samples SQLite calls
functions of constants when it compiles a statement, and only a node that has not compiled it yet
would count their steps."""

ACTIONS_MAX: Final = 20_000
"""Uses of columns and functions in one statement, with its views expanded. Views of views double
them with every level, and no step limit covers compiling: 65,000, where SQLite itself gives up,
take half a minute, and these 0.4 s."""

OK: Final = apsw.SQLITE_OK

DENY: Final = apsw.SQLITE_DENY

COUNTERS: Final = frozenset({"changes", "last_insert_rowid", "total_changes"})
"""Their results depend on the connection's history, so they are set before a command that calls
them."""

_TAKE_NAME: Final = SCHEMA_PRAGMAS | WRITE_PRAGMAS

_PRAGMAS_READ: Final = _TAKE_NAME | {"ENCODING", "PAGE_SIZE"}
"""PRAGMAs whose answer is a function of rows and schema, or the same in every database file."""


def _actions(*beginnings: str) -> frozenset[int]:
    """The codes of SQLite's actions whose names begin so."""
    named = apsw.mapping_authorizer_function.items()
    return frozenset(
        code for name, code in named if isinstance(code, int) and str(name).startswith(beginnings)
    )


_TEMPORARY: Final = _actions("SQLITE_CREATE_TEMP_", "SQLITE_DROP_TEMP_")

_RESTRUCTURING: Final = _actions("SQLITE_DROP_", "SQLITE_ALTER_TABLE") - _TEMPORARY

_SCHEMA: Final = _RESTRUCTURING | (
    _actions("SQLITE_CREATE_", "SQLITE_ANALYZE", "SQLITE_REINDEX") - _TEMPORARY
)

_ROW_CHANGES: Final = frozenset({apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})

_TABLE_USES: Final = _ROW_CHANGES | {apsw.SQLITE_READ}


class Authorizer:
    """The writer's authorizer, and its findings about the last compiled statement."""

    def __init__(self) -> None:
        self.internal = True
        """Set while raftsql's own statements run."""
        self.vacuuming = False
        """Set while VACUUM runs, which attaches a database and copies every table."""
        self.savepoints = False
        """Set in an interactive transaction, whose client may use savepoints."""
        self.hidden: frozenset[str] = frozenset()
        """Tables that only their virtual table may read, in small letters."""
        self.uses: set[Use] = set()
        """The rights that the statement needs."""
        self.virtual: frozenset[str] = frozenset()
        """The schema's virtual tables, in small letters."""
        self.full_text: frozenset[str] = frozenset()
        """Its full-text tables, in small letters."""
        self.definitions: dict[str, str] = {}
        """Its views and triggers by names in small letters."""
        self.has_news = False
        """Whether schema or statistics may have changed since readers last reloaded them."""
        self.unasked: dict[str, set[str]] = {}
        """Tables that views and triggers read by joins which SQLite does not report."""
        self.forget()

    def forget(self, sql: str = "") -> None:
        """Start watching a new statement."""
        named = joined_tables(sql) | classify.internal_tables(sql)
        self._to_ask = self.unasked | {"": set(map(folded, named))}
        self.uses = set()
        self._text = sql
        self._own: set[str] = set()
        """Full-text tables whose column of the same name it may read, in capitals."""
        self._borrowed = False
        """Whether it reads a column with the name of a virtual table from another table."""
        self._calls = False
        """Whether it calls a function of a full-text table."""
        self._through: set[str] = set()
        """The views and triggers that it runs."""
        self.compiling = True
        """False from its first step on: later reports come from virtual tables."""
        self.actions = 0
        """Number of reports so far."""
        self.refusal: str | None = None
        """The reason of a refusal."""
        self.changes_schema = False
        """Whether it changes the schema or the planner's statistics."""
        self.restructures = False
        """Whether it is an ALTER or a DROP, in which SQLite itself reads and writes the schema."""
        self.uses_counters = False
        """Whether it calls last_insert_rowid(), changes() or total_changes()."""
        self.moves_savepoints = False
        """Whether it is a SAVEPOINT, a RELEASE or a ROLLBACK TO."""
        self.writes_virtual = False
        """Whether it, or a trigger, changes rows of a virtual table."""
        self.target: str | None = None
        """The first table it inserts into."""

    def writing(
        self, action: int, first: str | None, second: str | None, schema: str | None, by: str | None
    ) -> int:
        """Judge one action of a statement that comes from the log."""
        if self.internal:
            return OK
        if self.vacuuming:
            return DENY if action == apsw.SQLITE_ATTACH and first != "" else OK
        # In an order that is the same on every node, as the answer has to be.
        for table in sorted(self._to_ask.pop(folded(by or ""), ())) if self.compiling else ():
            if table in self.full_text:  # USING may compare the column.
                self._own.add(ascii_capitals(table))
            if self.writing(apsw.SQLITE_READ, table, "", "main", by) == DENY:
                return DENY
        self._note(action, first, second, by)
        if self.full_text:
            self._note_search(action, folded(first or ""), folded(second or ""), by)
        if action == apsw.SQLITE_ANALYZE and (first or "").lower() in self.hidden:
            return apsw.SQLITE_IGNORE  # Its statistics would differ between nodes as its rows do.
        reason = self._refusal(action, first, second, schema, by)
        if reason is None:
            return OK
        self.refusal = self.refusal or reason
        return DENY

    def _note(self, action: int, first: str | None, second: str | None, by: str | None) -> None:
        if action == apsw.SQLITE_INSERT and by is None and self.target is None:
            self.target = first
        if self.compiling:
            self.uses |= uses_of(action, first, second)
        if action in _ROW_CHANGES and (first or "").lower() in self.virtual:
            self.writes_virtual = True
        if action in _RESTRUCTURING:
            self.restructures = True
        if action in _SCHEMA or _touches_statistics(action, first):
            self.changes_schema = self.has_news = True
        elif action == apsw.SQLITE_FUNCTION and (second or "").lower() in COUNTERS:
            self.uses_counters = True
        elif action == apsw.SQLITE_SAVEPOINT:
            self.moves_savepoints = True

    def _note_search(self, action: int, first: str, second: str, by: str | None) -> None:
        self._through.update({first, folded(by or "")} & self.definitions.keys())
        if action == apsw.SQLITE_READ and second in self.virtual:
            if first != second:
                self._borrowed = True
            elif first in self.full_text:
                self._own.add(ascii_capitals(first))
        elif action == apsw.SQLITE_FUNCTION and ascii_capitals(second) in FULL_TEXT_FUNCTIONS:
            self._calls = True

    @property
    def tells_cursor(self) -> bool:
        """Whether the statement may store the number of searches of this process."""
        if not (self._own or self._calls):
            return False
        texts = [self._text, *map(self.definitions.__getitem__, self._through)]
        return (self._calls and self._borrowed) or any(
            tells_cursor(text, self._own) for text in texts
        )

    def _searches_by_view(
        self, action: int, first: str | None, second: str | None, by: str | None
    ) -> bool:
        """Whether a full-text table reads its content through a view that tells that number; the
        view's text was not checked then."""
        if by is None or not self.full_text:
            return False
        if action == apsw.SQLITE_FUNCTION:
            return ascii_capitals(second or "") in FULL_TEXT_FUNCTIONS
        name = folded(first or "")
        return action == apsw.SQLITE_READ and name == folded(second or "") in self.full_text

    def _refusal(
        self,
        action: int,
        first: str | None,
        second: str | None,
        schema: str | None,
        by: str | None,
    ) -> str | None:
        if action == apsw.SQLITE_SAVEPOINT and self.savepoints:
            return None
        if action == apsw.SQLITE_PRAGMA and first == "data_version" and not self.compiling:
            return None  # FTS5 looks whether its own cache is still good.
        if self.compiling:
            self.actions += 1
            if self.actions > ACTIONS_MAX:
                return (
                    f"it uses columns and functions more than {ACTIONS_MAX} times, once its views"
                    " are written out, which takes too long to compile"
                )
        if not self.compiling and self._searches_by_view(action, first, second, by):
            return f"the view {by} may tell how many searches this process has begun"
        if self.restructures and (action, (first or "").lower()) in _RESTRUCTURING_READS:
            return None
        is_hidden = (first or "").lower() in self.hidden and not self.restructures
        if self.compiling and action in _TABLE_USES and is_hidden:
            return f"{first} depends on where transactions ended, which differs between nodes"
        if self.restructures and action == apsw.SQLITE_FUNCTION:
            # ALTER TABLE calls functions that no statement can name.
            name = ascii_capitals(second or "")
            return _DIFFERS.format(name.lower() + "()") if name in REFUSED_FUNCTIONS else None
        return _refusal_in_write(action, first, second, schema)


def uses_of(action: int, first: str | None, second: str | None) -> set[Use]:
    if action == apsw.SQLITE_READ:
        return {(READS, folded(first or ""))}
    if action in _ROW_CHANGES:
        return {(WRITES, folded(first or ""))}
    if action in _SCHEMA or (action == apsw.SQLITE_PRAGMA and _writes_pragma(first, second)):
        return {(SHAPES, "")}
    if action == apsw.SQLITE_PRAGMA and folded(first or "") == "foreign_key_check":
        return {(READS, folded(second or "pragma_foreign_key_check"))}
    return set()


def uses_of_joins(sql: str) -> set[Use]:
    """Return the reads of a statement that SQLite does not report."""
    return {(READS, folded(table)) for table in joined_tables(sql)}


def _writes_pragma(name: str | None, value: str | None) -> bool:
    return value is not None and ascii_capitals(name or "") in WRITE_PRAGMAS


def reading(
    action: int, first: str | None, second: str | None, schema: str | None, by: str | None
) -> int:
    """Judge one action of a client's query on a reader."""
    # Of a table no column is read of, SQLite doesn't say the schema.
    shadowed = schema == "temp" or (schema is None and not second)
    if action in _TABLE_USES and _is_internal(first) and not shadowed:
        return DENY
    if action in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
        return DENY
    if action == apsw.SQLITE_FUNCTION and (second or "").lower() == "load_extension":
        return DENY
    if action == apsw.SQLITE_PRAGMA and second is not None and (first or "").lower() in _RISKY:
        return DENY
    if second == "file" and (first or "").lower() == "pragma_database_list":
        return apsw.SQLITE_IGNORE  # The node's path is read as NULL.
    return OK


_RISKY: Final = frozenset({"query_only", "writable_schema", "trusted_schema", "journal_mode"})


_DIFFERS: Final = "{} differs between nodes"


def _refusal_in_write(
    action: int, first: str | None, second: str | None, schema: str | None
) -> str | None:
    if action in _TABLE_USES:
        return _refusal_of_table(action, first, second, schema)
    if action == apsw.SQLITE_FUNCTION:
        name = ascii_capitals(second or "")
        return None if name in ALLOWED_FUNCTIONS else _DIFFERS.format(name.lower() + "()")
    if action == apsw.SQLITE_PRAGMA:
        return _refusal_of_pragma(ascii_capitals(first or ""), second)
    if action in (apsw.SQLITE_TRANSACTION, apsw.SQLITE_SAVEPOINT):
        return "a command can't begin or end a transaction"
    if action in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
        return "no other database can be attached"
    if action in _TEMPORARY:
        return "temporary tables, views and triggers are not replicated"
    if (
        action == apsw.SQLITE_CREATE_VTABLE
        and ascii_capitals(second or "") not in REPLICATED_MODULES
    ):
        return f"the virtual table module {second} is not among those that are replicated"
    return None


def _refusal_of_table(
    action: int, table: str | None, column: str | None, schema: str | None
) -> str | None:
    name = (table or "").lower()
    if _is_internal(name):
        return f"{table} belongs to raftsql"
    if schema == "temp" and action != apsw.SQLITE_READ:
        return "temporary tables, views and triggers are not replicated"
    if name == SAMPLES and action in (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE):
        return f"{table} stays empty, since SQLite would count steps of functions by it"
    capitals = ascii_capitals(name)
    pragma = capitals.removeprefix("PRAGMA_")
    if capitals in REFUSED_MODULES or (pragma != capitals and pragma not in _PRAGMAS_READ):
        return _DIFFERS.format(table)
    if action == apsw.SQLITE_READ and column == "rootpage" and name in CATALOGUES:
        return "rootpage is a place in the local file and differs between nodes"
    return None


_RESTRUCTURING_READS: Final = frozenset(
    {(use, table) for use in _TABLE_USES for table in CATALOGUES}
    | {(apsw.SQLITE_READ, "pragma_quick_check"), (apsw.SQLITE_PRAGMA, "quick_check")}
)
"""SQLite's own reports in an ALTER or DROP; ADD COLUMN ... CHECK tests the old rows."""


def _refusal_of_pragma(name: str, value: str | None) -> str | None:
    if name in _TAKE_NAME or (name in _PRAGMAS_READ and value is None):
        return None
    name = name.lower()
    if value is None:
        return f"PRAGMA {name} tells of one node: read it outside of a transaction that writes"
    return f"PRAGMA {name} can't be replicated"


def _is_internal(name: str | None) -> bool:
    return name is not None and name.lower().startswith(INTERNAL_PREFIX)


def _touches_statistics(action: int, table: str | None) -> bool:
    return action in _ROW_CHANGES and table is not None and table.lower().startswith("sqlite_stat")
