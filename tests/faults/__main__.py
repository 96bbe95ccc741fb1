"""Run Jepsen-style fault tests against real raftsql processes.

Each round starts a new cluster, runs the workloads while a fault injector (the nemesis) disrupts
the cluster, and checks the recorded histories. A seed determines the schedule of faults. At the
first violation, the command writes a report and exits with status 1.
"""

import argparse
import signal
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from tests.faults import detection
from tests.faults.injected_bugs import BUGS
from tests.faults.nemesis import CHILD_FAULTS, FAULTS
from tests.faults.networks import network
from tests.faults.report import summary, write
from tests.faults.results import load, result_of
from tests.faults.run import Outcome, Run, beyond_drift_bound
from tests.faults.totals import MIN_INLINE_SHARE, Totals
from tests.faults.workloads import WORKLOADS

ROUND_S = 40.0


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.faults", description=__doc__)
    add = parser.add_argument
    add("--minutes", type=float, default=0.0, help="Start new rounds for this many minutes")
    add("--rounds", type=int, default=1, help="Minimum number of rounds (default: 1)")
    add("--seed", type=int, default=1, help="Seed of the first round (default: 1)")
    add("--seconds", type=float, default=ROUND_S, help="Seconds per round (default: %(default)g)")
    add("--nodes", type=int, default=3, help="Number of nodes (default: 3)")
    add(
        "--databases",
        type=int,
        default=1,
        help="Number of databases that run the workloads (default: 1). With more than one, "
        "other databases are created and dropped, single databases fail, and nodes are replaced",
    )
    add(
        "--mixed",
        action="store_true",
        help="Vary the rounds by seed: every third has five nodes, every sixth uses proxies, "
        "every sixth checks local reads, and every sixth checks quorum reads with clock drift "
        "beyond the limit",
    )
    add(
        "--workload",
        action="append",
        choices=list(WORKLOADS),
        default=[],
        help="Workload to run, repeatable (default: all except local-reads, which runs alone)",
    )
    add(
        "--level",
        action="append",
        default=[],
        metavar="WORKLOAD=LEVEL",
        help="Consistency level of a workload's reads. A level that is too weak causes violations",
    )
    add(
        "--fault",
        action="append",
        choices=list(FAULTS),
        default=[],
        help="Fault to inject, repeatable (default: all that respect the clock drift limit and "
        "don't target the local node)",
    )
    add(
        "--network",
        choices=["namespaces", "proxies", "regions"],
        default="",
        help="Kind of network (default: namespaces if available). Regions are 80 ms apart",
    )
    add("--inject", default="", metavar="BUG", help=f"Bug to inject: {', '.join(BUGS)}")
    add(
        "--injected-bugs",
        action="store_true",
        help="Check that injected bugs are detected: all, or the comma-separated list in --inject",
    )
    add(
        "--weak-levels",
        action="store_true",
        help="Check that the checkers reject consistency levels that are too weak",
    )
    add("--jobs", type=int, default=1, help="Number of bugs to check concurrently (default: 1)")
    add("--report", type=Path, metavar="DIR", help="Directory to write the reports to")
    add("--summary", type=Path, metavar="DIR", help="Summarize the reports in DIR, and exit")
    options = parser.parse_args()
    for name in options.workload:
        if WORKLOADS[name].runs_alone and len(options.workload) > 1:
            parser.error(f"the workload {name} can't run with other workloads; select only one")
    if options.databases < 2 and {*options.fault} & {*CHILD_FAULTS, "replace node"}:
        parser.error("the selected faults need several databases; pass --databases 3")
    return options


def main() -> int:
    """Run the command, and return its exit status."""
    options = parse_options()
    if options.summary is not None:
        print(Totals(load(options.summary)))
        return 0
    # Turn SIGTERM into KeyboardInterrupt, so that the nodes and the network are cleaned up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    return (
        _detect_bugs(options)
        if options.injected_bugs or options.weak_levels
        else _run_rounds(options)
    )


def _detect_bugs(options: argparse.Namespace) -> int:
    """Check that the tests detect each injected bug and each deliberately weak consistency level.

    Return 1 if any goes undetected.
    """
    names = options.inject.split(",") if options.inject else list(BUGS)
    searches = [
        partial(detection.find_bug, name, kind=options.network)
        for name in names
        if options.injected_bugs
    ]
    if options.weak_levels:
        searches += [
            partial(detection.find_weak_level_violation, case, kind=options.network)
            for case in detection.WEAK_LEVELS
        ]
    detections = []
    with ProcessPoolExecutor(options.jobs, mp_context=get_context("spawn")) as pool:
        for result in pool.map(partial(detection.run_search, options.report), searches):
            detections.append(result)
            print(result, flush=True)
    header = "| injected bug | seed | detected as |\n|---|---|---|"
    tables = "\n".join([header, *(result.row() for result in detections)])
    print(f"\n{tables}")
    return 1 if any(result.violation is None for result in detections) else 0


def _run_rounds(options: argparse.Namespace) -> int:
    """Run rounds until the time is up or a violation is found, and print the totals."""
    end, seed = time.monotonic() + options.minutes * 60, options.seed
    totals = Totals()
    try:
        return _run_until(end, seed, options, totals)
    finally:
        print(f"\n{totals}")


def _run_until(end: float, seed: int, options: argparse.Namespace, totals: Totals) -> int:
    last = seed + options.rounds
    while True:
        outcome = _run_round(seed, options)
        result = result_of(outcome)
        print(summary(result), flush=True)
        totals.add(result)
        if options.report is not None or outcome.violations:
            print(f"report: {write(outcome, options.report)}", flush=True)
        seed += 1
        if outcome.violations:
            return 1
        if seed >= last and time.monotonic() >= end:
            break
    if not totals.covers_inline_path:
        print(f"less than {MIN_INLINE_SHARE:.0%} of the writes were inline; use an idle machine")
    return 0 if totals.covers_inline_path else 1


def _run_round(seed: int, options: argparse.Namespace) -> Outcome:
    five_nodes, through_proxies = options.mixed and seed % 3 == 0, options.mixed and seed % 6 == 5
    with network("proxies" if through_proxies else options.network) as net:
        if options.mixed and seed % 6 == 2:
            return beyond_drift_bound(
                seed, options.seconds, net, options.workload, options.databases
            ).run()
        checks_local_reads = options.mixed and seed % 6 == 4 and not options.workload
        return Run(
            seed,
            options.seconds,
            network=net,
            workloads=["local-reads"] if checks_local_reads else options.workload,
            faults=options.fault,
            levels=dict(pair.split("=", 1) for pair in options.level),
            nodes=5 if five_nodes else options.nodes,
            databases=options.databases,
            bug=options.inject,
        ).run()


if __name__ == "__main__":
    sys.exit(main())
