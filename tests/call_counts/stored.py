"""The stored counts, and the rule by which new counts are compared with them."""

import json
from pathlib import Path

PATH = Path(__file__).with_name("stored.json")
TOLERANCE = 0.05

Totals = dict[str, dict[str, float]]
"""The counts per operation, by workload and column. A column is, for example, "leader calls"."""


def load() -> Totals:
    return json.loads(PATH.read_text())


def save(totals: Totals) -> None:
    PATH.write_text(json.dumps(totals, indent=2) + "\n")


def regressions(totals: Totals, stored: Totals) -> str:
    """Describe the counts that exceed their stored values. Return "" if there are none."""
    grown = [
        (workload, f"{column} grew from {before:g} to {count:g}")
        for workload, columns in totals.items()
        for column, count in columns.items()
        if count > (before := stored.get(workload, {}).get(column, 0)) * (1 + TOLERANCE)
    ]
    if not grown:
        return ""
    command = "python -m tests.call_counts"
    return "\n".join(
        [
            f"Python calls per operation exceed the stored counts by more than {TOLERANCE:.0%}:",
            *(f"  {workload}: {change}" for workload, change in grown),
            "To find the new calls, run this with and without your change, and diff the outputs:",
            f"  {command} --functions {grown[0][0]}",
            f"If the calls are necessary, run this and commit tests/call_counts/{PATH.name}:",
            f"  {command} --update",
        ]
    )
