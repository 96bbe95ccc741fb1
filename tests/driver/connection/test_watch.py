"""Watching tables on real nodes: each change is delivered once, through any node."""

import asyncio
import json
import sqlite3
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.support.nodes import PROGRAM, Cluster, Nodes
from tests.support.nodes import raftsql as program

pytestmark = pytest.mark.e2e

PERSON = "CREATE TABLE person(id INTEGER PRIMARY KEY, name, age)"


@pytest.fixture
def connection(nodes: Nodes) -> Iterator[raftsql.Connection]:
    with raftsql.connect(nodes.url, autocommit=True) as connection:
        connection.execute(PERSON)
        yield connection


def row(number: int, name: Any, age: Any = None) -> dict[str, Any]:
    return {"id": number, "name": name, "age": age}


@pytest.mark.smoke
def test_delivers_later_changes_grouped_by_transaction(connection: raftsql.Connection) -> None:
    connection.execute("INSERT INTO person VALUES (1, 'ann', 30)")
    watch = connection.watch("Person")
    with connection.transaction():
        connection.execute("INSERT INTO person VALUES (2, x'00', NULL)")
        connection.execute("UPDATE person SET age = 31 WHERE id = 1")
    connection.execute("DELETE FROM person WHERE id = 2")
    changes = next(watch)
    assert changes == [
        ("insert", "person", None, row(2, b"\0")),
        ("update", "person", row(1, "ann", 30), row(1, "ann", 31)),
    ]
    assert changes.time is not None
    assert next(watch) == [("delete", "person", row(2, b"\0"), None)]
    again = connection.watch("person", since=changes.position)
    assert next(again) == [("delete", "person", row(2, b"\0"), None)]


def test_omits_other_tables_and_columns(connection: raftsql.Connection) -> None:
    watch = connection.watch("person", columns=["age"])
    connection.execute("CREATE TABLE other(a)")
    connection.execute("INSERT INTO other VALUES (1)")
    connection.execute("INSERT INTO person VALUES (1, 'ann', 30)")
    connection.execute("UPDATE person SET name = 'bob'")
    connection.execute("UPDATE person SET age = 31")
    assert next(watch) == [("insert", "person", None, {"age": 30})]
    assert next(watch) == [("update", "person", {"age": 30}, {"age": 31})]


def test_resumes_from_snapshot_position(connection: raftsql.Connection) -> None:
    with pytest.raises(raftsql.ChangesLost, match=r"read the tables again"):
        next(connection.watch("person", since=""))
    with connection.transaction():
        ((position,),) = connection.execute("SELECT raftsql_position()").fetchall()
        assert connection.execute("SELECT * FROM person").fetchall() == []
    connection.execute("INSERT INTO person(id) VALUES (1)")
    assert next(connection.watch("person", since=position)) == [
        ("insert", "person", None, row(1, None))
    ]


def test_rejects_position_that_cannot_be_resumed(
    connection: raftsql.Connection,
) -> None:
    position = connection.watch("person").position
    assert position is not None
    history = position.partition("-")[0]
    for since, error, pattern in (
        ("deadbeef-1", raftsql.ChangesLost, "another cluster"),
        (f"{history}-999999999", raftsql.ChangesLost, "ahead of the log"),
        (f"{history}-1", raftsql.ChangesLost, "no longer available"),
        ("17", raftsql.ProgrammingError, "invalid position"),
    ):
        with pytest.raises(error, match=pattern):
            next(connection.watch("person", since=since))


def test_rejects_unknown_table(connection: raftsql.Connection) -> None:
    connection.execute("CREATE VIEW seen AS SELECT * FROM person")
    connection.execute("CREATE VIEW broken AS SELECT * FROM nowhere")
    connection.execute("CREATE TABLE made(a, twice AS (a * 2))")
    for table, pattern in (
        ("persons", "no such table: persons"),
        ("seen", "cannot watch seen"),
        ("broken", "cannot watch broken"),
        ("made", "make the column STORED"),
    ):
        with pytest.raises(raftsql.OperationalError, match=pattern):
            connection.watch(table)
    with pytest.raises(raftsql.OperationalError, match=r"no such column: person\.nme"):
        connection.watch("person", columns=["nme"])


def test_watched_table_can_be_altered_dropped_and_renamed(
    connection: raftsql.Connection,
) -> None:
    watch = connection.watch("person")
    connection.execute("INSERT INTO person(id) VALUES (1)")
    connection.execute("ALTER TABLE person DROP COLUMN age")
    connection.execute("ALTER TABLE person RENAME TO people")
    next(watch)
    ((kind, _, old, new),) = next(watch)
    assert (kind, old, new) == ("schema", {"sql": PERSON}, {"sql": PERSON.replace(", age", "")})
    assert next(watch) == [("schema", "person", new, None)]
    with pytest.raises(raftsql.OperationalError, match="no such table: person"):
        next(watch)
    connection.execute("CREATE TABLE new_person(id INTEGER PRIMARY KEY)")
    connection.execute("INSERT INTO new_person SELECT id FROM people")
    connection.execute(
        "ALTER TABLE new_person RENAME TO person"
    )  # Migration tools rebuild tables this way.
    with pytest.raises(raftsql.ChangesLost, match=r"person, entry .* created with rows"):
        next(watch)


@pytest.mark.slow
def test_oversized_transaction_raises_changes_lost(
    connection: raftsql.Connection,
) -> None:
    watch = connection.watch("person")
    connection.executescript(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200000)"
        " INSERT INTO person SELECT i, 'a name', i FROM n"
    )
    with pytest.raises(raftsql.ChangesLost, match="the transaction changed more than 4 MiB"):
        next(watch)
    assert connection.execute("SELECT count(*) FROM person").fetchall() == [(200_000,)]


@pytest.mark.smoke
async def test_async_watch(connection: raftsql.Connection, nodes: Nodes) -> None:
    async with raftsql.connect_async(nodes.url) as listener:
        watch = listener.watch("person")
        await watch.begin()
        following = asyncio.create_task(anext(watch))
        await listener.execute("INSERT INTO person(id) VALUES (1)")
        await listener.commit()
        assert await following == [("insert", "person", None, row(1, None))]


@pytest.mark.smoke
def test_watch_command_prints_one_line_per_transaction(
    connection: raftsql.Connection, nodes: Nodes
) -> None:
    position = connection.watch("person").position
    connection.execute("INSERT INTO person VALUES (1, x'0102', 1.5)")
    command = [*PROGRAM, "watch", "person", "--since", str(position), "--url", nodes.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as running:
        assert running.stdout is not None
        line = json.loads(running.stdout.readline())
        running.kill()
    assert line["changes"] == [
        {"kind": "insert", "table": "person", "old": None, "new": row(1, {"blob": "AQI="}, 1.5)}
    ]
    result = program("watch", "missing", "--url", nodes.url)
    assert (result.returncode, result.stderr) == (1, "raftsql watch: no such table: missing\n")


def test_restore_raises_changes_lost(cluster: Cluster, tmp_path: Path) -> None:
    node = cluster.bootstrap()
    backup = tmp_path / "other.db"
    with sqlite3.connect(backup) as file:
        file.execute(PERSON)
    file.close()
    with raftsql.connect(node.url, autocommit=True) as connection:
        connection.execute(PERSON)
        watch = connection.watch("person")
        restored = program("restore", str(backup), "--foreign", "--yes", "--url", node.url)
        assert restored.returncode == 0
        with pytest.raises(raftsql.ChangesLost, match="the database was restored"):
            next(watch)
        later = connection.watch("person")
        connection.execute("INSERT INTO person(id) VALUES (7)")
        assert next(later) == [("insert", "person", None, row(7, None))]


def test_watch_resumes_on_another_node(cluster: Cluster) -> None:
    cluster.start_nodes(3)
    with raftsql.connect(cluster.url, autocommit=True) as connection:
        connection.execute(PERSON)
        watch = connection.watch("person")
        for number in range(3):
            connection.execute("INSERT INTO person(id) VALUES (?)", [number])
            if number == 1:
                cluster.leader().kill()
        assert [next(watch)[0].new for _ in range(3)] == [row(n, None) for n in range(3)]
