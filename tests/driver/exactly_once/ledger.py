"""Records the outcomes that clients observed, and checks them against the tables.

Each operation inserts its name into `ledger` a known number of times. The table has no unique
constraint, so a duplicate write is visible. A trigger maintains a counter for each worker. The
counters show whether side effects are also applied exactly once.
"""

import threading
from collections import Counter
from enum import Enum
from typing import Any, Final

import raftsql

SCHEMA: Final = """
CREATE TABLE ledger(number INTEGER PRIMARY KEY, worker INTEGER NOT NULL, operation TEXT NOT NULL);
CREATE TABLE counter(worker INTEGER PRIMARY KEY, n INTEGER NOT NULL);
CREATE TRIGGER count AFTER INSERT ON ledger BEGIN
    UPDATE counter SET n = n + 1 WHERE worker = new.worker;
END;
"""
INSERT: Final = "INSERT INTO ledger(worker, operation) VALUES(?, ?)"


class CommitStatus(Enum):
    """The outcome of an operation, as reported to the client."""

    DONE = "done"
    UNKNOWN = "unknown"
    NEVER = "never"


ROLLED_BACK = (raftsql.SerializationFailure, raftsql.TransactionTimeout)
"""The errors that report that the cluster rolled a transaction back."""


def commit_status_of(error: raftsql.Error) -> CommitStatus:
    """Return the commit status that `error` implies. Re-raise `error` if it is unexpected."""
    if isinstance(error, raftsql.ResultLost):
        return CommitStatus.DONE
    if isinstance(error, raftsql.OutcomeUnknown):
        return CommitStatus.UNKNOWN
    if isinstance(error, (*ROLLED_BACK, raftsql.Unavailable, raftsql.TimedOut)):
        return CommitStatus.NEVER
    if is_suspected_of_crash(error):
        return CommitStatus.NEVER
    raise error


def is_suspected_of_crash(error: raftsql.Error) -> bool:
    """Return whether the driver gave up on a statement because it may have crashed several
    leaders.
    """
    return getattr(error, "sqlite_errorname", "") == "SQLITE_ABORT"


class Ledger:
    """The outcomes that clients observed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._rows: dict[str, tuple[int, CommitStatus, int, int | None]] = {}
        """The worker, outcome, row count and reported last rowid of each operation."""
        self.unexpected_errors: list[str] = []
        """Unexpected errors reported to clients that use a long timeout."""

    def note(
        self,
        worker: int,
        operation: str,
        status: CommitStatus,
        rows: int,
        last_row: int | None = None,
    ) -> None:
        """Record the outcome of an operation."""
        with self._lock:
            assert operation not in self._rows, "operation names must be unique"
            self._rows[operation] = (worker, status, rows, last_row)

    def outcome_counts(self) -> Counter[str]:
        """Return the number of operations with each outcome."""
        return Counter(status.value for _, status, _, _ in self._rows.values())

    def anomalies(self, connection: raftsql.Connection) -> list[str]:
        """Return the differences between the tables and the recorded outcomes."""
        written: Counter[str] = Counter()
        last: dict[str, int] = {}
        by_worker: Counter[int] = Counter()
        query = "SELECT number, worker, operation FROM ledger ORDER BY number"
        for number, worker, operation in connection.execute(query):
            written[operation] += 1
            last[operation] = number
            by_worker[worker] += 1
        problems = [f"{name} was never requested" for name in written.keys() - self._rows.keys()]
        for name, record in self._rows.items():
            problems += _contradiction(name, record, written[name], last.get(name))
        counted: dict[Any, Any] = dict(connection.execute("SELECT worker, n FROM counter"))
        problems += [
            f"worker {worker}: {n} counted, {by_worker[worker]} in the ledger"
            for worker, n in counted.items()
            if n != by_worker[worker]
        ]
        return problems + self.unexpected_errors


def _contradiction(
    name: str, record: tuple[int, CommitStatus, int, int | None], written: int, last: int | None
) -> list[str]:
    _, status, rows, last_row = record
    allowed = {CommitStatus.DONE: {rows}, CommitStatus.UNKNOWN: {0, rows}, CommitStatus.NEVER: {0}}[
        status
    ]
    if written not in allowed:
        return [f"{name}: {status.value}, {rows} rows per execution, but found {written}"]
    if status is CommitStatus.DONE and last_row is not None and last_row != last:
        return [f"{name}: lastrowid was {last_row}, but the actual rowid is {last}"]
    return []
