"""Run Django's own test suite on a three-node cluster, and use a second cluster as Django's other
database.

    pip download --no-binary django --no-deps django==6.1.4
    python -m tests.django --source django-6.1.4 [--all | LABEL ...] [--results FILE]

Without labels, a core subset runs, which takes about two minutes. The tests import Django from the
source directory. Some tests are skipped unless the packages in Django's
`tests/requirements/py3.txt` are installed.

Each label runs in its own process and appends a line to the results file. Labels that already have
a line are skipped, so repeating the command resumes an interrupted run.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.databases.hosts import call
from tests.support.nodes import Nodes

HERE: Final = Path(__file__).parent
ROOT: Final = HERE.parents[1]

CORE: Final = [
    "basic",
    "lookup",
    "transactions",
    "select_for_update",
    "introspection",
    "get_or_create",
]

SKIPPED: Final = {
    "gis_tests": "requires a spatial database",
    "import_error_package": "contains only code that other tests import",
    "test_runner_apps": "contains only code that other tests run",
}

COLUMNS: Final = ("ran", "failures", "errors", "skipped", "expected", "seconds")
"""The result columns. `expected` counts expected failures, and `seconds` includes setup."""

LABEL_TIMEOUT_S: Final = 3600
"""Timeout in seconds for one label."""


def all_labels(source: Path) -> list[str]:
    """Return all test labels (the names of Django's test packages) in alphabetical order."""
    found = {file.parent.name for file in (source / "tests").glob("*/__init__.py")}
    return sorted(found - SKIPPED.keys())


def run(source: Path, label: str, urls: Iterable[str]) -> list[int]:
    """Run one label in a subprocess and return its counts in the order of `COLUMNS`."""
    with tempfile.TemporaryDirectory() as directory:
        counts = Path(directory) / "counts"
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(HERE), str(source)]),
            "RAFTSQL_SUITE_URLS": " ".join(urls),
            "RAFTSQL_SUITE_COUNTS": str(counts),
        }
        # Cache bytecode, or every process would compile Django again.
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [sys.executable, "-W", "ignore", "runtests.py", "--settings=suite"]
        command += ["--parallel=1", "--noinput", "--timing", label]
        started = time.monotonic()
        try:
            subprocess.run(command, cwd=source / "tests", env=environment, timeout=LABEL_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            print(f"{label}: timed out after {LABEL_TIMEOUT_S} s")
        # A process that exits before its tests finish writes no counts.
        written = counts.read_text().split() if counts.exists() else [0, 0, 1, 0, 0]
        return [*map(int, written), round(time.monotonic() - started)]


def run_missing(source: Path, labels: Iterable[str], urls: Iterable[str], results: Path) -> None:
    """Run the labels that are missing from the results file, and append their counts."""
    for label in labels:
        if label not in read(results):
            numbers = run(source, label, urls)
            with results.open("a") as file:
                file.write("\t".join([label, *map(str, numbers)]) + "\n")


def read(results: Path) -> dict[str, list[int]]:
    """Return the counts for each label in a results file."""
    lines = [line.split("\t") for line in results.read_text().splitlines()]
    return {label: [int(number) for number in numbers] for label, *numbers in lines}


def table(results: dict[str, list[int]]) -> str:
    """Format the counts for each label and their totals."""
    totals = [sum(column) for column in zip(*results.values(), strict=True)]
    rows = [("label", COLUMNS), *results.items(), (f"{len(results)} labels", totals)]
    return "\n".join(f"{name:28}" + "".join(f"{n:>10}" for n in numbers) for name, numbers in rows)


def main() -> int:
    """Run the suite and print a table. Return 1 if any test failed."""
    parser = argparse.ArgumentParser("python -m tests.django", description=__doc__)
    parser.add_argument(
        "--source", type=Path, required=True, help="Directory containing Django's source"
    )
    parser.add_argument("--all", action="store_true", help="Run every label, which takes hours")
    parser.add_argument("--results", type=Path, help="Results file, with one line per label")
    parser.add_argument("labels", nargs="*", metavar="LABEL")
    options = parser.parse_args()
    source = options.source.resolve()
    labels = all_labels(source) if options.all else options.labels or CORE
    with tempfile.TemporaryDirectory() as directory, Nodes(3) as nodes, Nodes(1) as second:
        file: Path = options.results or Path(directory) / "results"
        file.touch()
        urls = nodes.url, second.url
        for url in urls:  # The suite may connect to NAME before it creates the test databases.
            call(url, "CreateDatabase", name="real")
        run_missing(source, labels, urls, file)
        results = read(file)
    print(table(results))
    if options.all:
        print(*(f"skipping {label}: it {reason}" for label, reason in SKIPPED.items()), sep="\n")
    return int(any(failures or errors for _, failures, errors, *_ in results.values()))


if __name__ == "__main__":
    raise SystemExit(main())
