"""Renders a run as an HTML page with a timeline of faults, node states and client progress.

The page starts with the violations. Each violation has one row for each operation that demonstrates
it.
"""

from collections.abc import Iterable
from html import escape
from itertools import pairwise, zip_longest
from typing import Final

from tests.faults.drawing import Rows, legend, table
from tests.faults.history import NEVER_ENDED, Operation, Violation
from tests.faults.lifecycle import Phase, State, phase_intervals, states
from tests.faults.nemesis import FAULTS
from tests.faults.results import Result
from tests.faults.run import Outcome

BUCKETS: Final = 200
MIN_PAUSE_S: Final = 0.15
"""Minimum duration in seconds for a write pause to appear in the timeline."""
MAX_OPERATIONS: Final = 60
MAX_HEADING_CHARS: Final = 160
LAYERS: Final = {
    "databases": "#8c564b",
    "processes": "#c0392b", "links": "#2471a3", "loss": "#7d3c98", "delay": "#5dade2",
    "everything": "#1b2631", "disks": "#b9770e", "clocks": "#148f77", "members": "#616a6b",
}  # fmt: skip
NODE_COLORS: Final = {
    State.LEADER: "#1e8449", State.FOLLOWER: "#a9dfbf", State.STARTING: "#f5b041",
    State.PAUSED: "#af7ac5", State.DOWN: "#34495e",
}  # fmt: skip
PHASES: Final = {
    Phase.DOWN: ("#aab7b8", "a majority is down"),
    Phase.PARTITIONED: ("#d5d8dc", "no majority can communicate"),
    Phase.STARTING: ("#f5b041", "nodes are starting"),
    Phase.ELECTING: ("#e67e22", "election in progress"),
    Phase.RESUMING: ("#e74c3c", "leader available"),
}
STYLE: Final = """
body { font: 14px system-ui, sans-serif; margin: 2em auto; max-width: 1240px; color: #222; }
h1 { margin-bottom: .2em } h2 { margin: 1.4em 0 .4em; font-size: 17px }
svg { background: #fcfcfc; border: 1px solid #ddd; }
text { font: 12px system-ui, sans-serif; fill: #333; }
text.title { font-weight: 600 } text.tick { fill: #888; text-anchor: middle }
text.label { fill: #fff; font-size: 11px; pointer-events: none }
table { border-collapse: collapse; } td, th { padding: 3px 10px; border-bottom: 1px solid #e5e5e5;
text-align: left; vertical-align: top } th { font-weight: 600 }
.headline { font-size: 17px; padding: .5em .8em; border-left: 5px solid; background: #f7f7f7 }
.good { border-color: #1e8449 } .bad { border-color: #c0392b }
.legend span { margin-right: 1.3em; white-space: nowrap }
.legend i { display: inline-block; width: 12px; height: 12px; margin-right: 5px }
pre { background: #f6f6f6; padding: 1em; overflow: auto; }
"""


def page(outcome: Outcome, result: Result, text_report: str) -> str:
    """Return the HTML page for a run."""
    parts = [
        f"<!doctype html><meta charset=utf-8><title>seed {outcome.seed}</title>",
        f"<style>{STYLE}</style><h1>Seed {outcome.seed}</h1>",
        f"<p>{result.nodes} nodes, {escape(outcome.network)}, {outcome.seconds:.0f} s, "
        f"{result.operations} operations, {result.writes} writes applied</p>",
        _headline(outcome, result),
    ]
    for violation in outcome.violations:
        parts.append(f"<h2>{escape(violation.message[:MAX_HEADING_CHARS])}</h2>")
        if len(violation.message) > MAX_HEADING_CHARS:
            parts.append(f"<pre>{escape(violation.message)}</pre>")
        if violation.witness:
            parts.append(_draw_witness(violation))
    parts += ["<h2>Timeline</h2>", _run(outcome, result)]
    parts.append(legend((state.value, color) for state, color in NODE_COLORS.items()))
    parts += ["<h2>Faults</h2>", _faults(result)]
    parts += ["<h2>Workloads</h2>", _work(outcome)]
    parts.append(
        f"<details><summary>Text report</summary><pre>{escape(text_report)}</pre></details>"
    )
    return "\n".join(parts)


def _headline(outcome: Outcome, result: Result) -> str:
    count = len(outcome.violations)
    headline = f"Violations: {count}" if count else "No violations"
    kind = "bad" if count else "good"
    return (
        f'<p class="headline {kind}">{headline}. The longest write pause was '
        f"{escape(str(result.longest))}.</p>"
    )


def _run(outcome: Outcome, result: Result) -> str:
    last = max([outcome.seconds, *outcome.writes()[-1:], *(item.end for item in result.faults)])
    rows = Rows(0.0, last)
    rows.space("faults")
    _draw_faults(rows, result)
    rows.space("nodes")
    for node, intervals in states(outcome.events, last).items():
        rows.row(f"node {node}")
        for begin, end, state in intervals:
            rows.bar(begin, end, NODE_COLORS[state], f"{state.value}, {begin:.2f} to {end:.2f} s")
    rows.space("clients")
    _draw_write_pauses(rows, outcome, last)
    for workload in outcome.workloads:
        if not workload.history.operations:
            continue  # This workload keeps a ledger without timestamps.
        rows.row(f"{workload.label} ({workload.level[:6]})")
        counts = [0] * BUCKETS
        for item in workload.history.operations:
            if item.done:
                counts[min(BUCKETS - 1, int(item.end / last * BUCKETS))] += 1
        rows.columns(counts, "#2e86c1", "done")
    return rows.svg()


def _draw_faults(rows: Rows, result: Result) -> None:
    for layer, color in LAYERS.items():
        own = [item for item in result.faults if FAULTS[item.fault].layer == layer]
        if not own:
            continue
        rows.row(layer)
        for item, following in zip_longest(own, own[1:]):
            tooltip = (
                f"{item.fault}, {item.start:.2f} to {item.end:.2f} s; {item.note}; write pause "
            )
            free_until = following.start if following else rows.last
            rows.bar(
                item.start,
                item.end,
                color,
                f"{tooltip}{item.pause}",
                label=item.fault,
                free_until=free_until,
            )


def _draw_write_pauses(rows: Rows, outcome: Outcome, last: float) -> None:
    """Draw the write pauses, colored by the phase of the cluster."""
    rows.row("write pauses")
    phases = phase_intervals(outcome.events)
    for before, after in pairwise([0.0, *outcome.writes(), last]):
        if after - before < MIN_PAUSE_S:
            continue
        for begin, end, phase in phases:
            first, until = max(begin, before), min(end, after)
            if until > first:
                color, reason = PHASES[phase]
                tooltip = (
                    f"no writes from {before:.2f} to {after:.2f} s; {first:.2f} to {until:.2f} s"
                )
                rows.bar(first, until, color, f"{tooltip}: {reason}")


def _faults(result: Result) -> str:
    colors = legend((reason, color) for color, reason in PHASES.values())
    head = ("from", "to", "fault", "details", "write pause", "recovery time")
    rows = (
        (
            f"{item.start:.2f}",
            f"{item.end:.2f}",
            item.fault,
            item.note,
            str(item.pause),
            f"{item.recovery_time:.2f} s",
        )
        for item in result.faults
    )
    return table(head, rows) + colors


def _work(outcome: Outcome) -> str:
    head = ("workload", "level", "guarantee", "operations", "outcomes")
    rows = (
        (item.label, item.level, item.guarantee, str(item.operations), item.summary())
        for item in outcome.workloads
    )
    return table(head, rows)


def _draw_witness(violation: Violation) -> str:
    """Draw one row per operation. Indeterminate operations extend to the right edge."""
    witness = sorted(violation.witness, key=lambda item: item.start)[:MAX_OPERATIONS]
    rows = Rows(witness[0].start, _end(witness))
    for item in witness:
        rows.row(f"client {item.client}")
        end = min(item.end, rows.last)
        color = "#2e86c1" if item.done else "#b9770e"
        rows.bar(item.start, end, color, str(item))
        rows.annotate(end, _label(item))
    return rows.svg()


def _end(witness: Iterable[Operation]) -> float:
    """Return the end of the time axis, leaving room for the last operation's label."""
    starts = [item.start for item in witness]
    ends = [item.end for item in witness if item.end != NEVER_ENDED]
    last = max([*starts, *ends])
    return last + max(0.001, last - min(starts)) * 0.5


def _label(operation: Operation) -> str:
    outcome = f"→ {operation.result!r}" if operation.done else operation.status.value
    node = f" at {operation.node}" if operation.node else ""
    return f"{operation.name} {operation.key!r} {operation.argument!r} {outcome}{node}"[:90]
