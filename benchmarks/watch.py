"""Measure write throughput with 0, 1 and 100 watchers: `python -m benchmarks.watch`.

The watchers run in a separate process. The benchmark also reports the nodes' CPU time, which is
less sensitive to other load on the machine.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import time
from typing import Any, Final

import raftsql
from tests.support.nodes import Nodes

WRITERS: Final = 64
SECONDS: Final = 10.0
LISTENERS: Final = (0, 1, 100, 0)


async def write(connection: Any, until: float) -> int:
    """Insert rows one at a time and return the count."""
    count = 0
    while time.monotonic() < until:
        await connection.execute("INSERT INTO tick(text) VALUES ('some words of a row')")
        count += 1
    return count


async def write_all(url: str) -> int:
    """Write for `SECONDS` and return the number of rows."""
    async with raftsql.connect_async(url, autocommit=True) as connection:
        until = time.monotonic() + SECONDS
        return sum(await asyncio.gather(*(write(connection, until) for _ in range(WRITERS))))


async def listen(connection: Any, received: Any, ready: Any) -> None:
    """Watch the table `tick`, and add the number of changes to the shared counter `received`."""
    watch = connection.watch("tick")
    await watch.begin()
    ready.release()
    async for changes in watch:
        received.value += len(changes)


def listen_all(url: str, count: int, received: Any, ready: Any) -> None:
    """Run `count` watchers until the process is terminated."""

    async def work() -> None:
        connection = await raftsql.AsyncConnection.connect(url, autocommit=True)
        await asyncio.gather(*(listen(connection, received, ready) for _ in range(count)))

    asyncio.run(work())


def main() -> None:
    processes = multiprocessing.get_context("spawn")
    with Nodes(3) as nodes:
        nodes.wait_for_leader(voters=3)
        with raftsql.connect(nodes.url, autocommit=True) as connection:
            connection.execute("CREATE TABLE tick(id INTEGER PRIMARY KEY, text)")
        for count in LISTENERS:
            received, ready = processes.Value("q", 0, lock=False), processes.Semaphore(0)
            listeners = processes.Process(
                target=listen_all, args=(nodes.url, count, received, ready)
            )
            listeners.start()
            for _ in range(count):
                ready.acquire()
            before = sum(nodes.cpu_seconds(number) for number in nodes.processes)
            written = asyncio.run(write_all(nodes.url))
            cpu_seconds = sum(nodes.cpu_seconds(number) for number in nodes.processes) - before
            listeners.kill()
            listeners.join()
            print(
                f"{count:3} watchers: {written / SECONDS:5.0f} writes/s,"
                f" {received.value / SECONDS:7.0f} changes/s received,"
                f" {cpu_seconds / written * 1e6:5.0f} µs of node CPU per write,"
                f" leader {nodes.resident_mb(nodes.leader()):.0f} MB",
                flush=True,
            )


if __name__ == "__main__":
    main()
