"""Compares last_insert_rowid(), changes() and total_changes() with sqlite3, in reads and writes."""

import random
import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

import raftsql
from tests.support.nodes import Cluster

pytestmark = pytest.mark.e2e

SCHEMA = """
CREATE TABLE parent(id INTEGER PRIMARY KEY, a);
CREATE TABLE child(id INTEGER PRIMARY KEY, parent, b UNIQUE);
CREATE TABLE seen(id INTEGER PRIMARY KEY, rowid_before, changes_before, total_before);
CREATE TABLE noted(id INTEGER PRIMARY KEY, a, b, c);
"""
TRIGGER = """
CREATE TRIGGER note AFTER UPDATE ON parent BEGIN
  INSERT INTO noted(a, b, c) VALUES (last_insert_rowid(), changes(), total_changes());
  UPDATE noted SET b = changes() WHERE id % 2 = 0;
  INSERT INTO noted(a, b, c) VALUES (last_insert_rowid(), changes(), total_changes());
END;
"""
SEEN = "INSERT INTO seen(rowid_before, changes_before, total_before) "
COUNTERS = "last_insert_rowid(), changes(), total_changes()"
WRITES = [
    "INSERT INTO parent(a) VALUES (1)",
    "INSERT INTO parent(a) VALUES (1), (2), (3)",
    "INSERT INTO child(parent) VALUES (last_insert_rowid())",
    "INSERT INTO child(parent) VALUES (last_insert_rowid()), (last_insert_rowid())",
    "INSERT OR IGNORE INTO child(parent, b) VALUES (last_insert_rowid(), 1)",
    "INSERT INTO child(b) VALUES (1) ON CONFLICT DO UPDATE SET parent = last_insert_rowid()",
    "INSERT INTO child(parent, b) VALUES (changes(), 1)",
    "UPDATE parent SET a = changes() WHERE id % 3 = 1",
    "UPDATE child SET parent = total_changes()",
    "DELETE FROM noted WHERE id % 4 = changes()",
    f"{SEEN} VALUES ({COUNTERS})",
    f"{SEEN} SELECT {COUNTERS} FROM parent LIMIT 3",
    f"{SEEN} VALUES ({COUNTERS}) RETURNING *, {COUNTERS}",
    "CREATE TABLE IF NOT EXISTS made AS SELECT changes() AS a",
    "DROP TABLE IF EXISTS made",
]
TABLES = ("parent", "child", "seen", "noted")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("past"))
    yield cluster.bootstrap().url
    cluster.close()


def run_step(connection: Any, step: tuple[str, Any]) -> Any:
    """Execute a step and return its rows or its error class."""
    kind, argument = step
    try:
        if kind == "many":
            connection.executemany(f"{SEEN} VALUES (?, changes(), total_changes())", argument)
            return None
        if kind == "script":
            connection.executescript(";".join(argument))
            return None
        cursor = connection.execute(argument)
        return cursor.fetchall() if cursor.description else None
    except sqlite3.IntegrityError, raftsql.IntegrityError:
        return "constraint"


def steps(rng: random.Random) -> Iterator[tuple[str, Any]]:
    for _ in range(60):
        match rng.randrange(8):
            case 0:
                yield "many", [(number,) for number in range(rng.randrange(1, 5))]
            case 1:
                texts = [text for text in WRITES if "child(" not in text]
                yield "script", rng.choices(texts, k=rng.randrange(1, 4))
            case 2:
                yield "one", f"SELECT {COUNTERS}"
            case 3:
                yield "one", "BEGIN"
                for _ in range(rng.randrange(4)):
                    yield "one", rng.choice(WRITES)
                yield "one", rng.choice(["COMMIT", "ROLLBACK"])
            case _:
                yield "one", rng.choice(WRITES)


@pytest.mark.parametrize("seed", range(6))
def test_counters_match_sqlite3(node: str, seed: int) -> None:
    plain = sqlite3.connect(":memory:", isolation_level=None)
    with raftsql.connect(node, autocommit=True) as connection:
        for table in (*TABLES, "made"):
            connection.execute(f"DROP TABLE IF EXISTS {table}")
        schema = SCHEMA + (TRIGGER if seed % 2 else "")
        for database in (connection, plain):
            database.executescript(schema)
        history: list[Any] = []
        for step in steps(random.Random(seed)):
            responses = [run_step(database, step) for database in (connection, plain)]
            history.append((step, responses))
            assert responses[0] == responses[1], history[-4:]
            for table in TABLES:
                read = "one", f"SELECT * FROM {table}"
                assert run_step(connection, read) == run_step(plain, read), (table, history[-4:])
    plain.close()


@pytest.mark.parametrize("begins", [False, True])
def test_lastrowid_is_zero_only_after_inserting_rowid_zero(node: str, begins: bool) -> None:
    plain = sqlite3.connect(":memory:", isolation_level=None)
    with raftsql.connect(node, autocommit=True) as connection:
        seen: list[list[Any]] = []
        for database in (connection, plain):
            database.executescript("""
                DROP TABLE IF EXISTS numbers; CREATE TABLE numbers(id INTEGER PRIMARY KEY, a);
                DROP TABLE IF EXISTS keys; CREATE TABLE keys(id PRIMARY KEY) WITHOUT ROWID;
            """)
            seen.append([])
            if begins:
                database.execute("BEGIN")
            for sql in [
                "INSERT INTO numbers(id) VALUES (5)",
                "INSERT INTO keys VALUES (1)",
                "INSERT INTO numbers(id) VALUES (5) ON CONFLICT DO UPDATE SET a = 1",
                "WITH one AS (SELECT 1) UPDATE numbers SET a = 2",
                "INSERT INTO numbers(id) VALUES (0)",
                "INSERT INTO numbers(id) VALUES (-3)",
                "INSERT INTO keys VALUES (2)",
            ]:
                seen[-1].append(database.execute(sql).lastrowid)
            database.executescript("UPDATE numbers SET a = 3")
            seen[-1].append(database.execute("SELECT last_insert_rowid()").fetchone()[0])
        assert seen[0] == seen[1] == [5, 5, 5, 5, 0, -3, -3, -3]
    plain.close()
