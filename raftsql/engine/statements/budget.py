"""Abandons a statement on the writer connection as soon as it turns out not to be cheap.

`raftsql.sql.cost` defines the limits. They apply only while `Pipeline.within_budget` runs a job.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Final

import apsw

from raftsql.engine.errors import OverBudget
from raftsql.engine.statements.compiler import CompiledStatement
from raftsql.engine.statements.interrupt import PROGRESS_STEPS, Interrupter
from raftsql.sql.admission import MAX_LENGTH
from raftsql.sql.cost import MAX_CHEAP_STEPS, MAX_CHEAP_VALUE_BYTES

CHECK_STEPS: Final = 4
"""Number of steps between two checks. Any row may be huge, so the check runs after each row."""

PENALTY_RUNS: Final = 16
"""Number of runs for which a statement stops being cheap after it has exceeded the budget."""

_UNRELATED_ERRORS: Final = apsw.ConstraintError, apsw.IOError
"""The only errors of SQLite that the limits can't cause. Any other error may hide a violation, and
a replay would then succeed. For example, SQLite may compile a statement again, and continue after a
name has exceeded the limit on values. It then reports a later error, such as "no such table"."""

_NO_LIMITS: Final = nullcontext()


class StatementBudget:
    """Applies the limits to the statements of one connection."""

    def __init__(self, connection: apsw.Connection, interrupter: Interrupter) -> None:
        self._connection = connection
        self._interrupter = interrupter

    def require_no_limit(self) -> None:
        """Raise OverBudget if there is a budget. Call this before work that may not be cheap."""
        if self._interrupter.is_overdue is not None:
            raise OverBudget
        self._interrupter.is_expensive = True

    def limit(self, statement: CompiledStatement) -> AbstractContextManager[None]:
        """Return a context in which to run `statement`. The context may raise OverBudget."""
        if statement.penalty_runs:
            statement.penalty_runs -= 1
        if not statement.has_cheap_steps:
            self.require_no_limit()
        is_overdue = self._interrupter.is_overdue
        if is_overdue is None:
            return _NO_LIMITS
        if is_overdue():  # Even a statement without loops is slow if it meets a huge index key.
            raise OverBudget
        return self._limits(statement, is_overdue) if statement.needs_budget else _NO_LIMITS

    @contextmanager
    def _limits(
        self, statement: CompiledStatement, is_overdue: Callable[[], bool]
    ) -> Iterator[None]:
        steps = MAX_CHEAP_STEPS

        def spend() -> bool:
            nonlocal steps
            steps -= CHECK_STEPS
            return steps < 0 or is_overdue()

        self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_CHEAP_VALUE_BYTES)
        self._connection.set_progress_handler(spend, CHECK_STEPS)
        try:
            yield
        except _UNRELATED_ERRORS:
            raise
        except (apsw.Error, MemoryError) as error:
            statement.penalty_runs = PENALTY_RUNS
            raise OverBudget from error
        finally:
            self._connection.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_LENGTH)
            self._connection.set_progress_handler(self._interrupter, PROGRESS_STEPS)
