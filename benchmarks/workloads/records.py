"""Workloads that insert, read or update single records."""

from dataclasses import dataclass
from random import Random
from typing import Any

from benchmarks.systems.base import Client, Table
from benchmarks.workloads.base import Operation, Workload, fill, text

FIELD_BYTES = 100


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
                return client.read(self.table, rng.randrange(self.records))
            return client.update(self.table, rng.randrange(self.records), self._record(rng))

        return read_or_update

    def _record(self, rng: Random) -> list[str]:
        return _fields(rng, self.table.fields, self.field_bytes)


def _fields(rng: Random, number: int, length: int) -> list[str]:
    joined = text(rng, number * length)
    return [joined[start : start + length] for start in range(0, len(joined), length)]
