"""Background clients that write and read during an operation, and record any errors."""

import threading
from collections.abc import Callable
from typing import Any

import raftsql
from tests.operations.background import BackgroundThreads

WRITERS = 4
PAUSE_SECONDS = 0.02
"""Pause between a client's statements, in seconds.

Without the pause, the load would starve other tests of CPU.
"""


class Load(BackgroundThreads):
    """Several writers and one reader, each with its own connection."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = url
        self.errors: list[str] = []
        self.written = [0] * WRITERS
        self.read = 0
        self._threads = [threading.Thread(target=self._write, args=(n,)) for n in range(WRITERS)]
        self._threads.append(threading.Thread(target=self._read))

    def __enter__(self) -> Load:
        with raftsql.connect(self._url, autocommit=True) as connection:
            connection.execute("CREATE TABLE item(writer, number, PRIMARY KEY (writer, number))")
        self._start()
        return self

    def assert_complete(self, connection: Any) -> None:
        """Assert that no client got an error and that each acknowledged row exists once."""
        assert not self.errors, self.errors
        counts = connection.execute(
            "SELECT writer, count(*), max(number) FROM item GROUP BY writer ORDER BY writer"
        ).fetchall()
        assert counts == [(n, count, count - 1) for n, count in enumerate(self.written)]

    def _write(self, number: int) -> None:
        try:
            with raftsql.connect(self._url, autocommit=True, timeout=30.0) as connection:
                while not self._stop.is_set():
                    row = (number, self.written[number])
                    connection.execute("INSERT INTO item VALUES (?, ?)", row)
                    self.written[number] += 1
                    self._stop.wait(PAUSE_SECONDS)
        except Exception as error:
            self.errors.append(f"writer {number}: {type(error).__name__}: {error}")

    def _read(self) -> None:
        try:
            with raftsql.connect(self._url, autocommit=True, timeout=30.0) as connection:
                while not self._stop.is_set():
                    connection.execute("SELECT count(*) FROM item").fetchone()
                    self.read += 1
                    self._stop.wait(PAUSE_SECONDS)
        except Exception as error:
            self.errors.append(f"reader: {type(error).__name__}: {error}")

    def wait_for_progress(self, wait_until: Callable[[Callable[[], bool], str], object]) -> None:
        """Wait until every client has completed another statement, or until any client has
        failed.
        """
        before, read = list(self.written), self.read

        def has_progressed() -> bool:
            ahead = all(now > then for now, then in zip(self.written, before, strict=True))
            return bool(self.errors) or (ahead and self.read > read)

        wait_until(has_progressed, "every client to make progress")
