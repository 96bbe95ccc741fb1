"""Run complete replicas, including SQLite, in a deterministic simulation."""

import argparse
import logging
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from multiprocessing import get_context

from tests.simulator.replicas.injected_bugs import BUGS, DEFAULT_SEED, KNOWN_SEEDS, find_bug
from tests.simulator.replicas.simulation import Scenario, simulate
from tests.support.overlap import MIN_RUNS, assert_overlap_reached


def main() -> int:
    """Run the simulations. Return 1 if an invariant is violated or a bug goes undetected."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator.replicas", description=__doc__)
    parser.add_argument("--seed", type=int, help="Run only this seed")
    parser.add_argument("--seeds", type=int, default=50, help="Number of seeds (default: 50)")
    parser.add_argument("--start", type=int, default=1, help="First seed (default: 1)")
    parser.add_argument("--jobs", type=int, default=2, help="Number of processes (default: 2)")
    parser.add_argument("--verbose", action="store_true", help="With --seed, print every event")
    parser.add_argument("--corrupt", action="store_true", help="Repeatedly corrupt one node's data")
    parser.add_argument("--chunked", action="store_true", help="Use a tiny chunk size")
    parser.add_argument("--mixed", action="store_true", help="Restart nodes with other builds")
    parser.add_argument("--slow", action="store_true", help="Let followers apply entries slowly")
    parser.add_argument("--uneven", action="store_true", help="Mix light and heavy writes")
    parser.add_argument(
        "--injected-bugs", action="store_true", help="Check that every injected bug is detected"
    )
    options = parser.parse_args()
    logging.disable()
    if options.injected_bugs:
        return report_injected_bugs(options.jobs)
    single_seed = options.seed is not None
    seeds = [options.seed] if single_seed else range(options.start, options.start + options.seeds)
    modes = {mode: getattr(options, mode) for mode in ("corrupt", "chunked", "mixed", "slow")}
    flags = [f"--{mode}" for mode in (*modes, "uneven") if getattr(options, mode)]
    command = " ".join([parser.prog, *flags])
    scenario = Scenario.UNEVEN_COSTS if options.uneven else Scenario.RANDOM_FAULTS
    started = time.perf_counter()
    failed = counts = transactions = reads = snapshots = crashes = mixed_commits = throttled = 0
    concurrent_commits: Counter[str] = Counter()
    maintenance: Counter[str] = Counter()
    comebacks: Counter[str] = Counter()
    overlap: Counter[str] = Counter()
    run = partial(simulate, trace=options.verbose and single_seed, scenario=scenario, **modes)
    for outcome in parallel_map(run, seeds, 1 if single_seed else options.jobs):
        concurrent_commits += outcome.concurrent_commits
        counts, transactions = counts + outcome.counts, transactions + outcome.transactions
        reads, snapshots = reads + outcome.reads, snapshots + outcome.snapshots
        crashes += outcome.crashes
        throttled += outcome.throttled
        comebacks[str(outcome.comeback)] += 1
        maintenance += outcome.maintenance
        overlap += outcome.overlap
        mixed_commits += outcome.mixed_commits.total()
        if outcome.failure is not None:
            failed += 1
            if single_seed:
                print(outcome.details)
            print(f"{outcome.failure}\n{command} --seed {outcome.seed}", flush=True)
    seconds = time.perf_counter() - started
    print(
        f"{len(seeds)} seeds, {failed} failed: {counts} increments, {transactions} transactions, "
        f"{reads} reads, {snapshots} snapshots installed, {crashes} crashes in {seconds:.1f} s"
    )
    endings = ", ".join(f"{count} {ending}" for ending, count in concurrent_commits.most_common())
    print(f"COMMITs of concurrent transactions: {endings or 'none'}")
    print(f"Commits that were pending with the other kind of writer: {mixed_commits}")
    print(f"Maintenance: {dict(maintenance)}")
    print(f"Work on top of pending commits: {dict(overlap)}")
    if len(seeds) >= MIN_RUNS and not options.uneven:
        assert_overlap_reached(overlap)
    if options.slow:
        print(f"Seeds in which flow control delayed the steady load: {throttled}")
        print(f"Followers that left under that load: {dict(comebacks)}")
    return 1 if failed else 0


def parallel_map[T, R](function: Callable[[T], R], items: Iterable[T], jobs: int) -> Iterator[R]:
    """Call a function for each item on `jobs` processes, and yield the results in order."""
    if jobs <= 1:
        yield from map(function, items)
        return
    with get_context("spawn").Pool(jobs, initializer=logging.disable) as pool:
        yield from pool.imap(function, items)


def report_injected_bugs(jobs: int) -> int:
    """Inject each bug, and print the first seed that detects it and the violated invariant."""
    undetected, new_seeds = 0, []
    for name, outcome in zip(BUGS, parallel_map(find_bug, BUGS, jobs), strict=True):
        undetected += outcome is None
        result = "UNDETECTED" if outcome is None else f"seed {outcome.seed}: {outcome.failure}"
        print(f"{name}: {result}", flush=True)
        if outcome is not None and outcome.seed != KNOWN_SEEDS.get(name, DEFAULT_SEED):
            new_seeds.append(f'    "{name}": {outcome.seed},')
    if new_seeds:
        print("\nUpdate these entries of KNOWN_SEEDS:", *new_seeds, sep="\n")
    return 1 if undetected else 0


if __name__ == "__main__":
    sys.exit(main())
