"""sqlite3 with synchronous=FULL, as a baseline for one disk without networking or replication."""

from __future__ import annotations

import sqlite3
import tempfile
from collections.abc import Callable, Sequence
from itertools import cycle
from pathlib import Path

from benchmarks.driver_loads import local
from benchmarks.loads import run_single_client
from benchmarks.results import Measured
from benchmarks.work import (
    BIG,
    FILLED_ROWS,
    INSERT,
    MIXED_READS,
    NAME,
    RANGE,
    RANGE_FROM,
    READ_ID,
    SELECT,
    Client,
    Work,
)


class SqliteClient:
    """An sqlite3 client.

    The client uses only one connection, because a database file has only one write lock.
    """

    by = "sqlite3"

    def __init__(self, addresses: Sequence[str]) -> None:
        self.addresses = list(addresses)
        """A list that contains the path of the database file."""

    def run(self, work: Work, *, clients: int, seconds: float) -> Measured | None:
        """Run a workload.

        Return None if the workload needs several clients or a consistency level.
        """
        if clients > 1 or work.level not in ("linearizable", "quorum") or work.at == "follower":
            return None
        connection = local(Path(self.addresses[0]))
        measured = run_single_client(request_for(connection, work), seconds=seconds)
        connection.close()
        return measured

    def fill(self) -> None:
        """Create and populate the table `foo`."""
        connection = local(Path(self.addresses[0]))
        connection.execute("CREATE TABLE foo (id INTEGER PRIMARY KEY, name TEXT)")
        connection.execute("BEGIN")
        connection.executemany(INSERT, [(NAME,)] * FILLED_ROWS)
        connection.execute("COMMIT")
        connection.close()


def request_for(connection: sqlite3.Connection, work: Work) -> Callable[[], object]:
    """Return the function that a client calls repeatedly to run the workload `work`."""
    run, values = connection.execute, (work.name,)
    rows = [values] * work.rows

    def batch() -> None:
        if work.inside:
            run("BEGIN")
        connection.executemany(INSERT, rows)
        if work.inside:
            run("COMMIT")

    mixed = cycle(
        [lambda: run(INSERT, values)] + [lambda: run(SELECT, (READ_ID,)).fetchone()] * MIXED_READS
    )
    asked: dict[str, Callable[[], object]] = {
        "insert": lambda: run(INSERT, values),
        "batch": batch,
        "read": lambda: run(SELECT, (READ_ID,)).fetchone(),
        "range": lambda: run(RANGE, (RANGE_FROM, RANGE_FROM + work.rows)).fetchall(),
        "big": lambda: run(BIG, (work.rows,)).fetchall(),
        "mixed": lambda: next(mixed)(),
    }
    return asked[work.kind]


class SqliteFile:
    """A database file in a temporary directory, with no server process."""

    def __init__(self) -> None:
        self._temporary = tempfile.TemporaryDirectory(prefix="raftsql-peer-")
        self.clients: Sequence[Client] = [
            SqliteClient([str(Path(self._temporary.name) / "plain.db")])
        ]

    def __enter__(self) -> SqliteFile:
        return self

    def __exit__(self, *_: object) -> None:
        self._temporary.cleanup()

    def pids(self) -> list[int]:
        """Return an empty list, because there is no server."""
        return []
