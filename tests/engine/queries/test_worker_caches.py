"""Tests of a worker's caches of pages and statements."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.queries import read_worker
from raftsql.engine.queries.read_worker import (
    CloseView,
    DropCaches,
    QueryRows,
    QueryWorker,
    RunQuery,
    WorkerResponse,
)
from raftsql.engine.queries.reader import NO_COUNTERS

IN_INDEX_ORDER = "SELECT * FROM page WHERE depth = 1 ORDER BY path"


@pytest.fixture(scope="module")
def database(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Create a table of 5 MB, whose index visits each page many times."""
    path = tmp_path_factory.mktemp("caches") / "database"
    with closing(StateMachine.open(path)) as machine:
        machine.statements.execute_internal(
            "CREATE TABLE page(path TEXT UNIQUE, depth INT, body TEXT);"
            " WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10000)"
            " INSERT INTO page SELECT printf('%02d/%05d', i % 20, i), i, hex(zeroblob(240)) FROM n"
        )
        yield path


@pytest.fixture
def worker(database: Path) -> Iterator[QueryWorker]:
    with closing(QueryWorker(database, lambda: False)) as opened:
        yield opened


def read(worker: QueryWorker, sql: str, cache_mb: int = 32) -> WorkerResponse:
    """Run a query in a transaction, and check that both survive."""
    query = RunQuery(1, sql, None, NO_COUNTERS, None, 100, True, cache_size_bytes=cache_mb << 20)
    response = worker.handle(query)
    assert response is not None
    assert isinstance(response.outcome, QueryRows)
    assert response.is_usable
    return response


def test_query_reads_each_page_once(worker: QueryWorker) -> None:
    read(worker, IN_INDEX_ORDER)
    reader = worker.views[1].reader
    misses, _ = reader.connection.status(apsw.SQLITE_DBSTATUS_CACHE_MISS)
    assert misses <= reader.control("PRAGMA page_count")[0][0]


def test_cached_pages_are_reported_separately_and_can_be_dropped(worker: QueryWorker) -> None:
    worker.handle(DropCaches())
    empty = read(worker, "SELECT 1")
    full = read(worker, IN_INDEX_ORDER)
    assert full.memory_bytes - empty.memory_bytes < 1 << 20
    assert full.cache_bytes > 4 << 20
    worker.handle(DropCaches())
    assert worker.views[1].cached_bytes() < 1 << 20


def test_large_cache_does_not_make_many_sorts_fail(worker: QueryWorker) -> None:
    sort = "SELECT count(*) FROM page GROUP BY body"
    apsw.hard_heap_limit(apsw.memory_used() + (40 << 20))
    try:
        read(worker, " UNION ALL ".join([sort] * 10), cache_mb=5)
    finally:
        apsw.hard_heap_limit(0)


def test_open_result_keeps_at_most_one_large_sort(worker: QueryWorker) -> None:
    before = read(worker, "SELECT 1").memory_bytes
    two_sorts = "SELECT body, sum(depth) FROM page GROUP BY depth ORDER BY 2"
    assert read(worker, two_sorts, cache_mb=6).memory_bytes - before < 9 << 20


def test_statements_are_kept_up_to_a_size(
    worker: QueryWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_hits(texts: range) -> int:
        for number in texts:
            read(worker, f"SELECT {number}")
        hits: int = worker.views[1].reader.connection.cache_stats()["hits"]
        worker.handle(CloseView(1))
        return hits

    count_hits(range(300))
    monkeypatch.setattr(read_worker, "MAX_STATEMENT_BYTES", 100_000)
    assert count_hits(range(350)) >= 300
    assert count_hits(range(300)) < 10
