"""Makes the writer thread postpone overlapping work at random points, and counts that work.

On a virtual clock, hardly any statement is slow enough to be postponed.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import count
from random import Random
from typing import Any, Final
from unittest.mock import patch

from raftsql.engine.statements.interrupt import POSTPONED, PROGRESS_STEPS
from raftsql.replica.requests import MAX_OVERLAP_MS, StatementCheck
from raftsql.replica.write_queue.scheduled_transaction import ScheduledTransaction

OVERLAPPED: Final = "overlapped in the writer thread"
POSTPONED_STATEMENTS: Final = "postponed"
POSTPONED_VALIDATIONS: Final = "postponed validations"

STALL_PROBABILITY: Final = 0.3

MIN_RUNS: Final = 20
"""The number of seeds or rounds from which a random test must reach both kinds of statements."""


def assert_overlap_reached(counts: Mapping[str, int]) -> None:
    """Fail unless statements have overlapped commits in the writer thread, and were postponed."""
    for name in OVERLAPPED, POSTPONED_STATEMENTS:
        assert counts.get(name), f"coverage: no statement was {name}"


@contextmanager
def random_stalls(seed: int) -> Iterator[Counter[str]]:
    """Stall some of the jobs that run on top of commits, and yield the counts of their outcomes."""
    rng = Random(seed)
    counts: Counter[str] = Counter()
    check_for = ScheduledTransaction._check_for

    def stalled_check_for(self: ScheduledTransaction, request: Any) -> StatementCheck:
        check = check_for(self, request)
        machine = self._io.machine
        if machine.uncommitted.executed and rng.random() < STALL_PROBABILITY:
            # Short statements must also be interrupted between their steps.
            machine.connection.set_progress_handler(machine.interrupter, rng.randrange(1, 20))
            check._now_ms = _stalling_clock(request.started_ms, rng.randrange(12))
        return check

    def counted(job: Callable[..., Any], postponed: str, finished: str) -> Callable[..., Any]:
        def run(self: ScheduledTransaction, *arguments: Any, **options: Any) -> Any:
            machine = self._io.machine
            overlaps = bool(machine.uncommitted.executed)
            with patch.object(ScheduledTransaction, "_check_for", stalled_check_for):
                result = job(self, *arguments, **options)
            if overlaps:
                machine.connection.set_progress_handler(machine.interrupter, PROGRESS_STEPS)
                counts[postponed if result is POSTPONED else finished] += 1
            return result

        return run

    with patch.multiple(
        ScheduledTransaction,
        _execute=counted(ScheduledTransaction._execute, POSTPONED_STATEMENTS, OVERLAPPED),
        _begin_after_reads=counted(
            ScheduledTransaction._begin_after_reads, POSTPONED_VALIDATIONS, "overlapped validations"
        ),
    ):
        yield counts


def _stalling_clock(started_ms: int, readings: int) -> Callable[[], int]:
    """Return a clock that stands still for some readings, and then jumps beyond the limit."""
    calls = count()
    return lambda: started_ms + (0 if next(calls) < readings else 2 * MAX_OVERLAP_MS)
