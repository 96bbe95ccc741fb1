"""Measure how operations scale with database size, including joining and restarting a node.

python -m benchmarks.large table [--sizes-mb 100 1000 4000] [--nodes 3]
python -m benchmarks.large join [--size-mb 1000]
python -m benchmarks.large restart [--size-mb 1000] [--entries 1000000]
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import raftsql
from benchmarks.backup import create_database, run_command, temporary_directory
from benchmarks.loads import Paced
from tests.support.nodes import Nodes

ROW_BYTES = 100_000
WRITES_PER_SECOND = 200
BATCH_ROWS = 50
BASELINE_SECONDS = 5.0
JOIN_TIMEOUT_S = 1800.0
SELECT = "SELECT name FROM foo WHERE id = ?"


def fill(url: str, size_mb: int) -> None:
    """Create a large table, and a small table for concurrent writes."""
    fill_big(url, size_mb)
    with raftsql.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT)")


def fill_big(url: str, size_mb: int) -> None:
    """Insert incompressible rows until the database has grown by `size_mb`."""
    blob = os.urandom(ROW_BYTES)
    with raftsql.connect(url, autocommit=True, timeout=120) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS big (id INTEGER PRIMARY KEY, data BLOB)")
        for _ in range(max(1, size_mb * 1_000_000 // (ROW_BYTES * BATCH_ROWS))):
            connection.executemany("INSERT INTO big (data) VALUES (?)", [(blob,)] * BATCH_ROWS)
    os.sync()  # Sync now, so that the next measurement does not pay for these writes.


def join(options: argparse.Namespace) -> None:
    """Measure adding a fourth node to a large three-node cluster under write load."""
    with Nodes(3) as nodes:
        fill(nodes.url, options.size_mb)
        paced = Paced(nodes.url, WRITES_PER_SECOND)
        time.sleep(BASELINE_SECONDS)
        leader = nodes.leader()
        term = nodes.status(leader)["term"]
        started = time.perf_counter()
        nodes.start(4)
        deadline = time.monotonic() + JOIN_TIMEOUT_S
        while time.monotonic() < deadline:
            found = nodes.status(leader)
            member = next((m for m in found.get("members", []) if m["node_id"] == 4), None)
            if member is not None and member["voter"]:
                break
            time.sleep(0.2)
        ended = time.perf_counter()
        time.sleep(1.0)
        paced.end()
        baseline = paced.between(started - BASELINE_SECONDS + 1, started).quantile(0.99) * 1e3
        during = paced.between(started, ended)
        busy, middle = (during.quantile(share) * 1e3 for share in (0.99, 0.5))
        found = nodes.status(leader)
        print(f"join of a node to {options.size_mb} MB under {WRITES_PER_SECOND} writes/s")
        print(
            f"  a voter after {ended - started:.1f} s; same leader and term: "
            f"{found.get('role') == 'leader' and found['term'] == term}"
        )
        print(
            f"  p99 of writes: baseline {baseline:.1f} ms, during the join {busy:.1f} ms, "
            f"{busy / baseline:.1f} times; p50 {middle:.1f} ms"
        )
        print(f"  failed writes {len(paced.errors)}")


async def insert_many(url: str, count: int) -> None:
    """Insert `count` rows from many concurrent clients, creating one log entry per row."""
    connections = [
        await raftsql.AsyncConnection.connect(url, autocommit=True, timeout=60) for _ in range(256)
    ]

    async def some(connection: raftsql.AsyncConnection) -> None:
        for _ in range(count // len(connections)):
            await connection.execute("INSERT INTO foo (name) VALUES (?)", ("fiona",))

    await asyncio.gather(*(some(connection) for connection in connections))
    for connection in connections:
        await connection.close()


def restart(options: argparse.Namespace) -> None:
    """Kill a single node that has a large database, and measure the time from its restart to its
    first read.
    """
    max_key = str(options.entries * 2)
    with Nodes(
        1,
        "--max-log-entries",
        max_key,
        "--log-tail-entries",
        max_key,
        "--max-log-bytes",
        str(16 << 30),
    ) as nodes:
        fill(nodes.url, options.size_mb)
        asyncio.run(insert_many(nodes.url, options.entries))
        found = nodes.status(1)
        times = []
        for how in (nodes.kill, nodes.kill, nodes.stop):
            how(1)
            started = time.perf_counter()
            nodes.start(1)
            wait_for_response(nodes.url, SELECT)
            times.append(time.perf_counter() - started)
        print(
            f"restart of a node: database {found['database_bytes'] / 1e6:.0f} MB, "
            f"log entries {found['last_index'] - found['first_index'] + 1}"
        )
        print(
            f"  serving again after kill -9: {times[0]:.2f} and {times[1]:.2f} s, after TERM "
            f"{times[2]:.2f} s; median {statistics.median(times):.2f} s"
        )
        print(f"  memory at rest {nodes.resident_mb(1):.0f} MB")


def wait_for_response(url: str, sql: str) -> None:
    """Retry a statement until the node accepts the connection and responds."""
    while True:
        try:
            with raftsql.connect(url, autocommit=True, timeout=60) as connection:
                connection.execute(sql, (1,)).fetchone()
            return
        except raftsql.OperationalError:
            time.sleep(0.01)


def rate(connection: raftsql.Connection, sql: str, max_key: int) -> str:
    """Measure one client's statements per second, with random keys up to `max_key`."""
    rng, count, started = random.Random(2), 0, time.perf_counter()
    while time.perf_counter() - started < BASELINE_SECONDS:
        connection.execute(sql, (rng.randint(1, max_key),)).fetchall()
        count += 1
    return f"{count / (time.perf_counter() - started):,.0f}/s"


def measured(size_mb: int, count: int) -> dict[str, str]:
    """Fill a database with random rows and time common operations on it."""
    with temporary_directory() as place, Nodes(count) as nodes:
        source, backup = create_database(place / "source.db", size_mb), str(place / "backup.db")
        found = {"database": f"{source.stat().st_size / 1e9:.1f} GB"}

        def timed(label: str, job: Callable[[], object]) -> None:
            started = time.perf_counter()
            job()
            found[label] = f"{time.perf_counter() - started:.1f} s"

        timed("restore", lambda: run_command(nodes.url, "restore", str(source), "--yes"))
        source.unlink()
        with raftsql.connect(nodes.url, autocommit=True, timeout=120) as connection:
            ((rows,),) = connection.execute("SELECT max(id) FROM big").fetchall()
            found["reads by key, 1 client"] = rate(
                connection, "SELECT * FROM big WHERE id = ?", rows
            )
            found["inserts, 1 client"] = rate(
                connection, "INSERT INTO written(at) VALUES (?)", rows
            )
        timed("backup", lambda: run_command(nodes.url, "backup", backup))
        Path(backup).unlink()
        timed("verify", lambda: run_command(nodes.url, "verify"))
        found["memory of the leader"] = f"{nodes.resident_mb(nodes.leader()):.0f} MB"

        def restarted() -> None:
            for number in range(1, count + 1):
                nodes.kill(number)
            for number in range(1, count + 1):
                nodes.start(number)
            wait_for_response(nodes.url, "INSERT INTO written(at) VALUES (?)")

        timed("first write after `kill -9` of all", restarted)

        def joined() -> bool:
            members = nodes.status(nodes.leader()).get("members", [])
            return any(node["node_id"] == count + 1 and node["voter"] for node in members)

        def join() -> None:
            nodes.start(count + 1)
            nodes.wait_until(joined, "a new voter", JOIN_TIMEOUT_S)

        timed("join of another node", join)
        return found


def table(options: argparse.Namespace) -> None:
    """Print a Markdown table with one column per database size."""
    columns = [measured(size_mb, options.nodes) for size_mb in options.sizes_mb]
    for number, name in enumerate(columns[0]):
        print(f"| {name} | {' | '.join(column[name] for column in columns)} |", flush=True)
        if not number:
            print(f"|---|{'--:|' * len(columns)}")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("table", "join", "restart"))
    parser.add_argument("--size-mb", type=int, default=1000)
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--sizes-mb", type=int, nargs="+", default=[100, 1000, 4000])
    parser.add_argument("--nodes", type=int, default=3)
    options = parser.parse_args()
    {"table": table, "join": join, "restart": restart}[options.label](options)


if __name__ == "__main__":
    main()
