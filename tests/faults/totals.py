"""Summarizes saved results in three Markdown tables: rounds, workloads and faults."""

from collections import Counter
from collections.abc import Iterable

from tests.faults.lifecycle import Phase
from tests.faults.results import FaultImpact, Result, inline_share, longest_of

MIN_INLINE_SHARE = 0.15
"""Minimum fraction of the writes that must take the inline path. A slow job turns that path off for
ten seconds, so the runs on an overloaded machine would test little more than the slow path.
The workloads also send scripts, which can never run inline."""


class Totals:
    """The results of several runs. `str()` formats them as tables."""

    def __init__(self, results: Iterable[Result] = ()) -> None:
        self.results = list(results)

    def add(self, result: Result) -> None:
        self.results.append(result)

    @property
    def covers_inline_path(self) -> bool:
        return inline_share(*self.results) >= MIN_INLINE_SHARE

    def __str__(self) -> str:
        results = self.results
        minutes = sum(result.seconds for result in results) / 60
        operations = sum(result.operations for result in results)
        faults = sum(len(result.faults) for result in results)
        violations = sum(len(result.violations) for result in results)
        lines = [
            f"{len(results)} rounds, {minutes:.1f} minutes under load, {operations} operations, "
            f"{faults} faults, {violations} violations ({', '.join(self._environments())})",
            "",
            f"{inline_share(*results):.0%} of the writes and transactions took the inline path.",
            f"The driver replayed {sum(item.replayed for item in results)} lost transactions, and "
            f"could not replay {sum(item.not_replayed for item in results)}.",
            "",
            *self._rounds(),
            "",
            *self._work(),
            "",
            *self._faults(),
        ]
        return "\n".join(lines)

    def _environments(self) -> list[str]:
        """Return the distinct machines and commits of the runs."""
        return sorted({f"{item.machine}, commit {item.commit}" for item in self.results})

    def _rounds(self) -> list[str]:
        lines = [
            "| seed | nodes | network | operations | writes applied | faults | longest write pause "
            "| longest recovery time | violations |",
            "|---|---|---|---|---|---|---|---|---|",
        ]
        for item in self.results:
            recovery_time = max((impact.recovery_time for impact in item.faults), default=0.0)
            lines.append(
                f"| {item.seed} | {item.nodes} | {item.network} | {item.operations} | "
                f"{item.writes} | {len(item.faults)} | {item.longest} | "
                f"{recovery_time:.2f} s | {len(item.violations)} |"
            )
        return lines

    def _work(self) -> list[str]:
        totals: dict[str, Counter[str]] = {}
        for result in self.results:
            for item in result.work:
                total = totals.setdefault(item.name, Counter())
                total.update(item.status_counts)
                total["operations"] += item.operations
                total["concurrent"] += item.concurrent_commits
        lines = [
            "| workload | operations | succeeded | outcome unknown | failed | concurrent commits |",
            "|---|---|---|---|---|---|",
        ]
        for name, total in totals.items():
            status_counts = " | ".join(
                str(total[status]) for status in ("done", "unknown", "never")
            )
            lines.append(
                f"| {name} | {total['operations']} | {status_counts} | {total['concurrent']} |"
            )
        return lines

    def _faults(self) -> list[str]:
        by_fault: dict[str, list[FaultImpact]] = {}
        for result in self.results:
            for item in result.faults:
                by_fault.setdefault(item.fault, []).append(item)
        lines = [
            "| fault | count | write pause: median, longest | phases of the longest pause: "
            "down or partitioned, starting, electing, resuming | recovery time: median, longest | "
            "recovery time without overlapping faults: median, longest |",
            "|---|---|---|---|---|---|",
        ]
        for name, impacts in sorted(by_fault.items(), key=lambda entry: -len(entry[1])):
            lines.append(f"| {name} | {len(impacts)} | {_format_impacts(impacts)} |")
        return lines


def _format_impacts(impacts: list[FaultImpact]) -> str:
    worst = longest_of(item.pause for item in impacts)
    parts = (
        worst.time_in(Phase.DOWN, Phase.PARTITIONED),
        worst.time_in(Phase.STARTING),
        worst.time_in(Phase.ELECTING),
        worst.time_in(Phase.RESUMING),
    )
    alone = [item.recovery_time for item in impacts if item.alone]
    return " | ".join(
        (
            _median_and_maximum([item.pause.seconds for item in impacts]),
            ", ".join(f"{part:.2f}" for part in parts),
            _median_and_maximum([item.recovery_time for item in impacts]),
            _median_and_maximum(alone),
        )
    )


def _median_and_maximum(values: list[float]) -> str:
    values = sorted(values)
    return f"{values[len(values) // 2]:.2f} s, {values[-1]:.2f} s" if values else ""
