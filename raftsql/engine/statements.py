"""Runs clients' statements on the writer connection, on the leader and in a replay.

All clients share the writer connection, and every node must compute the same result for a
statement. `Statements` runs the statement and builds its result. The class coordinates five
components:

- `Compiler` checks a new statement and its user's permissions, and caches it.
- `ClientCounters` gives each client its own changes() and last_insert_rowid().
- `SchemaState` keeps the schema and the virtual tables in memory the same on every node.
- `ForeignKeys` applies the client's foreign key settings.
- `RowidGuard` prevents random rowids.

A statement that fails raises one of `COMMAND_ERRORS`, and `failure` converts the exception to the
statement's result. The caller owns the SQLite transaction and rolls back.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import length_hint
from typing import Any, Final

import apsw
from msgspec.structs import replace

from raftsql.engine.authorizer import Authorizer
from raftsql.engine.compiler import CompiledStatement, Compiler
from raftsql.engine.counters import ClientCounters
from raftsql.engine.errors import (
    SQL_ERRORS,
    StatementFailure,
    code_of,
    invalid_text,
    is_exhaustion,
    result_for_error,
)
from raftsql.engine.foreign_keys import ForeignKeys
from raftsql.engine.interrupt import Interrupter
from raftsql.engine.like import WriterLike
from raftsql.engine.rowids import MAX_ROWID, ROWID_TOO_HIGH, RowidGuard
from raftsql.engine.schema import FAIL, Schema
from raftsql.engine.schema_state import SchemaState
from raftsql.sql.allowlist import INEXACT
from raftsql.sql.commands import Counters, Done, ErrorCode, Failed, Parameters, Statement, Value

COMMAND_ERRORS: Final = (*SQL_ERRORS, StatementFailure)

MAX_ROWS_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of the rows in one result, which is sent in one message."""

NO_COUNT: Final = -1
"""The `rowcount` of a statement that is not an INSERT, UPDATE or DELETE, as in Python's sqlite3."""

WRITE_RESULT_TOO_LARGE: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_TOOBIG,
    f"result too large: the statement returns more than {MAX_ROWS_BYTES} bytes of rows, so it was"
    " rolled back",
)

READ_RESULT_TOO_LARGE: Final = Failed(
    ErrorCode.SQL,
    apsw.SQLITE_TOOBIG,
    f"result too large: a query in a write transaction can return at most {MAX_ROWS_BYTES} bytes of"
    " rows; use LIMIT to read them in batches, or read them before the first write",
)


class _Result:
    """Accumulates the row count and the returned rows of one or more runs of a statement."""

    __slots__ = ("_size", "changes", "rows")

    def __init__(self) -> None:
        self.changes = 0
        self.rows: list[list[Value]] = []
        self._size = 0

    def fetch(self, cursor: apsw.Cursor, statement: CompiledStatement) -> None:
        try:
            for row in cursor:
                self._size += 8 * len(row)
                for value in row:
                    if isinstance(value, str | bytes):
                        self._size += len(value)
                if self._size > MAX_ROWS_BYTES:
                    too_large = READ_RESULT_TOO_LARGE if statement.reads else WRITE_RESULT_TOO_LARGE
                    raise StatementFailure(too_large, ran=not statement.reads)
                self.rows.append(list(row))
        except UnicodeDecodeError as error:
            raise StatementFailure(invalid_text(error), ran=not statement.reads) from error
        finally:
            cursor.execute("")  # Resets an unfinished statement, which would block others.

    def discard_rows(self) -> None:
        self.rows, self._size = [], 0


class Statements:
    """Runs the statements of autocommit writes and of interactive transactions."""

    def __init__(
        self, connection: apsw.Connection, authorizer: Authorizer, interrupter: Interrupter
    ) -> None:
        self.connection = connection
        self._authorizer = authorizer
        self._interrupter = interrupter
        self._cursor = connection.cursor()
        self._rowids = RowidGuard(connection)
        self.compiler = Compiler(connection, authorizer, self.execute_internal)
        self.counters = ClientCounters(connection, authorizer)
        self.foreign_keys = ForeignKeys(connection, self.execute_internal)
        self.like = WriterLike(self.execute_internal)
        self.state = SchemaState(connection, authorizer, self.execute_internal)
        self.state.listeners.append(self.compiler.clear_cache)
        self.was_read = self.had_effect = False
        """`was_read` is true if the last statement of an interactive transaction was a query.
        `had_effect` is true if the other nodes have to replay the statement."""
        self.was_inexact = False
        """Whether the last statement of an interactive transaction was a query whose result can
        differ between processors."""
        self._failed_row = -1
        """The zero-based index of the parameter row that failed in a transaction, or -1."""

    @property
    def schema(self) -> Schema:
        return self._authorizer.schema

    def execute_internal(
        self, sql: str, bindings: Parameters = None, *, can_cache: bool = True
    ) -> list[Any]:
        """Run an internal statement, bypassing the authorizer and the interrupter."""
        internal, self._authorizer.internal = self._authorizer.internal, True
        was_paused = self._interrupter.pause()
        try:
            return self.connection.execute(sql, bindings, can_cache=can_cache).fetchall()
        finally:
            self._authorizer.internal, self._interrupter.is_paused = internal, was_paused

    # Autocommit writes. Each starts from its client's counters.

    def command(self, sql: str, parameters: Parameters, counters: Counters) -> Done:
        """Run one statement."""
        self.like.prepare(sql, self.schema)
        statement = self.compiler.lookup(sql)
        if statement is not None and statement.is_quick:
            return self._run_quick(sql, parameters, statement, counters)
        self.counters.load(counters)
        result = _Result()
        return self._autocommit_result(self._run(sql, parameters, result), result, counters)

    def many(self, sql: str, rows: list[Any], counters: Counters) -> Done:
        """Run a statement once for each row of parameters, and return the combined result."""
        if not rows:
            return Done(0, 0)
        self.like.prepare(sql, self.schema)
        self.counters.load(counters)
        result = _Result()
        statement = self._run_many(sql, iter(rows), result, keep_rows=True)
        return self._autocommit_result(statement, result, counters)

    def script(self, statements: Iterable[Statement], counters: Counters) -> Done:
        """Run several statements, and return the sum of their changes."""
        self.counters.load(counters)
        changes, rowid = NO_COUNT, 0
        for item in statements:
            self.like.prepare(item.sql, self.schema)
            result = _Result()
            statement = self._run(item.sql, item.parameters, result)
            if statement.changes_rows:
                changes = max(changes, 0) + result.changes
            if statement.inserts:
                rowid = self.connection.last_insert_rowid()
        counted = self.counters.counted_since(counters.total_changes, changes)
        return Done(changes, rowid, counted=counted)

    def _autocommit_result(
        self, statement: CompiledStatement, result: _Result, counters: Counters
    ) -> Done:
        done = self._done(statement, result, counters.total_changes)
        return done if statement.inserts else replace(done, last_insert_rowid=0)

    # Statements of an interactive transaction. The counters continue from one to the next.

    def execute_in_transaction(self, sql: str, parameters: Parameters) -> Done:
        """Run one statement."""
        self.like.prepare(sql, self.schema)
        result, total, self.was_inexact = _Result(), self.counters.total, False
        statement = self._run(sql, parameters, result)
        self.was_read = statement.reads
        # Reading a full-text table may flush its buffered rows.
        self.had_effect = (
            not statement.reads or self._authorizer.moves_savepoints or self.state.needs_flush
        )
        return self._done(statement, result, total)

    def many_in_transaction(self, sql: str, rows: list[Any]) -> Done:
        """Run a statement for each row of parameters.

        If a row fails, the changes made for earlier rows are kept.
        """
        self.was_read, self.was_inexact, self.had_effect = False, False, bool(rows)
        if not rows:
            return Done(0, self.connection.last_insert_rowid())
        self.like.prepare(sql, self.schema)
        result, total, remaining = _Result(), self.counters.total, iter(rows)
        try:
            statement = self._run_many(sql, remaining, result, keep_rows=False)
        except COMMAND_ERRORS:
            self._failed_row = len(rows) - length_hint(remaining) - 1
            raise
        return replace(self._done(statement, result, total), columns=None, rows=None)

    # Running.

    def _run(self, sql: str, parameters: Parameters, result: _Result) -> CompiledStatement:
        """Run a statement once, and add its changes and rows to `result`."""
        authorizer, cached = self._authorizer, self.compiler.lookup(sql)
        self._rowids.start(use_hook=True)
        try:
            if cached is None:
                with self.foreign_keys.settings_for(sql):
                    cursor, statement = self.compiler.compile(sql, parameters, self._start_new)
            else:
                self._start_cached(sql, parameters, cached)
                cursor, statement = self._cursor.execute(sql, parameters), cached
            if statement.columns is not None:
                result.fetch(cursor, statement)
        except COMMAND_ERRORS as error:
            self.counters.finish_statement(ran=_failed_while_running(error))
            raise
        self.counters.finish_statement()
        if authorizer.moves_savepoints or authorizer.changes_schema:
            self.state.follow_statement()
        elif cached is None:
            self.compiler.remember(sql, statement)
        self._rowids.check(inserts=statement.inserts)
        if statement.changes_rows:
            result.changes += self.counters.changes
        return statement

    def _start_new(self, statement: CompiledStatement) -> None:
        if statement.inexact_function is not None:
            self._start_inexact(statement.inexact_function, statement)
        if self._authorizer.dropped is not None and not statement.explains:
            self.foreign_keys.check_drop(self._authorizer.dropped)
        self._note_search(statement)
        self.state.start_statement(statement)
        self.counters.start_statement(statement)

    def _start_cached(self, sql: str, parameters: Parameters, statement: CompiledStatement) -> None:
        # The authorizer still describes the statement that was compiled last.
        authorizer = self._authorizer
        authorizer.moves_savepoints = authorizer.changes_schema = authorizer.restructures = False
        if statement.inexact_function is not None:
            self._start_inexact(statement.inexact_function, statement)
        if not statement.is_examined:
            self.compiler.examine(sql, parameters, statement)
        self._note_search(statement)
        self.state.start_statement(statement)
        self.counters.start_statement(statement)

    def _note_search(self, statement: CompiledStatement) -> None:
        """Keep a query out of the log if it could use a cursor ID, which differs between nodes."""
        if statement.reads and statement.columns and self.schema.fts5:
            self.was_inexact = True

    def _start_inexact(self, function: str, statement: CompiledStatement) -> None:
        """Reject a call to an inexact function, except from a query in an interactive transaction.

        Only those queries stay out of the log. A query in a script is rejected, because a script is
        logged as a whole.
        """
        is_interactive = self._authorizer.savepoints
        if not (statement.reads and is_interactive):
            message = (
                f"{function.lower()}() is not allowed: {INEXACT.reason}. Instead,"
                f" {INEXACT.alternative}."
            )
            failed = Failed(ErrorCode.NONDETERMINISTIC, apsw.SQLITE_AUTH, message)
            raise StatementFailure(failed, ran=False)
        self.was_inexact = True

    def _run_quick(
        self, sql: str, parameters: Parameters, statement: CompiledStatement, counters: Counters
    ) -> Done:
        """Run a simple, cached autocommit write on a fast path.

        The result must be identical to the result of `_run`, because a node that has not cached the
        statement uses `_run`.
        """
        connection = self.connection
        self._rowids.start(use_hook=False)
        connection.set_last_insert_rowid(counters.last_insert_rowid)
        self._cursor.execute(sql, parameters)
        self._rowids.check(inserts=statement.inserts)
        return Done(
            connection.changes(), connection.last_insert_rowid() if statement.inserts else 0
        )

    def _run_many(
        self, sql: str, rows: Iterator[Any], result: _Result, *, keep_rows: bool
    ) -> CompiledStatement:
        """Run a statement for each row of parameters in `rows`, which must not be empty."""
        for parameters in rows:
            statement = self._run(sql, parameters, result)
            if not keep_rows:
                result.discard_rows()
            is_known = statement.is_examined and sql in self.compiler.cache
            if is_known and statement.is_plain and length_hint(rows):
                self._run_remaining(sql, rows, statement, result)  # This exhausts `rows`.
        return statement

    def _run_remaining(
        self, sql: str, rows: Iterator[Any], statement: CompiledStatement, result: _Result
    ) -> None:
        """Run a statement for the remaining rows of parameters with `executemany`.

        Each row must be counted and checked exactly as in `_run`, because different nodes switch
        from `_run` to this method at different rows.
        """
        changes, check_rowids = self.connection.changes, self._rowids.check
        # A virtual table may have left a last_insert_rowid() that is too high.
        is_stale = self.connection.last_insert_rowid() > MAX_ROWID
        self._rowids.start(use_hook=not statement.is_quick or is_stale)

        def checked() -> Iterator[Any]:
            for row in rows:
                yield row
                result.changes += changes()
                check_rowids(inserts=statement.inserts)

        self.counters.start_statement(statement)
        try:
            self._cursor.executemany(sql, checked())
        finally:
            self.counters.finish_statement()

    def _done(self, statement: CompiledStatement, result: _Result, total: int) -> Done:
        """Build a result. `total` is the client's total_changes() before the statement."""
        changes = result.changes if statement.changes_rows else NO_COUNT
        return Done(
            changes,
            self.connection.last_insert_rowid(),
            statement.columns,
            result.rows if statement.columns else None,
            self.counters.counted_since(total, changes),
        )

    # Checks at the end of a write.

    def deferred_key_error(self) -> Failed | None:
        """Return the error that COMMIT would raise now because of deferred foreign keys."""
        may_defer = self.schema.defers or self.state.needs_reload
        return self.foreign_keys.deferred_error(schema_may_defer=may_defer)

    def flush_error(self) -> Failed | None:
        """Flush the virtual tables.

        Return an error if a virtual table cannot write its buffered rows.

        Such a write must not enter the log, because replaying it would stop every node.
        """
        try:
            self.state.flush()
        except COMMAND_ERRORS as error:
            return self.failure(error, "")
        return None

    # Errors.

    def failure(self, error: Exception, sql: str) -> Failed:
        """Return the result for an error, or raise StateMachineStopped if this node has failed."""
        self.state.after_undo()
        rejection, self._authorizer.rejection = self._authorizer.rejection, None
        row, self._failed_row = self._failed_row, -1
        if self._interrupter.error is not None:
            return self._interrupter.error
        if isinstance(error, StatementFailure):
            failed = error.result
        elif self._rowids.is_exceeded:
            failed = ROWID_TOO_HIGH
        else:
            failed = result_for_error(error, sql, rejection=rejection)
        return failed if row < 0 else replace(failed, row=row)

    def must_undo(self, error: Exception) -> bool:
        """Return whether the caller must roll back changes that a failed statement has left."""
        if is_exhaustion(code_of(error)):
            return True
        return self._rowids.is_exceeded or (isinstance(error, StatementFailure) and error.ran)

    def may_keep_rows(self, error: Exception, sql: str) -> bool:
        """Return whether SQLite may have deliberately kept a failed statement's changes.

        OR FAIL, ON CONFLICT FAIL and RAISE(FAIL) keep the changes that precede the error.
        """
        if not self._has_conflict_resolution(error):
            return False
        return self.schema.uses_fail or FAIL.search(sql) is not None

    def was_undone(self, error: Exception) -> bool:
        """Return whether SQLite has rolled back exactly the failed statement, assuming no OR FAIL.

        SQLite guarantees such a rollback only for constraint violations. After other errors, some
        of the statement's changes may remain.
        """
        return (
            self._has_conflict_resolution(error)
            and self.connection.in_transaction
            and self.deferred_key_error() is None
        )

    def _has_conflict_resolution(self, error: Exception) -> bool:
        if not isinstance(error, apsw.ConstraintError) or self.must_undo(error):
            return False
        return code_of(error) != apsw.SQLITE_CONSTRAINT_DATATYPE


def _failed_while_running(error: Exception) -> bool:
    """Return whether an error came from running a statement, and not from binding parameters."""
    if isinstance(error, apsw.BindingsError):
        return False
    return isinstance(error, apsw.Error | UnicodeDecodeError)
