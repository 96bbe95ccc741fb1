"""Adapts the driver's transactions to Django's `atomic()` blocks.

By default, a transaction is serializable, as on SQLite. It begins at its first statement, and
acquires the write lock at its first write. Savepoints are deferred until that write, because the
cluster acquires the lock for a savepoint. Two options change this:

- If `isolation_level` is READ COMMITTED, the transaction begins at its first write. If it is
  CONCURRENT, the transaction holds no lock between statements.
- If `transaction_mode` is IMMEDIATE or EXCLUSIVE, the first statement of an `atomic()` block
  acquires the lock, regardless of the isolation level.
"""

from typing import Any

from raftsql_common.frames import Begin, Run
from raftsql_common.tokens import ascii_upper
from raftsql_driver.conninfo import Options
from raftsql_driver.errors import Error, sql_error
from raftsql_driver.failover.retries import StatementResult
from raftsql_driver.sql.statements import Control, StatementTraits, statement_traits
from raftsql_driver.state import ConnectionState
from raftsql_driver.steps import Steps
from raftsql_driver.transactions.control import TransactionControl
from raftsql_driver.transactions.transaction_client import TransactionClient


class ManagedTransactions(TransactionControl):
    """The transactions of a connection that Django manages."""

    def __init__(self, state: ConnectionState, options: Options[Any, Any]) -> None:
        super().__init__(state, options)
        self._savepoints: list[tuple[str, str]] = []
        """The name and SQL of each savepoint that is deferred until the first write."""
        self._aborted: TransactionClient | None = None
        """The latest transaction that an error of its own statement has rolled back."""

    def _switch_mode(self, autocommit: bool) -> Steps[None]:
        """Enable or disable autocommit. Django disables it at the start of each transaction."""
        yield from super()._switch_mode(autocommit)
        self.is_managed = not self.autocommit

    def begins_before(self, traits: StatementTraits) -> Begin:
        """Return the kind of transaction that begins implicitly before a statement, if any.

        Unlike in the base class, a schema change also begins a transaction, which makes migrations
        atomic.
        """
        return super().begins_before(traits) if traits.reads else self.begin_for_write

    def note_error(self, error: BaseException) -> None:
        """Remember whether a statement's error has rolled back the open transaction."""
        if isinstance(error, Error) and error._has_ended:
            self._aborted = self.current

    @property
    def is_rolled_back(self) -> bool:
        """Whether the cluster has rolled back the open transaction, for any reason."""
        return self.current is not None and (self.is_lost or self.current is self._aborted)

    @property
    def has_written(self) -> bool:
        """Whether the open transaction has written."""
        return self.current is not None and not self.current.reads_only

    def savepoint(self, traits: StatementTraits, sql: str, deadline: float) -> Steps[None]:
        """Run a savepoint statement, or defer the statement if the transaction hasn't written yet.

        Before the first write, a savepoint has nothing to undo.
        """
        if self.autocommit or (self.has_written and not self._savepoints):
            yield from super().savepoint(traits, sql, deadline)
            return
        name, deferred = ascii_upper(traits.argument), self._savepoints
        if traits.control is Control.SAVEPOINT:
            deferred.append((name, sql))
            return
        matches = [index for index, (other, _) in enumerate(deferred) if other == name]
        if not matches:
            raise sql_error(f"no such savepoint: {traits.argument}")
        del deferred[matches[-1] + (traits.control is Control.ROLLBACK_TO) :]

    def send(
        self, run: Run, traits: StatementTraits, deadline: float, *texts: str, alone: bool
    ) -> Steps[StatementResult]:
        """Send a statement, preceded by the deferred savepoints if it is the first write."""
        if self._savepoints and not alone and (traits.locks or not traits.reads):
            yield from self._send_savepoints(deadline)
        return (yield from super().send(run, traits, deadline, *texts, alone=alone))

    def sync(self) -> Steps[None]:
        """Flush the pipeline.

        If the pipeline contains a write, send the deferred savepoints first.
        """
        if self._savepoints and any(
            traits.locks or not traits.reads for _, traits, _ in self.queue or ()
        ):
            yield from self._send_savepoints(self._state.deadline(None))
        yield from super().sync()

    def _send_savepoints(self, deadline: float) -> Steps[None]:
        deferred, self._savepoints = self._savepoints, []
        begins = self.current is None
        for _, sql in deferred:
            yield from self._savepoint(statement_traits(sql), sql, deadline, precedes_write=True)
        if begins and self.current is not None:
            self.current.transcript.claim = None  # The application doesn't know of the lock yet.

    @property
    def is_active(self) -> bool:
        """Whether a transaction is open. Django's may be open before its BEGIN is sent."""
        return self.is_managed or super().is_active

    def commit(self, deadline: float) -> Steps[None]:
        self._savepoints.clear()
        yield from super().commit(deadline)

    def rollback(self) -> Steps[None]:
        self._savepoints.clear()
        yield from super().rollback()
