"""`Connection.backup()`, which copies the cluster's database into a local SQLite connection."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql_driver.redirect import connection as redirected
from tests.driver.fake import FakeServer
from tests.support.nodes import Cluster

SCHEMA = """
    CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a, b AS (a || 'x'));
    CREATE TABLE "odd name"(rowid, a);
    CREATE TABLE keyed(a PRIMARY KEY) WITHOUT ROWID;
    CREATE INDEX i ON t(a);
    CREATE VIEW v AS SELECT a FROM t;
    CREATE TRIGGER log AFTER INSERT ON t BEGIN INSERT INTO keyed VALUES (new.id); END;
    CREATE VIRTUAL TABLE words USING fts5(text);
    CREATE VIRTUAL TABLE boxes USING rtree(id, low, high);
    INSERT INTO t(a) VALUES (0.1), (x'00'), ('text'), (NULL), ('last');
    DELETE FROM t WHERE a = 'last';
    INSERT INTO "odd name"(_rowid_, rowid, a) VALUES (7, 'r', 1);
    INSERT INTO words VALUES ('hello world');
    INSERT INTO boxes VALUES (1, 2, 3);
    PRAGMA user_version = 12;
"""

QUERIES = [
    "SELECT type, name, sql FROM sqlite_master WHERE type != 'TABLE' ORDER BY name",
    "SELECT * FROM t",
    'SELECT _rowid_, * FROM "odd name"',
    "SELECT * FROM keyed",
    "SELECT * FROM sqlite_sequence",
    "SELECT rowid FROM words WHERE words MATCH 'hello'",
    "SELECT * FROM boxes WHERE low > 1",
    "PRAGMA user_version",
    "PRAGMA integrity_check",
]


@pytest.mark.e2e
def test_backup_replaces_target_with_complete_copy(cluster: Cluster, tmp_path: Path) -> None:
    with closing(raftsql.connect(cluster.bootstrap().url)) as source:
        source.executescript(SCHEMA)
        expected = [source.execute(sql).fetchall() for sql in QUERIES]
        source.row_factory, source.text_factory = raftsql.dict_row, bytes
        with closing(sqlite3.connect(tmp_path / "copy.db")) as target:
            target.execute("CREATE TABLE old(a)")
            source.backup(target)
    with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
        assert [copy.execute(sql).fetchall() for sql in QUERIES] == expected


def test_redirected_backup_needs_commit_and_local_target(server: FakeServer, table: Any) -> None:
    remaining: list[int] = []
    with (
        closing(redirected.connect(redirected.RedirectTarget(server.url), "app.db")) as source,
        closing(sqlite3.connect(":memory:")) as target,
    ):
        source.execute("INSERT INTO t(a) VALUES (1)")
        with pytest.raises(sqlite3.OperationalError):
            source.backup(target)
        source.commit()
        with pytest.raises(sqlite3.NotSupportedError):
            source.backup(source)
        with pytest.raises(sqlite3.ProgrammingError):
            target.backup(source)
        source.backup(target, pages=1, progress=lambda _, left, __: remaining.append(left))
        assert target.execute("SELECT a FROM t").fetchall() == [(1,)]
    assert remaining == [1, 0]
