"""The interface that ordinary and concurrent transactions share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, Protocol

from raftsql.engine.statements.interrupt import Check
from raftsql.engine.writes.pipeline import Executed, Pipeline, WriteRequest
from raftsql.sql.commands import Batch, Done, Failed, Settings, Statement
from raftsql.sql.cost import MAX_CHEAP_STATEMENTS

_SAVEPOINT: Final = Statement("SAVEPOINT raftsql_request")

_ROLLBACK_TO: Final = Statement("ROLLBACK TO raftsql_request")

_RELEASE: Final = Statement("RELEASE raftsql_request")


class ReplayCost(Enum):
    """The estimated cost of replaying earlier statements before a request can run."""

    CHEAP = auto()
    """The statements are cheap, so the event loop may try them within its budget."""
    LIMITED = auto()
    """The statements are cheap, but the work before them needs the writer thread."""
    UNLIMITED = auto()
    """The replays may take any amount of time."""


def cost_of(pipeline: Pipeline, texts: Sequence[str], settings: Settings) -> ReplayCost:
    """Return the cost of running the statements in `texts` again."""
    total = 0
    for sql in texts:
        weight = pipeline.weight(sql, settings)
        if weight is None or (total := total + weight) > MAX_CHEAP_STATEMENTS:
            return ReplayCost.UNLIMITED
    return ReplayCost.CHEAP


class Transaction(Protocol):
    """An ordinary or concurrent transaction that has acquired the write lock at least once.

    Except for `roll_back`, the caller must hold the write lock during each call. `check` limits all
    SQL that a call runs, including replays.
    """

    @property
    def aborted(self) -> bool:
        """Whether the transaction was rolled back."""

    @property
    def keeps_lock(self) -> bool:
        """Whether the caller must also hold the write lock between calls."""

    def replay_cost(self, statement: Statement | None) -> ReplayCost:
        """Return the cost of the replays that `statement` needs. Pass None for COMMIT."""

    def execute(
        self, statement: Statement | Batch, *, clock_ms: int, seed: int, check: Check
    ) -> Done | Failed:
        """Execute one statement, and return its result or a conflict."""

    def change_settings(self, settings: Settings, check: Check) -> Failed | None:
        """Apply `settings` to the remaining statements. An error aborts the transaction."""

    def validate(self, check: Check) -> Failed | None:
        """If an earlier result is out of date, roll back and return the conflict."""

    def keep_lock(self, check: Check) -> Failed | None:
        """Validate the transaction, and set `keeps_lock` for the rest of it."""

    def commit(self, request: WriteRequest, *, clock_ms: int, check: Check) -> Executed | Failed:
        """Validate the transaction, and return the command that the caller must propose."""

    def roll_back(self) -> None:
        """Undo the transaction's changes on this node."""


def execute_script(
    transaction: Transaction,
    statements: Sequence[Statement | Batch],
    clock_ms: int,
    seed: Callable[[], int],
    check: Check,
) -> Done | Failed:
    """Execute several statements atomically, and return the sum of their changes."""

    def execute(statement: Statement | Batch) -> Done | Failed:
        return transaction.execute(statement, clock_ms=clock_ms, seed=seed(), check=check)

    results: list[Done] = []
    for statement in (_SAVEPOINT, *statements, _RELEASE):
        result = execute(statement)
        if isinstance(result, Done):
            results.append(result)
            continue
        for undo in () if transaction.aborted else (_ROLLBACK_TO, _RELEASE):
            if isinstance(failed := execute(undo), Failed):
                return failed
        return result
    return _sum(results[1:-1])


def _sum(results: list[Done]) -> Done:
    changes = latest = added = 0
    for done in results:
        if done.changes >= 0:
            changes += done.changes
            latest, more = done.counted or (done.changes, done.changes)
            added += more
    counted = None if latest == added == changes else (latest, added)
    return Done(changes, results[-1].last_insert_rowid, counted=counted)
