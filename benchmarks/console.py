"""What it costs a cluster that a page of the console is open on every node.

    python -m benchmarks.console [--turns 20] [--seconds 2] [--clients 64]

A page gets a picture of the cluster each second, which costs less than a machine's speed changes
from one second to the next. So the nodes measured here make pictures as fast as they can, dozens
each second, and what these take from the writes is divided by their number. Turns with and without
pages alternate in one run, under as many inserts as the machine takes, so that what else goes on
meets both alike.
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

from benchmarks.ours import Cluster
from benchmarks.ports import free_ports
from benchmarks.work import Work

SETTLE_SECONDS = 0.5
IDLE_SECONDS = 10.0
HURRIED = """
from raftsql.cli.main import main
from raftsql.console import monitor

monitor.POLL_INTERVAL_SECONDS = 0.02
raise SystemExit(main())
"""
"""The program, with a clock for its pictures that runs too fast."""


class Consoles(Cluster):
    """Nodes that serve consoles, and hurry with what they show."""

    program = (sys.executable, "-c", HURRIED)

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.ports = free_ports(count)

    def start(self, number: int) -> None:
        """Each has a port of its own for pages."""
        self._flags = ("--http", f"127.0.0.1:{self.ports[number - 1]}", "--console")
        super().start(number)

    def used(self) -> float:
        """The processor seconds that all nodes have used, to the nanosecond."""
        return sum(_used(pid) for pid in self.pids())


def _used(pid: int) -> float:
    nanoseconds = 0
    for task in Path(f"/proc/{pid}/task").iterdir():
        nanoseconds += int((task / "schedstat").read_text().split()[0])
    return nanoseconds / 1e9


class Page:
    """A page that looks on: it reads what comes and does nothing with it."""

    def __init__(self, port: int) -> None:
        self._connection = HTTPConnection("127.0.0.1", port, timeout=30)
        self._connection.request("GET", "/console/api/me")
        reply = self._connection.getresponse()
        cookie = str(reply.getheader("set-cookie")).partition(";")[0]
        reply.read()
        self._connection.request("GET", "/console/api/events", headers={"Cookie": cookie})
        self._reply = self._connection.getresponse()
        self.pictures = 0
        self._thread = threading.Thread(target=self._read)
        self._thread.start()

    def _read(self) -> None:
        with suppress(ConnectionResetError):  # A picture was on its way when the page closed.
            while line := self._reply.readline():
                self.pictures += line == b"event: cluster\n"

    def __enter__(self) -> Page:
        return self

    def __exit__(self, *_: object) -> None:
        assert self._connection.sock is not None, "it is open"
        self._connection.sock.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._connection.close()


class Pages:
    """One on every node, or none."""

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
        assert all(page.pictures for page in self._open), "pages that saw nothing cost nothing"

    @property
    def pictures(self) -> float:
        """How many each page has got."""
        return sum(page.pictures for page in self._open) / max(1, len(self._open))


def turns(cluster: Consoles, *, number: int, seconds: float, clients: int) -> None:
    """Alternate, and print what came out."""
    client, work = cluster.clients[0], Work("insert")
    client.run(work, clients=clients, seconds=seconds)
    rates: dict[bool, list[float]] = {False: [], True: []}
    hurry: list[float] = []
    for turn in range(2 * number):
        # Without, with, with, without: what drifts meets both alike.
        looked_at = turn % 4 in (1, 2)
        with Pages(cluster.ports if looked_at else []) as pages:
            before = pages.pictures
            measured = client.run(work, clients=clients, seconds=seconds)
            assert measured is not None
            if looked_at:
                hurry.append((pages.pictures - before) / measured.elapsed)
        rates[looked_at].append(measured.count / measured.elapsed)
    pairs = [math.log(b / a) for a, b in zip(rates[False], rates[True], strict=True)]
    each = median(hurry)
    print(
        f"{median(rates[False]):,.0f} writes/s without pages, {median(rates[True]):,.0f} with one "
        f"on every node that gets {each:.1f} pictures a second: ratio {math.exp(mean(pairs)):.3f}"
        f" (mean of {number} pairs, of which it is sure to {_unsure(pairs):.3f})"
    )
    print(
        f"with one picture a second, as pages get them: ratio {math.exp(mean(pairs) / each):.4f}"
        f" (sure to {_unsure(pairs) / each:.4f})"
    )


def _unsure(found: list[float]) -> float:
    """Two standard errors of a mean."""
    return 2 * stdev(found) / math.sqrt(len(found))


def idle(cluster: Consoles) -> None:
    """What pages make nodes use that have nothing else to do."""
    found, pictures = {}, 0.0
    for looked_at in (False, True):
        with Pages(cluster.ports if looked_at else []) as pages:
            used, seen = cluster.used(), pages.pictures
            time.sleep(IDLE_SECONDS)
            found[looked_at] = (cluster.used() - used) / IDLE_SECONDS
            pictures = (pages.pictures - seen) / IDLE_SECONDS
    cost = (found[True] - found[False]) / pictures
    print(
        f"a picture on every node costs {cost * 1e3:.1f} ms of processor in all: "
        f"once a second, {cost / 2:.2%} of two processors"
    )


def main() -> None:
    """Measure and print."""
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
