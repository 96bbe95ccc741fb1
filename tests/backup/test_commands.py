"""Backup and restore, with real node processes."""

import gzip
import sqlite3
import subprocess
import threading
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import raftsql
from raftsql_common.file_header import database_bytes
from tests.support.admin_cluster import AdminCluster, query_file
from tests.support.nodes import shell_command
from tests.support.waiting import WAIT_TIMEOUT_SECONDS

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(100)]


def load(connection: Any, count: int) -> None:
    connection.execute("CREATE TABLE item(id INTEGER PRIMARY KEY, name TEXT, price REAL)")
    connection.execute("CREATE TABLE log(at TEXT DEFAULT CURRENT_TIMESTAMP, n INTEGER)")
    connection.execute("CREATE INDEX by_name ON item(name)")
    connection.executemany(
        "INSERT INTO item(name, price) VALUES (?, ?)", [(f"item {n}", n / 3) for n in range(count)]
    )


class PairWriter:
    """A background client that inserts pairs of rows atomically, to expose inconsistent backups."""

    def __init__(self, nodes: AdminCluster) -> None:
        self._nodes = nodes
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self.acknowledged = 0
        self.started = threading.Event()

    def _write(self) -> None:
        connection = self._nodes.connect()
        while not self._stop.is_set():
            number = self.acknowledged + 1
            connection.executescript(
                f"INSERT INTO log(n) VALUES ({number}); INSERT INTO log(n) VALUES (-{number});"
            )
            self.acknowledged = number
            self.started.set()
        connection.close()

    def __enter__(self) -> PairWriter:
        self._thread.start()
        assert self.started.wait(WAIT_TIMEOUT_SECONDS), "the first write did not complete"
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(WAIT_TIMEOUT_SECONDS)
        assert not self._thread.is_alive(), "the writer thread did not stop"


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.smoke
def test_restores_backup_taken_under_load_into_new_cluster(tmp_path: Path, count: int) -> None:
    backup = tmp_path / "backup.db"
    with AdminCluster(tmp_path / "old", count) as nodes:
        load(nodes.connect(), 3000)
        with PairWriter(nodes) as writing:
            before = writing.acknowledged
            result = nodes.run("backup", backup)
            assert result.code == 0, result.err
        after = writing.acknowledged
    # The backup must be a consistent state from some point while the command was running.
    ((pairs, total),) = query_file(backup, "SELECT count(*) / 2, sum(n) FROM log")
    assert before <= pairs <= after + 1
    assert total == 0
    with AdminCluster(tmp_path / "new", count) as nodes:
        result = nodes.run("restore", backup, "--yes")
        assert result.code == 0, result.err
        report = nodes.verify("--file", backup)
        assert report["equal"]
        assert report["complete"]
        assert report["file"]["equal"], report["file"]
        assert len(report["nodes"]) == count
        connection = nodes.connect()
        assert connection.execute("SELECT count(*) FROM item").fetchone() == (3000,)
        connection.execute("INSERT INTO item(name) VALUES ('written after')")
        assert not nodes.verify("--file", backup)["file"]["equal"]


def test_backup_is_plain_sqlite_file_without_system_tables(
    nodes: AdminCluster, tmp_path: Path
) -> None:
    backup, compressed, text = tmp_path / "b.db", tmp_path / "b.db.gz", tmp_path / "b.sql"
    connection = nodes.connect()
    load(connection, 500)
    connection.execute("CREATE TABLE odd(v); ")
    connection.execute("INSERT INTO odd VALUES (?), (?), (?)", (b"\x00\xff", 1e300, "it's"))
    assert nodes.run("backup", backup).code == 0
    assert nodes.run("backup", compressed, "--gzip").code == 0
    assert nodes.run("backup", text, "--sql").code == 0
    streamed = subprocess.run(
        [*shell_command(), "backup", "-", "--url", nodes.url],
        capture_output=True,
        timeout=30,
        check=True,
    ).stdout
    again = nodes.run("backup", backup)
    assert again.code == 1
    assert "exists" in again.err
    assert list(nodes.data(1).glob("backup-*")) == []
    assert sorted(p.name for p in tmp_path.iterdir()) == ["b.db", "b.db.gz", "b.sql"]
    assert query_file(backup, "PRAGMA integrity_check") == [("ok",)]
    assert query_file(backup, "SELECT name FROM sqlite_schema WHERE name LIKE '%raftsql%'") == []
    assert query_file(backup, "SELECT count(*) FROM item") == [(500,)]
    content = backup.read_bytes()
    pages = slice(database_bytes(content))  # The times in the labels may differ.
    for other in (streamed, gzip.decompress(compressed.read_bytes())):
        assert (other[pages], len(other)) == (content[pages], len(content))
    with closing(sqlite3.connect(tmp_path / "read.db")) as read:
        read.executescript(text.read_text())
        assert read.execute("SELECT v FROM odd").fetchall() == query_file(
            backup, "SELECT v FROM odd"
        )


def test_restore_of_compressed_backup_keeps_client_sessions(
    nodes: AdminCluster, tmp_path: Path
) -> None:
    backup = tmp_path / "b.db.gz"
    connection = nodes.connect()
    load(connection, 200)
    assert nodes.run("backup", backup, "--gzip").code == 0
    connection.execute("DELETE FROM item")
    connection.execute("CREATE TABLE later(x)")
    result = nodes.run("restore", backup, "--yes", url=nodes.addresses[nodes.follower() - 1])
    assert result.code == 0, result.err
    # This connection's session was opened before the restore.
    assert connection.execute("SELECT count(*) FROM item").fetchone() == (200,)
    connection.execute("INSERT INTO item(name) VALUES ('after')")
    assert connection.execute("SELECT count(*) FROM item").fetchone() == (201,)
    report = nodes.verify()
    assert report["equal"]
    assert "later" not in report["tables"]


def test_restore_aborts_open_read_transaction(nodes: AdminCluster, tmp_path: Path) -> None:
    backup = tmp_path / "b.db"
    load(nodes.connect(), 100)
    assert nodes.run("backup", backup).code == 0
    reading = nodes.connect()
    reading.execute("BEGIN")
    assert reading.execute("SELECT count(*) FROM item").fetchone() == (100,)
    assert nodes.run("restore", backup, "--yes").code == 0
    with pytest.raises(raftsql.OperationalError, match="replaced"):
        reading.execute("SELECT count(*) FROM item")
    reading.execute("ROLLBACK")
    assert reading.execute("SELECT count(*) FROM item").fetchone() == (100,)


def test_restore_invalidates_open_cursor(
    nodes: AdminCluster,
    tmp_path: Path,
) -> None:
    backup = tmp_path / "b.db"
    connection = nodes.connect()
    connection.execute("CREATE TABLE big(filling TEXT)")
    connection.executemany("INSERT INTO big VALUES (?)", [("x" * 1000,) for _ in range(8000)])
    assert nodes.run("backup", backup).code == 0
    cursor = nodes.connect().execute("SELECT rowid, filling FROM big")
    assert cursor.fetchone()[0] == 1
    assert nodes.run("restore", backup, "--yes").code == 0
    with pytest.raises(raftsql.OperationalError):
        cursor.fetchall()
    assert connection.execute("SELECT count(*) FROM big").fetchone() == (8000,)


def test_restoring_modified_backup_requires_changed_flag(
    nodes: AdminCluster, tmp_path: Path
) -> None:
    backup = tmp_path / "b.db"
    connection = nodes.connect()
    load(connection, 500)
    assert nodes.run("backup", backup).code == 0
    with closing(sqlite3.connect(backup)) as edited:
        edited.execute("UPDATE item SET name = 'edited' WHERE id = 400")
        edited.commit()
    rejected = nodes.run("restore", backup, "--yes")
    assert rejected.code == 1
    assert "another application" in rejected.err
    assert "--changed" in nodes.run("verify", "--file", backup).err
    result = nodes.run("restore", backup, "--yes", "--changed")
    assert result.code == 0, result.err
    cursor = connection.execute("SELECT count(*), max(name) FROM item WHERE id = 400")
    assert cursor.fetchone() == (1, "edited")
    assert connection.execute("SELECT count(*) FROM item").fetchone() == (500,)


def test_rejects_invalid_file_and_reports_all_problems(nodes: AdminCluster, tmp_path: Path) -> None:
    hostile, broken, noise = tmp_path / "h.db", tmp_path / "c.db", tmp_path / "n.db"
    with closing(sqlite3.connect(hostile)) as database:
        database.execute("CREATE TABLE t(a)")
        database.execute(
            "CREATE TRIGGER spy AFTER INSERT ON t BEGIN SELECT load_extension('x'); END"
        )
        database.execute("CREATE VIEW version AS SELECT sqlite_version()")
        database.commit()
    with closing(sqlite3.connect(broken)) as database:
        database.execute("CREATE TABLE t(a)")
        database.executemany("INSERT INTO t VALUES (?)", [("x" * 500,) for _ in range(200)])
        database.commit()
    content = bytearray(broken.read_bytes())
    content[3 * 4096 : 3 * 4096 + 200] = b"\x55" * 200
    broken.write_bytes(content)
    noise.write_bytes(b"\x1f\x8b this is not what it says")
    connection = nodes.connect()
    load(connection, 100)
    rejected = nodes.run("restore", hostile, "--yes", "--foreign")
    assert rejected.code == 1
    assert "trigger spy" in rejected.err
    assert "view version" in rejected.err
    assert nodes.run("restore", broken, "--yes", "--foreign").code == 1
    assert nodes.run("restore", noise, "--yes").code == 1
    unconfirmed = nodes.run("restore", hostile, "--foreign")
    assert unconfirmed.code == 1
    assert "--yes" in unconfirmed.err
    open_file = nodes.run("restore", nodes.data(1) / "database.db", "--yes")
    assert open_file.code == 1
    assert "in use" in open_file.err
    assert connection.execute("SELECT count(*) FROM item").fetchone() == (100,)
    assert nodes.verify()["equal"]
    for number in (1, 2, 3):
        assert not list(nodes.data(number).glob("restores/*.db")), "a rejected file was kept"
