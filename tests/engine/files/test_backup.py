import sqlite3
from collections.abc import Iterator
from pathlib import Path

import apsw
import pytest

from raftsql.engine.files import backup, checksum, snapshot
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite import system_tables
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.sql.access import AddUser, RemoveUser, Role
from raftsql.sql.commands import CommandKind, of_user
from raftsql_common.stored_types import Done, Settings
from tests.engine.files.test_checksum import ROWS, SCHEMA, compute_checksum
from tests.support.engine import Harness, store_position
from tests.support.snapshots import take_backup

SECRET = b"a result that only one client may see" * 200


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[apsw.Connection]:
    connection = open_connection(tmp_path / "database", ConnectionKind.WRITER)
    system_tables.create(connection)
    connection.execute(SCHEMA)
    for statement in ROWS:
        connection.execute(statement)
    with connection:
        store_position(connection, 9, 1, 0)
        system_tables.set_fact(connection, "secret", SECRET)
        connection.execute(system_tables.UPSERT_SESSION, (1, SECRET, 10, 10))
        connection.execute("UPDATE sqlite_raftsql_position SET answers = ?", (SECRET,))
    yield connection
    connection.close()


def test_backup_matches_database_and_opens_in_plain_sqlite(
    tmp_path: Path, writer: apsw.Connection
) -> None:
    position = take_backup(tmp_path / "database", tmp_path / "backup", Disk())
    assert position.index == 9
    opened = snapshot.open_immutable(tmp_path / "backup")
    assert opened.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert not checksum.compare(backup.checksum_of(tmp_path / "backup"), compute_checksum(writer))
    assert [path.name for path in tmp_path.glob("backup*")] == ["backup"]

    other = sqlite3.connect(tmp_path / "backup")
    assert other.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert other.execute("SELECT name FROM keyed ORDER BY id").fetchall() == [("A",), ("é",)]
    assert other.execute("SELECT rowid FROM words WHERE words MATCH 'second'").fetchall() == [(2,)]
    other.execute("INSERT INTO plain VALUES (10, 10)")
    other.close()


def test_backup_contains_no_cluster_state(tmp_path: Path, writer: apsw.Connection) -> None:
    assert SECRET[:30] in (tmp_path / "database-wal").read_bytes()
    take_backup(tmp_path / "database", tmp_path / "backup", Disk())
    data = (tmp_path / "backup").read_bytes()
    assert SECRET[:30] not in data
    opened = snapshot.open_immutable(tmp_path / "backup")
    names = opened.execute("SELECT name, tbl_name, sql FROM sqlite_schema").fetchall()
    assert not [row for row in names if "raftsql" in str(row)]


def test_free_pages_of_backup_contain_no_old_secrets(tmp_path: Path) -> None:
    """Anyone who obtains a backup must be unable to recover old credentials from it."""
    harness = Harness(tmp_path / "database")
    root = of_user(Settings.FOREIGN_KEYS, 1)
    names = [f"user{number}" for number in range(60)]
    users = [AddUser(name, b"the hash of a password" * 5, Role.ADMIN) for name in names]
    for change in (*users, *map(RemoveUser, names[1:])):
        entry = harness.log.append(CommandKind.ACCESS, change, settings=root)
        assert isinstance(harness.apply(entry), Done)
    harness.machine.close()
    take_backup(tmp_path / "database", tmp_path / "backup", Disk())
    data = (tmp_path / "backup").read_bytes()
    assert b"a key for tokens" not in data
    assert b"the hash of a password" not in data


def test_backup_keeps_user_tables_named_like_system_tables(
    tmp_path: Path, writer: apsw.Connection
) -> None:
    writer.execute("CREATE TABLE raftsql_notes (x UNIQUE); INSERT INTO raftsql_notes VALUES (1)")
    writer.execute("CREATE TABLE Raftsql_Facts (x); CREATE TABLE _raftsql_position (x)")
    take_backup(tmp_path / "database", tmp_path / "backup", Disk())
    assert not checksum.compare(backup.checksum_of(tmp_path / "backup"), compute_checksum(writer))
    opened = snapshot.open_immutable(tmp_path / "backup")
    assert opened.execute("SELECT x FROM raftsql_notes").fetchall() == [(1,)]
    assert opened.execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def test_backup_is_consistent_during_concurrent_writes(
    tmp_path: Path, writer: apsw.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer.execute("CREATE TABLE big (id INTEGER PRIMARY KEY, pad)")
    grow = "INSERT INTO big(pad) SELECT zeroblob(3000) FROM generate"
    writer.execute("CREATE TABLE generate AS SELECT value FROM json_each(json_array(1,2,3,4,5))")
    for _ in range(60):
        writer.execute(grow)
    before = compute_checksum(writer)
    steps = 0

    def write(_: int) -> None:
        nonlocal steps
        writer.execute(grow)
        writer.execute("UPDATE big SET pad = zeroblob(100) WHERE id % 7 = 0")
        steps += 1

    monkeypatch.setattr(snapshot, "PAGES_PER_STEP", 20)
    snapshot.copy(tmp_path / "database", tmp_path / "backup", Disk(), write)
    backup.remove_internals(tmp_path / "backup")
    assert steps > 3
    assert not checksum.compare(
        compute_checksum(snapshot.open_immutable(tmp_path / "backup")), before
    )
