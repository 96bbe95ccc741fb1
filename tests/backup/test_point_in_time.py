"""Point-in-time recovery from the archive, with real node processes."""

import json
import re
import signal
from argparse import Namespace
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from pyrage.x25519 import Identity

import raftsql
from raftsql.backup.archive_format import ArchiveSegment
from raftsql.backup.files import Directory
from raftsql.backup.listing import all_files
from raftsql.cli import database
from raftsql.cli.archive import parse_time
from tests.backup.tenants import url_of
from tests.backup.test_commands import PairWriter
from tests.databases.hosts import query
from tests.support.admin_cluster import AdminCluster, query_file
from tests.support.archive import archive_flags, write_key_file
from tests.support.nodes import Cluster, Node, wait_until_archived
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(180)]


def archiving_cluster(directory: Path, count: int) -> AdminCluster:
    return AdminCluster(directory / "nodes", count, *archive_flags(directory))


def key_flag(directory: Path) -> tuple[str, str]:
    return "--archive-key-file", write_key_file(directory)


def wait_for_archive(nodes: AdminCluster) -> None:
    wait_until_archived(lambda: nodes.status(nodes.leader()))


def table_checksums(nodes: AdminCluster) -> dict[str, object]:
    """Return the checksum of each user table."""
    tables = nodes.verify()["tables"]
    return {name: checksum for name, checksum in tables.items() if not name.startswith("sqlite_")}


@pytest.mark.slow
def test_recovers_deleted_rows_from_branch_under_load(tmp_path: Path) -> None:
    with archiving_cluster(tmp_path, 3) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE log(n INTEGER)")
        connection.execute("CREATE TABLE customers(id INTEGER PRIMARY KEY, name)")
        connection.executemany(
            "INSERT INTO customers(name) VALUES (?)", [(f"it's {n}",) for n in range(500)]
        )
        wait_for_archive(nodes)  # Recovery is possible only from the first base backup onward.
        before = table_checksums(nodes)["customers"]
        with PairWriter(nodes) as writing:
            connection.execute("DELETE FROM customers")
            connection.execute("INSERT INTO customers VALUES (1000, 'written since')")
            wait_for_archive(nodes)
            *_, mistake, _ = json.loads(
                nodes.run("history", "customers", "--json", *key_flag(tmp_path)).out
            )
            assert mistake["text"] == "DELETE FROM customers"
            entry = str(mistake["entry"] - 1)
            result = nodes.run("branch", tmp_path / "before", "--entry", entry, *key_flag(tmp_path))
            assert re.search(rf"as of entry {entry} \(20.* UTC\)", result.out), result.err
            branch = Node(tmp_path / "before").start().wait_until_ready()
            try:
                with closing(raftsql.connect(branch.url, autocommit=True)) as past:
                    rows = past.execute("SELECT * FROM customers").fetchall()
                connection.executemany("INSERT INTO customers VALUES (?, ?)", rows)
            finally:
                branch.close()
        acknowledged = writing.acknowledged
        assert connection.execute("SELECT max(n) FROM log").fetchone()[0] >= acknowledged
        assert connection.execute("SELECT sum(n) FROM log").fetchone() == (0,)
        connection.execute("DELETE FROM customers WHERE id = 1000")
        assert table_checksums(nodes)["customers"] == before


@pytest.mark.smoke
def test_restores_lost_cluster_from_encrypted_archive(tmp_path: Path) -> None:
    """The archive must be complete even if leaders are killed in the middle of archiving."""
    identity = Identity.generate()
    (tmp_path / "identity").write_text(str(identity))
    flags = *archive_flags(tmp_path), "--archive-recipients", str(identity.to_public())
    with AdminCluster(tmp_path / "nodes", 3, *flags) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE log(n INTEGER)")
        with PairWriter(nodes) as writing:
            for _ in range(3):
                killed, seen = nodes.leader(), writing.acknowledged
                nodes.kill(killed)
                nodes.start(killed)
                nodes.wait_until(lambda seen=seen: writing.acknowledged > seen + 50, "writes")
        wait_for_archive(nodes)
        lost = table_checksums(nodes)
    with AdminCluster(tmp_path / "new", 1) as nodes:
        keys = "--identity", tmp_path / "identity", *key_flag(tmp_path)
        result = nodes.run("restore", "--at", "now", "--from", tmp_path / "archive", "--yes", *keys)
        assert re.search(r"source: entry \d+ of .* time 20.* UTC", result.out), result.err
        assert table_checksums(nodes) == lost


@pytest.mark.slow
def test_unavailable_archive_does_not_block_writes(tmp_path: Path) -> None:
    with archiving_cluster(tmp_path, 1) as nodes:
        connection = nodes.connect()
        connection.execute("CREATE TABLE t(a)")
        wait_for_archive(nodes)
        archive = tmp_path / "archive"
        archive.rename(tmp_path / "moved")
        archive.write_text("a file is in the way")
        connection.execute("INSERT INTO t VALUES (1)")
        nodes.wait_until(lambda: nodes.status(1)["archive"]["failure"], "a failure in the status")
        for number in range(200):
            connection.execute("INSERT INTO t VALUES (?)", (number,))
        with_gap = nodes.run("branch", tmp_path / "gap", "--at", "now", *key_flag(tmp_path))
        assert "the archive may lack writes" in with_gap.err

        archive.unlink()
        (tmp_path / "moved").rename(archive)
        wait_for_archive(nodes)
        assert nodes.status(1)["archive"]["failure"] is None
        rows = table_checksums(nodes)
        result = nodes.run("restore", "--at", "now", "--yes", *key_flag(tmp_path))
        assert result.code == 0, result.err
        assert table_checksums(nodes) == rows


def test_recovery_of_present_waits_for_archive(tmp_path: Path) -> None:
    """The state after a restore is in the archive only once a new base backup is uploaded."""
    with archiving_cluster(tmp_path, 1) as nodes, closing(nodes.connect()) as connection:
        wait_for_archive(nodes)
        assert nodes.run("backup", tmp_path / "empty.db").code == 0
        assert nodes.run("restore", tmp_path / "empty.db", "--yes").code == 0
        connection.execute("CREATE TABLE t AS SELECT 42")

        result = nodes.run("branch", tmp_path / "present", "--at", "now", *key_flag(tmp_path))

        assert (result.code, result.err) == (0, "")
        assert query_file(tmp_path / "present" / "database.db", "SELECT * FROM t") == [(42,)]


def test_drop_waits_for_archive(tmp_path: Path) -> None:
    flags = *archive_flags(tmp_path), "--archive-interval-seconds", "3"
    with AdminCluster(tmp_path / "nodes", 1, *flags) as nodes:
        assert nodes.run("database", "create", "orders").code == 0
        (location,) = nodes.wait_until(lambda: [*tmp_path.glob("archive/databases/*")], "a marker")
        nodes.wait_until(lambda: [*location.glob("*.base")], "a base backup")
        query(url_of(nodes, "", "orders"), "CREATE TABLE t AS SELECT 42")
        result = nodes.run("database", "drop", "orders", "--yes")
        assert (result.code, result.err) == (0, "")

        source = "--at", "now", "--from", location, *key_flag(tmp_path)
        assert nodes.run("branch", tmp_path / "last", *source).code == 0
        assert query_file(tmp_path / "last" / "database.db", "SELECT * FROM t") == [(42,)]


@pytest.mark.parametrize("failure", [None, "the store is down"])
def test_dead_archive_delays_drop_with_warning(
    failure: str | None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("raftsql.cli.archive.ARCHIVE_WAIT_SECONDS", 1e6 if failure else 0.3)
    archive = {"index": 5, "age_seconds": 900, "timeline": "a" * 12, "failure": failure}
    admin = Mock(database="orders")
    admin.main = admin.for_database.return_value = admin
    admin.other_databases.return_value = ["orders"]
    admin.leader.return_value = {"cluster": "c", "role": "leader", "archive": archive}
    database._drop(admin, Namespace(name="orders", yes=True))
    admin.drop_database.assert_called_once_with("orders")
    assert "may lack writes to orders" in capsys.readouterr().err


@pytest.mark.parametrize("fraction", ["270", "270001", "2705", "270999"])
def test_time_excludes_writes_of_next_millisecond(fraction: str) -> None:
    assert parse_time(f"2026-05-01 09:30:00.{fraction}") == 1_777_627_800_270


def test_reports_invalid_recovery_target(tmp_path: Path) -> None:
    with archiving_cluster(tmp_path, 1) as nodes:
        wait_for_archive(nodes)  # The first base backup precedes the first write.
        nodes.connect().execute("CREATE TABLE t(a)")
        wait_for_archive(nodes)
        (tmp_path / "filled" / "x").mkdir(parents=True)
        for arguments, message in (
            (["restore"], "--at TIME or --entry N"),
            (["restore", "--at", "soon"], "invalid time: 'soon'"),
            (["restore", "--at", "2020-01-01", "--yes"], "the archive begins with entry"),
            (["restore", "--entry", "9999", "--yes"], "the archive ends with entry"),
            (["restore", "--at", "now", "--from", str(tmp_path / "no")], "no archive found at"),
            (["history", "--cluster", "f" * 16], f"no files for cluster {'f' * 16}"),
            (["branch", str(tmp_path / "filled"), "--at", "now"], "it is not empty"),
        ):
            result = nodes.run(*arguments, *key_flag(tmp_path))
            assert result.code != 0
            assert message in result.err


def test_archives_idle_log_as_soon_as_node_joins(cluster: Cluster, tmp_path: Path) -> None:
    """A node that joins from a snapshot lacks the entries, and may lead before the next upload."""
    config = tmp_path / "node.toml"
    config.write_text("archive_interval_seconds = 3600\n")
    first = cluster.node("--config", str(config), *key_flag(tmp_path)).start().wait_until_ready()
    # The archiver's first run must find a leader, because the next one is an hour later.
    config.write_text(f'{config.read_text()}archive_to = "{tmp_path / "archive"}"\n')
    assert first.process is not None
    first.process.send_signal(signal.SIGHUP)
    status = first.wait_for(lambda s: s["archive"] and s["archive"]["timeline"], "the first run")
    before = status["applied_index"]
    cluster.node("--join", first.address, "--learner").start()

    def is_archived() -> bool:
        files = all_files(Directory(tmp_path / "archive"), first.status()["cluster"])
        return any(isinstance(file, ArchiveSegment) and file.last > before for file in files)

    wait_until(is_archived, "a segment with the new member")
