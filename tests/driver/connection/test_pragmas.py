"""Runs the same statements with connection PRAGMAs on a cluster and on sqlite3."""

import sqlite3
from contextlib import closing
from typing import Any

import pytest

import raftsql
from tests.support.nodes import Nodes

pytestmark = pytest.mark.e2e

SCRIPTS = {
    "case_sensitive_like": """
        CREATE TABLE {t}(a)
        INSERT INTO {t} VALUES ('ab'), ('AB'), ('Ab')
        PRAGMA case_sensitive_like = true
        PRAGMA case_sensitive_like
        SELECT a FROM {t} WHERE a LIKE 'a%'
        {begin}
        SELECT a FROM {t} WHERE a LIKE 'A%'
        DELETE FROM {t} WHERE a LIKE '%B'
        SELECT a FROM {t} WHERE a LIKE 'A%'
        COMMIT
        PRAGMA case_sensitive_like = off
        SELECT a FROM {t} WHERE a LIKE 'a%'
    """,
    "legacy_alter_table": """
        CREATE TABLE {t}(a)
        CREATE VIEW {t}_view AS SELECT * FROM {t}
        {begin}
        CREATE TABLE {t}_new(a, b)
        DROP TABLE {t}
        ALTER TABLE {t}_new RENAME TO {t}
        PRAGMA legacy_alter_table = ON
        PRAGMA legacy_alter_table
        ALTER TABLE {t}_new RENAME TO {t}
        PRAGMA legacy_alter_table = OFF
        ALTER TABLE {t} RENAME TO {t}_last
        COMMIT
        SELECT sql FROM sqlite_master WHERE name = '{t}_view'
    """,
    "recursive_triggers": """
        CREATE TABLE {t}(a)
        CREATE TRIGGER {t}_g INSERT ON {t} WHEN new.a<5 BEGIN INSERT INTO {t} SELECT new.a+1; END
        {begin}
        INSERT INTO {t} VALUES (1)
        PRAGMA recursive_triggers = ON
        INSERT INTO {t} VALUES (1)
        COMMIT
        SELECT count(*) FROM {t}
    """,
    "defer_foreign_keys": """
        PRAGMA foreign_keys = ON
        CREATE TABLE {t}(id INTEGER PRIMARY KEY, parent REFERENCES {t})
        {begin}
        INSERT INTO {t} VALUES (1, NULL)
        INSERT INTO {t} VALUES (2, 3)
        PRAGMA defer_foreign_keys = ON
        INSERT INTO {t} VALUES (2, 3)
        COMMIT
        INSERT INTO {t} VALUES (3, 1)
        COMMIT
        SELECT * FROM {t}
    """,
    "end_of_deferral": """
        PRAGMA foreign_keys = ON
        CREATE TABLE {t}(id INTEGER PRIMARY KEY, parent REFERENCES {t})
        {begin}
        PRAGMA defer_foreign_keys = ON
        INSERT INTO {t} VALUES (2, 3)
        PRAGMA defer_foreign_keys = OFF
        COMMIT
        SELECT * FROM {t}
    """,
    "unknown_default": """
        CREATE TABLE {t}(id DEFAULT (lower(gen_random_uuid())), a)
        INSERT INTO {t} VALUES ('given', 1)
        INSERT INTO {t}(a) VALUES (2)
        ALTER TABLE {t} RENAME COLUMN a TO b
        SELECT * FROM {t}
    """,
}


def outcome(connection: Any, sql: str) -> Any:
    try:
        return connection.execute(sql).fetchall()
    except sqlite3.IntegrityError:
        return "constraint violation"
    except sqlite3.OperationalError, sqlite3.NotSupportedError:
        return "rejected"


@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE", "CONCURRENT"])
@pytest.mark.parametrize("name", SCRIPTS)
def test_matches_sqlite3(nodes: Nodes, name: str, mode: str) -> None:
    script = SCRIPTS[name].format(t=f"{name}_{mode.lower()}", begin=f"BEGIN {mode}")
    with (
        closing(raftsql.connect(nodes.url, autocommit=True)) as cluster,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as plain,
    ):
        for sql in script.strip().splitlines():
            assert outcome(cluster, sql) == outcome(plain, sql.replace("CONCURRENT", "")), sql


def test_rejects_change_of_case_sensitive_like_in_transaction(nodes: Nodes) -> None:
    with closing(raftsql.connect(nodes.url)) as connection:
        connection.execute("BEGIN IMMEDIATE")
        connection.execute("PRAGMA case_sensitive_like = OFF")
        with pytest.raises(raftsql.NotSupportedError):
            connection.execute("PRAGMA case_sensitive_like = ON")
        assert connection.execute("SELECT 'a' LIKE 'A'").fetchall() == [(1,)]
