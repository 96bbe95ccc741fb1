"""Runs rounds of random SQL, for example: `python -m tests.fuzz replicas --minutes 10`.

The fuzzers are `replicas`, `permissions`, `concurrent` and `cluster`. Each round runs in its own
process, because a statement may crash the process. A failure is reported with the seed that
reproduces it. The report also shows the last statement or phase that was started, or for
`replicas`, the steps that are needed for the failure.
"""

import argparse
import json
import multiprocessing
import os
import sys
import tempfile
import time
import traceback
from collections import Counter
from pathlib import Path
from typing import Final

from raftsql.sql import tree
from tests.fuzz import cluster, concurrent, permissions, replicas
from tests.support.overlap import MIN_RUNS, assert_overlap_reached

KINDS: Final = {
    "replicas": replicas.run_round,
    "permissions": permissions.run_round,
    "concurrent": concurrent.run_round,
    "cluster": cluster.run_round,
}
MAX_ROUND_SECONDS: Final = 180


def main() -> int:
    """Run rounds until the time or round limit is reached. Return 1 if any round failed."""
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz")
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--minutes", type=float, default=1)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=1 << 30)
    options = parser.parse_args()
    os.environ["TZ"] = "UTC"
    time.tzset()
    # Import sqlglot once, before forking.
    tree.load()
    if options.kind == "cluster":
        for server in cluster.FORKS:
            server.begin()
    deadline, failed, rounds = time.monotonic() + options.minutes * 60, 0, 0
    totals: Counter[str] = Counter()
    while rounds < options.rounds and time.monotonic() < deadline:
        failure = run_round(options.kind, options.seed + rounds, totals)
        if failure:
            failed += 1
            print(f"{options.kind}, seed {options.seed + rounds}: {failure}", flush=True)
        rounds += 1
    print(f"{options.kind}: {rounds} rounds from seed {options.seed}, {failed} failed")
    if options.kind in ("replicas", "concurrent"):
        print(", ".join(f"{count} {name}" for name, count in sorted(totals.items())))
        if rounds >= MIN_RUNS:
            assert_overlap_reached(totals)
    return int(failed > 0)


def run_round(kind: str, seed: int, totals: Counter[str]) -> str:
    """Run one round in a child process. Return the failure report, or "" if it passed.

    Add the round's counts, if it has any, to `totals`.
    """
    with tempfile.TemporaryDirectory(prefix="fuzz-") as name:
        directory = Path(name)
        context = multiprocessing.get_context("fork")
        process = context.Process(target=_child, args=(kind, seed, directory))
        process.start()
        process.join(MAX_ROUND_SECONDS)
        if process.is_alive():
            process.kill()
            process.join()
        if process.exitcode == 0:
            if (counts := directory / "counts").exists():
                totals.update(json.loads(counts.read_text()))
            return ""
        notes = [directory / "last", directory / "traceback"]
        return "\n".join(
            [f"exit code {process.exitcode}", *(n.read_text() for n in notes if n.exists())]
        )


def _child(kind: str, seed: int, directory: Path) -> None:
    def note(sql: str) -> None:
        (directory / "last").write_text(sql)

    try:
        summary = KINDS[kind](directory, seed, note)
        if isinstance(summary, Counter):
            (directory / "counts").write_text(json.dumps(summary))
        if "FUZZ_VERBOSE" in os.environ:
            print(f"seed {seed}: {summary}", flush=True)
    except replicas.Reproduction as reproduction:
        (directory / "last").write_text(str(reproduction))
        sys.exit(1)
    except BaseException:
        (directory / "traceback").write_text(traceback.format_exc()[-2500:])
        sys.exit(1)


if __name__ == "__main__":
    sys.exit(main())
