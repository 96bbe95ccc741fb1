"""Run complete replicas, including SQLite, in a deterministic simulation."""

from __future__ import annotations

import argparse
import logging
import sys
import time

from tests.simulator.replicas.injected_bugs import BUGS, find_bug
from tests.simulator.replicas.simulation import simulate


def main() -> int:
    """Run the simulations. Return 1 if an invariant is violated or a bug goes undetected."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.replicas", description=__doc__)
    parser.add_argument("--seed", type=int, help="Run only this seed")
    parser.add_argument("--seeds", type=int, default=50, help="Number of seeds (default: 50)")
    parser.add_argument("--start", type=int, default=1, help="First seed (default: 1)")
    parser.add_argument("--verbose", action="store_true", help="With --seed, print every event")
    parser.add_argument("--corrupt", action="store_true", help="Repeatedly corrupt one node's data")
    parser.add_argument("--chunked", action="store_true", help="Use a tiny chunk size")
    parser.add_argument(
        "--injected-bugs", action="store_true", help="Check that every injected bug is detected"
    )
    options = parser.parse_args()
    logging.disable()
    if options.injected_bugs:
        return report_injected_bugs()
    single_seed = options.seed is not None
    seeds = [options.seed] if single_seed else range(options.start, options.start + options.seeds)
    modes = {"corrupt": options.corrupt, "chunked": options.chunked}
    command = " ".join([parser.prog, *(f"--{mode}" for mode, is_on in modes.items() if is_on)])
    started = time.perf_counter()
    failed = counts = transactions = reads = snapshots = crashes = 0
    for seed in seeds:
        outcome = simulate(seed, trace=options.verbose and single_seed, **modes)
        counts, transactions = counts + outcome.counts, transactions + outcome.transactions
        reads, snapshots = reads + outcome.reads, snapshots + outcome.snapshots
        crashes += outcome.crashes
        if outcome.failure is not None:
            failed += 1
            if single_seed:
                print(outcome.details)
            print(f"{outcome.failure}\n{command} --seed {seed}", flush=True)
    seconds = time.perf_counter() - started
    print(
        f"{len(seeds)} seeds, {failed} failed: {counts} increments, {transactions} transactions, "
        f"{reads} reads, {snapshots} snapshots installed, {crashes} crashes in {seconds:.1f} s"
    )
    return 1 if failed else 0


def report_injected_bugs() -> int:
    """Inject each bug, and print the first seed and the invariant that detect it."""
    undetected = 0
    for name in BUGS:
        outcome = find_bug(name)
        undetected += outcome is None
        result = "UNDETECTED" if outcome is None else f"seed {outcome.seed}: {outcome.failure}"
        print(f"{name}: {result}", flush=True)
    return 1 if undetected else 0


if __name__ == "__main__":
    sys.exit(main())
