"""Measure the cost of keeping a console page open on every node.

    python -m benchmarks.console [--turns 20] [--seconds 2] [--clients 64]

A page normally receives one status update per second, and the cost of one update is too small to
measure. The nodes here therefore send dozens of updates per second, and the loss in write
throughput is divided by that rate. Measurements with and without open pages alternate under full
insert load, so that other activity on the machine affects both cases equally.
"""

from __future__ import annotations

import argparse
import math
import socket
import sys
import threading
import time
from contextlib import ExitStack, suppress
from http.client import HTTPConnection
from pathlib import Path
from statistics import mean, median, stdev

from benchmarks.raftsql_loads import Cluster
from benchmarks.work import Work
from tests.support.ports import free_ports

SETTLE_SECONDS = 0.5
IDLE_SECONDS = 10.0
FAST_UPDATES = """
from raftsql.cli.main import main
from raftsql.console import monitor

monitor.POLL_INTERVAL_SECONDS = 0.02
raise SystemExit(main())
"""
"""A program that runs raftsql with a much shorter status update interval."""


class Consoles(Cluster):
    """A cluster whose nodes serve the console and send status updates as fast as possible."""

    program = (sys.executable, "-c", FAST_UPDATES)

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.ports = free_ports(count)

    def start(self, number: int) -> None:
        """Start a node with its own console port."""
        self._flags = ("--http", f"127.0.0.1:{self.ports[number - 1]}", "--console")
        super().start(number)

    def used(self) -> float:
        """Return the total CPU time of the nodes in seconds, with nanosecond resolution."""
        return sum(_used(pid) for pid in self.pids())


def _used(pid: int) -> float:
    nanoseconds = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        nanoseconds += int((task / "schedstat").read_text().split()[0])
    return nanoseconds / 1e9


class Page:
    """A simulated console page that reads and discards status updates."""

    def __init__(self, port: int) -> None:
        self._connection = HTTPConnection("127.0.0.1", port, timeout=30)
        self._connection.request("GET", "/console/api/me")
        reply = self._connection.getresponse()
        cookie = str(reply.getheader("set-cookie")).partition(";")[0]
        reply.read()
        self._connection.request("GET", "/console/api/events", headers={"Cookie": cookie})
        self._reply = self._connection.getresponse()
        self.updates = 0
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        with suppress(ConnectionResetError):  # An update was in flight when the page closed.
            while line := self._reply.readline():
                self.updates += line == b"event: cluster\n"

    def __enter__(self) -> Page:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._connection.sock is not None, "it is open"
        self._connection.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._connection.close()


class Pages:
    """A group of simulated console pages, one for each of the given ports."""

    def __init__(self, ports: list[int]) -> None:
        self._ports = ports
        self._stack = ExitStack()
        self._open: list[Page] = []

    def __enter__(self) -> Pages:
        self._open = [self._stack.enter_context(Page(port)) for port in self._ports]
        time.sleep(SETTLE_SECONDS)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()
        assert all(page.updates for page in self._open), "every page must receive updates"

    @property
    def updates(self) -> float:
        """Return the average number of updates that a page has received."""
        return sum(page.updates for page in self._open) / max(1, len(self._open))


def turns(cluster: Consoles, *, number: int, seconds: float, clients: int) -> None:
    """Measure write throughput with and without open console pages, and print the ratio."""
    client, work = cluster.clients[0], Work("insert")
    client.run(work, clients=clients, seconds=seconds)
    rates: dict[bool, list[float]] = {False: [], True: []}
    hurry: list[float] = []
    for turn in range(2 * number):
        # Alternate in ABBA order, which cancels out drift in the machine's speed.
        looked_at = turn % 4 in (1, 2)
        with Pages(cluster.ports if looked_at else []) as pages:
            before = pages.updates
            measured = client.run(work, clients=clients, seconds=seconds)
            assert measured is not None
            if looked_at:
                hurry.append((pages.updates - before) / measured.elapsed)
        rates[looked_at].append(measured.count / measured.elapsed)
    pairs = [math.log(b / a) for a, b in zip(rates[False], rates[True], strict=True)]
    update_rate = median(hurry)
    print(
        f"{median(rates[False]):,.0f} writes/s without pages, {median(rates[True]):,.0f} with one "
        f"on every node at {update_rate:.1f} updates per second: ratio {math.exp(mean(pairs)):.3f}"
        f" (mean of {number} pairs, margin of error {_margin_of_error(pairs):.3f})"
    )
    print(
        f"at one update per second: ratio {math.exp(mean(pairs) / update_rate):.4f}"
        f" (margin of error {_margin_of_error(pairs) / update_rate:.4f})"
    )


def _margin_of_error(samples: list[float]) -> float:
    """Return twice the standard error of the mean."""
    return 2 * stdev(samples) / math.sqrt(len(samples))


def idle(cluster: Consoles) -> None:
    """Measure the CPU cost of status updates on idle nodes."""
    samples, updates = {}, 0.0
    for looked_at in (False, True):
        with Pages(cluster.ports if looked_at else []) as pages:
            used, seen = cluster.used(), pages.updates
            time.sleep(IDLE_SECONDS)
            samples[looked_at] = (cluster.used() - used) / IDLE_SECONDS
            updates = (pages.updates - seen) / IDLE_SECONDS
    cost = (samples[True] - samples[False]) / updates
    print(
        f"one update on every node costs {cost * 1e3:.1f} ms of CPU in total: "
        f"at one update per second, {cost / 2:.2%} of two CPUs"
    )


def main() -> None:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=2.0)
    parser.add_argument("--clients", type=int, default=64)
    options = parser.parse_args()
    with Consoles(3) as cluster:
        cluster.clients[0].fill()
        idle(cluster)
        turns(cluster, number=options.turns, seconds=options.seconds, clients=options.clients)


if __name__ == "__main__":
    main()
