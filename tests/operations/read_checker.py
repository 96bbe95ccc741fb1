"""A background workload that reads through every node and checks each result."""

import hashlib
import random
import threading
from collections.abc import Callable
from typing import Any

import raftsql
from tests.operations.background import BackgroundThreads

ROWS = 4_000
"""Number of rows in the read-only table, which is enough to fill about 500 database pages."""
RANGE = 40


def body(number: int) -> str:
    """Return the expected content of a row, which is unique to that row."""
    return hashlib.sha256(str(number).encode()).hexdigest() * 8


class ReadChecker(BackgroundThreads):
    """Checks that rows have their expected content and that acknowledged writes are visible."""

    def __init__(self, addresses: list[str]) -> None:
        """Create one reader thread for each address, and one writer thread."""
        super().__init__()
        self._addresses = addresses
        self.wrong: list[str] = []
        self.acknowledged = 0
        self.read_counts = dict.fromkeys(addresses, 0)
        self.error_count = 0
        """Number of failed requests.

        Requests may fail while a node is down, but must never return wrong results.
        """
        self._threads = [
            threading.Thread(target=self._read, args=(address,)) for address in addresses
        ]
        self._threads.append(threading.Thread(target=self._write))

    def __enter__(self) -> ReadChecker:
        with self._connect(",".join(self._addresses)) as connection:
            connection.execute("CREATE TABLE item(id INTEGER PRIMARY KEY, body TEXT)")
            connection.execute("CREATE TABLE tick(n INTEGER PRIMARY KEY)")
            rows = [(number, body(number)) for number in range(ROWS)]
            for start in range(0, ROWS, 500):
                connection.executemany("INSERT INTO item VALUES (?, ?)", rows[start : start + 500])
        self._start()
        return self

    def _connect(self, address: str) -> Any:
        return raftsql.connect(f"raftsql://{address}/", autocommit=True, timeout=10.0)

    def _repeat(self, address: str, act: Callable[[Any], None]) -> None:
        """Call `act` repeatedly until the workload stops, and reconnect after errors."""
        while not self._stop.is_set():
            try:
                with self._connect(address) as connection:
                    while not self._stop.is_set():
                        act(connection)
            except raftsql.OutcomeUnknown:
                self.error_count += 1
            except raftsql.Error:
                self.error_count += 1
                self._stop.wait(0.05)

    def _write(self) -> None:
        def act(connection: Any) -> None:
            next_number = self.acknowledged + 1
            connection.execute("INSERT OR IGNORE INTO tick VALUES (?)", (next_number,))
            self.acknowledged = next_number
            self._stop.wait(0.005)

        self._repeat(",".join(self._addresses), act)

    def _read(self, address: str) -> None:
        rng = random.Random(address)

        def act(connection: Any) -> None:
            first = rng.randrange(ROWS - RANGE)
            level = rng.choice(["stale", "linearizable"])
            bounds = (first, first + RANGE)
            actual = connection.execute(
                "SELECT id, body FROM item WHERE id >= ? AND id < ?", bounds, consistency=level
            ).fetchall()
            rows = [(number, body(number)) for number in range(*bounds)]
            # A node that is catching up may have only the first rows, which a stale read returns.
            if actual != (rows[: len(actual)] if level == "stale" else rows):
                self.wrong.append(f"{address} at {level}: rows {bounds} are {actual}")
            minimum = self.acknowledged
            ((count,),) = connection.execute("SELECT count(*) FROM tick").fetchall()
            if count < minimum:
                self.wrong.append(f"{address}: {count} of {minimum} acknowledged writes")
            self.read_counts[address] += 1
            self._stop.wait(0.005)

        self._repeat(address, act)

    def wait_for_progress(self, wait_until: Callable[[Callable[[], bool], str], None]) -> None:
        """Wait until every reader and the writer have completed another request."""
        read_counts, written = dict(self.read_counts), self.acknowledged

        def has_progressed() -> bool:
            read = all(self.read_counts[address] > read_counts[address] for address in read_counts)
            return read and self.acknowledged > written

        wait_until(has_progressed, "every reader and the writer to make progress")
