"""Keeps the state that SQLite holds in memory the same on every node.

SQLite caches the schema and its statistics, and virtual tables buffer rows and settings. This
in-memory state can differ between nodes, because nodes restart and end their transactions at
different times. To keep the differences from affecting results, virtual tables are flushed after
every write, and the schema is reloaded after every transaction that changed the schema.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import apsw

from raftsql.engine.errors import BINDING_ERRORS, StatementFailure
from raftsql.engine.sqlite.authorizer import Authorizer
from raftsql.engine.sqlite.connection import InternalQuery
from raftsql.engine.sqlite.schema import (
    FOREIGN_SETTINGS,
    HIDES_FUNCTION,
    INVALID_CONTENT,
    MISPLACED,
    NESTED_TOO_DEEPLY,
    OBJECTS_SQL,
    VOCABULARY_OF_VIEW,
    Schema,
)
from raftsql.engine.statements.automerge import AUTOMERGE, has_automerge, may_set_automerge
from raftsql.engine.statements.subtypes import INDEXES_SUBTYPE, find_subtype_index
from raftsql.sql.commands import Effects, ErrorCode, Failed
from raftsql_common.tokens import quoted

MAX_SCHEMA_BYTES: Final = 64 << 20
"""Maximum memory for the parsed schema. Every connection on every node holds a copy, and a short
definition can take hundreds of megabytes."""

MAX_SCHEMA_CHARACTERS: Final = 8 << 20
"""Maximum total length of all definitions, which a node analyzes after every schema change."""

MAX_CONTENT_BYTES: Final = 128 << 20
"""Maximum total memory for compiling the external content of all full-text tables."""

_COMPLEX_CONTENT: Final = (
    "the external content of the full-text tables is too complex: {}; simplify its views and"
    " generated columns, or use an ordinary table as the content"
)


class SchemaState:
    """Tracks the schema and the virtual tables across the writer connection's transactions."""

    def __init__(
        self, connection: apsw.Connection, authorizer: Authorizer, query: InternalQuery
    ) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._query = query
        self.listeners: list[Callable[[], None]] = []
        """Callbacks that run after the schema is loaded."""
        self.needs_reload = False
        """Whether SQLite has to reload the schema when the transaction ends."""
        self.has_local_estimates = False
        """Whether SQLite has compiled a CREATE INDEX that didn't run. Compiling it can raise the
        table's estimated row count, and so change query plans on this node only. The caller must
        roll back, which reloads the schema."""
        self.readers_are_stale = False
        """Whether the schema or the statistics may have changed since readers last loaded them."""
        self.needs_flush = False
        """Whether a virtual table may have buffered rows."""
        self.wrote_virtual = False
        """Whether the transaction has written to a virtual table."""
        self.has_savepoints = False
        """Whether a client has used savepoints in the transaction."""
        self.load()

    def load(self) -> None:
        """Read the schema from the database, and make SQLite compile every statement again."""
        # Setting the authorizer expires all prepared statements. They may point into an old schema,
        # or use an estimate that a failed CREATE INDEX has changed.
        self._connection.authorizer = self._authorizer.writing
        self._use(Schema(self._query(OBJECTS_SQL)))

    def _use(self, schema: Schema) -> None:
        self._authorizer.schema = schema
        for first_use in schema.first_uses:
            with suppress(apsw.Error):
                self._query(first_use, can_cache=False)
        for listener in self.listeners:
            listener()

    def start_statement(self, effects: Effects) -> None:
        """Prepare for the first step of a statement."""
        if effects.writes_virtual:
            self.needs_flush = self.wrote_virtual = True
        if effects.changes_schema:
            self.needs_reload = self.readers_are_stale = True
        if effects.moves_savepoints:
            self.has_savepoints = True
            # Flush now. If ROLLBACK TO removes a virtual table, flushing it at COMMIT would fail.
            self.flush()

    def follow_statement(self, effects: Effects) -> None:
        """Reload the schema after a statement that may have changed it.

        ROLLBACK TO can change the schema, and so can an FTS3 table that creates a shadow table.

        Raises:
            StatementFailure: The new schema hides a function that the listeners need.
        """
        if effects.moves_savepoints:
            self.after_undo()
        if effects.changes_schema:
            self.needs_reload = self.readers_are_stale = True
        if self.needs_reload:
            schema = Schema(self._query(OBJECTS_SQL))
            if name := schema.hidden_function:
                raise _rejection(HIDES_FUNCTION.format(name))
            self._use(schema)

    def check_schema(self) -> None:
        """Raise StatementFailure if the last statement has created a schema that is not allowed."""
        schema = self._authorizer.schema
        if problem := size_problem(self._connection, schema):
            raise _rejection(problem)
        if (name := schema.too_deep) is not None:
            raise _rejection(NESTED_TOO_DEEPLY.format(name))
        if misplaced := schema.misplaced:
            raise _rejection(MISPLACED.format(*misplaced))
        if tables := schema.foreign_settings:
            raise _rejection(FOREIGN_SETTINGS.format(*tables))
        if tables := schema.invalid_content:
            raise _rejection(INVALID_CONTENT.format(*tables))
        if tables := schema.vocabulary_of_view:
            raise _rejection(VOCABULARY_OF_VIEW.format(*tables))
        if any(may_set_automerge(sql, schema.fts3) for sql in schema.triggers.values()):
            raise _rejection(AUTOMERGE)
        with self._authorizer.disabled():
            if any(has_automerge(self._connection, table) for table in schema.fts3):
                raise _rejection(AUTOMERGE)
            if index := find_subtype_index(self._connection, schema):
                raise _rejection(INDEXES_SUBTYPE.format(*index))
            self._check_contents(schema)

    def _check_contents(self, schema: Schema) -> None:
        """Compile the external content of the full-text tables within the statement's limits.

        Every node compiles such queries without limits, in FTS4 even at startup, and keeps them in
        memory. If that takes too much time or memory, the statement must fail before it is logged.
        """
        total = 0
        for content in schema.full_text_contents:
            apsw.memory_high_water(reset=True)
            before = apsw.memory_used()
            with suppress(apsw.SQLError, *BINDING_ERRORS):
                sql = f"SELECT * FROM main.{quoted(content)} LIMIT 0"
                self._connection.execute(sql, can_cache=False).fetchall()
            total += apsw.memory_high_water() - before
            if total > MAX_CONTENT_BYTES:
                raise _rejection(_COMPLEX_CONTENT.format(content))

    def after_undo(self) -> None:
        """Schedule a schema reload after a rollback, if necessary.

        FTS5 keeps using a rolled back `rank` setting until the schema is reloaded.
        """
        self.needs_reload = self.needs_reload or self.wrote_virtual

    def end_transaction(self) -> None:
        """Reload a changed schema after COMMIT or ROLLBACK, as a restarted node would.

        Until the reload, SQLite keeps the old statistics and remembers the order in which tables
        were created. Both affect ANALYZE and query plans. Reloading inside the transaction would
        separate full-text tables from their buffered rows.
        """
        self.needs_flush = self.wrote_virtual = self.has_savepoints = False
        if not self.needs_reload:
            return
        self.needs_reload = self.has_local_estimates = False
        self._query("PRAGMA writable_schema = RESET")
        self.load()

    def flush(self) -> None:
        """Make virtual tables write their buffered rows, by opening a savepoint.

        Full-text tables would otherwise buffer rows until the transaction ends. Flushing after each
        write makes their shadow tables the same on every node.
        """
        if self.needs_flush:
            self.needs_flush = False
            rowid = self._connection.last_insert_rowid()  # FTS3 and FTS4 overwrite it.
            self._query("SAVEPOINT raftsql_flush")
            self._query("RELEASE raftsql_flush")
            self._connection.set_last_insert_rowid(rowid)


def size_problem(connection: apsw.Connection, schema: Schema) -> str | None:
    """Return an error message if the schema that `connection` has loaded is too large."""
    used, _ = connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)
    if schema.characters > MAX_SCHEMA_CHARACTERS:
        problem = f"its definitions have more than {MAX_SCHEMA_CHARACTERS} characters"
    elif not 0 <= used <= MAX_SCHEMA_BYTES:  # SQLite's 32-bit count can overflow.
        problem = f"it needs more than {MAX_SCHEMA_BYTES >> 20} MiB of memory"
    else:
        return None
    return f"the schema is too large: {problem}; drop or simplify tables, views or triggers"


def _rejection(message: str) -> StatementFailure:
    return StatementFailure(Failed(ErrorCode.NONDETERMINISTIC, 0, message), ran=True)
