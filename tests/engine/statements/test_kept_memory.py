"""What SQLite caches for views, foreign keys and virtual tables must not add up on any node."""

import gc
from pathlib import Path

import apsw
import pytest

from raftsql.engine.statements import kept_memory
from raftsql.engine.transactions.ordinary import OrdinaryTransaction
from raftsql.sql.commands import ZERO_COUNTERS
from raftsql_common.stored_types import Done, Settings, Statement
from tests.support.engine import Harness, execute

pytestmark = pytest.mark.slow

LIMIT = 1 << 20
NUMBERS = range(10)
WRITES = ["INSERT INTO t SELECT 1 FROM v{}", "DELETE FROM parent{} WHERE a = 1"]
"""Each of these writes adds about half of `LIMIT` to the schema."""


@pytest.fixture(autouse=True)
def expanding_schema(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    gc.collect()  # Closing the connections of earlier tests would hide the growth.
    monkeypatch.setattr(kept_memory, "BLOATED_BYTES", LIMIT)
    monkeypatch.setattr(kept_memory, "MAX_KEPT_BYTES", 3 * LIMIT)
    long, columns = "x" * 10_000, ", ".join(f"a AS a{n}" for n in range(50))
    schema = [f"CREATE TABLE t(a {long})"]
    for n in NUMBERS:
        keys = f"REFERENCES parent{n} ON DELETE SET DEFAULT " * 25
        schema += (
            f"CREATE VIEW v{n} AS SELECT {columns} FROM t",
            f"CREATE TABLE parent{n}(a INTEGER PRIMARY KEY)",
            f"CREATE TABLE child{n}(a DEFAULT '{long}' {keys})",
        )
    assert isinstance(harness.script(*schema), Done)


def schema_bytes(harness: Harness) -> int:
    return harness.machine.connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)[0]


@pytest.mark.parametrize("sql", WRITES)
def test_every_node_frees_memory_between_writes(harness: Harness, tmp_path: Path, sql: str) -> None:
    for n in NUMBERS:
        assert isinstance(harness.sql(sql.format(n)), Done)
    follower = Harness(tmp_path / "follower")
    follower.batch(*harness.log.entries)
    assert schema_bytes(harness) <= 2 * LIMIT
    assert schema_bytes(follower) <= 2 * LIMIT


def test_frees_memory_after_invalid_writes(harness: Harness) -> None:
    for n in NUMBERS:
        assert "no such column" in harness.sql(f"INSERT INTO t SELECT missing FROM v{n}").message
    assert schema_bytes(harness) <= 2 * LIMIT


def test_limits_memory_of_one_transaction(harness: Harness) -> None:
    sql = WRITES[1]
    failed = harness.script("INSERT INTO t VALUES (0)", *map(sql.format, NUMBERS))
    assert "split the transaction" in failed.message
    assert harness.rows("SELECT * FROM t") == []
    assert isinstance(harness.sql(sql.format(0)), Done)


def test_limits_memory_that_cached_query_keeps(harness: Harness) -> None:
    transaction = OrdinaryTransaction(harness.machine.uncommitted, Settings(0), ZERO_COUNTERS)
    for n in NUMBERS:
        result = execute(transaction, Statement("SELECT 1 FROM pragma_table_info(?)", [f"v{n}"]))
        if transaction.aborted:
            break
    assert "split the transaction" in result.message
    assert schema_bytes(harness) <= LIMIT


def test_limits_rows_that_full_text_table_buffers(harness: Harness) -> None:
    harness.sql("CREATE VIRTUAL TABLE words USING fts5(a, content='')")
    harness.sql("INSERT INTO words(words, rank) VALUES ('hashsize', 2000000000)")
    transaction = OrdinaryTransaction(harness.machine.uncommitted, Settings(0), ZERO_COUNTERS)
    for n in NUMBERS:
        text = " ".join(f"{n}x{word:01000}" for word in range(500))
        result = execute(transaction, Statement("INSERT INTO words VALUES (?)", [text]))
        if transaction.aborted:
            break
    assert "split the transaction" in result.message
