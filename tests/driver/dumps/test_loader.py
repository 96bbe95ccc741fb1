"""Dumps with virtual tables can be moved between sqlite3 and a cluster."""

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import apsw
import pytest

import raftsql
from raftsql_driver.dumps.export import copy_script
from raftsql_driver.dumps.loader import translate_script
from raftsql_driver.sql.statements import split
from tests.support.nodes import Nodes

SOURCE = """
    CREATE VIRTUAL TABLE "my docs" USING fts5(title, 'the body', tag UNINDEXED, prefix='2,3');
    INSERT INTO "my docs"(rowid, title, "the body", tag) VALUES (7, 'it''s', 'red fox', x'00');
    INSERT INTO "my docs"("my docs", rank) VALUES ('rank', 'bm25(1.0, 9.0)');
    CREATE VIRTUAL TABLE terms USING fts5vocab('my docs', row);
    CREATE TABLE post(id INTEGER PRIMARY KEY, body);
    CREATE VIRTUAL TABLE posts USING fts5(body, content=post, content_rowid=id);
    CREATE TRIGGER posted AFTER INSERT ON post BEGIN
        INSERT INTO posts(rowid, body) VALUES (new.id, new.body);
    END;
    INSERT INTO post VALUES (3, 'brown fox');
"""

QUERIES = [
    """SELECT rowid, *, round(rank * 1e6, 3) FROM "my docs"('fox')""",
    "SELECT * FROM terms",
    "SELECT rowid, * FROM posts('fox')",
    "SELECT name FROM sqlite_schema WHERE name NOT GLOB 'sqlite*' ORDER BY name",
]


def contents(connection: Any) -> list[Any]:
    return [connection.execute(sql).fetchall() for sql in QUERIES]


@pytest.fixture
def source(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "source.db")) as connection:
        connection.executescript(SOURCE)
        yield connection


@pytest.fixture
def cluster(nodes: Nodes) -> Iterator[raftsql.Connection]:
    with closing(raftsql.connect(nodes.url)) as connection:
        yield connection
        connection.rollback()
        for table in ("terms", '"my docs"', "posts", "post", "boxes", "docs", "s"):
            connection.execute(f"DROP TABLE IF EXISTS {table}")


def python_dump(connection: sqlite3.Connection) -> str:
    """Return the output of `iterdump()` for a database with virtual tables."""
    return "\n".join(connection.iterdump())


def backup_dump(path: Path) -> str:
    """Return the output of `backup --sql`."""
    with closing(apsw.Connection(str(path))) as connection:
        connection.execute("BEGIN")
        return "".join(copy_script(connection.execute))


@pytest.mark.e2e
@pytest.mark.smoke
@pytest.mark.parametrize("tool", ["iterdump", "backup"])
def test_loads_dump_with_full_text_tables(
    cluster: raftsql.Connection, source: sqlite3.Connection, tmp_path: Path, tool: str
) -> None:
    dump = backup_dump(tmp_path / "source.db") if tool == "backup" else python_dump(source)
    cluster.executescript(dump)
    assert contents(cluster) == contents(source)


@pytest.mark.e2e
@pytest.mark.smoke
def test_iterdump_loads_into_sqlite3(
    cluster: raftsql.Connection, source: sqlite3.Connection
) -> None:
    boxes = "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high, +label);"
    boxes += "INSERT INTO boxes VALUES (4, 0.5, 2, 'x');"
    source.executescript(boxes)
    cluster.executescript(SOURCE + boxes)
    dump = "\n".join(cluster.iterdump())
    assert "writable_schema" not in dump
    with closing(sqlite3.connect(":memory:")) as copy:
        copy.executescript(dump)
        assert contents(copy) == contents(source)
        select = "SELECT * FROM boxes"
        assert copy.execute(select).fetchall() == source.execute(select).fetchall()


@pytest.mark.parametrize("module", ["fts5(a, content='')", "rtree(id, low, high)"])
def test_rejects_dump_that_has_only_an_index(module: str) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute(f"CREATE VIRTUAL TABLE t USING {module}")
        with pytest.raises(raftsql.NotSupportedError):
            translate_script(split(python_dump(connection)))


@pytest.mark.e2e
def test_rejects_dump_with_fts4_table(cluster: raftsql.Connection) -> None:
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript("CREATE VIRTUAL TABLE f USING fts4; INSERT INTO f VALUES ('x')")
        dump = "\n".join(connection.iterdump())
    with pytest.raises(raftsql.NotSupportedError, match="FTS5"):
        cluster.executescript(dump)
    cluster.rollback()
    assert cluster.execute("SELECT name FROM sqlite_schema WHERE name GLOB 'f_*'").fetchall() == []


def test_rejects_truncated_dump(source: sqlite3.Connection) -> None:
    dump = python_dump(source)
    with pytest.raises(raftsql.NotSupportedError):
        translate_script(split(dump[: dump.rindex("PRAGMA writable_schema")]))


@pytest.mark.e2e
@pytest.mark.smoke
def test_shell_loads_output_of_sqlite3_dump(cluster: raftsql.Connection, nodes: Nodes) -> None:
    dump = Path(__file__).with_name("fts5_dump.sql")  # Written by `.dump` in SQLite 3.40.1.
    subprocess.run([sys.executable, "-m", "raftsql", nodes.url, "-f", dump], check=True)
    assert cluster.execute("SELECT rowid, * FROM docs('fox')").fetchall() == [(9, "red\nfox", "x")]


def test_rejects_writable_schema_outside_dump() -> None:
    with pytest.raises(raftsql.NotSupportedError):
        translate_script(["PRAGMA writable_schema = ON;"])
