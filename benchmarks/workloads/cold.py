"""Workloads on a table that is larger than the memory."""

from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from benchmarks.systems.base import Client
from benchmarks.workloads.base import Operation
from benchmarks.workloads.records import ReadUpdate

ROWS_PER_STATEMENT = 20_000
KEYS_PER_PAGE = 300
"""Fewer than fit into a page of PostgreSQL's index, or into an interior page of SQLite's table."""
CACHED_READ_INTERVAL_SECONDS = 0.01

_KEYS = """WITH RECURSIVE n (i) AS (SELECT {0.start} UNION ALL
    SELECT i + {0.step} FROM n WHERE i + {0.step} < {0.stop})"""
"""The numbers of a range, in SQL that both systems understand."""


class ColdRecords(ReadUpdate):
    """Read or update random records. The servers generate the data, which saves time."""

    def set_up(self, client: Client) -> None:
        client.create(self.table)
        # The key makes it a change to rotate a value. SQLite doesn't write an unchanged page.
        value = f"substr(CAST(i AS TEXT) || ?, 1, {self.field_bytes})"
        for first in range(0, self.records, ROWS_PER_STATEMENT):
            keys = _KEYS.format(range(first, min(first + ROWS_PER_STATEMENT, self.records)))
            sql = f"INSERT INTO {self.table.name} {keys} SELECT i, {value} FROM n"
            client.execute(sql, "x" * self.field_bytes)

    def cache_keys(self, client: Client) -> None:
        """Read the pages that lead to the rows, which any steady load keeps in the cache."""
        keys = _KEYS.format(range(0, self.records, KEYS_PER_PAGE))
        row = f"SELECT length({self.table.columns[0]}) FROM {self.table.name} WHERE id = i"
        client.execute(f"{keys} SELECT sum(({row})) FROM n")


@dataclass
class CachedRead(ColdRecords):
    """One client reads the same record at intervals, while the others read random ones."""

    background_clients: int = 0

    def operation(self, client: Any, rng: Random, number: int) -> Operation:
        if number < self.background_clients:
            return super().operation(client, rng, number)
        return partial(client.read, self.table, 0)

    def think_seconds(self, number: int) -> float:
        # Without a pause, most samples would come from the moments in which the server is free.
        return 0.0 if number < self.background_clients else CACHED_READ_INTERVAL_SECONDS
