"""What SQLite caches for views and foreign keys must not add up on any node."""

from __future__ import annotations

from pathlib import Path

import apsw
import pytest

from raftsql.engine.statements import schema_memory
from raftsql.sql.commands import Done
from tests.support.engine import Harness

LIMIT = 1 << 20
NUMBERS = range(8)
WRITES = ["INSERT INTO t SELECT 1 FROM v{}", "DELETE FROM parent{} WHERE a = 1"]
"""Each of these writes adds about half of `LIMIT` to the schema."""


@pytest.fixture(autouse=True)
def expanding_schema(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schema_memory, "BLOATED_BYTES", LIMIT)
    monkeypatch.setattr(schema_memory, "MAX_EXPANDED_BYTES", 2 * LIMIT)
    monkeypatch.setattr(schema_memory, "TOLERANCE_BYTES", LIMIT // 8)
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
    assert schema_bytes(harness) <= LIMIT
    assert schema_bytes(follower) <= LIMIT


def test_frees_memory_after_invalid_writes(harness: Harness) -> None:
    for n in NUMBERS:
        assert "no such column" in harness.sql(f"INSERT INTO t SELECT missing FROM v{n}").message
    assert schema_bytes(harness) <= LIMIT


@pytest.mark.parametrize("sql", WRITES)
def test_limits_memory_of_one_transaction(harness: Harness, sql: str) -> None:
    failed = harness.script("INSERT INTO t VALUES (0)", *map(sql.format, NUMBERS))
    assert "split the transaction" in failed.message
    assert harness.rows("SELECT * FROM t") == []
    assert isinstance(harness.sql(sql.format(0)), Done)
