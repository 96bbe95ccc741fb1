"""Admin commands without a cluster: argument validation, file checks and connection errors."""

import gzip
import os
import socket
import sqlite3
import threading
from compression import zstd
from contextlib import closing
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from raftsql.cli import backup_files
from raftsql.cli.cluster import UNREACHABLE
from raftsql.cli.main import main
from raftsql_driver.conninfo import parse
from raftsql_shell import channels
from raftsql_shell.admin import AdminClient, ClusterUnreachable, StatusResult
from raftsql_shell.backup import format_progress, receive
from raftsql_shell.output import ProgressLine
from tests.support.ports import free_ports
from tests.support.waiting import WAIT_TIMEOUT_SECONDS


@pytest.fixture
def unused_address() -> str:
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def database(tmp_path: Path) -> Path:
    path = tmp_path / "given.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE t(a)")
        connection.commit()
    return path


def test_exits_with_code_3_if_no_node_responds(
    unused_address: str, database: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for command in (
        ["backup", str(tmp_path / "b.db")],
        ["restore", str(database), "--yes"],
        ["verify"],
    ):
        assert main([*command, "--url", unused_address]) == UNREACHABLE == 3
        output = capsys.readouterr()
        assert output.out == ""
        assert unused_address in output.err
    assert not (tmp_path / "b.db").exists()


def test_backup_names_leader_that_became_unreachable(
    unused_address: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(AdminClient, "_entry_node", lambda _: unused_address)
    assert main(["backup", str(tmp_path / "b.db"), "--url", unused_address]) == UNREACHABLE
    assert unused_address in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_restore_rejects_database_with_wal_file(
    scheme: str, unused_address: str, database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("INSERT INTO t VALUES (1)")
        connection.commit()
        assert main(["restore", f"{scheme}{database}", "--yes", "--url", unused_address]) == 1
    assert "given.db-wal" in capsys.readouterr().err


def test_restore_finds_wal_file_behind_symlink(
    unused_address: str, database: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "links").mkdir()
    link = tmp_path / "links/current.db"
    link.symlink_to(database)
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE u(a)")
        assert main(["restore", str(link), "--yes", "--url", unused_address]) == 1
    assert "given.db-wal" in capsys.readouterr().err


INVALID_FILES = {
    "picture.png": (b"\x89PNG" + bytes(200), "SQLite database"),
    "empty.db": (b"", "SQLite database"),
    "dump.sql": (b"BEGIN TRANSACTION;\nCREATE TABLE t(a);\n" * 9, "sqlite3 new.db <"),
    "backup.zip": (b"PK\x03\x04" + bytes(200), "zip archive"),
    "text.gz": (gzip.compress(b"not a database" * 99), "SQLite database"),
    "short.gz": (gzip.compress(bytes(range(256)) * 99)[:40], "truncated or corrupted"),
    "short.zst": (zstd.compress(bytes(range(256)) * 99)[:40], "truncated or corrupted"),
}


@pytest.mark.parametrize("name", INVALID_FILES)
def test_restore_rejects_other_file_formats(
    unused_address: str, tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    content, expected = INVALID_FILES[name]
    path = tmp_path / name
    path.write_bytes(content)
    assert main(["restore", str(path), "--yes", "--url", unused_address]) == 1
    assert expected in capsys.readouterr().err


def test_restore_rejects_truncated_database(
    unused_address: str, database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    content = database.read_bytes()
    for missing_bytes in (4096, 100):
        database.write_bytes(content[:-missing_bytes])
        assert main(["restore", str(database), "--yes", "--url", unused_address]) == 1
        assert "nothing was sent" in capsys.readouterr().err


def test_backup_rejects_url_without_file_name(
    unused_address: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["backup", "s3://bucket", "--url", unused_address]) == 1
    assert "no file name" in capsys.readouterr().err


def test_progress_is_hidden_without_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    with ProgressLine() as progress:
        progress.show("halfway")
    assert capsys.readouterr().err == ""
    assert format_progress(5 << 20, 10 << 20) == "5 of 10 MiB, 50%"
    assert format_progress(5 << 20, 0) == "5 MiB"


def test_help_lists_flags(capsys: pytest.CaptureFixture[str]) -> None:
    for command, flags in {
        "backup": ("--node", "--sql", "--gzip", "--zstd", "--force", "--unchecked", "--json"),
        "restore": ("--yes", "--foreign", "--changed", "--json"),
        "verify": ("--file", "--timeout", "--json"),
    }.items():
        with pytest.raises(SystemExit):
            main([command, "--help"])
        text = capsys.readouterr().out
        assert all(flag in text for flag in flags), f"a flag is missing from the help of {command}"


def test_backup_rejects_unusable_target_before_connecting(
    unused_address: str, database: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for target, expected in {
        tmp_path / "nowhere" / "b.db": "nowhere",
        tmp_path: "directory",
        database: "--force",
        f"file://{database}": "--force",
    }.items():
        assert main(["backup", str(target), "--url", unused_address]) == 1
        assert expected in capsys.readouterr().err


def test_restore_reports_missing_file_before_connecting(
    unused_address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    missing = tmp_path / "absent.db"
    assert main(["restore", str(missing), "--yes", "--url", unused_address]) == 1
    assert capsys.readouterr().err == f"raftsql restore: {missing}: No such file or directory\n"


def test_backup_does_not_replace_special_file(
    unused_address: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    assert main(["backup", str(pipe), "--force", "--url", unused_address]) == 1
    assert str(pipe.resolve()) in capsys.readouterr().err
    assert pipe.is_fifo()


@pytest.mark.parametrize("seconds", ["inf", "nan", "-1", "1e12", "soon"])
def test_verify_rejects_invalid_timeout(
    unused_address: str, seconds: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["verify", "--timeout", seconds, "--url", unused_address])
    assert caught.value.code == 2
    assert "invalid timeout" in capsys.readouterr().err


def test_verify_rejects_database_with_wal_file(
    unused_address: str, database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE u(a)")
        assert main(["verify", "--file", str(database), "--url", unused_address]) == 1
    assert "given.db-wal" in capsys.readouterr().err


def test_backup_rejects_target_with_leftover_wal_file(
    unused_address: str, database: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """SQLite finds a WAL file by name, so it would apply the old WAL to the new backup."""
    with closing(sqlite3.connect(database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("CREATE TABLE u(a)")
        database.unlink()
        for target in (str(database), f"file://{database}"):
            assert main(["backup", target, "--url", unused_address]) == 1
            assert "given.db-wal" in capsys.readouterr().err


def test_backup_follows_symlink(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def received(_: object, file: IO[bytes]) -> SimpleNamespace:
        file.write(b"a copy")
        return SimpleNamespace(index=1, size_bytes=6, digest=b"")

    monkeypatch.setattr(backup_files, "receive", received)
    monkeypatch.setattr(AdminClient, "other_databases", lambda *_: [])
    (tmp_path / "disk").mkdir()
    (tmp_path / "newest.db").symlink_to(tmp_path / "disk/copy.db")
    assert main(["backup", str(tmp_path / "newest.db"), "--unchecked"]) == 0
    assert (tmp_path / "disk/copy.db").read_bytes() == b"a copy"


def test_admin_client_prefers_node_that_knows_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that knows no leader may have been removed or partitioned from the cluster."""
    states = [
        {"address": "a:1", "term": 3, "role": "candidate", "leader_address": None, "members": []},
        {"address": "b:1", "term": 2, "role": "follower", "leader_address": "c:1", "members": []},
    ]
    states = [state | {"applied_index": 1} for state in states]
    client = AdminClient(parse("raftsql://a:1,b:1/"))
    monkeypatch.setattr(client, "statuses", lambda: [StatusResult("", state) for state in states])
    assert client.leader()["leader_address"] == "c:1"
    del states[1]
    assert client.leader()["address"] == "a:1"


SETTINGS = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""An empty SETTINGS frame. Every HTTP/2 server sends a SETTINGS frame first."""


def test_backup_fails_if_node_becomes_unresponsive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(channels, "KEEPALIVE_SECONDS", 0.1)
    monkeypatch.setattr(channels, "KEEPALIVE_TIMEOUT_SECONDS", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"127.0.0.1:{listener.getsockname()[1]}"
        # Skip the health check, as if the node had answered it before it fell silent.
        connected = address, channels.open_channel(address, None, WAIT_TIMEOUT_SECONDS)
        monkeypatch.setattr("raftsql_shell.admin.connect", lambda *_: connected)

        def greet() -> None:
            connections.append(listener.accept()[0])
            connections[0].sendall(SETTINGS)

        connections: list[socket.socket] = []
        greeting = threading.Thread(target=greet)
        greeting.start()
        with pytest.raises(ClusterUnreachable, match=f"backup failed: the node at {address}"):
            receive(AdminClient(parse(address)).backup(address), BytesIO())
        greeting.join()
        connections[0].close()
