"""A plain SQLite file that stands in for a cluster."""

import sqlite3

from benchmarks.systems import base
from benchmarks.systems.base import Endpoint, Rows, System


class Cluster(base.Cluster):
    @classmethod
    def describe(cls) -> tuple[str, str]:
        return f"SQLite {sqlite3.sqlite_version}", "one file, `journal_mode=WAL`"

    def start(self) -> None:
        """Do nothing, because there is no server."""

    def command(self, node: int) -> list[str]:
        raise NotImplementedError

    def find_leader(self) -> int | None:
        raise NotImplementedError

    def endpoint(self) -> Endpoint:
        return Endpoint((), self.directory)


class Client(base.Client):
    library = "sqlite3"

    def __init__(self, endpoint: Endpoint) -> None:
        self._path = endpoint.directory / "sqlite.db"
        self._connection = sqlite3.connect(self._path, isolation_level=None)
        self.execute("PRAGMA journal_mode = WAL")

    def close(self) -> None:
        self._connection.close()

    def execute(self, sql: str, *values: object) -> Rows:
        return self._connection.execute(sql, values).fetchall()

    def load(self, table: str, rows: Rows) -> None:
        self.execute("BEGIN")
        with self._connection:
            self._connection.executemany(base.insert_statement(table, rows), rows)


SYSTEM = System("SQLite", Cluster, Client)
