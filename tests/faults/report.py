"""Writes the report of a run: a summary line, a text report and an HTML timeline."""

import tempfile
from collections import Counter
from pathlib import Path
from typing import Final

from tests.faults.results import SUFFIX, Result, inline_share, result_of
from tests.faults.run import Outcome
from tests.faults.timeline import page

MAX_VIOLATIONS: Final = 20


def summary(result: Result) -> str:
    """Return a one-line summary of a run."""
    counts = Counter(impact.fault for impact in result.faults)
    faults = ", ".join(f"{name} {count}" for name, count in sorted(counts.items()))
    return (
        f"seed {result.seed}: {result.nodes} nodes, {result.seconds:.0f} s, "
        f"{result.operations} operations, {result.writes} writes applied, "
        f"{inline_share(result):.0%} inline, "
        f"longest write pause {result.longest}; "
        f"{faults or 'no faults'}; {len(result.violations)} violations"
    )


def text(outcome: Outcome) -> str:
    """Return the full text report of a run."""
    result = result_of(outcome)
    lines = [summary(result), "", f"network: {outcome.network}", "", "schedule"]
    lines += [f"  {scheduled}" for scheduled in outcome.plan]
    lines += ["", "faults, with the longest write pause that each caused"]
    for impact in result.faults:
        lines.append(
            f"  {impact.start:7.2f} - {impact.end:7.2f}  {impact.fault:<16} "
            f"write pause {impact.pause}  {impact.note}"
        )
    lines += ["", "workloads"]
    for workload in outcome.workloads:
        lines.append(f"  {workload.label:<15} {workload.level:<13} {workload.summary()}")
    lines += ["", "violations" if outcome.violations else "no violations"]
    lines += [f"  {violation}" for violation in outcome.violations[:MAX_VIOLATIONS]]
    if len(outcome.violations) > MAX_VIOLATIONS:
        lines.append(f"  and {len(outcome.violations) - MAX_VIOLATIONS} more")
    return "\n".join(lines) + "\n"


def write(outcome: Outcome, directory: Path | None) -> Path:
    """Write the text, HTML and JSON reports and the node logs. Return the text report's path.

    If `directory` is None, a temporary directory is created.
    """
    directory = directory or Path(tempfile.mkdtemp(prefix="raftsql-faults-"))
    directory.mkdir(parents=True, exist_ok=True)
    path, result = directory / f"seed-{outcome.seed}.txt", result_of(outcome)
    path.write_text(text(outcome))
    path.with_suffix(".html").write_text(page(outcome, result, text(outcome)))
    result.save(path.with_suffix(SUFFIX))
    for number, log in outcome.logs.items():
        path.with_name(f"seed-{outcome.seed}-node{number}.log").write_text(log)
    return path
