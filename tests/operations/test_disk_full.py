"""A node whose disk fills up exits with a clear error, and can be restarted once there is space.

Most tests mount a small tmpfs, which requires root. One test uses RLIMIT_FSIZE instead, which makes
the same system calls fail.
"""

import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import raftsql
from tests.support.admin_cluster import AdminCluster

pytestmark = pytest.mark.e2e

DISK_BYTES = 192 << 20
"""Size of the test file system in bytes.

The size is enough for three copies of MAX_ROWS rows: in the database, the WAL and the journal.
"""
ROW_BYTES = 20_000
MAX_ROWS = 2_000


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    directory = tmp_path / "nodes" / "node3"
    directory.mkdir(parents=True)
    mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "raftsql-test", str(directory)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("cannot mount a tmpfs")
    yield directory
    subprocess.run(["umount", "-l", str(directory)], check=True)


def fill_disk(nodes: AdminCluster, connection: Any, *words: str) -> int:
    """Insert rows until node 3 exits with one of `words` in its error.

    Return the number of inserted rows.
    """
    number = 0
    victim = nodes.processes[3]
    nodes.node(3).expect_errors("disk is full|disk I/O error|No space left|File too large")
    nodes.node(3).expect_exit(1)
    while " CRITICAL " not in nodes.log(3):
        connection.execute("INSERT INTO item VALUES (?, ?)", (number, b"x" * ROW_BYTES))
        number += 1
        assert number < MAX_ROWS, f"the disk never filled:\n{nodes.log(3)[-2000:]}"
    assert victim.wait(30) == 1
    last_line = nodes.log(3).strip().splitlines()[-1]
    assert last_line.startswith("raftsql serve: ")
    assert any(word in last_line for word in words), last_line
    return number


def assert_writable(connection: Any, number: int) -> None:
    """Assert that the cluster accepts writes and still has the `number` acknowledged rows."""
    for more in range(20):
        connection.execute("INSERT INTO item VALUES (?, ?)", (number + more, b"y"))
    assert connection.execute("SELECT count(*) FROM item").fetchone() == (number + 20,)


def restart_and_verify(nodes: AdminCluster) -> None:
    """Restart node 3, and assert that its data becomes identical to that of the other nodes."""
    nodes.start(3)
    nodes.wait_until(lambda: nodes.status(3).get("ready"), "the node to be ready again")
    nodes.wait_until_caught_up(3)
    report = nodes.verify()
    assert report["equal"]
    assert report["complete"]


@pytest.mark.slow
def test_node_exits_when_disk_is_full_and_rejoins_after_cleanup(
    small_disk: Path,
) -> None:
    with AdminCluster(small_disk.parent, 3) as nodes, nodes.connect() as connection:
        connection.execute("CREATE TABLE item(number INTEGER PRIMARY KEY, content)")
        filler = small_disk / "other-data"
        stats = os.statvfs(small_disk)
        filler.write_bytes(bytes(stats.f_bavail * stats.f_frsize - (1 << 20)))
        number = fill_disk(nodes, connection, f"The disk of {small_disk} is full")
        assert "Free some space, and restart the node" in nodes.log(3)
        assert_writable(connection, number)
        filler.unlink()
        restart_and_verify(nodes)


def test_node_without_space_skips_vacuum(small_disk: Path) -> None:
    # With a reserve, the leader would reject writes whenever node 2 is slow to respond.
    cluster = AdminCluster(small_disk.parent, 3, "--min-free-bytes", "0")
    with cluster as nodes, nodes.connect() as connection:
        connection.execute("CREATE TABLE item(content)")
        connection.executemany("INSERT INTO item VALUES (zeroblob(?))", [(1 << 20,)] * 9)
        connection.execute("DELETE FROM item WHERE rowid = 1")
        nodes.wait_until_caught_up(3)
        stats = os.statvfs(small_disk)
        free_bytes = stats.f_bavail * stats.f_frsize
        (small_disk / "other-data").write_bytes(bytes(free_bytes - (12 << 20)))
        ((node, reason),) = connection.execute("VACUUM").fetchall()
        assert node == 3
        assert "free disk space" in reason
        connection.execute("INSERT INTO item SELECT max(rowid) FROM item")
        nodes.wait_until_caught_up(3)
        assert "VACUUM was skipped" in nodes.log(3)
        assert nodes.verify()["equal"]


def error_message(connection: Any, sql: str) -> str:
    """Run a statement, and return its error message, or "" if it succeeds."""
    try:
        connection.execute(sql)
    except raftsql.OperationalError as error:
        return str(error)
    return ""


def test_rejects_writes_when_disks_are_almost_full(small_disk: Path) -> None:
    with (
        AdminCluster(small_disk, 3) as nodes,
        nodes.connect() as connection,
    ):
        connection.execute("CREATE TABLE item(number INTEGER PRIMARY KEY, content)")
        filler = small_disk / "other-data"
        stats = os.statvfs(small_disk)
        filler.write_bytes(bytes(stats.f_bavail * stats.f_frsize - (5 << 20)))
        nodes.wait_until(lambda: nodes.log(nodes.leader()).count("almost full"), "a warning")
        insert = "INSERT INTO item(content) VALUES ('more')"
        message: str = nodes.wait_until(
            lambda: error_message(connection, insert), "a rejected write"
        )
        assert "min_free_bytes" in message
        connection.execute("BEGIN")
        assert "disk reserve" in error_message(connection, insert)
        connection.execute("DELETE FROM item")
        connection.execute("COMMIT")
        assert connection.execute("SELECT count(*) FROM item").fetchone() == (0,)
        filler.unlink()
        nodes.wait_until(lambda: not error_message(connection, insert), "writes to resume")


ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"


def test_statement_that_would_fill_the_disk_fails(small_disk: Path) -> None:
    statements = [
        f"{ENDLESS} INSERT INTO item(content) SELECT zeroblob(1000) FROM n",
        f"{ENDLESS} INSERT INTO item(content) SELECT zeroblob(100000) FROM n",
    ]
    with AdminCluster(small_disk, 1) as nodes, nodes.connect() as connection:
        connection.execute("CREATE TABLE item(number INTEGER PRIMARY KEY, content)")
        for sql in statements:
            with pytest.raises(raftsql.OperationalError, match="min_free_bytes") as caught:
                connection.execute(sql)
            assert caught.value.sqlite_errorname == "SQLITE_FULL"
            assert connection.execute("SELECT count(*) FROM item").fetchone() == (0,)
            nodes.wait_until(
                lambda: shutil.disk_usage(small_disk).free > DISK_BYTES * 0.75, "the WAL to shrink"
            )
        assert_writable(connection, 0)


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_node_exits_at_file_size_limit_and_rejoins(tmp_path: Path, leads: bool) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes, nodes.connect() as connection:
        if leads != (nodes.leader() == 3):
            assert nodes.run("transfer", *(["3"] if leads else [])).code == 0
        connection.execute("CREATE TABLE item(number INTEGER PRIMARY KEY, content)")
        limit = (2 << 20, resource.RLIM_INFINITY)
        resource.prlimit(nodes.processes[3].pid, resource.RLIMIT_FSIZE, limit)
        # SQLite reports an I/O error, and the journal reports a full disk. Either may come first.
        number = fill_disk(nodes, connection, "disk I/O error", "is full")
        assert_writable(connection, number)
        restart_and_verify(nodes)
