"""The clients that keep reading and writing during an event."""

import random
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from benchmarks import plan
from benchmarks.results import Disruption
from benchmarks.systems.base import Client, Endpoint, System, Table

TABLE = Table("application", fields=1)
"""The clients' own table. It has one row for each writer."""

THINK_SECONDS = 0.02
"""The time between two operations of a client."""

RANDOM_ROWS, RANDOM_SECONDS = 25, 0.05
"""The rows that the random writer updates at once, and its interval: 500 rows per second."""

CHANGE_ROWS = f"UPDATE {plan.BIG_TABLE.name} SET field0 = substr(field0, 2) || substr(field0, 1, 1)"
"""A statement that changes the large table's rows, but not their size."""


class _Call(NamedTuple):
    start: float
    end: float
    error: str


class _Worker:
    """A thread that repeats one operation until `stop` is set."""

    def __init__(
        self,
        system: System,
        endpoint: Endpoint,
        operation: Callable[[Client], object],
        stop: threading.Event,
        interval: float,
    ) -> None:
        """Operations begin `interval` seconds apart, or after `THINK_SECONDS` if that is 0."""
        self._interval = interval
        self.calls: list[_Call] = []
        self._system, self._endpoint = system, endpoint
        self._operation, self._stop = operation, stop
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        with closing(self._system.connect(self._endpoint)) as client:
            while not self._stop.wait(self._think_seconds()):
                self._call(client)

    def _think_seconds(self) -> float:
        latest = self.calls[-1].start if self.calls else 0.0
        return latest + self._interval - time.monotonic() if self._interval else THINK_SECONDS

    def _call(self, client: Client) -> None:
        start, error = time.monotonic(), ""
        try:
            self._operation(client)
        except Exception as failure:
            error = " ".join(repr(failure).split())[:200]
        self.calls.append(_Call(start, time.monotonic(), error))

    def has_succeeded_since(self, start: float) -> bool:
        return any(call.start >= start and not call.error for call in self.calls)

    def pause(self, start: float, end: float) -> float:
        """Return the longest time between `start` and `end` without a successful operation."""
        successes = [call.end for call in self.calls if not call.error and start < call.end < end]
        return round(max(b - a for a, b in pairwise([start, *successes, end])), 2)

    def errors(self, start: float) -> list[str]:
        return [call.error for call in self.calls if call.error and call.end > start]


def _transaction(client: Client) -> None:
    client.execute("BEGIN")
    try:
        client.read(TABLE, 2)
        client.update(TABLE, 2, [str(time.time())])
        client.execute("COMMIT")
    except Exception:
        client.roll_back()
        raise


def _update_random_rows(records: int, client: Client) -> None:
    keys = random.choices(range(records), k=RANDOM_ROWS)
    client.execute(f"{CHANGE_ROWS} WHERE id IN ({', '.join('?' * len(keys))})", *keys)


class Application:
    """A reader, an autocommit writer, and a client with interactive transactions."""

    def __init__(self, system: System, endpoint: Endpoint, records: int) -> None:
        """Start the clients. A further one updates random rows among the first `records`."""
        leader, *followers = endpoint.ports
        endpoint = replace(endpoint, ports=(*followers, leader))
        self._stop = threading.Event()

        def start(operation: Callable[[Client], object], interval: float = 0.0) -> _Worker:
            return _Worker(system, endpoint, operation, self._stop, interval)

        self._reader = start(lambda client: client.read(TABLE, 1))
        self._writer = start(lambda client: client.update(TABLE, 1, [str(time.time())]))
        self._transactions = start(_transaction)
        self._autocommit = [self._writer]
        if records:
            self._autocommit.append(start(partial(_update_random_rows, records), RANDOM_SECONDS))
        self._workers = [self._reader, *self._autocommit, self._transactions]

    def is_served_since(self, start: float) -> bool:
        """Return whether every client has completed an operation that began after `start`."""
        return all(worker.has_succeeded_since(start) for worker in self._workers)

    def close(self) -> None:
        self._stop.set()
        for worker in self._workers:
            worker.thread.join()

    def disruption(self, start: float, end: float, writes_start: float) -> Disruption:
        """Return what the clients saw between two times, and print their errors.

        Writes count only from `writes_start`.
        """
        for error in {error for worker in self._workers for error in worker.errors(start)}:
            print(f"    A client saw {error}", flush=True)
        writers = [*self._autocommit, self._transactions]
        failed_writes = sum(len(worker.errors(writes_start)) for worker in self._autocommit)
        return Disruption(
            seconds=round(end - start, 1),
            read_pause=self._reader.pause(start, end),
            write_pause=max(worker.pause(writes_start, end) for worker in writers),
            errors=len(self._reader.errors(start)) + failed_writes,
            lost_transactions=len(self._transactions.errors(writes_start)),
        )
