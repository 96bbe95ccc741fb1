"""Checks random transactions under leader failures against their serial execution on sqlite3."""

import argparse
import logging
import sys
from collections import Counter

from tests.serial_oracle.simulation import TRANSACTIONS, simulate
from tests.support.overlap import MIN_RUNS, assert_overlap_reached

COMMAND = "python -m tests.serial_oracle"


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument(
        "--seeds", type=int, default=1, help=f"the number of runs of {TRANSACTIONS} transactions"
    )
    arguments = parser.parse_args()
    logging.disable(logging.WARNING)
    totals: Counter[str] = Counter()
    for seed in range(arguments.seed, arguments.seed + arguments.seeds):
        try:
            anomalies, counts = simulate(seed)
        except Exception as error:
            error.add_note(f"{COMMAND} --seed {seed}")
            raise
        for rule, description in anomalies:
            print(f"{COMMAND} --seed {seed}: {rule}: {description}", flush=True)
        totals.update(counts, anomalies=len(anomalies))
    for name, number in sorted(totals.items()):
        print(f"{number:7} {name}")
    if arguments.seeds >= MIN_RUNS:
        assert_overlap_reached(totals)
    return 1 if totals["anomalies"] else 0


if __name__ == "__main__":
    sys.exit(main())
