"""Verifies that the fault tests can detect violations.

A run either injects a bug into the nodes, or checks a weak consistency level against a guarantee
that the level doesn't make. The checkers must then report the expected kind of violation within
the first few seeds. A run that fails in another way, for example by timing out, proves nothing.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.faults.evidence import Evidence
from tests.faults.history import Violation
from tests.faults.injected_bugs import BUGS
from tests.faults.networks import network
from tests.faults.report import write
from tests.faults.run import Outcome, Run
from tests.simulator.injected_bugs import assert_bug_is_current

SECONDS: Final = 12.0
MAX_SEEDS: Final = 24
MAX_MESSAGE_CHARS: Final = 100


@dataclass(frozen=True, slots=True)
class WeakLevel:
    """A consistency level that is too weak for a workload, and the faults that expose the
    weakness.
    """

    workload: str
    level: str
    guarantee: str
    faults: tuple[str, ...]
    evidence: Evidence


WEAK_LEVELS: Final = (
    WeakLevel(
        "registers", "stale", "linearizable registers", ("isolate",), Evidence.NOT_LINEARIZABLE
    ),
    WeakLevel(
        "registers", "session", "linearizable registers", ("isolate",), Evidence.NOT_LINEARIZABLE
    ),
    WeakLevel(
        "registers",
        "linearizable",
        "reads beyond the drift bound",
        ("stalled leader clock",),
        Evidence.NOT_LINEARIZABLE,
    ),
    WeakLevel("lists", "stale", "strict serializability", ("isolate",), Evidence.NOT_SERIALIZABLE),
    WeakLevel(
        "sessions", "stale", "monotonic reads", ("isolate", "pause"), Evidence.OLDER_THAN_SESSION
    ),
    WeakLevel(
        "staleness", "unbounded", "bounded staleness", ("isolate", "pause"), Evidence.TOO_STALE
    ),
)


@dataclass(slots=True)
class Detection:
    """The result of searching for a violation.

    If none was found, `seed` is None, and `outcome` is the last run that failed in another way.
    """

    name: str
    description: str
    seed: int | None
    tried: int
    violation: Violation | None
    outcome: Outcome | None = None

    def __str__(self) -> str:
        if self.violation is None:
            return f"{self.name}: UNDETECTED in {self.tried} seeds"
        return f"{self.name}: seed {self.seed}: {self.summary}"

    @property
    def summary(self) -> str:
        """The first line of the violation, shortened for a table cell."""
        assert self.violation is not None, "no violation was detected"
        return self.violation.message.splitlines()[0][:MAX_MESSAGE_CHARS].replace("|", "/")

    def row(self) -> str:
        """Return a row of the Markdown table."""
        if self.violation is None:
            return f"| {self.name}: {self.description} | undetected in {self.tried} seeds | |"
        return f"| {self.name}: {self.description} | {self.seed} | {self.summary} |"


def find_bug(name: str, *, kind: str = "", start: int = 1, max_seeds: int = MAX_SEEDS) -> Detection:
    """Inject a bug, and run seeds until one reports the violation that the bug must cause."""
    bug = BUGS[name]
    runs = (
        _run(
            seed,
            kind,
            workloads=bug.workloads,
            faults=bug.faults,
            levels=bug.levels,
            bug=name,
        )
        for seed in range(start, start + max_seeds)
    )
    return _first_violation(name, bug.description, bug.evidence, runs, max_seeds)


def find_weak_level_violation(
    case: WeakLevel, *, kind: str = "", start: int = 1, max_seeds: int = MAX_SEEDS
) -> Detection:
    """Run a workload at a weak consistency level until a seed reports a violation."""
    runs = (
        _run(
            seed,
            kind,
            workloads=(case.workload,),
            faults=case.faults,
            levels={case.workload: case.level},
        )
        for seed in range(start, start + max_seeds)
    )
    return _first_violation(
        f"{case.workload} at {case.level}",
        f"breaks {case.guarantee}",
        case.evidence,
        runs,
        max_seeds,
    )


def run_search(report: Path | None, search: Callable[[], Detection]) -> Detection:
    """Run `search` in a worker process, and write its report.

    The returned result omits the run's outcome, which can't be pickled.
    """
    result = search()
    if result.outcome is not None and report is not None:
        write(result.outcome, report / result.name.replace(" ", "-"))
    return replace(result, outcome=None)


def _run(seed: int, kind: str, **options: object) -> Outcome:
    with network(kind) as net:
        return Run(seed, SECONDS, network=net, **options).run()  # type: ignore[arg-type]


def _first_violation(
    name: str, description: str, evidence: Evidence, runs: Iterable[Outcome], max_seeds: int
) -> Detection:
    failed = None
    for tried, outcome in enumerate(runs, 1):
        if outcome.violations:
            failed = outcome
            for log in outcome.logs.values():
                assert_bug_is_current(name, log)
        if violation := next(filter(evidence.is_shown_by, outcome.violations), None):
            return Detection(name, description, outcome.seed, tried, violation, outcome)
    return Detection(name, description, None, max_seeds, None, failed)
