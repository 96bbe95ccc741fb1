"""Tests for the shell's backup, restore and dump commands."""

import gzip
import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

import raftsql
from raftsql_common.request_options import MAX_TRANSACTION_BYTES
from raftsql_common.tokens import MAX_STATEMENT_CHARACTERS
from raftsql_driver.dumps.export import INSERT_CHARACTERS
from raftsql_shell import restore
from raftsql_shell.dump import TRANSACTION_CHARACTERS, dump
from raftsql_shell.output import CommandError
from tests.shell.conftest import CapturingShell
from tests.shell.fake import COPY, ShellServer


def test_corrupted_backup_leaves_no_file(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    server.corrupt_backup = True
    assert "corrupted" in shell.type(f".backup '{tmp_path}/copy.db'")
    assert list(tmp_path.iterdir()) == []


def test_restore_rejects_file_with_unmerged_wal(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    (tmp_path / "copy.db").write_bytes(COPY)
    (tmp_path / "copy.db-wal").write_bytes(b"the rest of it")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "elsewhere/link.db").symlink_to(tmp_path / "copy.db")
    for name in ("copy.db", "elsewhere/link.db"):
        assert "was not closed" in shell.type(f".restore '{tmp_path}/{name}' --yes")
    assert not server.restored


def test_backup_and_restore_round_trip(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    shell.type(f".backup '{tmp_path}/copy.db'")
    assert (tmp_path / "copy.db").read_bytes() == COPY
    shell.type(f".restore '{tmp_path}/copy.db' --yes --foreign")
    assert server.restored


NEWER = COPY[:-1] + b"!"


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_restore_uploads_shown_file_after_newer_backup_takes_its_path(
    server: ShellServer,
    shell: CapturingShell,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    pack: Callable[[bytes], bytes],
) -> None:
    path, newer = tmp_path / "copy.db", tmp_path / "newer.db"
    path.write_bytes(pack(COPY))
    newer.write_bytes(pack(NEWER))
    monkeypatch.setattr(restore, "ask", lambda *_, **__: newer.replace(path))
    shell.type(f".restore '{path}' --foreign")
    assert server.restored == COPY


@pytest.mark.parametrize(
    ("step", "pack"), [("ask", bytes), ("ask", gzip.compress), ("format_progress", bytes)]
)
def test_restore_rejects_file_that_is_overwritten_before_or_during_upload(
    server: ShellServer,
    shell: CapturingShell,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    step: str,
    pack: Callable[[bytes], bytes],
) -> None:
    path = tmp_path / "copy.db"
    path.write_bytes(pack(COPY))
    os.utime(path, (0, 0))
    monkeypatch.setattr(restore, "ask", Mock())
    monkeypatch.setattr(restore, step, lambda *_, **__: path.write_bytes(pack(NEWER)))
    assert f"{path} changed" in shell.type(f".restore '{path}' --foreign")
    assert not server.restored


def test_schema_shows_no_control_characters(shell: CapturingShell) -> None:
    shell.type('CREATE TABLE "a\x1b[2J"(b);')
    output = shell.type(".schema")
    assert "[2J" in output
    assert "\x1b" not in output


def test_backup_rejects_path_with_existing_wal(shell: CapturingShell, tmp_path: Path) -> None:
    (tmp_path / "copy.db-wal").write_bytes(b"of another database")
    assert "copy.db-wal" in shell.type(f".backup '{tmp_path}/copy.db'")
    assert not (tmp_path / "copy.db").exists()


@pytest.mark.parametrize(
    ("name", "flag"),
    [("a.db.age", "--encrypt-to"), ("a.db.gz", "--gzip"), ("a.zst", "--zstd"), ("a.SQL", "--sql")],
)
def test_backup_rejects_name_of_other_format(
    shell: CapturingShell, tmp_path: Path, name: str, flag: str
) -> None:
    assert flag in shell.type(f".backup '{tmp_path}/{name}'")
    assert list(tmp_path.iterdir()) == []


def test_backup_follows_symbolic_link(shell: CapturingShell, tmp_path: Path) -> None:
    (tmp_path / "disk").mkdir()
    (tmp_path / "newest.db").symlink_to(tmp_path / "disk/copy.db")
    shell.type(f".backup '{tmp_path}/newest.db'")
    assert (tmp_path / "disk/copy.db").read_bytes() == COPY


def test_restore_reports_unknown_outcome_if_leader_fails_after_upload(
    server: ShellServer, shell: CapturingShell, tmp_path: Path
) -> None:
    (tmp_path / "copy.db").write_bytes(COPY)
    server.dies_restoring = True
    assert "may have been applied" in shell.type(f".restore '{tmp_path}/copy.db' --yes --foreign")


def query_dump(dump: str, query: str) -> list[tuple[object, ...]]:
    """Load a dump into a new SQLite database, and return the result of a query."""
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(dump)
        return connection.execute(query).fetchall()


def test_dump_preserves_full_text_rowids(shell: CapturingShell) -> None:
    shell.type(
        "CREATE TABLE notes(body);"
        "INSERT INTO notes VALUES ('an apple'), ('a pear'), ('a plum');"
        "DELETE FROM notes WHERE rowid = 1;"
        "CREATE VIRTUAL TABLE found USING fts5(body);"
        "INSERT INTO found(rowid, body) SELECT rowid, body FROM notes;"
    )
    query = "SELECT notes.rowid, notes.body FROM found JOIN notes ON notes.rowid = found.rowid"
    assert query_dump(shell.type(".dump"), f"{query} WHERE found MATCH 'pear'") == [(2, "a pear")]


def test_dump_preserves_rowid_shadowed_by_column(shell: CapturingShell) -> None:
    shell.type("CREATE TABLE t(rowid, oid); INSERT INTO t(_rowid_, rowid, oid) VALUES (7, 1, 2);")
    assert query_dump(shell.type(".dump"), "SELECT _rowid_, * FROM t") == [(7, 1, 2)]


def test_dump_terminates_view_that_ends_with_comment(shell: CapturingShell) -> None:
    shell.type("CREATE TABLE t(a);\nCREATE VIEW v AS SELECT 1 -- only one\n;\n")
    for output in (shell.type(".dump"), shell.type(".schema")):
        assert query_dump(output + "CREATE TABLE last(a);", "SELECT * FROM v, last") == []
        assert query_dump(output, "SELECT * FROM v") == [(1,)]


def test_dump_respects_statement_length_limit(shell: CapturingShell) -> None:
    shell.type(
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b);"
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 60) "
        "INSERT INTO t SELECT x, hex(zeroblob(40000)) FROM c;"
    )
    output = shell.type(".dump")
    assert max(map(len, output.split("INSERT INTO"))) < MAX_STATEMENT_CHARACTERS
    assert query_dump(output, "SELECT count(*), min(length(b)) FROM t") == [(60, 80_000)]


def test_dump_respects_transaction_size_limit(
    shell: CapturingShell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftsql_shell.dump.TRANSACTION_CHARACTERS", 100_000)
    shell.type(
        "CREATE TABLE t(a INTEGER PRIMARY KEY, b);"
        "WITH RECURSIVE c(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM c WHERE x < 1000) "
        "INSERT INTO t SELECT x, hex(zeroblob(300)) FROM c;"
    )
    output = shell.type(".dump")
    assert max(map(len, output.split("COMMIT;"))) < 2 * 100_000 + 100
    assert query_dump(output, "SELECT count(*) FROM t") == [(1000,)]
    assert 4 * TRANSACTION_CHARACTERS + INSERT_CHARACTERS < MAX_TRANSACTION_BYTES


@pytest.mark.parametrize("error", [raftsql.TransactionLost, raftsql.TransactionTimeout])
def test_dump_recommends_backup_if_snapshot_expires(
    shell: CapturingShell, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    monkeypatch.setattr("raftsql_shell.dump.walk", Mock(side_effect=error("expired")))
    with pytest.raises(CommandError, match="backup --sql"):
        list(dump(shell.client.connection, [], print))


def test_dump_warns_about_contentless_full_text_table(shell: CapturingShell) -> None:
    shell.type(
        "CREATE VIRTUAL TABLE found USING fts5(body, content='');"
        "INSERT INTO found(rowid, body) VALUES (1, 'an apple');"
    )
    output = shell.type(".dump")
    assert "found is a contentless" in output
    assert "INSERT INTO" not in output


def test_backup_does_not_overwrite_special_file(shell: CapturingShell, tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "pipe")
    assert "not a regular file" in shell.type(f".backup '{tmp_path}/pipe' --force")
    assert (tmp_path / "pipe").is_fifo()
