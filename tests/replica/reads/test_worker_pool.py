"""Tests of the worker pool's scheduling, with in-process workers that the test controls."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.queries.read_worker import Interrupt, QueryWorker, Request
from raftsql.engine.queries.reader import ConnectionCounters, Page
from raftsql.replica.reads.worker_pool import GRACE_MS, IDLE_MS, MAX_HELD, WorkerPool
from raftsql.replica.requests import Read
from raftsql.sql.access import Access, Role, User
from raftsql.sql.commands import ErrorCode, Failed
from tests.support.readers import Outcome, Rejected, fail, respond

ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
USERS = Access({name: User(n, name, b"", 0, Role.READ) for n, name in enumerate("abc", 1)})


class PausedWorker:
    def __init__(self, pool: WorkerPool, path: Path) -> None:
        self.pool = pool
        self.requests: deque[Request] = deque()
        self.query_worker = QueryWorker(path, lambda: Interrupt() in self.requests)
        self.is_killed = False

    def send(self, request: Request) -> None:
        self.requests.append(request)

    def resume(self) -> None:
        while self.requests:
            if response := self.query_worker.handle(self.requests.popleft()):
                self.pool.responded(self, response)

    def kill(self) -> None:
        self.is_killed = True
        self.requests.clear()
        self.query_worker.close()


class Harness:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.now_ms = 1
        self.access = USERS
        self.workers: list[PausedWorker] = []
        self.pool = WorkerPool(
            self._start, access=lambda: self.access, now_ms=lambda: self.now_ms, respond=respond,
            fail=fail,
        )  # fmt: skip
        self.pool.max_running = 4

    def _start(self) -> PausedWorker:
        self.workers.append(PausedWorker(self.pool, self.path))
        return self.workers[-1]

    def submit(self, sql: str = "SELECT 1", user: int = 1, **fields: Any) -> Read:
        read = Read(sql, None, Outcome(), counters=ConnectionCounters(user=user), **fields)
        self.pool.submit(read)
        return read

    def begin(self, sql: str = "SELECT 1", **fields: Any) -> Read:
        return self.submit(sql, hold=lambda view: view, **fields)

    def advance(self, ms: int) -> None:
        self.now_ms += ms
        self.pool.expire()


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    machine = StateMachine.open(tmp_path / "database")
    pool_harness = Harness(tmp_path / "database")
    yield pool_harness
    pool_harness.pool.stop()
    assert all(worker.is_killed for worker in pool_harness.workers)
    machine.close()


def outcome(read: Read) -> Page | Failed | ErrorCode | None:
    assert isinstance(read.reply, Outcome)
    value = read.reply.value
    return value.error_code if isinstance(value, Rejected) else value


def test_one_user_cannot_occupy_every_worker(harness: Harness) -> None:
    for _ in range(10):
        harness.submit(ENDLESS)
    assert len(harness.workers) == 2
    other = harness.submit(user=2)
    harness.workers[2].resume()
    assert isinstance(outcome(other), Page)


def test_busy_transactions_of_one_user_do_not_lock_out_others(harness: Harness) -> None:
    greedy = [harness.begin() for _ in range(MAX_HELD)]
    other = harness.begin(user=2)
    assert outcome(other) is None
    for worker in harness.workers:
        worker.resume()
    assert isinstance(outcome(other), Page)
    assert [outcome(read) for read in greedy].count(ErrorCode.OVERLOADED) == MAX_HELD // 2


def test_cluster_without_users_can_use_every_worker(harness: Harness) -> None:
    harness.access = Access()
    for _ in range(10):
        harness.submit(user=0)
    assert len(harness.workers) == 4


def test_users_take_turns(harness: Harness) -> None:
    harness.pool.max_running = 1
    first = [harness.submit(user=1) for _ in range(5)]
    second = harness.submit(user=2)
    worker = harness.workers[0]
    while outcome(second) is None:
        response = worker.query_worker.handle(worker.requests.popleft())
        assert response is not None
        harness.pool.responded(worker, response)
    assert sum(outcome(read) is not None for read in first) == 2


def test_waiting_read_times_out(harness: Harness) -> None:
    harness.pool.max_running = 1
    running = harness.begin()
    late = [harness.submit(deadline_ms=5), harness.submit(deadline_ms=5, view=running.view)]
    patient = harness.submit(view=running.view)
    harness.advance(10)
    assert [outcome(read) for read in late] == [ErrorCode.TIMEOUT] * 2
    harness.workers[0].resume()
    assert isinstance(outcome(patient), Page)


def test_transaction_survives_interrupted_query(harness: Harness) -> None:
    endless = harness.begin(ENDLESS)
    endless.cancelled = True
    harness.advance(1)
    assert outcome(endless) is ErrorCode.CANCELLED
    later = harness.submit(view=endless.view)
    harness.workers[0].resume()
    harness.advance(GRACE_MS)
    assert isinstance(outcome(later), Page)
    assert harness.pool.kills == 0


def test_killing_stuck_worker_affects_only_its_own_transaction(harness: Harness) -> None:
    cursor = harness.submit("VALUES (1), (2)", page_rows=1)
    harness.workers[0].resume()
    stuck = harness.begin(deadline_ms=5)
    queued = harness.submit(view=stuck.view)
    harness.advance(10)
    assert (outcome(stuck), outcome(queued)) == (ErrorCode.TIMEOUT, None)
    harness.advance(GRACE_MS)
    assert [worker.is_killed for worker in harness.workers] == [False, True]
    assert outcome(queued) is ErrorCode.TRANSACTION_ABORTED
    assert outcome(harness.submit(view=stuck.view)) is ErrorCode.TRANSACTION_ABORTED
    page, fetch = outcome(cursor), Read("", None, Outcome())
    assert isinstance(page, Page)
    assert page.more is not None
    harness.pool.fetch(page.more, fetch)
    harness.workers[0].resume()
    assert isinstance(outcome(fetch), Page)


def test_late_response_leaves_no_cursor_open(harness: Harness) -> None:
    harness.submit("SELECT name FROM sqlite_schema", page_rows=1, deadline_ms=5)
    harness.advance(10)
    harness.workers[0].resume()
    assert harness.pool.holds == 0
    assert not harness.workers[0].query_worker._cursors


def test_partly_read_results_share_memory_limit(harness: Harness) -> None:
    harness.pool.max_memory_bytes = 250 << 20
    for megabytes in (90, 110, 100):
        harness.submit("VALUES (1), (2)", page_rows=1)
        worker = harness.workers[-1]
        response = worker.query_worker.handle(worker.requests.popleft())
        assert response is not None
        response.memory_bytes = megabytes << 20
        harness.pool.responded(worker, response)
    assert [worker.is_killed for worker in harness.workers] == [False, True, False]


def test_crash_is_not_retried_but_replacement_is(harness: Harness) -> None:
    crashed, replaced = harness.submit(), harness.submit()
    harness.pool.exited(harness.workers[0], crashed=True)
    harness.pool.exited(harness.workers[1], crashed=False)
    failed = outcome(crashed)
    assert isinstance(failed, Failed)
    assert failed.code == apsw.SQLITE_ABORT
    assert outcome(replaced) is ErrorCode.OVERLOADED


def test_idle_worker_is_reused_and_then_exits(harness: Harness) -> None:
    for _ in range(3):
        harness.submit()
        harness.workers[0].resume()
    assert len(harness.workers) == harness.pool.workers == 1
    harness.advance(IDLE_MS + 1)
    assert harness.workers[0].is_killed


def test_stop_rejects_every_read(harness: Harness) -> None:
    first = harness.begin()
    reads = [first, harness.submit(view=first.view), harness.submit(), harness.submit()]
    harness.pool.stop()
    assert {outcome(read) for read in reads} == {ErrorCode.SHUTTING_DOWN}
