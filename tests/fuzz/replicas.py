"""Checks that three replicas agree with each other and with plain SQLite under random SQL.

A client sends writes, scripts, queries and interactive transactions to the leader. Some of its
statements fail or time out. Meanwhile the nodes apply the log in different batches, restart, and
take turns as the leader. No node may stop, and every result and all data must be the same as in
plain SQLite, unless raftsql rejects the statement with an explanation.

- `workload.py` chooses the steps (`steps.py`), with SQL from `grammar.py`.
- `comparison.py` runs each step on `replica_set.py` and on `reference.py`, and compares them.
- This module shrinks the steps of a failed round. Pass the printed steps to `run_steps` to repeat
  the failure.
"""

import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Final

from tests.fuzz.comparison import Comparison
from tests.fuzz.steps import ExecuteMany, Script, Step, Timeout
from tests.fuzz.workload import Workload

STEPS: Final = 400
"""The number of steps in a round."""
MAX_DATABASE_BYTES: Final = 2 << 20
"""The database size at which a round ends early. A larger database would only slow it down."""
MAX_SHRINK_SECONDS: Final = 20
"""The CPU time after which shrinking stops."""


class Reproduction(AssertionError):
    """A failure, with the steps that cause it."""

    def __init__(self, steps: Sequence[Step], error: Exception) -> None:
        self.steps = steps
        lines = [
            f"    {step},".replace(", parameters=None", "").replace("sql=", "") for step in steps
        ]
        report = traceback.format_exception(error, limit=-3, chain=False)
        if isinstance(error, AssertionError):
            report = report[-1:]
        super().__init__("\n".join(["[", *lines, "]", "".join(report)]))


def run_round(directory: Path, seed: int, note: Callable[[str], None]) -> Counter[str]:
    """Run one round and return its counts. Raise Reproduction if a check fails or a node stops."""
    steps: list[Step] = []
    workload, schema_version = Workload(Random(seed)), b""
    try:
        with closing(Comparison(directory)) as comparison:
            while len(steps) < STEPS and comparison.size_bytes < MAX_DATABASE_BYTES:
                steps.append(step := workload.next_step(in_transaction=comparison.in_transaction))
                note(str(step))
                comparison.run(step)
                if comparison.schema_version != schema_version:
                    schema_version = comparison.schema_version
                    with closing(comparison.open_reference()) as reference:
                        workload.grammar.read_schema(reference.connection)
            comparison.finish()
    except Exception as error:
        note(f"shrinking {len(steps)} steps that fail with {error!r}")
        raise Reproduction(*shrink(steps, error)) from None
    return comparison.counts


def run_steps(steps: Sequence[Step]) -> None:
    """Run steps on new nodes. Raise an exception if a check fails or a node stops."""
    with (
        tempfile.TemporaryDirectory(prefix="fuzz-") as directory,
        closing(Comparison(Path(directory))) as comparison,
    ):
        for step in steps:
            comparison.run(step)
        comparison.finish()


def shrink(steps: list[Step], error: Exception) -> tuple[list[Step], Exception]:
    """Return fewer and simpler steps that fail in the same way, and their error."""
    deadline = time.process_time() + MAX_SHRINK_SECONDS

    def attempt(candidate: list[Step]) -> bool:
        nonlocal steps, error
        if time.process_time() < deadline:
            try:
                run_steps(candidate)
            except Exception as other:
                if _symptom(other) == _symptom(error):
                    steps, error = candidate, other
                    return True
        return False

    before = None
    while steps != before:
        before, size = steps, len(steps)
        while size > 1:
            size = (size + 1) // 2
            for end in range(len(steps), 0, -size):
                attempt(steps[: max(0, end - size)] + steps[end:])
        for at in range(len(steps)):
            any(attempt([*steps[:at], step, *steps[at + 1 :]]) for step in _simpler(steps[at]))
    return steps, error


def _symptom(error: Exception) -> tuple[type, str]:
    """Return what kind of failure an error reports. The details follow the first colon."""
    return type(error), str(error).partition(":")[0] if isinstance(error, AssertionError) else ""


def _simpler(step: Step) -> Iterator[Step]:
    match step:
        case Timeout(request):
            yield request
        case Script(statements) if len(statements) > 1:
            for at in range(len(statements)):
                yield Script(statements[:at] + statements[at + 1 :])
        case ExecuteMany(_, rows) if len(rows) > 1:
            for at in range(len(rows)):
                yield replace(step, rows=rows[:at] + rows[at + 1 :])
