"""Run Raft clusters in a deterministic simulation, and check their invariants."""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from functools import partial
from multiprocessing import get_context

from tests.simulator.injected_bugs import BUGS, find_bug
from tests.simulator.run import Outcome, simulate


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the simulations. Return 1 if an invariant is violated or a bug goes undetected."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("--seed", type=int, help="Run only this seed")
    parser.add_argument("--seeds", type=int, default=300, help="Number of seeds (default: 300)")
    parser.add_argument("--start", type=int, default=1, help="First seed (default: 1)")
    parser.add_argument("--jobs", type=int, default=2, help="Number of processes (default: 2)")
    parser.add_argument("--suspend", action="store_true", help="Also suspend machines")
    parser.add_argument("--verbose", action="store_true", help="With --seed, print every event")
    parser.add_argument(
        "--injected-bugs",
        nargs="*",
        choices=list(BUGS),
        metavar="NAME",
        help="Check that these injected bugs are detected (default: all)",
    )
    parser.add_argument(
        "--max-seeds", type=int, default=1000, help="Maximum seeds per bug (default: 1000)"
    )
    options = parser.parse_args(arguments)
    if options.injected_bugs is not None:
        names = options.injected_bugs or list(BUGS)
        return report_injected_bugs(names, options)
    if options.seed is not None:
        outcome = simulate(options.seed, trace=options.verbose, suspend=options.suspend)
        return report([outcome], verbose=options.verbose)
    return report(run_seeds(options.start, options.seeds, options.jobs, suspend=options.suspend))


def run_seeds(start: int, count: int, jobs: int, *, suspend: bool = False) -> Iterator[Outcome]:
    """Simulate `count` seeds on `jobs` processes, and yield the outcomes in seed order."""
    seeds, run = range(start, start + count), partial(simulate, suspend=suspend)
    if jobs <= 1:
        yield from map(run, seeds)
        return
    with get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap(run, seeds, chunksize=8)


def report(results: Iterator[Outcome] | Sequence[Outcome], *, verbose: bool = False) -> int:
    """Print each failure with the command that reproduces it, and then the totals."""
    started = time.perf_counter()
    count = failed = steps = commits = reads = elections = 0
    for outcome in results:
        count += 1
        steps, commits = steps + outcome.steps, commits + outcome.commits
        reads, elections = reads + outcome.reads, elections + outcome.elections
        if outcome.failure is not None:
            failed += 1
            if verbose:
                print(outcome.details)
            print(outcome.failure)
            suspend = " --suspend" * outcome.suspend
            print(f"python -m tests.simulator --seed {outcome.seed}{suspend}", flush=True)
    seconds = time.perf_counter() - started
    print(
        f"{count} seeds, {failed} failed: {steps} steps, {commits} commits, {reads} reads, "
        f"{elections} elections in {seconds:.1f} s ({seconds / max(count, 1):.3f} s per seed)"
    )
    return 1 if failed else 0


def report_injected_bugs(names: Sequence[str], options: argparse.Namespace) -> int:
    """Inject each bug, and print the first seed that detects it and the violated invariant."""
    undetected = 0
    print("| injected bug | description | violated invariant | seed |")
    print("|---|---|---|---|")
    find = partial(find_bug, start=options.start, max_seeds=options.max_seeds)
    with get_context("spawn").Pool(options.jobs) as pool:
        for detection in pool.imap(find, names):
            undetected += detection.seed is None
            seed = (
                f"UNDETECTED in {detection.tried} seeds"
                if detection.seed is None
                else str(detection.seed)
            )
            description = BUGS[detection.bug].description
            print(f"| {detection.bug} | {description} | {detection.failure} | {seed} |", flush=True)
    return 1 if undetected else 0


if __name__ == "__main__":
    sys.exit(main())
