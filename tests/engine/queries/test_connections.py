"""Tests of a reader's caches of pages and statements."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import apsw
import pytest

from raftsql.engine.apply import StateMachine
from raftsql.engine.queries import connections as connections_module
from raftsql.engine.queries.connections import Connections, ViewConnection
from raftsql.engine.queries.reader import NO_COUNTERS, Page, PageLimits
from tests.support.readers import MAX_MEMORY_BYTES, Readers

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
def connections(database: Path) -> Connections:
    return Connections(database, MAX_MEMORY_BYTES)


@pytest.fixture
def connection(connections: Connections) -> Iterator[ViewConnection]:
    with closing(connections.open(case_sensitive_like=False)) as opened:
        opened.begin(0)
        yield opened


def read(connection: ViewConnection, sql: str, cache_mb: int = 32) -> Page:
    """Run a query in a transaction, and check that both survive."""
    run = partial(connection.first, sql, None, NO_COUNTERS)
    page = connection.run_with_cache(run, PageLimits(100, expired=lambda: False), cache_mb << 20)
    assert isinstance(page, Page)
    assert connection.connection.in_transaction
    return page


def test_query_reads_each_page_once(database: Path) -> None:
    with closing(Readers(database)) as readers:
        assert isinstance(readers.read(IN_INDEX_ORDER), Page)
        (connection,) = readers.connections._spare
        misses, _ = connection.connection.status(apsw.SQLITE_DBSTATUS_CACHE_MISS)
        assert misses <= connection.control("PRAGMA page_count")[0][0]


def test_cached_pages_are_reported_separately_and_can_be_dropped(database: Path) -> None:
    with closing(Readers(database)) as readers:
        readers.connections.drop_caches()
        view = readers.open_read_view()
        empty_bytes, _ = readers.connections.memory()
        assert isinstance(readers.read(IN_INDEX_ORDER, view=view), Page)
        needed_bytes, cache_bytes = readers.connections.memory()
        assert needed_bytes - empty_bytes < 1 << 20
        assert cache_bytes > 4 << 20
        readers.connections.drop_caches()
        assert view.connection is not None
        assert view.connection.cached_bytes() < 1 << 20


def test_large_cache_does_not_make_many_sorts_fail(connection: ViewConnection) -> None:
    sort = "SELECT count(*) FROM page GROUP BY body"
    apsw.hard_heap_limit(apsw.memory_used() + (40 << 20))
    try:
        read(connection, " UNION ALL ".join([sort] * 10), cache_mb=5)
    finally:
        apsw.hard_heap_limit(0)


def test_open_result_keeps_at_most_one_large_sort(
    connections: Connections, connection: ViewConnection
) -> None:
    connections.end_query(connection)
    before, _ = connections.memory()
    two_sorts = "SELECT body, sum(depth) FROM page GROUP BY depth ORDER BY 2"
    page = read(connection, two_sorts, cache_mb=6)
    assert connections.memory()[0] - before < 9 << 20
    assert page.more is not None


def test_statements_are_kept_up_to_a_size(database: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def count_hits(texts: range) -> int:
        view = readers.open_read_view()
        for number in texts:
            assert isinstance(readers.read(f"SELECT {number}", view=view), Page)
        assert view.connection is not None
        hits: int = view.connection.connection.cache_stats()["hits"]
        readers.close_view(view)
        return hits

    with closing(Readers(database)) as readers:
        count_hits(range(300))
        monkeypatch.setattr(connections_module, "MAX_STATEMENT_BYTES", 100_000)
        assert count_hits(range(350)) >= 300
        assert count_hits(range(300)) < 10
