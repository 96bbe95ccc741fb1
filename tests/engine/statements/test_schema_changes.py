"""Differential test against sqlite3 of column names and rows under random schema changes.

Readers cache columns and permissions, the writer connection caches compiled statements, and SQLite
caches prepared statements. Each cache must notice when a table changes.
"""

import math
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest

from raftsql.engine.queries.reader import RowPage, ServerCursor
from raftsql.replica.reads.worker_pool import ReadView
from raftsql.replica.requests import Read
from raftsql_common.stored_types import Done, Failed, Settings
from tests.support.engine import Harness, execute
from tests.support.readers import Outcome, Readers, with_schema

TABLES = ("a", "b")
COLUMNS = ("p", "q", "r")
TEXTS = (
    *(f"SELECT * FROM {table}" for table in (*TABLES, "v")),
    *(f"SELECT * FROM {table} WHERE k = 2" for table in TABLES),
    *(f"SELECT {column} FROM a" for column in COLUMNS),
    "SELECT a.*, b.* FROM a JOIN b USING (k) ORDER BY k",
    "SELECT p AS one, * FROM v ORDER BY 1, 2",
    "SELECT count(*), max(q) FROM b",
    "PRAGMA table_info(a)",
    "PRAGMA index_list(b)",
)
MAX_READ_VIEWS = 4
STEPS = 500

Result = tuple[list[str], list[list[Any]]] | None
"""The column names and rows of a result, or None if the statement failed."""


def random_write(rng: Random) -> str:
    """Return a random write, which often changes the schema."""
    table, column, other = rng.choice(TABLES), rng.choice(COLUMNS), rng.choice(COLUMNS)
    value = rng.randrange(100)
    return rng.choice(
        [
            f"CREATE TABLE {table}(k INTEGER PRIMARY KEY, {column} DEFAULT {value})",
            f"CREATE TABLE {table}({other}, k INTEGER PRIMARY KEY, {column}x, {column})",
            f"DROP TABLE {table}",
            f"ALTER TABLE {table} ADD COLUMN {column} DEFAULT {value}",
            f"ALTER TABLE {table} ADD COLUMN {column} DEFAULT {value}",
            f"ALTER TABLE {table} DROP COLUMN {column}",
            f"ALTER TABLE {table} RENAME COLUMN {column} TO {other}",
            "ALTER TABLE a RENAME TO c",
            "ALTER TABLE b RENAME TO a",
            "ALTER TABLE c RENAME TO b",
            f"CREATE VIEW v AS SELECT * FROM {table}",
            f"CREATE VIEW v AS SELECT k, {column} AS p FROM {table}",
            "DROP VIEW v",
            f"CREATE INDEX i{column} ON {table}({column})",
            f"DROP INDEX i{column}",
            *[f"INSERT INTO {table}(k) VALUES (NULL) RETURNING *"] * 4,
            *[f"UPDATE {table} SET {column} = {value} RETURNING *"] * 3,
            f"INSERT INTO {table} SELECT * FROM {table} WHERE k < 0 RETURNING *",
            f"DELETE FROM {table} WHERE k > 5 RETURNING *",
        ]
    )


def random_query(rng: Random) -> str:
    """Return a random query. Some queries contain a unique comment, which forces a cache miss."""
    return rng.choice(TEXTS) + rng.choice(["", "", f" -- {rng.randrange(1000)}"])


class Comparison:
    """A node's database and an sqlite3 database that receive the same statements."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.rng = Random(seed)
        self.harness = Harness(directory / "a.db")
        self.readers = Readers(self.harness.path)
        self.plain = sqlite3.connect(":memory:", isolation_level=None)
        self.read_views: list[tuple[ReadView, dict[str, Result]]] = []
        self.cursors: list[tuple[ServerCursor, list[list[Any]]]] = []
        self.compared = 0

    def expected(self, sql: str) -> Result:
        try:
            cursor = self.plain.execute(sql)
        except sqlite3.Error:
            return None
        return [name for name, *_ in cursor.description or ()], [list(row) for row in cursor]

    def check(self, sql: str, actual: Result, expected: Result) -> None:
        assert actual == expected, f"{sql}: {actual}, and with sqlite3 {expected}"
        self.compared += actual is not None

    def write(self) -> None:
        sql = random_write(self.rng)
        actual = self.harness.sql(sql)
        self.check(sql, write_result(actual), self.expected(sql))

    def read(self) -> None:
        sql = random_query(self.rng)
        self.check(sql, read_result(self.readers.read(sql)), self.expected(sql))

    def read_together(self) -> None:
        queries = [random_query(self.rng) for _ in range(3)]
        pages = with_schema(
            self.readers.inline.read_inline,
            [Read(sql, None, Outcome()) for sql in queries],
            math.inf,
        )
        for sql, page in zip(queries, pages, strict=True):
            self.check(sql, read_result(page or self.readers.read(sql)), self.expected(sql))

    def open_read_view(self) -> None:
        """Open a read view, and record the expected results for later reads."""
        if len(self.read_views) < MAX_READ_VIEWS:
            expected_results = {sql: self.expected(sql) for sql in TEXTS}
            self.read_views.append((self.readers.open_read_view(), expected_results))

    def read_from_view(self) -> None:
        if self.read_views:
            read_view, expected_results = self.rng.choice(self.read_views)
            sql = self.rng.choice(TEXTS)
            self.check(
                sql, read_result(self.readers.read(sql, view=read_view)), expected_results[sql]
            )

    def close_read_view(self) -> None:
        if self.read_views:
            read_view, _ = self.read_views.pop(0)
            read_view.close()

    def read_first_page(self) -> None:
        sql = random_query(self.rng)
        page, expected = self.readers.read(sql, page_rows=1), self.expected(sql)
        if isinstance(page, RowPage) and page.more is not None:
            assert expected is not None
            self.cursors.append((page.more, expected[1][1:]))

    def read_remaining_pages(self) -> None:
        if self.cursors:
            cursor, expected = self.cursors.pop(0)
            page = self.readers.next_page(cursor)
            assert isinstance(page, RowPage)
            assert msgspec.msgpack.decode(page.rows) == expected

    def transact(self) -> None:
        """Run several random statements in a transaction, then commit or roll back."""
        expected_results = {sql: self.expected(sql) for sql in TEXTS}
        transaction = self.harness.machine.begin_transaction(Settings.FOREIGN_KEYS)
        self.plain.execute("BEGIN")
        for _ in range(self.rng.randrange(6)):
            sql = self.rng.choice([random_query, random_write])(self.rng)
            self.check(sql, write_result(execute(transaction, sql)), self.expected(sql))
        for _ in range(3):  # Other connections do not see uncommitted changes.
            sql = self.rng.choice(TEXTS)
            self.check(sql, read_result(self.readers.read(sql)), expected_results[sql])
        if self.rng.random() < 0.5:
            self.harness.commit(transaction)
            self.plain.execute("COMMIT")
        else:
            transaction.roll_back()
            self.plain.execute("ROLLBACK")

    def vacuum(self) -> None:
        assert isinstance(self.harness.sql("VACUUM"), Done)

    def close(self) -> None:
        self.readers.close()
        self.harness.machine.close()
        self.plain.close()


def write_result(result: Done | Failed) -> Result:
    if isinstance(result, Failed):
        return None
    return [column.name for column in result.columns or ()], result.rows or []


def read_result(page: RowPage | Failed) -> Result:
    if isinstance(page, Failed):
        return None
    return [column.name for column in page.columns], msgspec.msgpack.decode(page.rows)


@pytest.fixture
def comparison(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Comparison]:
    comparison = Comparison(tmp_path, request.param)
    yield comparison
    comparison.close()


@pytest.mark.parametrize("comparison", range(4), indirect=True)
def test_results_match_sqlite3_under_schema_changes(
    comparison: Comparison,
) -> None:
    actions = {
        Comparison.write: 12,
        Comparison.read: 10,
        Comparison.read_together: 3,
        Comparison.open_read_view: 1,
        Comparison.read_from_view: 4,
        Comparison.close_read_view: 1,
        Comparison.read_first_page: 2,
        Comparison.read_remaining_pages: 2,
        Comparison.transact: 2,
        Comparison.vacuum: 0.3,
    }
    for action in comparison.rng.choices(list(actions), list(actions.values()), k=STEPS):
        action(comparison)
    assert comparison.compared > STEPS // 3, "too many statements failed"
