"""Performance goals, and their evaluation against the results of a run.

A goal is either a ratio to another database in the same run, or an absolute value for raftsql. If
the run did not include a goal's workloads, the goal is reported as not measured.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.results import OURS, Row


class Results:
    """The results of a run, indexed by workload and system."""

    def __init__(self, rows: Sequence[Row], nodes: int) -> None:
        """Index the result rows. For raftsql, use the results of the cluster with `nodes` nodes."""
        self._rows = {
            (row.workload, row.by): row
            for row in rows
            if row.by != OURS or row.nodes == nodes or row.better_is_less
        }

    def ratio(self, workload: str, peer: str) -> float | None:
        """Return raftsql's rate for `workload` divided by the rate of the database `peer`."""
        ours, other = self._both(workload, peer)
        return None if ours is None or other is None else ours.rate / other.rate

    def latency_ratio(self, workload: str, peer: str) -> float | None:
        """Return the median latency of the database `peer` divided by raftsql's median latency."""
        ours, other = self._both(workload, peer)
        return None if ours is None or other is None else other.p50 / ours.p50

    def tail(self, workload: str) -> float | None:
        """Return raftsql's p99 latency for `workload` divided by its median latency."""
        ours = self._rows.get((workload, OURS))
        return None if ours is None else ours.p99 / ours.p50

    def rate(self, workload: str) -> float | None:
        """Return raftsql's result for `workload`, which is either a rate or a duration."""
        ours = self._rows.get((workload, OURS))
        return None if ours is None else ours.rate

    def _both(self, workload: str, peer: str) -> tuple[Row | None, Row | None]:
        return self._rows.get((workload, OURS)), self._rows.get((workload, peer))


@dataclass(frozen=True, slots=True)
class Goal:
    """A performance goal."""

    text: str
    measure: Callable[[Results], float | None]
    target: float
    less: bool = False
    """Whether the measured value must be below the target."""
    unit: str = "x"

    def line(self, results: Results) -> tuple[str, str, str, str]:
        """Return the description, target, measured value and status of the goal."""
        value = self.measure(results)
        target = f"{'<' if self.less else '>='} {self._format(self.target)}"
        if value is None:
            return self.text, target, "", "not measured"
        met = value < self.target if self.less else value >= self.target
        return self.text, target, self._format(value), "met" if met else "MISSED"

    def _format(self, value: float) -> str:
        if self.unit == "x":
            return f"x{value:.2f}"
        return f"{value:,.0f} {self.unit}" if value >= 100 else f"{value:.3f} {self.unit}"


GOALS = (
    Goal("64 clients' inserts vs. PostgreSQL",
         lambda run: run.ratio("insert, 64 clients", "postgresql"), 1.0),
    Goal("256 clients' inserts vs. rqlite",
         lambda run: run.ratio("insert, 256 clients", "rqlite"), 7.0),
    Goal("one client's median insert latency vs. etcd's put",
         lambda run: run.latency_ratio("insert, 1 client", "etcd"), 1.0),
    Goal("64 clients' inserts: p99 divided by median",
         lambda run: run.tail("insert, 64 clients"), 2.0, less=True),
    Goal("rows in transactions of 1,000 vs. rqlite",
         lambda run: run.ratio("batch of 1000 in a transaction", "rqlite"), 3.0),
    Goal("64 clients' quorum reads vs. rqlite",
         lambda run: run.ratio("quorum read, 64 clients", "rqlite"), 3.0),
    Goal("64 clients' local reads vs. PostgreSQL",
         lambda run: run.ratio("stale read, 64 clients", "postgresql"), 2.0),
    Goal("one client's median lease read latency vs. pyrqlite",
         lambda run: run.latency_ratio("linearizable read, 1 client", "pyrqlite"), 1.0),
    Goal("one client's insert vs. pyrqlite",
         lambda run: run.ratio("insert, 1 client", "pyrqlite"), 2.0),
    Goal("a result of 10,000 rows: rows per second",
         lambda run: run.rate("result of 10000 rows"), 1_000_000, unit="rows/s"),
    Goal("write pause after kill -9, worst",
         lambda run: run.rate("write pause after kill -9, worst"), 0.5, less=True, unit="s"),
    Goal("write pause after a graceful stop, worst",
         lambda run: run.rate("write pause after TERM, worst"), 0.05, less=True, unit="s"),
    Goal("4 processes' inserts vs. pyrqlite",
         lambda run: run.ratio("insert, 4 processes", "pyrqlite"), 1.0),
    Goal("16 processes' inserts vs. pyrqlite",
         lambda run: run.ratio("insert, 16 processes", "pyrqlite"), 1.0),
    Goal("16 processes' reads vs. pyrqlite",
         lambda run: run.ratio("linearizable read, 16 processes", "pyrqlite"), 1.0),
)  # fmt: skip
TITLES = ("goal", "target", "measured", "")


def table(rows: Sequence[Row], nodes: int) -> str:
    """Format the goals as a plain-text table."""
    results = Results(rows, nodes)
    lines = [TITLES, *(goal.line(results) for goal in GOALS)]
    widths = [max(len(line[k]) for line in lines) for k in range(len(TITLES))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def markdown(rows: Sequence[Row], nodes: int) -> str:
    """Format the goals as a Markdown table, with missed goals in bold."""
    results = Results(rows, nodes)
    lines = [f"| {' | '.join(TITLES)} |".replace("|  |", "| |"), "|---|---|---|---|"]
    for goal in GOALS:
        text, target, value, status = goal.line(results)
        status = "**missed**" if status == "MISSED" else status
        lines.append(f"| {text} | {target} | {value} | {status} |")
    return "\n".join(lines) + "\n"


def to_json(rows: Sequence[Row], nodes: int) -> list[dict[str, str]]:
    """Return the goals as dictionaries for JSON output."""
    results = Results(rows, nodes)
    names = ("goal", "target", "measured", "status")
    return [dict(zip(names, goal.line(results), strict=True)) for goal in GOALS]
