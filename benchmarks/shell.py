"""Measure the shell's startup, output and import speed: `python -m benchmarks.shell URL`.

The benchmark creates and drops tables named shell_benchmark* in the cluster at URL.
"""

from __future__ import annotations

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median

from raftsql_driver import connect
from raftsql_shell.formats import MODES, DisplayOptions
from raftsql_shell.output import Output
from raftsql_shell.shell import Session, Shell

STARTS = 11
TABLE_ROWS = 10_000
NUMBERS = "WITH RECURSIVE c(x) AS (VALUES(1) UNION ALL SELECT x + 1 FROM c LIMIT {rows}) "
SOME_COLUMNS = "SELECT x AS id, 'name ' || x AS name, x * 1.5 AS price, x % 7 AS kind FROM c"


def main() -> None:
    """Run the benchmarks and print one line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("url")
    parser.add_argument("--rows", type=int, default=1_000_000, metavar="N")
    options = parser.parse_args()
    measure_startup(options.url)
    for mode in MODES:
        measure_formatting(options.url, mode)
    for mode in ("csv", "tsv", "jsonl", "insert"):
        measure_streaming(options.url, mode, options.rows)
    measure_import(options.url, options.rows)


def measure_startup(url: str) -> None:
    """Measure the total run time of `raftsql -c 'SELECT 1'`."""
    seconds = sorted(timed(lambda: run(url, "-c", "SELECT 1")) for _ in range(STARTS))
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run(url, "-c", "SELECT 1")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    work = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    print(
        f"-c 'SELECT 1': median {median(seconds):.3f} s, fastest {seconds[0]:.3f} s, "
        f"including {work:.3f} s of CPU time"
    )


def measure_formatting(url: str, mode: str) -> None:
    """Measure querying and formatting a result of 10,000 rows and four columns."""
    sql = NUMBERS.format(rows=TABLE_ROWS) + SOME_COLUMNS
    session = Session(url)
    with open(os.devnull, "w", encoding="utf-8") as nowhere:
        shell = Shell(session, DisplayOptions(mode=mode), output=Output(nowhere))
        seconds = sorted(timed(lambda: shell.statement(sql)) for _ in range(STARTS))
    session.connection.close()
    print(
        f"{TABLE_ROWS:,} rows, {mode}: median {median(seconds):.3f} s, fastest {seconds[0]:.3f} s"
    )


def measure_streaming(url: str, mode: str, rows: int) -> None:
    """Measure how fast the shell prints a large result.

    The baseline fetches the same result through the driver without printing it.
    """
    sql = NUMBERS.format(rows=rows) + SOME_COLUMNS
    fetched = timed(lambda: fetch(url, sql))
    with tempfile.TemporaryFile() as file:
        command = [sys.executable, "-c", MEASURED, url, "--format", mode, "-c", sql]
        started = time.perf_counter()
        done = subprocess.run(command, stdout=file, stderr=subprocess.PIPE, check=True)
        seconds = time.perf_counter() - started
        size_bytes = file.tell()
    print(
        f"{rows:,} rows, {mode}: {seconds:.2f} s, {seconds / fetched:.2f} times the driver's "
        f"{fetched:.2f} s; {size_bytes >> 20} MiB; peak memory {done.stderr.decode().strip()} MiB"
    )


MEASURED = """
import resource, sys
from raftsql.cli.main import main
code = main(sys.argv[1:])
print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10, file=sys.stderr)
sys.exit(code)
"""


def measure_import(url: str, rows: int) -> None:
    """Measure importing a CSV file."""
    with tempfile.NamedTemporaryFile("w", suffix=".csv") as file:
        file.write("id,name,price,kind\n")
        file.writelines(f"{k},name {k},{k * 1.5},{k % 7}\n" for k in range(rows))
        file.flush()
        size_mib = Path(file.name).stat().st_size >> 20
        drop = "DROP TABLE IF EXISTS shell_benchmark"
        run(url, "-c", drop)
        seconds = timed(lambda: run(url, "-c", f".import {file.name} shell_benchmark"))
        run(url, "-c", drop)
    print(f"import of {rows:,} csv rows ({size_mib} MiB): {seconds:.1f} s, {rows / seconds:,.0f}/s")


def run(url: str, *arguments: str) -> None:
    """Run the shell and discard its output."""
    command = [sys.executable, "-m", "raftsql", url, "--timeout", "600", *arguments]
    subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def fetch(url: str, sql: str) -> None:
    """Fetch and discard a result through the driver, using the same batch size as the shell."""
    connection = connect(url, autocommit=True, timeout=600)
    cursor = connection.execute(sql)
    while cursor.fetchmany(1000):
        pass
    connection.close()


def timed(work: Callable[[], object]) -> float:
    """Return the wall time of a call in seconds."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


if __name__ == "__main__":
    main()
