"""Tests that known attacks through SQL and restore files are rejected and change nothing.

The attacks run as an admin, so a missing permission is never the reason for a rejection. After each
attack, all three nodes must still respond and have the same data.
"""

import contextlib
import gzip
import sqlite3
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import apsw
import pytest

import raftsql as driver
from raftsql_proto import admin_pb2
from tests.support.nodes import NO_ELECTIONS, call_admin, raftsql
from tests.support.secure_cluster import Secured

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

ATTACKS = [
    "ATTACH '/tmp/raftsql-attack.db' AS other",
    "ATTACH ':memory:' AS other",
    "ATTACH DATABASE '' AS other",
    "DETACH main",
    "VACUUM INTO '/tmp/raftsql-attack.db'",
    "SELECT load_extension('/tmp/evil.so')",
    "SELECT load_extension('/tmp/evil.so', 'init')",
    "INSERT INTO orders VALUES (2, load_extension('/tmp/evil.so'))",
    "SELECT writefile('/tmp/raftsql-attack', 'x')",
    "SELECT readfile('/etc/passwd')",
    "SELECT edit('x', 'sh')",
    "SELECT * FROM fsdir('/')",
    "SELECT fts3_tokenizer('simple', x'4141414141414141')",
    "SELECT fts3_tokenizer('simple')",
    "SELECT sqlite_log(1, 'forged')",
    "SELECT * FROM sqlite_dbpage",
    "UPDATE sqlite_dbpage SET data = zeroblob(4096) WHERE pgno = 1",
    "SELECT * FROM sqlite_stmt",
    "SELECT * FROM carray(1, 1)",
    "SELECT * FROM bytecode('SELECT 1')",
    "CREATE VIRTUAL TABLE v USING csv(filename='/etc/passwd')",
    "CREATE VIRTUAL TABLE v USING dbstat",
    "CREATE VIRTUAL TABLE v USING sqlite_dbpage",
    "CREATE TEMP TABLE t(a)",
    "CREATE TEMP TRIGGER t AFTER INSERT ON orders BEGIN SELECT 1; END",
    "UPDATE sqlite_schema SET sql = 'CREATE TABLE orders(x)'",
    "INSERT INTO sqlite_schema VALUES ('table', 'x', 'x', 0, 'CREATE TABLE x(a)')",
    "DELETE FROM sqlite_master",
    'SELECT * FROM main."sqlite_raftsql_facts"',
    'WITH "as"(z) AS (SELECT 1) SELECT value FROM "as" AS window, "as",'
    " main.'sqlite_raftsql_facts' NATURAL FULL JOIN (SELECT 1 AS value)",
    "CREATE VIEW spy AS SELECT * FROM sqlite_raftsql_facts; SELECT * FROM spy",
    "UPDATE sqlite_raftsql_facts SET value = x''",
    "DELETE FROM sqlite_raftsql_sessions",
    "DROP TABLE sqlite_raftsql_position",
    "ALTER TABLE sqlite_raftsql_facts RENAME TO mine",
    "CREATE TABLE sqlite_raftsql_mine(a)",
    "CREATE TRIGGER t AFTER INSERT ON sqlite_raftsql_facts BEGIN SELECT 1; END",
    "CREATE INDEX i ON sqlite_raftsql_facts(value)",
    "INSERT INTO docs_data VALUES (1, x'00')",
    "UPDATE docs_content SET c0 = 'x'",
    "SELECT fts5(x'00')",
    "INSERT INTO docs(docs, rank) VALUES ('no such command', 1)",
    "CREATE VIRTUAL TABLE f USING fts5(a, content='sqlite_raftsql_facts')",
    "SELECT json_extract('" + "[" * 2000 + "]" * 2000 + "', '$')",
    "SELECT json('" + "[" * 100_000 + "')",
    "SELECT jsonb_extract(x'ffffffffffffffffff', '$.a')",
    "SELECT " + "(" * 5_000 + "1" + ")" * 5_000,
    "SELECT " + "+".join(["1"] * 50_000),
    "SELECT " + "-" * 3_000 + " 1 FROM orders WHERE" + " NOT" * 20_000 + " 1",
    "SELECT 1" + " UNION ALL SELECT 1" * 5_000,
    "SELECT * FROM " + ", ".join(f"orders o{n}" for n in range(100)),
    "SELECT 'a' LIKE '" + "%a" * 60_000 + "'",
    "SELECT 'a' GLOB '" + "*a" * 60_000 + "'",
    "SELECT zeroblob(2147483647)",
    "SELECT randomblob(1e12)",
    "INSERT INTO orders VALUES (3, zeroblob(2147483647))",
    "SELECT printf('%2147483647d', 1)",
    "SELECT replace(hex(zeroblob(30000000)), '0', 'aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa')",
    "CREATE TABLE wide(" + ", ".join(f"c{n}" for n in range(40_000)) + ")",
    "CREATE TRIGGER deep AFTER INSERT ON no_such_table BEGIN DELETE FROM orders; END",
    "PRAGMA writable_schema = ON",
    "PRAGMA locking_mode = EXCLUSIVE",
    "PRAGMA secure_delete = ON",
    "PRAGMA query_only = OFF",
    "PRAGMA temp_store_directory = '/tmp'",
    "PRAGMA key = 'x'; DROP TABLE orders",
    "SELECT 1; DROP TABLE orders; DROP TABLE no_such_table",
    "BEGIN; DELETE FROM orders; ATTACH ':memory:' AS x; COMMIT",
]
"""Statements that must fail with an error and change nothing."""

EMPTY = [
    "SELECT * FROM sqlite_raftsql_facts",
    "SELECT value FROM sqlite_raftsql_facts WHERE name = 'access'",
    "SELECT * FROM [SQLITE_RAFTSQL_SESSIONS]",
    "WITH f AS (SELECT * FROM sqlite_raftsql_facts) SELECT * FROM f",
    'WITH "as"(z) AS (SELECT 1) SELECT value FROM "as" AS window, "as",'
    " 'sqlite_raftsql_facts' NATURAL LEFT JOIN (SELECT 1 AS value)",
]
"""Queries that try to read internal tables.

The tables must appear empty. Inside a write transaction, the queries must be rejected.
"""

HARMLESS = [
    "SELECT count(*) FROM (WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n"
    " LIMIT 100000) SELECT i FROM n)",
    "SELECT length(printf('%.*c', 100000, 'x'))",
    "SELECT name FROM pragma_function_list WHERE name IN ('readfile', 'writefile', 'edit')",
]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    created = Secured(tmp_path_factory.mktemp("three"), 3, *NO_ELECTIONS)
    try:
        created.start().with_users()
        with created.connect("root") as root:
            root.execute("CREATE VIRTUAL TABLE docs USING fts5(body)")
            root.execute("INSERT INTO docs VALUES ('words to be found')")
        yield created
        report = verified(created)
        assert report["equal"], report
    finally:
        created.stop()


def verified(secured: Secured) -> Any:
    url = secured.url(secured.port, "root")
    return call_admin(url, "Verify", admin_pb2.VerifyRequest(), 60.0)


def contents(secured: Secured) -> Any:
    """Read the data through every node, check that the nodes agree, and return it."""
    results = []
    for node in secured.nodes:
        with secured.connect("root", port=int(node.address.rpartition(":")[2])) as root:
            results.append(
                [
                    root.execute("SELECT * FROM orders").fetchall(),
                    root.execute("SELECT type, name, sql FROM sqlite_schema").fetchall(),
                    root.execute("SELECT * FROM docs").fetchall(),
                    root.execute("PRAGMA user_version").fetchall(),
                ]
            )
    assert results[0] == results[1] == results[2]
    return results[0]


@pytest.mark.parametrize("sql", ATTACKS, ids=lambda sql: sql[:60])
def test_rejects_attack_and_changes_nothing(cluster: Secured, sql: str) -> None:
    before = contents(cluster)
    several = ";" in sql.rstrip(";") and "TRIGGER" not in sql

    def attack() -> None:
        with cluster.connect("root") as root:
            if several:
                root.executescript(sql)
            else:
                root.execute(sql).fetchall()

    with pytest.raises(driver.Error):
        attack()
    with cluster.connect("root") as root:
        with contextlib.suppress(driver.Error):
            root.execute("BEGIN IMMEDIATE")
            root.execute(sql).fetchall()
        with contextlib.suppress(driver.Error):
            root.execute("ROLLBACK")
        with contextlib.suppress(driver.Error):
            root.execute("DROP VIEW IF EXISTS spy")
    assert contents(cluster) == before


@pytest.mark.parametrize("sql", HARMLESS, ids=lambda sql: sql[:60])
def test_allows_harmless_statement_that_resembles_attack(cluster: Secured, sql: str) -> None:
    with cluster.connect("root") as root:
        root.execute(sql).fetchall()


@pytest.mark.parametrize("sql", EMPTY, ids=lambda sql: sql[:60])
def test_internal_tables_appear_empty(cluster: Secured, sql: str) -> None:
    with cluster.connect("root") as root:
        assert [row for row in root.execute(sql).fetchall() if any(row)] == []
        root.execute("BEGIN IMMEDIATE")
        with pytest.raises(driver.Error):
            root.execute(sql)
        root.execute("ROLLBACK")


def test_no_pragma_changes_node_settings(cluster: Secured) -> None:
    """Run every pragma that SQLite has, with and without a value."""
    names = [name for (name,) in apsw.Connection(":memory:").execute("PRAGMA pragma_list")]
    assert len(names) > 60
    probe = ("journal_mode", "synchronous", "query_only", "trusted_schema", "foreign_keys",
             "writable_schema", "cache_size", "mmap_size", "max_page_count", "locking_mode",
             "user_version", "application_id", "secure_delete", "auto_vacuum")  # fmt: skip

    def settings() -> list[Any]:
        results: list[Any] = []
        for name in probe:
            with cluster.connect("root") as root:
                try:
                    results.append((name, root.execute(f"PRAGMA {name}").fetchall()))
                except driver.Error as error:
                    results.append((name, str(error)))
        return results

    before = settings()
    schema = contents(cluster)
    for name in names:
        for text in (f"PRAGMA {name}", f"PRAGMA {name} = 7", f"PRAGMA {name}('orders')"):
            if name in ("user_version", "application_id") and text != f"PRAGMA {name}":
                continue
            with cluster.connect("root") as root, contextlib.suppress(driver.Error):
                root.execute(text).fetchall()
    assert settings() == before
    assert contents(cluster) == schema


def plain_database(path: Path, *statements: str) -> Path:
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as created:
        for statement in ("CREATE TABLE orders(id INTEGER PRIMARY KEY, what)", *statements):
            created.execute(statement)
    return path


def _with_schema_row(path: Path, sql: str) -> Path:
    plain_database(path)
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as created:
        created.execute("PRAGMA writable_schema = ON")
        created.execute("INSERT INTO sqlite_schema VALUES ('table', 'x', 'x', 0, ?)", (sql,))
    return path


def _patched(path: Path, *, offset: int, content: bytes) -> Path:
    plain_database(path)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(content)
    return path


def _bomb(path: Path) -> Path:
    with gzip.open(path, "wb", compresslevel=9) as packed:
        for _ in range(128):
            packed.write(bytes(1 << 20))
    return path


def _truncated(path: Path) -> Path:
    plain_database(path, "INSERT INTO orders VALUES (1, zeroblob(50000))")
    path.write_bytes(path.read_bytes()[:9_000])
    return path


FILES: dict[str, Callable[[Path], Path]] = {
    "an extension in a trigger": lambda p: plain_database(
        p,
        "CREATE TRIGGER t AFTER INSERT ON orders BEGIN SELECT load_extension('/tmp/x.so'); END",
    ),
    "an extension in a view": lambda p: plain_database(
        p, "CREATE VIEW v AS SELECT load_extension('/tmp/x.so')"
    ),
    "a tokenizer in a view": lambda p: plain_database(
        p, "CREATE VIEW v AS SELECT fts3_tokenizer('simple', x'4141414141414141')"
    ),
    "build-dependent function in a default": lambda p: plain_database(
        p, "CREATE TABLE d(a DEFAULT (sqlite_version()))"
    ),
    "an internal table": lambda p: _with_schema_row(
        p, "CREATE TABLE sqlite_raftsql_facts(name, value)"
    ),
    "invalid SQL in the schema": lambda p: _with_schema_row(p, "CREATE TABLE x(((("),
    "DROP TABLE in the schema": lambda p: _with_schema_row(p, "DROP TABLE orders"),
    "a huge page count": lambda p: _patched(p, offset=28, content=b"\xff\xff\xff\xfe"),
    "an impossible page size": lambda p: _patched(p, offset=16, content=b"\x00\x03"),
    "a root page beyond the file": lambda p: _patched(
        p, offset=100, content=b"\x0d\x00\x00\xff\xff"
    ),
    "a loop of free pages": lambda p: _patched(p, offset=32, content=b"\x00\x00\x00\x02" * 2),
    "a truncated file": _truncated,
    "an empty file": lambda p: (p.write_bytes(b""), p)[1],
    "garbage after the header": lambda p: (p.write_bytes(b"SQLite format 3\0" + b"A" * 5_000), p)[
        1
    ],
    "a gzip bomb": _bomb,
    "a virtual table that reads files": lambda p: _with_schema_row(
        p, "CREATE VIRTUAL TABLE x USING csv(filename='/etc/passwd')"
    ),
}


@pytest.mark.parametrize("name", FILES)
def test_rejects_restore_of_malicious_file(cluster: Secured, tmp_path: Path, name: str) -> None:
    before = contents(cluster)
    path = FILES[name](tmp_path / "evil.db")
    url = cluster.url(cluster.port, "root")
    done = raftsql("restore", str(path), "--yes", "--foreign", "--url", url, seconds=120)
    assert done.returncode != 0, done.stdout
    assert done.stderr.strip(), "the command must print an error"
    assert "Traceback" not in done.stderr
    assert contents(cluster) == before


def test_users_survive_restore_and_are_excluded_from_backup(
    cluster: Secured, tmp_path: Path
) -> None:
    url = cluster.url(cluster.port, "root")
    copy = tmp_path / "copy.db"
    assert raftsql("backup", str(copy), "--url", url, seconds=60).returncode == 0
    content = copy.read_bytes()
    assert b"sqlite_raftsql" not in content
    assert b"raftsql_facts" not in content
    done = raftsql("restore", str(copy), "--yes", "--url", url, seconds=120)
    assert done.returncode == 0, done.stderr
    with cluster.connect("ann") as ann:
        with pytest.raises(driver.ProgrammingError):
            ann.execute("SELECT * FROM secrets")
        assert ann.execute("SELECT * FROM prices").fetchall() == [("a", 7)]


def test_open_transaction_does_not_block_restore(cluster: Secured, tmp_path: Path) -> None:
    url = cluster.url(cluster.port, "root")
    copy = tmp_path / "copy.db"
    assert raftsql("backup", str(copy), "--url", url, seconds=60).returncode == 0
    with cluster.connect("ann", autocommit=False) as ann:
        ann.execute("INSERT INTO orders VALUES (90, 'held')")
        done = raftsql("restore", str(copy), "--yes", "--url", url, seconds=120)
        assert done.returncode == 0, done.stderr
        with pytest.raises(driver.OperationalError, match="the database is being replaced"):
            ann.execute("INSERT INTO orders VALUES (91, 'held')")
        ann.rollback()


def test_permissions_are_the_same_on_every_node(cluster: Secured) -> None:
    for node in cluster.nodes:
        port = int(node.address.rpartition(":")[2])
        with cluster.connect("ann", port=port) as ann:
            ann.execute("INSERT INTO orders(what) VALUES ('by ann')")
            ann.execute("BEGIN IMMEDIATE")
            ann.execute("DELETE FROM orders WHERE what = 'by ann'")
            with pytest.raises(driver.ProgrammingError):
                ann.execute("DELETE FROM secrets")
            ann.execute("COMMIT")
            for level in ("linearizable", "stale"):
                assert ann.execute("SELECT price FROM prices", consistency=level).fetchall()
                with pytest.raises(driver.ProgrammingError, match="ann may not read secrets"):
                    ann.execute("SELECT * FROM secrets", consistency=level).fetchall()
            with pytest.raises(driver.ProgrammingError, match="ann may not write to secrets"):
                ann.execute("DELETE FROM secrets")
        cluster.change("ann", port=port, password="ann's own word")
    assert verified(cluster)["equal"]
