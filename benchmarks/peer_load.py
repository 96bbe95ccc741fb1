"""A single-threaded load generator for other databases, with minimal client overhead.

The cost of a database's client library should not count against the database. Here a request costs
one `send`, one `recv` and a few microseconds of Python.
"""

from __future__ import annotations

import select
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack

from benchmarks.histogram import Histogram
from benchmarks.results import Measured
from benchmarks.wire import RECEIVE_BYTES, SOCKET_TIMEOUT_S, Failed, Wire
from tests.support.usage import own_cpu_seconds


def run_clients(
    connect: Callable[[], Wire],
    requests: Callable[[], Sequence[bytes]],
    *,
    clients: int,
    seconds: float,
) -> Measured:
    """Run `clients` connections in a closed loop.

    Each connection repeats a fixed sequence of requests, called a turn. Each request is sent when
    the previous response has arrived.
    """
    with ExitStack() as stack:
        wires = [connect() for _ in range(clients)]
        for wire in wires:
            stack.callback(wire.socket.close)
        for wire in wires:
            for request in requests():
                wire.send(request)
                wire.wait()
        turns = [_Turns(wire, requests) for wire in wires]
        started, cpu = time.perf_counter(), own_cpu_seconds()
        _run_until(turns, started + seconds)
        elapsed, cpu = time.perf_counter() - started, own_cpu_seconds() - cpu
    latencies = [took for one in turns for took in one.latencies]
    return Measured(len(latencies), elapsed, Histogram(latencies), cpu)


class _Turns:
    """The request sequence and latencies of one connection."""

    __slots__ = ("_began", "_requests", "_step", "_turn", "latencies", "wire")

    def __init__(self, wire: Wire, requests: Callable[[], Sequence[bytes]]) -> None:
        self.wire = wire
        self.latencies: list[float] = []
        self._requests = requests

    def begin(self, now: float) -> None:
        """Start a new request sequence by sending its first request."""
        self._began, self._turn, self._step = now, self._requests(), 1
        self.wire.send(self._turn[0])

    def on_response(self, stop_at: float) -> bool:
        """Handle a response and send the next request. Return whether a request is in flight."""
        if self._step < len(self._turn):
            self.wire.send(self._turn[self._step])
            self._step += 1
            return True
        now = time.perf_counter()
        self.latencies.append(now - self._began)
        if now >= stop_at:
            return False
        self.begin(now)
        return True


def _run_until(turns: list[_Turns], stop_at: float) -> None:
    """Repeat the request sequences until `stop_at`, then wait for pending responses."""
    waiting = {one.wire.socket.fileno(): one for one in turns}
    with select.epoll() as poll:
        for number, one in waiting.items():
            poll.register(number, select.EPOLLIN)
            one.begin(time.perf_counter())
        while waiting:
            events = poll.poll(SOCKET_TIMEOUT_S)
            if not events:
                raise Failed(f"no response for {SOCKET_TIMEOUT_S:.0f} s")
            for number, _ in events:
                one = waiting[number]
                received = one.wire.socket.recv(RECEIVE_BYTES)
                if not received:
                    raise Failed("the server closed the connection")
                if one.wire.feed(received) and not one.on_response(stop_at):
                    poll.unregister(number)
                    del waiting[number]
