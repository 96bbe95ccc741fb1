"""Runs the archive's simulator: `python -m tests.simulator.archive --seeds 100`."""

import argparse
import logging
import sys
import traceback
from collections import Counter

from tests.simulator.archive.simulation import simulate


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare restores from the archive with a ledger.")
    parser.add_argument("--seed", type=int, default=0, help="The first seed")
    parser.add_argument("--seeds", type=int, default=1, help="The number of simulations")
    parser.add_argument("--verbose", action="store_true", help="Print the events")
    options = parser.parse_args()
    logging.disable(logging.ERROR)
    counts, failures = Counter[str](), 0
    for seed in range(options.seed, options.seed + options.seeds):
        try:
            counts += simulate(seed, print) if options.verbose else simulate(seed)
        except Exception as error:
            failures += 1
            traceback.print_exception(error, limit=None if options.verbose else -1, chain=False)
    for result, count in sorted(counts.items()):
        print(f"{count:8}  {result}")
    print(f"{options.seeds - failures} of {options.seeds} simulations passed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
