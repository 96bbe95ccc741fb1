"""Random SQL statements.

The simulator doesn't predict the results, but checks that all nodes agree on them.
"""

from random import Random
from typing import Final

from raftsql.sql.commands import ExecuteMany, encode
from raftsql_common.stored_types import Many, Settings, Statement, Work

_FULL_TEXT: Final = "CREATE VIRTUAL TABLE IF NOT EXISTS f USING fts5(x, y)"
_TRIGGER: Final = (
    "CREATE TRIGGER IF NOT EXISTS t AFTER INSERT ON p BEGIN"
    " INSERT INTO seen VALUES (NEW.a, changes()); UPDATE p SET n = n + 1 WHERE a = NEW.n; END"
)

TABLES: Final = (
    "CREATE TABLE p (a INTEGER PRIMARY KEY, n)",
    "CREATE TABLE late (p REFERENCES p DEFERRABLE INITIALLY DEFERRED, n)",
    "CREATE TABLE prompt (p REFERENCES p ON DELETE CASCADE, n)",
    "CREATE TABLE seen (x, y)",
)

_PARAMETERIZED: Final = (
    "INSERT INTO p VALUES (?, ?)",
    "INSERT OR FAIL INTO p VALUES (?, ?)",
    "INSERT OR ROLLBACK INTO p VALUES (?, ?)",
    "REPLACE INTO p VALUES (?, ?) RETURNING a, n",
    "UPDATE p SET n = ?2 WHERE a <= ?1",
    "DELETE FROM p WHERE a IN (?, ?)",
    "INSERT INTO late VALUES (?, ?)",
    "INSERT INTO prompt VALUES (?, ?)",
    "DELETE FROM late WHERE p IN (?, ?) RETURNING n",
    "INSERT INTO seen VALUES (? + changes(), ? + last_insert_rowid())",
    "INSERT INTO f VALUES (?, ?)",
    "DELETE FROM f WHERE x = ? OR y = ?",
    "REPLACE INTO r VALUES (?1, ?2, ?1 + ?2)",
    "DELETE FROM r WHERE low BETWEEN ? AND ?",
)

_UNPARAMETERIZED: Final = (
    _FULL_TEXT,
    _FULL_TEXT,
    "DROP TABLE IF EXISTS f",
    "CREATE VIRTUAL TABLE IF NOT EXISTS r USING rtree(id, low, high)",
    "DROP TABLE IF EXISTS r",
    _TRIGGER,
    "DROP TRIGGER IF EXISTS t",
    "CREATE INDEX i ON late (p)",
    "DROP INDEX i",
    "ALTER TABLE seen ADD COLUMN z DEFAULT 1",
    "ALTER TABLE seen DROP COLUMN z",
    "SELECT count(*) FROM f('1 OR 2')",
    "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n LIMIT 2000)"
    " INSERT INTO seen (x) SELECT sum(x) FROM n",
)

_SAVEPOINTS: Final = ("SAVEPOINT s", "ROLLBACK TO s", "RELEASE s")


def settings(rng: Random) -> Settings:
    """Return random connection settings."""
    return Settings(rng.choice([1, 1, 0, 3, 5]))


def timeout_ms(rng: Random) -> int:
    """Return a statement timeout that is usually generous, and occasionally short enough to
    expire.
    """
    return rng.choice([1_500] * 9 + [15])


def write(rng: Random) -> tuple[Work, bytes]:
    """Return an autocommit write."""
    work = rng.choice(list(Work))
    if work is Work.MANY:
        return work, encode(_many(rng))
    if work is Work.SCRIPT:
        return work, encode(_statements(rng, rng.randrange(1, 5)))
    return work, encode(_statements(rng, 1)[0])


def step(rng: Random) -> list[Statement] | list[ExecuteMany]:
    """Return the statements of one request in a transaction."""
    if rng.random() < 0.4:
        many = _many(rng)
        return [ExecuteMany(many, encode(many))]
    if rng.random() < 0.2:
        return [Statement(rng.choice(_SAVEPOINTS))]
    return _statements(rng, rng.choice([1, 1, 1, 3]))


def _statements(rng: Random, count: int) -> list[Statement]:
    """Return `count` random statements.

    The statements share their parameter values, which makes foreign keys match more often.
    """
    row = _row(rng)
    return [
        Statement(rng.choice(_UNPARAMETERIZED))
        if rng.random() < 0.3
        else Statement(rng.choice(_PARAMETERIZED), row)
        for _ in range(count)
    ]


def _many(rng: Random) -> Many:
    rows = rng.choice([0, 1, 2, 2, 3, 5])
    return Many(rng.choice(_PARAMETERIZED), [_row(rng) for _ in range(rows)])


def _row(rng: Random) -> list[int]:
    return [rng.randrange(6), rng.randrange(6)]
