"""When a follower prefetches rows, and that no failure of a prefetch matters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any

import pytest

from raftsql.engine.queries.reader import ReadBusy
from raftsql.raft.messages import Append, Entry, EntryKind
from raftsql.replica import row_prefetch
from raftsql.replica.replica import FOLLOWER_APPLY_MS
from raftsql.replica.row_prefetch import COLD_BYTES, STAYS_ON_MS, RowPrefetcher
from tests.replica.conftest import HarnessFactory
from tests.support.engine import logged_write
from tests.support.replica_harness import ReplicaHarness
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

TABLE = (
    "CREATE TABLE t(x INTEGER PRIMARY KEY)",
    "INSERT INTO t SELECT key FROM json_each('[" + "0," * 20 + "0]')",
)


class Follower:
    """A follower that stores entries without applying them, and records its prefetches."""

    def __init__(self, harness: ReplicaHarness) -> None:
        self.harness = harness
        self._lookups: SimpleQueue[Sequence[int]] = SimpleQueue()
        database: Any = SimpleNamespace(readers=self)
        self.prefetcher = RowPrefetcher(harness.node, database)
        self.prefetcher.check(10**9)
        self.prefetcher.check(10**9 + COLD_BYTES)

    def prefetch(self, table: str, rowids: Sequence[int]) -> None:
        self._lookups.put(rowids)
        raise ReadBusy("the database is being replaced")

    def receive(self, condition: str, *, may_read: bool = True) -> None:
        last = self.harness.node.log.last
        payload = logged_write(f"DELETE FROM t WHERE {condition}", after=TABLE, clock_ms=1)
        entry = Entry(2, last.index + 1, EntryKind.COMMAND, payload)
        self.harness.receive(Append(2, last, [entry], commit=1, read_sequence=1))
        self.harness.advance(FOLLOWER_APPLY_MS)
        self.prefetcher.advance(may_read=may_read)

    def lookups(self, count: int) -> list[Sequence[int]]:
        return sorted(self._lookups.get(timeout=WAIT_TIMEOUT_SECONDS) for _ in range(count))

    def finish(self) -> list[Sequence[int]]:
        """Turn prefetching off, and return the lookups that have happened before."""
        self.prefetcher.stop()
        assert self.prefetcher._threads is not None
        self.prefetcher._threads.shutdown()
        return self.lookups(self._lookups.qsize())


@pytest.fixture
def follower(make_harness: HarnessFactory) -> Iterator[Follower]:
    follower = Follower(make_harness(3))
    yield follower
    follower.prefetcher.stop()


def test_reads_each_row_once_although_lookups_fail(follower: Follower) -> None:
    follower.receive("x BETWEEN 1 AND 10")
    assert follower.lookups(2) == [[1, 2, 3, 4, 5, 6, 7, 8], [9, 10]]
    follower.receive("x = 20")
    assert follower.lookups(1) == [[20]]
    assert follower.finish() == []


def test_reads_only_the_first_rows_of_a_transaction(
    follower: Follower, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_prefetch, "MAX_LOGGED_ROWIDS", 3)
    follower.receive("x BETWEEN 1 AND 10")
    assert follower.lookups(1) == [[1, 2, 3]]


def test_waits_while_the_wal_restarts(follower: Follower) -> None:
    follower.receive("x = 1", may_read=False)
    assert follower.prefetcher._threads is None
    follower.prefetcher.advance(may_read=True)
    assert follower.lookups(1) == [[1]]


def test_is_on_only_while_the_node_reads_from_its_disk(follower: Follower) -> None:
    assert follower.prefetcher.is_on
    follower.harness.advance(STAYS_ON_MS)
    follower.prefetcher.check(10**9 + COLD_BYTES + 4096)
    assert not follower.prefetcher.is_on


def test_is_off_on_the_leader(leader: ReplicaHarness) -> None:
    assert not Follower(leader).prefetcher.is_on
