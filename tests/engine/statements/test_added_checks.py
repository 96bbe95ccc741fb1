"""ALTER TABLE checks the existing rows against a new constraint with SQLite's own functions."""

from contextlib import closing
from pathlib import Path

import pytest

from raftsql_common.stored_types import Done
from tests.support.engine import Harness, dump

TABLE = ("CREATE TABLE t(a DEFAULT (random()), changes)", "INSERT INTO t VALUES (1, 1)")


@pytest.mark.parametrize(
    "constraint",
    [
        "CHECK (random() > 0)",
        "CHECK (changes() > 0)",
        "/**/ check (total_changes() % 2)",
        'CONSTRAINT c CHECK ("randomblob"(1) > a)',
        "CONSTRAINT c CHECK ([Last_Insert_Rowid]())",
        "CHECK (random() > 0 OR (0 AND (WITH c AS (SELECT 1) SELECT 1)))",
        "b CHECK (random() NOTNULL)",
        "b CHECK (changes() = 5)",
        "b AS (a) CHECK (a) CHECK (total_changes(*) = 900)",
    ],
)
def test_rejects_functions_that_differ_between_nodes(harness: Harness, constraint: str) -> None:
    harness.script(*TABLE)
    for _ in range(2):  # The second attempt could use a cached statement.
        assert "differ between nodes" in harness.sql(f"ALTER TABLE t ADD {constraint}").message
    assert isinstance(harness.sql("INSERT INTO t VALUES (random(), changes())"), Done)


def test_other_changes_replay(harness: Harness, tmp_path: Path) -> None:
    for sql in (
        *TABLE,
        "ALTER TABLE t ADD CHECK (a NOTNULL AND changes > 0)",
        "ALTER TABLE t ADD b CHECK (changes) REFERENCES changes(id)",
        "ALTER TABLE t ADD CONSTRAINT c CHECK (b IS NULL)",
    ):
        assert isinstance(harness.sql(sql), Done)
    follower = Harness(tmp_path / "follower.db")
    with closing(follower.machine):
        follower.batch(*harness.log.entries)
    assert dump(follower.path) == dump(harness.path)


def test_check_cannot_hide_a_double_quoted_string_in_a_generated_column(harness: Harness) -> None:
    harness.script(*TABLE)
    check = "CHECK (1 OR (0 AND (WITH c AS (SELECT 1) SELECT 1)))"
    assert "string literal" in harness.sql(f'ALTER TABLE t ADD b {check} AS ("later")').message
