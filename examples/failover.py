"""Insert rows continuously, kill the leader, and check that no row is lost or duplicated."""

import json
import os
import signal
import subprocess
import sys
import time
from typing import Any

import raftsql
from examples.cluster import cluster


def status(url: str) -> Any:
    """Return the status of the node at `url`."""
    command = [sys.executable, "-m", "raftsql", "status", "--json", "--url", url]
    return json.loads(subprocess.check_output(command))


def insert(connection: raftsql.Connection, number: int, seconds: float) -> int:
    """Insert consecutive numbers for `seconds`, starting at `number`. Return the next number."""
    longest = printed_at = 0.0
    deadline = time.monotonic() + seconds
    while (started_at := time.monotonic()) < deadline:
        connection.execute("INSERT INTO tick VALUES(?)", [number])
        number += 1
        longest = max(longest, time.monotonic() - started_at)
        if started_at - printed_at > 0.08:
            printed_at = started_at
            print(f"\r  {number:,} rows acknowledged", end="", flush=True)
    print(f"\r  {number:,} rows acknowledged, longest wait {longest:.2f} s")
    return number


def main() -> None:
    os.environ.pop("EXAMPLE_URL", None)  # Never kill a node of a real cluster.
    with cluster() as url, raftsql.connect(url, autocommit=True) as connection:
        connection.execute("CREATE TABLE tick(n INTEGER)")
        leader = status(status(url)["leader_address"])
        print(f"node {leader['node_id']} is the leader, inserting rows")
        number = insert(connection, 0, 2.0)
        print(f"kill -9 node {leader['node_id']}", flush=True)
        os.kill(leader["pid"], signal.SIGKILL)
        number = insert(connection, number, 3.0)
        print(f"node {status(url)['leader']} is the new leader")
        count = "SELECT count(*), count(DISTINCT n) FROM tick"
        rows, distinct = connection.execute(count).fetchone()
        print(f"{rows:,} rows stored, {number - distinct} lost, {rows - distinct} duplicated")


if __name__ == "__main__":
    main()
