"""Keeps the state that SQLite holds in memory the same on every node.

SQLite caches the schema and its statistics, and virtual tables buffer rows and settings. This
in-memory state can differ between nodes, because nodes restart and end their transactions at
different times. To keep the differences from affecting results, virtual tables are flushed after
every write, and the schema is reloaded after every transaction that changed the schema. If there
are views, it is also reloaded after each statement that changed it, and before each write that may
use a view.

An error in a flush or a reload must not first occur after a write is logged, because it would stop
every node. The leader therefore performs both before it accepts a write (`prepare_commit`).
"""

from collections.abc import Callable
from contextlib import suppress
from operator import gt
from typing import Final, NamedTuple

import apsw

from raftsql.engine.errors import BINDING_ERRORS, StatementFailure
from raftsql.engine.sqlite.authorizer import Authorizer
from raftsql.engine.sqlite.connection import InternalQuery
from raftsql.engine.sqlite.schema import OBJECTS_SQL, Schema
from raftsql.engine.statements.interrupt import Interrupter
from raftsql.engine.statements.schema_rules import (
    change_violations,
    hidden_functions,
    statistics_size,
)
from raftsql.sql.commands import Effects
from raftsql_common.stored_types import ErrorCode, Failed
from raftsql_common.tokens import quoted

MAX_CONTENT_BYTES: Final = 128 << 20
"""Maximum total memory for compiling the external content of all full-text tables."""

MAX_PARSE_SECONDS: Final = 2
"""Maximum CPU time for SQLite to parse the schema and initialize its virtual tables. The limits
on the schema's size are not enough, because some definitions take quadratic time."""

_PARSE_SCHEMA: Final = "SELECT 1 FROM sqlite_schema LIMIT 0"

_SLOW_SCHEMA: Final = (
    f"the schema is too complex: SQLite needs more than {MAX_PARSE_SECONDS} s to load it; drop or"
    " simplify tables, views or triggers, or delete rows from sqlite_stat1"
)

_COMPLEX_CONTENT: Final = (
    "the external content of the full-text tables is too complex: {}; simplify its views and"
    " generated columns, or use an ordinary table as the content"
)


class _Inventory(NamedTuple):
    """What SQLite reads when it loads the schema."""

    definitions: set[str]
    statistics_size: tuple[int, int]


class SchemaState:
    """Tracks the schema and the virtual tables across the writer connection's transactions."""

    def __init__(
        self,
        connection: apsw.Connection,
        authorizer: Authorizer,
        interrupter: Interrupter,
        query: InternalQuery,
        cpu_clock: Callable[[], float],
    ) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._interrupter = interrupter
        self._query = query
        self._cpu_clock = cpu_clock
        self._virtual_seconds = 0.0
        """The CPU time of the last initialization of the virtual tables."""
        self.listeners: list[Callable[[], None]] = []
        """Callbacks that run after the schema is loaded."""
        self.needs_reload = False
        """Whether SQLite has to reload the schema when the transaction ends."""
        self.has_local_changes = False
        """Whether a statement that didn't run has changed the schema in this node's memory.

        Compiling CREATE INDEX can raise the table's estimated row count, and so change query plans.
        The caller must roll back, which reloads the schema."""
        self.readers_are_stale = False
        """Whether the schema or the statistics may have changed since readers last loaded them."""
        self.needs_flush = False
        """Whether a virtual table may have buffered rows."""
        self.wrote_virtual = False
        """Whether the transaction has written to a virtual table."""
        self._has_changed_schema = False
        """Whether a statement that changes the schema has started in the transaction."""
        self.is_next_row = False
        """Whether the views were reset for an earlier row of parameters of the same statement. The
        caller clears this before the first row of each statement."""
        # Opening the connection has parsed the schema without the added functions. SQLite didn't
        # know that they are deterministic, and would choose other plans than after a reload.
        self._reload()
        self._committed = self._inventory()
        """The schema at the start of the transaction."""

    def load(self) -> None:
        """Read the schema from the database, and make SQLite compile every statement again."""
        # Setting the authorizer expires all prepared statements. They may point into an old schema,
        # or use an estimate that a failed CREATE INDEX has changed.
        self._connection.authorizer = self._authorizer.writing
        self._use(Schema(self._query(OBJECTS_SQL)))

    def _use(self, schema: Schema) -> None:
        self._authorizer.schema = schema
        started = self._cpu_clock()
        self._initialize_virtual_tables()
        self._virtual_seconds = self._cpu_clock() - started
        for listener in self.listeners:
            listener()

    def _initialize_virtual_tables(self) -> None:
        for first_use in self._authorizer.schema.first_uses:
            with suppress(apsw.Error):
                self._query(first_use, can_cache=False)

    def start_statement(self, effects: Effects) -> None:
        """Prepare for the first step of a statement."""
        if effects.uses_views and not self.is_next_row:
            self._reset_views()
            self.is_next_row = not effects.changes_schema
        if effects.writes_virtual:
            self.needs_flush = self.wrote_virtual = True
        if effects.changes_schema:
            self.needs_reload = self.readers_are_stale = self._has_changed_schema = True
        if effects.moves_savepoints:
            # Flush now. If ROLLBACK TO removes a virtual table, flushing it at COMMIT would fail.
            self.flush()

    def _reset_views(self) -> None:
        """Make SQLite compile the next write as if no statement had ever used a view.

        SQLite computes a view's columns as part of the first statement that uses the view, and
        keeps them. It also keeps the view's estimated row count from its last use. Both can change
        what a later write does, and nodes have compiled different statements.

        The leader has compiled the write already, so SQLite compiles it again in its first step.
        Later rows of parameters need no reset, as long as all nodes compile the same statements.
        Such a write therefore bypasses the cache of prepared statements, and is compiled once for
        each row.
        """
        self.forget_views()
        self._query(_PARSE_SCHEMA, can_cache=False)
        self._connection.authorizer = self._authorizer.writing  # See `load`.
        self._initialize_virtual_tables()

    def follow_statement(self, effects: Effects) -> None:
        """Reload the schema after a statement that may have changed it, such as ROLLBACK TO.

        Raises:
            StatementFailure: The new schema hides a function that the listeners need.
        """
        if effects.rolls_back:
            self.after_undo()
        if self._has_changed_schema:
            self.forget_views()
        if self.needs_reload:
            schema = Schema(self._query(OBJECTS_SQL), self._stop_if_interrupted)
            if violation := next(hidden_functions(schema), None):
                raise _rejection(violation.message)
            self._use(schema)

    def forget_views(self) -> None:
        """Make SQLite discard what it has computed for views, and the rest of the schema.

        SQLite keeps a view's columns after DROP INDEX, and their affinities even after DROP TABLE.
        A statement could then miss a change of the schema, or crash the process.
        """
        if self._authorizer.schema.views:
            self.needs_flush = True
            self.flush()
            self._query("PRAGMA writable_schema = RESET")

    def check_schema(self, sql: str, before: Schema) -> None:
        """Raise StatementFailure unless the change that `sql` has made to `before` is allowed."""
        schema = self._authorizer.schema
        with self._authorizer.disabled():
            found = change_violations(
                self._connection, sql, before, schema, self._stop_if_interrupted
            )
            if violation := next(found, None):
                raise _rejection(violation.message)
            self._check_contents(schema)

    def _stop_if_interrupted(self) -> None:
        if self._interrupter():
            assert self._interrupter.error is not None
            raise StatementFailure(self._interrupter.error, ran=True)

    def _check_contents(self, schema: Schema) -> None:
        """Compile the external content of the full-text tables within the statement's limits.

        Every node compiles such queries without limits, and keeps them in memory. If that takes too
        much time or memory, the statement must fail before it is logged.
        """
        total = 0
        for content in schema.full_text_contents:
            self._stop_if_interrupted()  # SQLite ignores an interrupt while it expands a view.
            apsw.memory_high_water(reset=True)
            before = apsw.memory_used()
            with suppress(apsw.SQLError, *BINDING_ERRORS):
                # Even with LIMIT 0, running the query could call random(), which a replay wouldn't.
                sql = f"EXPLAIN SELECT * FROM main.{quoted(content)}"
                self._connection.execute(sql, can_cache=False).close(force=True)
            total += apsw.memory_high_water() - before
            if total > MAX_CONTENT_BYTES:
                raise _rejection(_COMPLEX_CONTENT.format(content))

    def after_undo(self) -> None:
        """Schedule a schema reload after a rollback, if necessary.

        FTS5 keeps using a rolled back `rank` setting until the schema is reloaded.
        """
        self.needs_reload = self.needs_reload or self.wrote_virtual

    def prepare_commit(self) -> None:
        """Do the work of COMMIT and `end_transaction` that SQL could make fail.

        No statement may follow in the same transaction if the schema has changed, because other
        nodes have not reloaded it yet. A write to ordinary tables needs no work.
        """
        self.needs_flush |= self.needs_reload
        self.flush()
        # A slow schema, such as a restored one, must still allow DROP and ordinary writes.
        if self.needs_reload and self._reload() > MAX_PARSE_SECONDS and self._has_grown():
            raise _rejection(_SLOW_SCHEMA)

    def _has_grown(self) -> bool:
        now, old = self._inventory(), self._committed
        has_more_statistics = any(map(gt, now.statistics_size, old.statistics_size))
        return has_more_statistics or not now.definitions <= old.definitions

    def _inventory(self) -> _Inventory:
        schema = self._authorizer.schema
        size = statistics_size(self._query, schema)
        return _Inventory({each.sql for each in schema.objects}, size)

    def end_transaction(self) -> None:
        """Reload a changed schema after COMMIT or ROLLBACK, as a restarted node would.

        Until the reload, SQLite keeps the old statistics and remembers the order in which tables
        were created. Both affect ANALYZE and query plans.
        """
        self.needs_flush = self.wrote_virtual = self._has_changed_schema = False
        if not self.needs_reload:
            return
        self.needs_reload = self.has_local_changes = False
        self._reload()
        self._committed = self._inventory()

    def _reload(self) -> float:
        """Make SQLite parse the stored schema again, and return the CPU time that SQLite took.

        Virtual tables must have no buffered rows.
        """
        self._query("PRAGMA writable_schema = RESET")
        started = self._cpu_clock()
        self._query(_PARSE_SCHEMA, can_cache=False)
        seconds = self._cpu_clock() - started
        self.load()
        return seconds + self._virtual_seconds

    def flush(self) -> None:
        """Make virtual tables write their buffered rows, by opening a savepoint.

        Full-text tables would otherwise buffer rows until the transaction ends. Flushing after each
        write makes their shadow tables the same on every node.

        FTS5 keeps counting rows without terms in memory, and that count decides when it merges the
        segments of a `contentless_delete` table. Rolling back to the empty savepoint clears the
        count, as a restart would. After a change of the schema, the rollback would also reload the
        schema, so `end_transaction` clears the count instead.

        A flush can take much longer than the statements before it, for example with FTS5's
        `secure-delete` option. Unlike other internal statements, it may therefore be interrupted.
        """
        if self.needs_flush:
            self.needs_flush = False
            with self._authorizer.disabled():
                self._connection.execute("SAVEPOINT raftsql_flush")
            if self._authorizer.schema.has_contentless_delete and not self._has_changed_schema:
                self._query("ROLLBACK TO raftsql_flush")
            self._query("RELEASE raftsql_flush")


def _rejection(message: str) -> StatementFailure:
    return StatementFailure(Failed(ErrorCode.NONDETERMINISTIC, 0, message), ran=True)
