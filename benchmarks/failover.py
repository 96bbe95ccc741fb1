"""Measure how long writes pause when the leader is killed or stopped gracefully.

    python -m benchmarks.failover [--times 20] [--graceful]

Writers insert continuously through the driver. Each round stops the leader, records the longest gap
between successful writes, and restarts the node.
"""

from __future__ import annotations

import argparse
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import pairwise

import raftsql
from tests.support.nodes import Nodes

WRITERS = 4


class Load:
    """Writers that insert continuously and record the time of each successful write."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.times: list[float] = []
        self.errors: list[str] = []
        self._stopped = threading.Event()
        self._threads = [threading.Thread(target=self._write) for _ in range(WRITERS)]
        for thread in self._threads:
            thread.start()

    def _write(self) -> None:
        with raftsql.connect(self.url, autocommit=True, timeout=20) as connection:
            while not self._stopped.is_set():
                try:
                    connection.execute("INSERT INTO beat (at) VALUES (1)")
                    self.times.append(time.monotonic())
                except raftsql.Error as error:
                    self.errors.append(repr(error))

    def end(self) -> None:
        """Stop writing."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def gap_around(self, failed_at: float) -> float:
        """Return the longest interval between consecutive successful writes, in seconds.

        Intervals that ended before `failed_at` are ignored.
        """
        times = sorted(at for at in self.times if at > failed_at - 2)
        return max((b - a for a, b in pairwise(times) if b > failed_at), default=float("inf"))


def deaths(nodes: Nodes, load: Load, end: Callable[[int], object], times: int) -> Iterator[float]:
    """Stop and restart the leader repeatedly, and yield each write pause in seconds."""
    for _ in range(times):
        time.sleep(1.0)  # Let the cluster stabilize between failures.
        leader = nodes.wait_for_leader(voters=3, seconds=20)  # An election may be in progress.
        failed_at = time.monotonic()
        end(leader)
        with suppress(TimeoutError):
            nodes.wait_for_leader(voters=3, seconds=10)
        time.sleep(0.5)
        yield load.gap_around(failed_at)
        nodes.start(leader)
        _wait_until_caught_up(nodes, leader)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=20)
    parser.add_argument("--graceful", action="store_true", help="TERM instead of kill -9")
    options = parser.parse_args()
    with Nodes(3) as nodes:
        with raftsql.connect(nodes.url, autocommit=True) as connection:
            connection.execute("CREATE TABLE beat (id INTEGER PRIMARY KEY, at)")
        load = Load(nodes.url)
        end = nodes.stop if options.graceful else nodes.kill
        gaps = list(deaths(nodes, load, end, options.times))
        load.end()
        with raftsql.connect(nodes.url, autocommit=True) as connection:
            rows = connection.execute("SELECT count(*) FROM beat").fetchone()
    how = "TERM" if options.graceful else "kill -9"
    print(f"{how} of the leader, {len(gaps)} times, {WRITERS} writers: seconds without a write")
    print(
        f"  median {statistics.median(gaps):.3f}  worst {max(gaps):.3f}  best {min(gaps):.3f}"
        f"  acknowledged {len(load.times)}  rows {rows[0] if rows else 0}"
        f"  failed requests {len(load.errors)}"
    )
    for text in sorted(set(load.errors))[:5]:
        print(f"  {text}")


def _wait_until_caught_up(nodes: Nodes, number: int) -> None:
    """Wait until a restarted node has caught up.

    The function queries the restarted node directly, because the leader may still report the node's
    progress from before the restart.
    """
    deadline = time.monotonic() + 20
    wanted = nodes.status(nodes.wait_for_leader(voters=3, seconds=20))["last_index"]
    while time.monotonic() < deadline:
        if nodes.status(number).get("applied_index", 0) >= wanted:
            return
        time.sleep(0.05)
    raise TimeoutError(f"node {number} did not catch up; see {nodes.directory}")


if __name__ == "__main__":
    main()
