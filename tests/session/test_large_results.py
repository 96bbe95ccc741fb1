"""Tests of the queries in a write transaction whose results take several pages."""

import errno
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftsql.engine.errors import StatementFailure
from raftsql.engine.transactions import large_results
from raftsql_common.frames import Begin, Commit, Fetch, Release, decode_rows
from raftsql_common.spool import Spool
from raftsql_common.stored_types import Done, ErrorCode
from tests.session.stream_harness import StreamHarness, decode_response, single_node_stage

ROWS = 12
QUERY = "SELECT x, y, zeroblob(100000) FROM t ORDER BY x"
"""A query that returns four pages."""
EXPECTED = [[x, 0, bytes(100_000)] for x in range(1, ROWS + 1)]


@pytest.fixture
def client(tmp_path: Path) -> Iterator[StreamHarness]:
    stage = single_node_stage(tmp_path)
    stage.wrote("INSERT INTO t (y) VALUES " + ", ".join(["(0)"] * ROWS))
    stage.wrote("CREATE TABLE other (x)")
    client = StreamHarness(stage)
    yield client
    client.stream.close()
    stage.io.close()


def begin(client: StreamHarness, mode: Begin = Begin.DEFERRED) -> None:
    assert client.execute("INSERT INTO other VALUES (1)", transaction=1, begin=mode).changes == 1


def query(client: StreamHarness, sql: str = QUERY) -> Any:
    return client.request(client.run(sql, transaction=1))


def rows_from(client: StreamHarness, page: Any) -> Iterator[list[Any]]:
    yield from decode_rows(page.rows)
    while page.cursor:
        page = client.request(Fetch(client.next_id(), page.cursor))
        yield from decode_rows(page.rows)


def commit(client: StreamHarness, statements: int = 0) -> Any:
    return decode_response(client.request(Commit(client.next_id(), 1, statements=statements)))


@pytest.mark.parametrize("mode", [Begin.DEFERRED, Begin.IMMEDIATE, Begin.CONCURRENT])
def test_client_writes_while_it_iterates(client: StreamHarness, mode: Begin) -> None:
    begin(client, mode)
    page = query(client)
    rows = []
    assert page.cursor
    for row in rows_from(client, page):
        rows.append(row)
        assert client.execute("UPDATE t SET y = y + 1", transaction=1).changes == ROWS
    assert rows == EXPECTED
    assert isinstance(commit(client, statements=2 + ROWS), Done)
    assert client.stage.rows("SELECT DISTINCT y FROM t") == [[ROWS]]
    assert client.stream.is_idle


def test_memory_does_not_grow_with_the_result(client: StreamHarness) -> None:
    begin(client)
    tracemalloc.start()
    try:
        page = query(client, "SELECT zeroblob(200000) FROM t, t AS again")
        size = sum(len(value) for (value,) in rows_from(client, page))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert size == ROWS * ROWS * 200_000
    assert peak < size / 3


@pytest.mark.parametrize(("value", "conflicts"), [(0, False), (1, True)])
def test_concurrent_commit_compares_the_last_page(
    client: StreamHarness, value: int, conflicts: bool
) -> None:
    begin(client, Begin.CONCURRENT)
    assert list(rows_from(client, query(client))) == EXPECTED
    client.stage.wrote(f"UPDATE t SET y = {value} WHERE x = {ROWS}")
    outcome = commit(client)
    if conflicts:
        assert outcome.error_code == ErrorCode.SERIALIZATION
    else:
        assert isinstance(outcome, Done)


def test_cursor_outlasts_its_transaction_by_hours(client: StreamHarness) -> None:
    begin(client)
    read = query(client)
    assert isinstance(commit(client), Done)
    client.stage.advance(5 * 3_600_000)
    assert list(rows_from(client, read)) == EXPECTED


def test_one_user_cannot_take_all_open_results(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_results, "MAX_OPEN_RESULTS", 2)
    rows = apsw.Connection(":memory:").execute("SELECT 1")
    kept = [large_results.store(tmp_path, 1, [], (), rows)]
    with pytest.raises(StatementFailure):
        large_results.store(tmp_path, 1, [], (), rows)
    kept.append(large_results.store(tmp_path, 2, [], (), rows))


def test_open_results_are_limited(client: StreamHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_results, "MAX_OPEN_RESULTS", 2)
    begin(client)
    released, read = query(client), query(client)
    assert decode_response(query(client)).code == apsw.SQLITE_NOMEM
    client.send(Release(released.cursor))
    assert list(rows_from(client, read)) == EXPECTED
    assert query(client).cursor
    assert query(client).cursor


def test_error_in_a_late_row_fails_only_the_query(client: StreamHarness) -> None:
    begin(client)
    sql = f"SELECT zeroblob(100000), json(iif(x < {ROWS}, '1', '{{')) FROM t"
    assert "malformed JSON" in decode_response(query(client, sql)).message
    assert isinstance(commit(client), Done)
    assert client.stage.rows("SELECT * FROM other") == [[1]]


def test_full_disk_fails_only_the_query(
    client: StreamHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    begin(client)
    monkeypatch.setattr(Spool, "write", write)
    assert "cannot store" in decode_response(query(client)).message
    assert isinstance(commit(client), Done)
    assert client.stage.rows("SELECT * FROM other") == [[1]]
