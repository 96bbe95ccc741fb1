"""The logic of the `transaction()` and `pipeline()` context managers, without any I/O."""

from __future__ import annotations

import threading
from contextlib import suppress
from itertools import count
from typing import Final, Generic, TypeVar

from raftsql_driver.conninfo import TransactionMode
from raftsql_driver.errors import Error, ProgrammingError, public_name
from raftsql_driver.sql.statements import statement_traits
from raftsql_driver.steps import Steps
from raftsql_driver.transactions.control import TransactionControl
from raftsql_driver.transactions.transaction import BEGINS, SERIALIZABLE

C = TypeVar("C", bound=TransactionControl)

_next_savepoint: Final = count(1).__next__


class Block(Generic[C]):
    """A context manager that belongs to a connection."""

    def __init__(self, connection: C) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{public_name(self)} of {self._connection!r}>"


class PipelineBlock(Block[C]):
    """A pipeline. A nested pipeline shares the queue of the outermost one."""

    _is_outermost = False

    def _enter(self) -> None:
        self._connection._check_open()
        if self._connection._queue is None:
            self._connection._owner = threading.get_ident()
            self._connection._queue = []
            self._is_outermost = True

    def _exit(self, failed: bool) -> Steps[None]:
        """Send the queued statements, unless the block raised an exception."""
        if not failed:
            yield from self._connection._sync()

    def _end(self) -> None:
        if self._is_outermost:
            self._connection._queue = None


class TransactionBlock(Block[C]):
    """A transaction, or a savepoint if a transaction is already open."""

    def __init__(self, connection: C, mode: TransactionMode | None) -> None:
        super().__init__(connection)
        self._begin = None if mode is None else BEGINS.get(mode.upper())
        if mode is not None and self._begin is None:
            raise ProgrammingError(
                f"invalid transaction mode: {mode!r};"
                " expected DEFERRED, IMMEDIATE, EXCLUSIVE or CONCURRENT"
            )
        self._name = ""
        """The savepoint's name, or an empty string if this block began the transaction."""

    def _enter(self) -> Steps[None]:
        connection = self._connection
        connection._check_open()
        deadline = connection._deadline(None)
        if connection._queue:
            yield from connection._sync()
        if connection._transaction is None:
            levels = BEGINS | SERIALIZABLE
            begin = self._begin or levels[connection._isolation_level]
            yield from connection._begin(begin, deadline, is_block=True)
            return
        self._name = f"raftsql_{_next_savepoint()}"
        yield from self._savepoint(f"SAVEPOINT {self._name}", deadline)

    def _exit(self, failed: bool) -> Steps[None]:
        connection = self._connection
        deadline = connection._deadline(None)
        if failed and connection._queue:
            connection._queue.clear()
        if connection._transaction is None:
            return
        if not self._name:
            yield from connection._end_block(failed, deadline)
            return
        if connection._queue:
            yield from connection._sync()
        if not failed:
            yield from self._savepoint(f"RELEASE {self._name}", deadline)
        elif connection._transaction.lost is None:
            # If the whole transaction was rolled back, the original error explains why.
            with suppress(Error):
                yield from self._savepoint(f"ROLLBACK TO {self._name}", deadline)
                yield from self._savepoint(f"RELEASE {self._name}", deadline)

    def _savepoint(self, sql: str, deadline: float) -> Steps[None]:
        return self._connection._savepoint(statement_traits(sql), sql, deadline)
