"""Load generators.

In a closed loop, each client waits for a response before it sends its next request. In an open
loop, requests are sent at a fixed rate, regardless of the responses.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable
from typing import Any

import uvloop

import raftsql
from benchmarks.histogram import Histogram
from benchmarks.results import Measured
from tests.support.usage import own_cpu_seconds

Request = Callable[[Any], Awaitable[object]]
PACED_CONNECTIONS = 500
"""Maximum number of open-loop writes in flight. Further writes are counted as errors."""


async def run_closed_loop(
    connect: Callable[[], Awaitable[Any]], send_request: Request, *, clients: int, seconds: float
) -> tuple[list[float], float, float]:
    """Run `clients` tasks that each call `send_request` repeatedly on their own connection.

    Return the latencies, the elapsed time and the CPU time of this process.
    """
    connections = [await connect() for _ in range(clients)]
    await asyncio.gather(*(send_request(connection) for connection in connections))
    latencies: list[float] = []
    started, cpu = time.perf_counter(), own_cpu_seconds()
    stop_at = started + seconds

    async def run_client(connection: Any) -> None:
        now = time.perf_counter()
        while now < stop_at:
            await send_request(connection)
            then, now = now, time.perf_counter()
            latencies.append(now - then)

    await asyncio.gather(*(run_client(connection) for connection in connections))
    elapsed, cpu = time.perf_counter() - started, own_cpu_seconds() - cpu
    for connection in connections:
        await connection.close()
    return latencies, elapsed, cpu


async def closed(
    connect: Callable[[], Awaitable[Any]], send_request: Request, *, clients: int, seconds: float
) -> Measured:
    """Measure a closed loop, in which each client waits for a response before its next request."""
    latencies, elapsed, cpu = await run_closed_loop(
        connect, send_request, clients=clients, seconds=seconds
    )
    return Measured(len(latencies), elapsed, Histogram(latencies), cpu)


def run_single_client(send_request: Callable[[], object], *, seconds: float) -> Measured:
    """Measure one blocking client in the current thread."""
    send_request()
    latencies: list[float] = []
    cpu = own_cpu_seconds()
    started = now = time.perf_counter()
    stop_at = started + seconds
    while now < stop_at:
        send_request()
        then, now = now, time.perf_counter()
        latencies.append(now - then)
    return Measured(len(latencies), now - started, Histogram(latencies), own_cpu_seconds() - cpu)


class Paced:
    """An open loop that issues writes at a fixed rate.

    Each write starts on schedule and is timed from its scheduled start. A slow write does not delay
    later writes, so a stall counts against every write that was due during the stall.
    """

    def __init__(
        self, url: str, per_second: float, *, connections: int = PACED_CONNECTIONS
    ) -> None:
        self.latencies: list[tuple[float, float]] = []
        self.errors: list[str] = []
        self._connections = connections
        self._free: list[raftsql.AsyncConnection] = []
        self._waiting: set[float] = set()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=uvloop.run, args=(self._run(url, per_second),))
        self._thread.start()

    async def _run(self, url: str, per_second: float) -> None:
        for _ in range(self._connections):
            self._free.append(
                await raftsql.AsyncConnection.connect(url, autocommit=True, timeout=30)
            )
        in_flight: set[asyncio.Task[None]] = set()
        due = time.perf_counter()
        while not self._stopped.is_set():
            due += 1 / per_second
            await asyncio.sleep(max(0.0, due - time.perf_counter()))
            if not self._free:
                self.errors.append(f"all {self._connections} connections are busy")
                continue
            self._waiting.add(due)
            task = asyncio.create_task(self._write(self._free.pop(), due))
            in_flight.add(task)
            task.add_done_callback(in_flight.discard)
        await asyncio.gather(*in_flight)
        for connection in self._free:
            await connection.close()

    async def _write(self, connection: raftsql.AsyncConnection, due: float) -> None:
        try:
            await connection.execute("INSERT INTO foo (name) VALUES ('fiona')")
            now = time.perf_counter()
            self.latencies.append((now, now - due))
        except raftsql.Error as error:
            self.errors.append(repr(error))
        finally:
            self._free.append(connection)
            self._waiting.discard(due)

    def end(self) -> None:
        """Stop writing."""
        self._stopped.set()
        self._thread.join()

    def __enter__(self) -> Paced:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()

    def is_finished_until(self, cutoff: float) -> bool:
        """Return whether every write scheduled before `cutoff` has finished."""
        return all(due > cutoff for due in list(self._waiting))

    def between(self, begin: float, end: float) -> Histogram:
        """Return the latencies of the writes scheduled between `begin` and `end`."""
        found = list(self.latencies)
        return Histogram(took for at, took in found if begin <= at - took < end)
