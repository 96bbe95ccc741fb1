"""With `secure-delete`, FTS5 does nearly all the work of a DELETE when its rows are flushed."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftsql_common.stored_types import Done, Settings
from tests.support.engine import CLOCK_MS, TIMED_OUT, Harness, execute, request, timeout_after

WORDS = 2_000

CHECKS = 10
"""Enough calls of the progress handler for the DELETE, but not for its flush."""

DELETE = "DELETE FROM search WHERE rowid = 1"


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(tmp_path / "db")
    with closing(harness.machine):
        harness.sql("CREATE VIRTUAL TABLE search USING fts5(body)")
        harness.sql("INSERT INTO search(search, rank) VALUES ('secure-delete', 1)")
        harness.sql("INSERT INTO search VALUES (?)", [" ".join(f"w{n}" for n in range(WORDS))])
        yield harness


def assert_rolled_back(harness: Harness) -> None:
    assert harness.rows("SELECT rowid FROM search('w7')") == [(1,)]
    assert isinstance(harness.sql("INSERT INTO search(search) VALUES ('integrity-check')"), Done)
    assert harness.sql(DELETE).changes == 1
    assert harness.rows("SELECT rowid FROM search('w7')") == []


def test_timeout_interrupts_flush_of_autocommit_write(harness: Harness) -> None:
    assert harness.sql(DELETE, checks=CHECKS) == TIMED_OUT
    assert_rolled_back(harness)


@pytest.mark.parametrize("sql", ["COMMIT", "SELECT 1"])
def test_timeout_interrupts_flush_in_transaction(harness: Harness, sql: str) -> None:
    transaction = harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
    assert isinstance(execute(transaction, DELETE, checks=CHECKS), Done)
    if sql == "COMMIT":
        result = transaction.commit(request(), clock_ms=CLOCK_MS, check=timeout_after(CHECKS))
    else:
        result = execute(transaction, sql, checks=CHECKS)
    assert result == replace(TIMED_OUT, ended=True)
    assert_rolled_back(harness)
