"""Threads and tasks that write with single statements, batches, transactions and pipelines."""

import asyncio
import random
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import raftsql
from tests.driver.exactly_once.ledger import (
    INSERT,
    ROLLED_BACK,
    CommitStatus,
    Ledger,
    commit_status_of,
    is_suspected_of_crash,
)

LONG_TIMEOUT_S: Final = 150.0
"""Timeout in seconds for workers that must always learn the outcome of a write.

The timeout is much longer than any series of outages, even on a busy machine.
"""
SHORT_TIMEOUT_RANGE_S: Final = (0.05, 0.6)
KINDS: Final = ("single", "many", "transaction", "pipeline")
MANY_ROWS: Final = 5
FAILING: Final = "INSERT INTO ledger(worker, operation) VALUES(NULL, NULL)"


class Worker:
    """A client that performs one kind of write and records the outcomes."""

    def __init__(self, number: int, url: str, ledger: Ledger, seed: int) -> None:
        self.number = number
        self.url = url
        self.kind = KINDS[number % len(KINDS)]
        self.has_long_timeout = number // len(KINDS) % 2 == 0
        self.ledger = ledger
        self.rng = random.Random(seed * 1000 + number)
        self.done = 0

    def operation(self) -> str:
        """Return a unique name for the next operation."""
        self.done += 1
        return f"{self.number}.{self.done}"

    def timeout(self) -> float:
        """Return the timeout in seconds for the next operation."""
        return LONG_TIMEOUT_S if self.has_long_timeout else self.rng.uniform(*SHORT_TIMEOUT_RANGE_S)

    def note(self, operation: str, rows: int, cursor: Any) -> None:
        """Record a successful operation and the counts that its cursor reports."""
        if cursor is None:
            self.ledger.note(self.number, operation, CommitStatus.DONE, rows)
            return
        assert cursor.rowcount == rows, f"{operation}: rowcount {cursor.rowcount}"
        last = cursor.lastrowid if self.kind == "single" else None
        self.ledger.note(self.number, operation, CommitStatus.DONE, rows, last)

    def note_failure(self, operation: str, rows: int, error: raftsql.Error) -> None:
        """Record an operation that failed or has an unknown outcome."""
        status = commit_status_of(error)
        self.ledger.note(self.number, operation, status, rows)
        expected = self.kind in ("transaction", "pipeline") and isinstance(error, ROLLED_BACK)
        expected |= self.kind == "pipeline" and isinstance(error, raftsql.ResultLost)
        if self.has_long_timeout and not expected and not is_suspected_of_crash(error):
            self.ledger.unexpected_errors.append(f"{operation}: {type(error).__name__}: {error}")

    def pipeline(self, operation: str) -> tuple[int, list[tuple[str, tuple[Any, ...]]]]:
        """Return the number of rows that a pipeline must write, and its statements."""
        insert = INSERT, (self.number, operation)
        if self.rng.random() < 0.2:
            return 0, [insert, (FAILING, ()), insert]
        return 2, [insert, insert]

    def rows(self, operation: str) -> list[tuple[int, str]]:
        """Return the parameter rows for a batch."""
        return [(self.number, operation)] * MANY_ROWS


class ThreadWorker(Worker):
    """A worker that uses a blocking connection."""

    def work(self, stop: threading.Event) -> None:
        """Write until `stop` is set."""
        connection = None
        while connection is None:  # Each node is tried once, and all attempts may hit a fault.
            with suppress(raftsql.Unavailable):
                connection = raftsql.connect(self.url, autocommit=True, timeout=LONG_TIMEOUT_S)
        while not stop.is_set():
            operation, rows = self.operation(), 1
            connection.timeout = self.timeout()
            try:
                if self.kind == "single":
                    cursor = connection.execute(INSERT, (self.number, operation))
                elif self.kind == "many":
                    rows = MANY_ROWS
                    cursor = connection.executemany(INSERT, self.rows(operation))
                elif self.kind == "pipeline":
                    (rows, statements), cursor = self.pipeline(operation), None
                    with suppress(raftsql.IntegrityError), connection.pipeline():
                        for statement in statements:
                            connection.execute(*statement)
                else:
                    rows, cursor = 2, None
                    self._transact(connection, operation)
            except raftsql.Error as error:
                self.note_failure(operation, rows, error)
            else:
                self.note(operation, rows, cursor)
        connection.close()

    def _transact(self, connection: raftsql.Connection, operation: str) -> None:
        query = "SELECT n FROM counter WHERE worker = ?"
        mode = self.rng.choice(["DEFERRED", "IMMEDIATE"])
        with connection.transaction(mode):
            (before,) = connection.execute(query, (self.number,)).fetchone()
            connection.execute(INSERT, (self.number, operation))
            with connection.transaction():
                connection.execute(INSERT, (self.number, operation))
            (after,) = connection.execute(query, (self.number,)).fetchone()
            assert after == before + 2, "the transaction must see each of its writes once"


class TaskWorker(Worker):
    """A worker that uses an asyncio connection.

    A worker with a short timeout also cancels some of its operations.
    """

    async def work(self, stop: Callable[[], bool], pause_s: float = 0.0) -> None:
        """Write until `stop` returns true, and wait `pause_s` seconds after each operation."""
        connection = None
        while connection is None:
            with suppress(raftsql.Unavailable):
                connection = await raftsql.AsyncConnection.connect(
                    self.url, autocommit=True, timeout=LONG_TIMEOUT_S
                )
        while not stop():
            connection.timeout = self.timeout()
            if not self.has_long_timeout and self.rng.random() < 0.2:
                await self._run_and_cancel(connection)
            else:
                await self._run_operation(connection, self.operation())
            await asyncio.sleep(pause_s)
        await connection.close()

    async def _run_and_cancel(self, connection: raftsql.AsyncConnection) -> None:
        """Start an operation and cancel it shortly afterwards, leaving its outcome unknown."""
        operation = self.operation()
        task = asyncio.create_task(self._run_operation(connection, operation))
        await asyncio.wait([task], timeout=self.rng.uniform(0.0, 0.02))
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            rows = {"single": 1, "many": MANY_ROWS}.get(self.kind, 2)
            self.ledger.note(self.number, operation, CommitStatus.UNKNOWN, rows)
        assert not connection.in_transaction, "cancellation must end the transaction"

    async def _run_operation(self, connection: raftsql.AsyncConnection, operation: str) -> None:
        rows, cursor = 1, None
        try:
            if self.kind == "single":
                cursor = await connection.execute(INSERT, (self.number, operation))
            elif self.kind == "many":
                rows = MANY_ROWS
                cursor = await connection.executemany(INSERT, self.rows(operation))
            elif self.kind == "pipeline":
                rows, statements = self.pipeline(operation)
                with suppress(raftsql.IntegrityError):
                    async with connection.pipeline():
                        for statement in statements:
                            await connection.execute(*statement)
            else:
                rows = 2
                await self._transact(connection, operation)
        except raftsql.Error as error:
            self.note_failure(operation, rows, error)
        else:
            self.note(operation, rows, cursor)

    async def _transact(self, connection: raftsql.AsyncConnection, operation: str) -> None:
        query = "SELECT n FROM counter WHERE worker = ?"
        mode = self.rng.choice(["DEFERRED", "IMMEDIATE"])
        async with connection.transaction(mode):
            (before,) = await (await connection.execute(query, (self.number,))).fetchone()
            await connection.execute(INSERT, (self.number, operation))
            async with connection.transaction():
                await connection.execute(INSERT, (self.number, operation))
            (after,) = await (await connection.execute(query, (self.number,))).fetchone()
            assert after == before + 2, "the transaction must see each of its writes once"
