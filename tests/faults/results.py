"""The statistics of a run, which are saved as JSON and used for the summary tables."""

import json
import os
import platform
import subprocess
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from tests.faults.lifecycle import RECOVERY_PHASES, Phase, phase_durations, phase_intervals
from tests.faults.run import FaultRecord, Outcome

GRACE_S: Final = 0.7
"""A write pause that starts up to this many seconds after a fault is attributed to the fault."""
LEAD_S: Final = 0.2
"""A write pause that starts up to this many seconds before a fault is attributed to the fault."""
MIN_PAUSE_S: Final = 0.005
"""Minimum interval between two writes that counts as a pause, in seconds."""
SUFFIX: Final = ".json"


@dataclass(frozen=True, slots=True)
class WritePause:
    """A period without an acknowledged write, and the seconds spent in each phase."""

    start: float = 0.0
    end: float = 0.0
    phases: dict[str, float] = field(default_factory=dict)

    @property
    def seconds(self) -> float:
        return self.end - self.start

    def time_in(self, *phases: Phase) -> float:
        """Return the total seconds spent in the given phases."""
        return sum(self.phases.get(phase.value, 0.0) for phase in phases)

    @property
    def recovery_time(self) -> float:
        """The number of seconds of this pause in which a majority was available."""
        return self.time_in(*RECOVERY_PHASES)

    def __str__(self) -> str:
        parts = [
            f"{phase.value} {self.time_in(phase):.2f}"
            for phase in Phase
            if self.time_in(phase) >= 0.005
        ]
        return f"{self.seconds:.2f} s ({', '.join(parts)})"


@dataclass(frozen=True, slots=True)
class FaultImpact:
    """An injected fault, and the longest write pause that it caused."""

    fault: str
    start: float
    end: float
    note: str
    alone: bool
    """Whether no other fault overlapped with this one."""
    pause: WritePause
    recovery_time: float
    """The longest recovery time among the pauses that the fault caused."""


@dataclass(frozen=True, slots=True)
class WorkloadCounts:
    """The number of operations of a workload, in total and by status."""

    name: str
    level: str
    operations: int
    status_counts: dict[str, int]
    concurrent_commits: int
    """Number of acknowledged BEGIN CONCURRENT transactions that contained a write."""


@dataclass(frozen=True, slots=True)
class Result:
    """The statistics of one run."""

    seed: int
    network: str
    nodes: int
    seconds: float
    writes: int
    executed: int
    inline: int
    replayed: int
    not_replayed: int
    """See `Outcome` for these four counts."""
    work: list[WorkloadCounts]
    faults: list[FaultImpact]
    longest: WritePause
    """The longest write pause of the run, regardless of its cause."""
    violations: list[str]
    machine: str
    commit: str

    @property
    def operations(self) -> int:
        return sum(item.operations for item in self.work)

    def save(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1) + "\n")


def inline_share(*results: Result) -> float:
    """Return the fraction of the executed writes and transactions that took the inline path."""
    return sum(item.inline for item in results) / max(1, sum(item.executed for item in results))


def result_of(outcome: Outcome) -> Result:
    """Compute the statistics of a run."""
    pauses = _write_pauses(outcome)
    faults = [_impact_of(injected, pauses, outcome) for injected in outcome.injected]
    work = [
        WorkloadCounts(
            item.label,
            item.level,
            item.operations,
            dict(item.status_counts()),
            item.concurrent_commits(),
        )
        for item in outcome.workloads
    ]
    return Result(
        seed=outcome.seed,
        network=outcome.network,
        nodes=outcome.nodes,
        seconds=outcome.seconds,
        writes=len(outcome.writes()),
        executed=outcome.executed,
        inline=outcome.inline,
        replayed=outcome.replayed,
        not_replayed=outcome.not_replayed,
        work=work,
        faults=faults,
        longest=longest_of(pauses),
        violations=[violation.message for violation in outcome.violations],
        machine=machine(),
        commit=commit(),
    )


def _impact_of(injected: FaultRecord, pauses: list[WritePause], outcome: Outcome) -> FaultImpact:
    """Summarize the write pauses that started during a fault.

    A pause that started earlier is attributed to another fault.
    """
    first, last = injected.start - LEAD_S, injected.end + GRACE_S
    own = [pause for pause in pauses if first <= pause.start < last]
    return FaultImpact(
        injected.fault,
        injected.start,
        injected.end,
        injected.note,
        is_alone(injected, outcome),
        longest_of(own),
        max((pause.recovery_time for pause in own), default=0.0),
    )


def _write_pauses(outcome: Outcome) -> list[WritePause]:
    """Return the pauses between consecutive acknowledged writes."""
    phases = phase_intervals(outcome.events)
    times = [0.0, *outcome.writes(), outcome.seconds]
    return [
        WritePause(
            first,
            last,
            {p.value: round(s, 4) for p, s in phase_durations(phases, first, last).items()},
        )
        for first, last in pairwise(times)
        if last - first > MIN_PAUSE_S
    ]


def longest_of(pauses: Iterable[WritePause]) -> WritePause:
    return max(pauses, key=lambda pause: pause.seconds, default=WritePause())


def is_alone(injected: FaultRecord, outcome: Outcome) -> bool:
    """Return whether no other fault overlapped with the fault `injected`."""
    first, last = injected.start - GRACE_S, injected.end + GRACE_S
    others = [item for item in outcome.injected if item is not injected]
    return all(item.start > last or item.end < first for item in others)


def load(path: Path) -> list[Result]:
    """Load the results from a file or a directory tree, sorted by seed."""
    paths = sorted(path.rglob("seed-*" + SUFFIX)) if path.is_dir() else [path]
    return sorted(map(_load_file, paths), key=lambda result: (result.seed, result.nodes))


def _load_file(path: Path) -> Result:
    data: dict[str, Any] = json.loads(path.read_text())
    faults = [
        FaultImpact(**{**item, "pause": WritePause(**item["pause"])}) for item in data["faults"]
    ]
    work = [WorkloadCounts(**item) for item in data["work"]]
    return Result(
        **{**data, "faults": faults, "work": work, "longest": WritePause(**data["longest"])}
    )


@cache
def machine() -> str:
    """Return a description of this machine."""
    return f"{os.cpu_count()} cores, {platform.system()}, Python {platform.python_version()}"


@cache
def commit() -> str:
    """Return the commit under test, or "unknown"."""
    if override := os.environ.get("RAFTSQL_COMMIT"):
        return override
    command = ["git", "rev-parse", "--short=8", "HEAD"]
    try:
        process = subprocess.run(
            command, cwd=Path(__file__).parent, capture_output=True, text=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return process.stdout.strip()
