"""The interface that ordinary and concurrent transactions share."""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from raftsql.engine.statements.interrupt import Check
from raftsql.engine.writes.inline import InlinePath
from raftsql.engine.writes.uncommitted import ExecutedCommand, WriteRequest
from raftsql.sql.commands import ExecuteMany
from raftsql_common.stored_types import Done, Failed, Settings, Statement

_SAVEPOINT: Final = Statement("SAVEPOINT raftsql_request")

_ROLLBACK_TO: Final = Statement("ROLLBACK TO raftsql_request")

_RELEASE: Final = Statement("RELEASE raftsql_request")


class EngineTransaction(Protocol):
    """An ordinary or concurrent transaction that has acquired the write lock at least once.

    The methods that take an `InlinePath` run on the event loop, and may raise `NeedsWriterThread`.
    The other methods are the slow path, on which `check` limits all SQL, including replays. Except
    for `roll_back`, no other writer may have work in progress during a call.
    """

    aborted: bool
    """Whether the transaction was rolled back."""
    keeps_lock: bool
    """Whether the caller must also hold the write lock between requests."""

    @property
    def clock_ms(self) -> int:
        """The time that the latest statement has seen, or 0 before the first one."""

    def execute_inline(
        self, inline: InlinePath, statement: Statement, clock_ms: int, seed: int
    ) -> Done:
        """Execute a request that consists of one inline statement."""

    def commit_inline(
        self, inline: InlinePath, request: WriteRequest, clock_ms: int
    ) -> ExecutedCommand | Failed:
        """Like `commit`, for a transaction whose statements have all run inline."""

    def execute(
        self, statement: Statement | ExecuteMany, *, clock_ms: int, seed: int, check: Check
    ) -> Done | Failed:
        """Execute one statement, and return its result or a conflict."""

    def change_settings(self, settings: Settings, check: Check) -> Failed | None:
        """Apply `settings` to the remaining statements. An error aborts the transaction."""

    def end_request(self, check: Check, *, keep_lock: bool) -> Failed | None:
        """End a request on the slow path, and set `keeps_lock` if necessary or requested."""

    def commit(
        self, request: WriteRequest, *, clock_ms: int, check: Check
    ) -> ExecutedCommand | Failed:
        """Validate the transaction, and return the command that the caller must propose."""

    def roll_back(self) -> None:
        """Undo the transaction's changes on this node."""


def execute_script(
    transaction: EngineTransaction,
    statements: Sequence[Statement | ExecuteMany],
    clock_ms: int,
    seed: Callable[[], int],
    check: Check,
) -> Done | Failed:
    """Execute several statements atomically, and return the sum of their changes."""

    def execute(statement: Statement | ExecuteMany) -> Done | Failed:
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
