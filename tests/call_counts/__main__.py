"""Count the Python calls per operation on the leader and on a follower.

The counts are deterministic. The exit status is 1 if one exceeds its stored value by more than 5%.
"""

import argparse
import gc
import sys
from math import fsum

from tests.call_counts import stored
from tests.call_counts.clock import Clock

ROW = "{:18}{:>24}{:>24}{:>24}{:>24}"


def main() -> str | None:
    clock = Clock()
    clock.install()
    from tests.call_counts.workloads import WORKLOADS, measure

    parser = argparse.ArgumentParser(prog="python -m tests.call_counts", description=__doc__)
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=", ".join(WORKLOADS))
    parser.add_argument("--functions", action="store_true", help="list each function's counts")
    parser.add_argument("--update", action="store_true", help="store the new counts")
    options = parser.parse_args()
    if unknown := set(options.workloads) - set(WORKLOADS):
        parser.error(f"unknown workload: {min(unknown)}; choose from {', '.join(WORKLOADS)}")

    gc.disable()  # A collection would run finalizers at arbitrary points.
    before, totals = stored.load(), stored.Totals()
    for name in options.workloads or WORKLOADS:
        totals[name] = {}
        for role, counts in measure(WORKLOADS[name], clock).items():
            for kind, functions in counts.items():
                totals[name][f"{role} {kind}"] = round(fsum(functions.values()), 2)
            if options.functions:
                print_functions(f"{name}, {role}", counts)
    print_table(totals, before)
    if options.update:
        stored.save(before | totals if options.workloads else totals)
        return None
    return stored.regressions(totals, before) or None


def print_functions(title: str, counts: dict[str, dict[str, float]]) -> None:
    print(f"{'calls':>8} {'first':>8}  {title}")
    for function, calls in sorted(counts["calls"].items()):
        print(f"{calls:8.2f} {counts['first calls'][function]:8.2f}  {function}")
    print()


def print_table(totals: stored.Totals, before: stored.Totals) -> None:
    """Print the counts, each with its change from the stored value."""
    print(ROW.format("per operation", *next(iter(totals.values()))))
    for name, columns in totals.items():
        cells = []
        for column, count in columns.items():
            old = before.get(name, {}).get(column, count)
            cells.append(
                f"{count:.2f}" if count == old else f"({count / old - 1:+.1%}) {count:.2f}"
            )
        print(ROW.format(name, *cells))


if __name__ == "__main__":
    sys.exit(main())
