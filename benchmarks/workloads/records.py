"""Workloads on single records, which also run on rqlite and etcd: inserts, reads and YCSB."""

import time
from bisect import bisect
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, count
from random import Random
from typing import Any

from benchmarks.systems.base import Client, Table
from benchmarks.workloads.base import BATCH_ROWS, Operation, Workload, fill, text

FIELD_BYTES = 100
ZIPFIAN_CONSTANT = 0.99


class Insert(Workload):
    """Insert one record with a generated key."""

    data_set = growing_table = "inserted"
    table = Table(data_set, fields=1)

    def __init__(self, field_bytes: int = FIELD_BYTES) -> None:
        self.field_bytes = field_bytes

    def set_up(self, client: Client) -> None:
        client.create(self.table)

    def operation(self, client: Any, rng: Random, number: int) -> Operation:
        return lambda: client.insert(self.table, [text(rng, self.field_bytes)])


class BulkLoad(Insert):
    """Insert a batch of records with ascending keys in one transaction. Use only one client."""

    data_set = growing_table = "loaded"
    table = Table(data_set, fields=1)
    unit, units_per_operation = "rows/s", BATCH_ROWS

    def operation(self, client: Any, rng: Random, number: int) -> Operation:
        keys = count(time.monotonic_ns())  # Higher than the keys of earlier turns.

        def load() -> None:
            fields = _fields(rng, BATCH_ROWS, self.field_bytes)
            client.load(self.table.name, [(next(keys), field) for field in fields])

        return load


@dataclass
class ReadUpdate(Workload):
    """Read or update a whole record. All keys are equally likely."""

    table: Table
    records: int
    read_fraction: float
    field_bytes: int = FIELD_BYTES

    @property
    def data_set(self) -> str:
        return self.table.name

    def set_up(self, client: Client) -> None:
        rng = Random(0)
        client.create(self.table)
        fill(client, self.table.name, ((key, *self._record(rng)) for key in range(self.records)))

    def operation(self, client: Any, rng: Random, number: int) -> Operation:
        def read_or_update() -> object:
            if rng.random() < self.read_fraction:
                return client.read(self.table, self.choose_key(rng))
            return client.update(self.table, self.choose_key(rng), self._record(rng))

        return read_or_update

    def choose_key(self, rng: Random) -> int:
        return rng.randrange(self.records)

    def _record(self, rng: Random) -> list[str]:
        return _fields(rng, self.table.fields, self.field_bytes)


class Ycsb(ReadUpdate):
    """YCSB's core workloads A, B and C, with `writeallfields=true`.

    Keys follow a Zipfian distribution, and the popular keys are scattered over the table.
    """

    def choose_key(self, rng: Random) -> int:
        keys, cumulative_weights = _zipfian(self.records)
        return keys[bisect(cumulative_weights, rng.random() * cumulative_weights[-1])]


@cache
def _zipfian(records: int) -> tuple[list[int], list[float]]:
    weights = (rank**-ZIPFIAN_CONSTANT for rank in range(1, records + 1))
    return Random(0).sample(range(records), records), list(accumulate(weights))


def _fields(rng: Random, number: int, length: int) -> list[str]:
    joined = text(rng, number * length)
    return [joined[start : start + length] for start in range(0, len(joined), length)]
