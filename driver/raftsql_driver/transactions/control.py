"""Decides when a connection's transactions begin and end, without doing any I/O.

This module handles implicit transactions as in sqlite3, BEGIN, COMMIT, ROLLBACK, savepoints and
pipelines. `transaction.RemoteTransaction` implements the protocol for a single transaction.
"""

from __future__ import annotations

import threading

from raftsql_common.frames import Begin, Consistency, Run
from raftsql_driver import conninfo, errors
from raftsql_driver.connection.callbacks import explain_missing
from raftsql_driver.connection.cursor_base import AnyCursor
from raftsql_driver.connection.sqlite3_compat import Sqlite3Compat
from raftsql_driver.constants import LEGACY_TRANSACTION_CONTROL
from raftsql_driver.network.generators import StatementResult
from raftsql_driver.sql import conversion, statements
from raftsql_driver.sql.statements import Control, StatementTraits
from raftsql_driver.steps import Steps
from raftsql_driver.transactions.transaction import SERIALIZABLE, RemoteTransaction


class TransactionControl(Sqlite3Compat):
    """Adds transactions, savepoints and pipelines to a connection."""

    _owner = 0
    """The ID of the thread that began the transaction or the pipeline."""
    _is_managed = False
    """Whether a framework controls the transaction. If so, the transaction doesn't end when its
    first savepoint is released, or when a statement with OR ROLLBACK fails."""
    _has_conflicted = False
    """Whether the previous transaction was rolled back because of a conflict."""
    _queue: list[tuple[AnyCursor, StatementTraits, Run]] | None = None
    """The pipeline's statements that haven't been sent yet, or None outside a pipeline."""

    @property
    def _is_free(self) -> bool:
        """Whether threads and tasks can run statements on this connection without a lock.

        This is the case in autocommit mode, outside of any transaction or pipeline.
        """
        return self._autocommit and self._transaction is None and self._queue is None

    @property
    def _is_in_block(self) -> bool:
        return self._transaction is not None and self._transaction.is_block

    def _check_no_transaction(self) -> None:
        self._check_open()
        if self._transaction is not None:
            raise errors.ProgrammingError(
                "cannot call run_transaction() inside a transaction; commit or roll back first"
            )

    def _set_managed(self, is_managed: bool) -> None:
        """Set whether a framework, such as SQLAlchemy, controls this connection's transactions.

        A setter method is needed because SQLAlchemy's proxies forward method calls, but not
        attribute assignments.
        """
        self._is_managed = is_managed

    def _set_autocommit(self, autocommit: int) -> Steps[None]:
        is_explicit = autocommit != LEGACY_TRANSACTION_CONTROL
        yield from self._switch_mode(bool(autocommit) if is_explicit else self._legacy_autocommit)
        self._is_autocommit_explicit = is_explicit

    def _set_isolation_level(self, level: str | None) -> Steps[None]:
        if level is not None:
            self._isolation_level = conninfo.isolation_level(level)
        yield from self._switch_mode(level is None)
        self._legacy_autocommit, self._is_autocommit_explicit = level is None, False

    def _switch_mode(self, autocommit: bool) -> Steps[None]:
        """Enable or disable autocommit.

        As in sqlite3, enabling autocommit commits an open transaction.
        """
        self._check_open()
        yield from self._sync()
        if autocommit and not self._autocommit:
            yield from self._commit(self._deadline(None))
        self._autocommit = autocommit

    def _begins_before(self, traits: StatementTraits, consistency: int) -> Begin:
        """Return the kind of transaction that begins implicitly before a statement, if any.

        As in sqlite3, a transaction begins at the first INSERT, UPDATE or DELETE. Such a
        transaction acquires the write lock immediately, so conflicts are impossible. Earlier reads
        and schema changes run in autocommit mode.

        With SERIALIZABLE or CONCURRENT, any statement begins a transaction, except for session and
        stale reads, which may return old data anyway.
        """
        if traits.locks:
            return Begin.IMMEDIATE
        if traits.counts:
            return self._begin_for_write
        before_read = SERIALIZABLE.get(self._isolation_level)
        if before_read is None or (traits.reads and consistency >= Consistency.SESSION):
            return Begin.NO
        return before_read if traits.reads else self._begin_for_write

    @property
    def _begin_for_write(self) -> Begin:
        """The kind of transaction that a write or a savepoint begins implicitly."""
        is_concurrent = self._isolation_level == "CONCURRENT" and not self._autocommit
        return Begin.CONCURRENT if is_concurrent else Begin.IMMEDIATE

    def _new_transaction(self, begin: Begin) -> RemoteTransaction:
        if self._has_conflicted:  # Lock first, or a faster client could starve every retry.
            begin, self._has_conflicted = Begin.IMMEDIATE, False
        self._owner = threading.get_ident()
        self._transaction = RemoteTransaction(self._cluster.state, begin)
        return self._transaction

    def _begin(self, begin: Begin, deadline: float, *, is_block: bool = False) -> Steps[None]:
        """Begin a transaction.

        BEGIN IMMEDIATE is sent right away. Any other BEGIN is sent with the first statement.
        """
        if self._transaction is not None:
            raise errors.OperationalError("cannot start a transaction within a transaction")
        current = self._new_transaction(begin)
        current.is_block = is_block
        if begin is Begin.IMMEDIATE:
            try:
                yield from self._execute_control(current, "BEGIN IMMEDIATE", deadline, reads=True)
            except BaseException:
                yield from self._rollback()
                raise

    def _acquire_write_lock(self, current: RemoteTransaction, deadline: float) -> Steps[None]:
        """Acquire the write lock for the transaction `current`, unless the lock is already held.

        The transaction keeps the lock until it ends.
        """
        if current.open and not current.holds_lock:
            run = self._make_run(conversion.pack("BEGIN IMMEDIATE", None), None)
            run.begin = Begin.LOCK
            yield from current.execute(run, deadline, reads=False)
        current.begin = Begin.IMMEDIATE

    def _execute_control(
        self, current: RemoteTransaction, sql: str, deadline: float, *, reads: bool = False
    ) -> Steps[StatementResult]:
        """Send a transaction control statement to the node."""
        run = self._make_run(conversion.pack(sql, None), None)
        return current.execute(run, deadline, reads=reads)

    def _commit(self, deadline: float) -> Steps[None]:
        if self._queue:
            yield from self._sync()
        current = self._transaction
        if current is None:
            return
        self._trace_statement("COMMIT")
        try:
            index = yield from current.commit(deadline)
        except errors.OutcomeUnknown:
            self._forget_transaction()
            raise
        except errors.Error:  # The transaction is still open or is lost. Both need a rollback.
            raise
        except BaseException:  # The caller was interrupted, so the outcome is unknown.
            self._forget_transaction()
            self._abandon(current)
            raise
        self._advance_bookmark(index)
        self._forget_transaction()

    def _rollback(self) -> Steps[None]:
        if self._queue:
            self._queue.clear()
        if self._transaction is None:
            return
        self._trace_statement("ROLLBACK")
        self._has_conflicted = type(self._transaction.lost) is errors.SerializationFailure
        try:
            yield from self._transaction.rollback()
        finally:
            self._forget_transaction()

    def _forget_transaction(self) -> None:
        self._transaction = None
        self._settings &= ~statements.SETTINGS["defer_foreign_keys"]

    def _end_block(self, failed: bool, deadline: float | None = None) -> Steps[None]:
        """Commit at the end of a `with` block. Roll back if the block or the commit fails."""
        if failed:
            yield from self._rollback()
            return
        try:
            yield from self._commit(deadline or self._deadline(None))
        except errors.Error:
            yield from self._rollback()
            raise

    def _savepoint(self, traits: StatementTraits, sql: str, deadline: float) -> Steps[None]:
        """Run SAVEPOINT, RELEASE or ROLLBACK TO.

        As in SQLite, a SAVEPOINT outside a transaction begins a transaction. Releasing that
        savepoint commits the transaction.
        """
        name = traits.argument.casefold()
        current, begins = self._transaction, self._transaction is None
        if current is None:
            if traits.control is not Control.SAVEPOINT:
                raise errors.OperationalError(f"no such savepoint: {traits.argument}")
            current = self._new_transaction(self._begin_for_write)
            current.is_savepoint = self._autocommit or (self._is_legacy and not self._is_managed)
        names = current.savepoints
        index = len(names) - 1 - names[::-1].index(name) if name in names else -1
        if traits.control is Control.RELEASE and index == 0 and current.is_savepoint:
            yield from self._commit(deadline)
            return
        try:
            # A savepoint counts as a write, because the node acquires the write lock for it.
            yield from self._execute_control(current, sql, deadline)
        except BaseException:
            if begins:
                yield from self._rollback()
            raise
        if traits.control is Control.SAVEPOINT:
            names.append(name)
        elif index >= 0:
            del names[index + (traits.control is Control.ROLLBACK_TO) :]

    def _sync(self) -> Steps[None]:
        """Send the pipeline's queued statements, and wait for all results.

        The statements run in the open transaction, or else in a new transaction. A new transaction
        is committed immediately in two cases: in autocommit mode, and if all statements are reads
        and the isolation level is not serializable.
        """
        self._check_open()
        if not self._queue:
            return
        queue, self._queue = self._queue, []
        current, deadline = self._transaction, self._deadline(None)
        reads = all(traits.reads and not traits.locks for _, traits, _ in queue)
        commits = current is None and (self._autocommit or (reads and self._is_legacy))
        if current is None:
            begin = self._begin_for_write
            if reads and begin is Begin.IMMEDIATE:
                begin = Begin.DEFERRED
            current = self._new_transaction(begin)
        if any(traits.locks for _, traits, _ in queue):
            yield from self._acquire_write_lock(current, deadline)
        runs = [run for _, _, run in queue]
        for run in runs:
            if run.consistency >= Consistency.SESSION:  # A transaction reads the latest state.
                run.consistency = Consistency.LINEARIZABLE
        try:
            results = yield from current.execute_pipeline(runs, deadline, reads=reads)
        except BaseException as error:
            if commits or not current.open:
                yield from self._rollback()
            if isinstance(error, errors.Error):
                explain_missing(error, self._callbacks)
            raise
        for (cursor, traits, _), result in zip(queue, results, strict=True):
            cursor._reset_result()  # The cursor may hold the result of an earlier statement.
            self._record(traits, result)
            cursor._set_result(traits, result, self._last_rowid)
        if commits:
            yield from self._end_block(failed=False, deadline=deadline)
