"""Compiles and checks clients' statements on the writer connection, and caches their properties.

SQLite calls the authorizer only while it compiles a statement. The first use of a statement
therefore bypasses SQLite's statement cache, and the authorizer's observations are cached as a
`CompiledStatement`. Later uses rely on the cached `CompiledStatement`. This cache is cleared after
a change of the schema, the permissions or the connection's settings.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import apsw

from raftsql.engine.authorizer import Authorizer
from raftsql.engine.connection import InternalQuery, hide_addresses
from raftsql.engine.cost import is_cheap
from raftsql.engine.cursor_ids import check_cursor_ids
from raftsql.engine.errors import SQL_ERRORS, StatementFailure
from raftsql.engine.rowids import hides_rowids
from raftsql.engine.schema import HAS_ROWID_SQL, added_column_query, defines_indexable_expression
from raftsql.sql.access import NO_USERS, WRITES, Access, Use
from raftsql.sql.classify import (
    find_inexact_function,
    is_blank,
    leading_word,
    without_leading_blank,
)
from raftsql.sql.commands import Column, ErrorCode, Failed, Parameters
from raftsql_common.tokens import tokenize

MAX_CACHED_STATEMENTS: Final = 4_096

MAX_CACHED_CHARACTERS: Final = 16 << 20
"""Maximum total length of the cached statements."""

_ROW_CHANGING_WORDS: Final = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"})

_SEVERAL_STATEMENTS: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_MISUSE,
    "a request can contain only one statement; send several statements as a script",
)


@dataclass(frozen=True)
class Tables:
    """The tables that a statement accesses, directly or through triggers and foreign keys."""

    used: frozenset[str]
    written: frozenset[str]
    inserts: bool


@dataclass(slots=True)
class CompiledStatement:
    """The properties of a statement, as observed while it was compiled."""

    columns: list[Column] | None = None
    changes_rows: bool = False
    """Whether the statement is an INSERT, UPDATE or DELETE."""
    inserts: bool = False
    reads: bool = True
    """Whether the statement is read-only."""
    explains: bool = False
    """Whether the statement is an EXPLAIN. EXPLAIN statements are never cached, because SQLite
    reads freed memory if it runs a prepared EXPLAIN after a schema change."""
    uses_counters: bool = False
    """Whether the statement calls changes(), total_changes() or last_insert_rowid()."""
    has_nested_counters: bool = False
    """Whether the statement may fire a trigger that calls one of the counter functions."""
    writes_virtual: bool = False
    """Whether the statement writes to a virtual table, which may buffer rows in memory."""
    inexact_function: str | None = None
    """The name of an inexact function that the statement calls or stores in the schema, or None.
    The result of an inexact function can differ between processors."""
    target: str | None = None
    """The table that the statement inserts into."""
    uses: frozenset[Use] = frozenset()
    """The permissions that the statement needs."""
    tables: Tables | None = None
    """The tables that the statement accesses. None if the statement may have other dependencies, as
    a PRAGMA or a call to a counter function does."""
    allowed_users: set[int] = field(default_factory=set)
    """The IDs of the users who have already passed the permission check for this statement."""
    is_plain: bool = False
    """Whether the statement only changes rows, without RETURNING, counters or schema changes."""
    is_examined: bool = False
    """Whether `Compiler.examine` has inspected the statement's bytecode. Until then, `is_cheap` and
    `is_quick` are not known."""
    is_cheap: bool = False
    """Whether the statement may run in the event loop. See `raftsql.engine.cost`."""
    is_quick: bool = False
    """Whether the statement can take the fast path, `Statements._run_quick`.

    Such a statement only changes rows (see `is_plain`), fires no trigger, and needs no update hook
    to check its rowids.
    """


class Compiler:
    """Compiles statements for the current user of one connection."""

    def __init__(
        self, connection: apsw.Connection, authorizer: Authorizer, query: InternalQuery
    ) -> None:
        self._connection = connection
        self._authorizer = authorizer
        self._query = query
        self.cache: dict[str, CompiledStatement] = {}
        self._cached_characters = 0
        self._access = NO_USERS
        self.user = 0
        """The ID of the user whose permissions apply."""

    # Permissions.

    def set_access(self, access: Access) -> None:
        """Replace the users and their grants."""
        self._access = access
        self.clear_cache()

    def check_permissions(self, statement: CompiledStatement) -> None:
        """Raise StatementFailure if the current user may not run a statement."""
        if problem := self._permission_problem(statement):
            raise StatementFailure(Failed(ErrorCode.PERMISSION_DENIED, 0, problem), ran=False)

    def may_write(self, table: str) -> bool:
        """Return whether the current user may change the rows of a table."""
        permissions = self._access.permissions(self.user)
        grant_tables = self._authorizer.schema.grant_tables
        return not (permissions and permissions.denial_reason({(WRITES, table)}, grant_tables))

    def _permission_problem(self, statement: CompiledStatement) -> str | None:
        permissions = self._access.permissions(self.user)
        if permissions and (
            problem := permissions.denial_reason(
                statement.uses, self._authorizer.schema.grant_tables
            )
        ):
            return problem
        statement.allowed_users.add(self.user)
        return None

    # The cache.

    def lookup(self, sql: str) -> CompiledStatement | None:
        """Return the cached statement for `sql`, or None if it is not cached or not permitted.

        A permission failure is reported as a cache miss, so the caller compiles the statement.
        Compiling can raise a parameter error before the permission error. Every node must report
        the same error, regardless of the contents of its cache.
        """
        statement = self.cache.get(sql)
        if statement is None or self.user in statement.allowed_users:
            return statement
        return None if self._permission_problem(statement) else statement

    def remember(self, sql: str, statement: CompiledStatement) -> None:
        """Cache a statement that has left the schema unchanged."""
        if statement.explains:
            return
        if (
            len(self.cache) >= MAX_CACHED_STATEMENTS
            or self._cached_characters > MAX_CACHED_CHARACTERS
        ):
            self.clear_cache()
        self._cached_characters += len(sql)
        self.cache[sql] = statement

    def clear_cache(self) -> None:
        self.cache.clear()
        self._cached_characters = 0

    # Compiling.

    def compile(
        self,
        sql: str,
        parameters: Parameters,
        before_first_step: Callable[[CompiledStatement], None],
    ) -> tuple[apsw.Cursor, CompiledStatement]:
        """Compile and check a statement, call `before_first_step`, and start the statement.

        APSW compiles and starts a statement in one call, so the checks run in its exec tracer.
        """
        compiled: list[CompiledStatement] = []

        def trace(cursor: apsw.Cursor, text: str, _: object) -> bool:
            if not compiled:  # APSW calls again for trailing comments.
                compiled.append(self._inspect(cursor, sql, text))
                before_first_step(compiled[0])
            return True

        cursor = self._connection.cursor()
        cursor.exec_trace = trace
        self._authorizer.start(sql)
        try:
            self._restrict_quoted_strings(without_leading_blank(sql))
            cursor.execute(sql, parameters, can_cache=False)
        finally:
            self._authorizer.compiling = False
            self._connection.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 1)
        return cursor, compiled[0]

    def describe(self, sql: str) -> CompiledStatement:
        """Compile and check a query without running it."""
        if sql in self.cache:
            return self.cache[sql]
        compiled: list[CompiledStatement] = []

        def stop(statement: CompiledStatement) -> None:
            compiled.append(statement)
            raise apsw.ExecTraceAbort

        with suppress(apsw.ExecTraceAbort):
            self.compile(sql, apsw._null_bindings, stop)  # type: ignore[attr-defined] # As apsw.ext.
        if compiled[0].reads:
            self.remember(sql, compiled[0])
        return compiled[0]

    def _restrict_quoted_strings(self, sql: str) -> None:
        """Disallow double-quoted string literals if `sql` defines an index or a generated column.

        If a column with the same name as the string were added later, SQLite would interpret the
        string as a reference to the new column. The changed expression would corrupt the index.
        """
        if leading_word(sql) not in ("CREATE", "ALTER") or not defines_indexable_expression(sql):
            return
        self._connection.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 0)
        # ALTER TABLE ignores DQS_DDL, so check the new column's expression with a separate query.
        query = added_column_query(sql)
        if query is None:
            return
        self._connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
        try:
            self._connection.execute(f"EXPLAIN {query}", can_cache=False).close(force=True)
        except apsw.Error as error:
            error.error_offset = -1  # type: ignore[attr-defined] # The user did not write it.
            raise
        finally:
            self._connection.config(apsw.SQLITE_DBCONFIG_DQS_DML, 1)
        self._authorizer.start()

    def _inspect(self, cursor: apsw.Cursor, sql: str, text: str) -> CompiledStatement:
        """Check the statement that SQLite has just compiled.

        `text` is the first statement in `sql`.
        """
        if not is_blank(sql, len(text)):
            raise StatementFailure(_SEVERAL_STATEMENTS, ran=False)
        statement = CompiledStatement() if is_blank(text) else self._observe(cursor, text)
        self.check_permissions(statement)
        if not statement.reads and self._authorizer.schema.fts5:
            self._check_cursor_ids(text)
        self._authorizer.compiling = False
        return statement

    def _check_cursor_ids(self, sql: str) -> None:
        authorizer = self._authorizer
        internal, authorizer.internal = authorizer.internal, True
        try:
            check_cursor_ids(self._connection, sql, authorizer.schema.fts5)
        finally:
            authorizer.internal = internal

    def _observe(self, cursor: apsw.Cursor, text: str) -> CompiledStatement:
        word, authorizer = leading_word(text), self._authorizer
        hide_addresses(cursor)
        columns = [Column(c[0], c[1]) for c in cursor.description_full]
        changes_rows = word in _ROW_CHANGING_WORDS and not cursor.is_readonly
        # The authorizer does not report the calls in checks and defaults.
        may_use_counters = authorizer.uses_counters or authorizer.schema.uses_counters
        inserts = changes_rows and word not in ("UPDATE", "DELETE")
        # PRAGMA foreign_key_check does not report parent tables.
        tables = None if may_use_counters or word == "PRAGMA" else self._tables(inserts=inserts)
        return CompiledStatement(
            columns=columns or None,
            changes_rows=changes_rows,
            inserts=inserts,
            reads=cursor.is_readonly or bool(cursor.is_explain),
            explains=bool(cursor.is_explain),
            uses_counters=authorizer.uses_counters,
            has_nested_counters=authorizer.schema.uses_counters and authorizer.fires_triggers,
            writes_virtual=authorizer.writes_virtual,
            inexact_function=authorizer.inexact_function or _stored_inexact_function(word, text),
            target=authorizer.target,
            uses=frozenset(authorizer.uses),
            tables=tables,
            is_plain=changes_rows
            and not (columns or may_use_counters or authorizer.changes_schema),
        )

    def _tables(self, *, inserts: bool) -> Tables | None:
        uses = self._authorizer.uses
        used = frozenset(table for _, table in uses)
        if any(map(self._authorizer.schema.may_expose_other_tables, used)):
            return None
        return Tables(used, frozenset(table for access, table in uses if access == WRITES), inserts)

    def examine(self, sql: str, parameters: Parameters, statement: CompiledStatement) -> None:
        """Inspect a statement's bytecode to set `is_cheap` and `is_quick`.

        Getting the bytecode requires compiling the statement again, which pays off only for a
        statement that is used more than once.
        """
        statement.is_examined = True
        if statement.has_nested_counters:  # Loading the counters can be slow.
            return
        if not statement.changes_rows and leading_word(sql) != "SELECT":
            return
        try:
            program = self._query(
                f"EXPLAIN {without_leading_blank(sql)}", parameters, can_cache=False
            )
        except SQL_ERRORS:  # This is only an optimization, so it must never fail the statement.
            return
        statement.is_cheap = is_cheap(program)
        if statement.is_plain:
            sets_rowid = (
                statement.inserts
                and "CONFLICT" not in sql.upper()
                and self._query(HAS_ROWID_SQL, [statement.target]) == [(1,)]
            )
            statement.is_quick = not hides_rowids(program, sets_rowid=sets_rowid)


def _stored_inexact_function(word: str, sql: str) -> str | None:
    """Return the name of an inexact function in a CREATE or ALTER statement, or None.

    The tokens are searched because SQLite doesn't call the authorizer for most parts of a
    definition. `word` is the first keyword of `sql`.
    """
    tokens = tokenize(sql) if word in ("CREATE", "ALTER") else []
    index = find_inexact_function(tokens)
    return None if index is None else tokens[index].key
