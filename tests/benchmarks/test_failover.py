"""The failover benchmark's client reconnects, measures the pause, and detects lost writes."""

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks import failover
from benchmarks.systems.base import Endpoint, Rows, System, Table, wait_for
from benchmarks.workloads.base import Inconsistent
from tests.benchmarks import sqlite

TABLE = Table("written", fields=1)


@pytest.fixture
def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[sqlite.Client]:
    monkeypatch.setattr(failover, "STEADY_WRITES", 2)
    with closing(sqlite.Client(Endpoint((), tmp_path))) as client:
        client.create(TABLE)
        yield client


@pytest.mark.usefixtures("client")
def test_pause_covers_outage_and_failed_writes_are_not_lost(tmp_path: Path) -> None:
    failures: list[float] = []
    is_down = False

    class Client(sqlite.Client):
        def execute(self, sql: str, *values: object) -> Rows:
            if is_down and sql == TABLE.insert:
                failures.append(time.monotonic())
                raise ConnectionError
            return super().execute(sql, *values)

    writer = failover.Writer(System("", sqlite.Cluster, Client), Endpoint((), tmp_path), TABLE)
    with writer.running():
        is_down = True
        wait_for(lambda: len(failures) >= 3, "failed writes")
        is_down = False
    assert writer.longest_pause() > failures[-1] - failures[0]
    writer.check()


def test_check_detects_lost_write(tmp_path: Path, client: sqlite.Client) -> None:
    writer = failover.Writer(sqlite.SYSTEM, Endpoint((), tmp_path), TABLE)
    with writer.running():
        client.execute(f"DELETE FROM {TABLE.name} WHERE id = 1")
    with pytest.raises(Inconsistent):
        writer.check()
