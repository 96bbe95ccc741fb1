"""The schema can't get the column names that SQLite chooses at random."""

from pathlib import Path

import pytest

from raftsql_common.stored_types import Done, Failed
from tests.support.engine import Harness

FIVE = "SELECT 1 a, 2 a, 3 A, 4 a, 5 a"
# A random number has fewer than five digits once in 400,000 times, so these have two of them.
SEVEN = f"{FIVE}, 6 a, 7 a"
JOINED = "t b, t c, t d, t e, t f, t g, t h"


@pytest.fixture
def harness(tmp_path: Path) -> Harness:
    harness = Harness(tmp_path / "database")
    result = harness.script(
        "CREATE TABLE t(a)",
        "CREATE TABLE u(x)",
        "CREATE VIEW inner_view AS SELECT * FROM u",
        "CREATE VIEW outer_view AS SELECT i.*, 1 a, 2 a, 3 a, 4 a, 5 a, j.* FROM inner_view i, u j",
    )
    assert isinstance(result, Done)
    return harness


@pytest.mark.parametrize(
    "sql",
    [
        f"CREATE TABLE copied AS {SEVEN}",
        f"CREATE TABLE copied AS SELECT g.*, h.* FROM t JOIN ({JOINED})",
        f"CREATE VIEW v AS SELECT * FROM ({SEVEN})",
        "CREATE VIEW v(a, a, a, a, a, a, a) AS SELECT 1, 2, 3, 4, 5, 6, 7",
        "ALTER TABLE u ADD a",
        "ALTER TABLE u RENAME x TO a",
    ],
)
def test_rejects_statement_that_creates_random_name(harness: Harness, sql: str) -> None:
    before = harness.rows("SELECT sql FROM sqlite_schema")
    failed = harness.sql(sql)
    assert isinstance(failed, Failed)
    assert "random number" in failed.message
    assert harness.rows("SELECT sql FROM sqlite_schema") == before


@pytest.mark.parametrize(
    "sql",
    [
        f"CREATE TABLE copied AS {FIVE}",
        f"CREATE VIEW v AS {FIVE}",
        'CREATE TABLE ratios("1:4", "1:100", "host:8080")',
        f"INSERT INTO t SELECT a FROM ({SEVEN})",
        "ALTER TABLE u ADD y",
    ],
)
def test_accepts_other_duplicate_names(harness: Harness, sql: str) -> None:
    assert isinstance(harness.sql(sql), Done)


@pytest.mark.parametrize(
    ("source", "created"),
    [("missing", "TABLE missing(x)"), ("u INDEXED BY missing", "INDEX missing ON U(x)")],
)
def test_rejects_making_view_with_random_name_valid(
    harness: Harness, source: str, created: str
) -> None:
    assert isinstance(harness.sql(f"CREATE VIEW v AS {SEVEN} FROM {source}"), Done)
    assert isinstance(harness.sql(f"CREATE {created}"), Failed)


@pytest.mark.parametrize(
    "texts",
    [
        [f"CREATE VIEW v AS SELECT 1 FROM ({SEVEN}) NATURAL JOIN ({SEVEN})"],
        [f'CREATE TRIGGER g AFTER INSERT ON u BEGIN SELECT "a:5" FROM ({SEVEN}); END'],
        ['CREATE VIEW v AS SELECT "a:123456" AS taken_from_outer_query'],
        [
            f"CREATE VIEW v AS SELECT (SELECT x FROM ({SEVEN})) AS y FROM u",
            "ALTER TABLE u RENAME x TO [a:77]",
        ],
        [f"CREATE TABLE copied AS {FIVE}, 6 AS [a:77]"],
    ],
)
def test_rejects_definition_that_may_use_random_name(harness: Harness, texts: list[str]) -> None:
    *accepted, failed = map(harness.sql, texts)
    assert all(isinstance(result, Done) for result in accepted)
    assert isinstance(failed, Failed)
    assert "random" in failed.message


def test_accepts_numbered_names_of_the_user(harness: Harness) -> None:
    result = harness.script(
        'CREATE TABLE answers("q:1", "q:2", "q:3", "q:4", "q:5", "10:30")',
        'CREATE VIEW v AS SELECT [q:5], answers."10:30", 1 AS "11:30" FROM answers',
        "CREATE TABLE copied AS SELECT * FROM v",
    )
    assert isinstance(result, Done)
