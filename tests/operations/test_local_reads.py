"""Tests of local reads while the node or a reader fails, and of the file permissions."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

import raftsql
from raftsql.replica.local_reads import PAUSE_WAL_BYTES
from raftsql_common.replica_status import STATUS_FILE
from tests.support import nodes as real_nodes
from tests.support.local_reads import LOCAL_READS, read_locally
from tests.support.nodes import Cluster, Node
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

QUERY = "SELECT max(a) FROM t"

WAL_WRITE = f"UPDATE filler SET b = randomblob({PAUSE_WAL_BYTES // 3})"


def connect(local: Node, url: str = "") -> closing[raftsql.Connection]:
    return closing(
        raftsql.connect(
            url or local.url, replica=local.directory, consistency="session", autocommit=True
        )
    )


def start_learner(cluster: Cluster, name: str = "learner") -> Node:
    flags = "--learner", "--join", cluster.nodes[0].address, *LOCAL_READS
    return cluster.node(*flags, name=name).start().wait_until_ready()


def create_tables(connection: raftsql.Connection) -> None:
    connection.executescript("CREATE TABLE t AS SELECT 1 a; CREATE TABLE filler AS SELECT 1 b")
    assert read_locally(connection, QUERY) == [(1,)]


def test_reads_fall_back_while_node_is_down_and_return_afterward(cluster):
    leader = cluster.bootstrap()
    learner = start_learner(cluster)
    with connect(learner, leader.url) as reader, connect(learner, leader.url) as writer:
        create_tables(writer)
        reader.create_function("twice", 1, lambda value: 2 * value)
        faults = [(learner.pause, learner.resume), (learner.kill, learner.start)]
        for number, (fail, recover) in enumerate(faults, 2):
            fail()
            writer.execute("INSERT INTO t VALUES (?)", (number,))
            assert writer.execute(QUERY).fetchall() == [(number,)]
            # The reader's bookmark allows the old row, but the node's status expires.
            wait_until(lambda n=number: reader.execute(QUERY).fetchall() == [(n,)], "the new row")
            reader.read_barrier()
            assert reader.execute("SELECT twice(max(a)) FROM t").fetchall() == [(2 * number,)]
            recover()
            assert read_locally(reader, QUERY) == [(number,)]

        learner.kill()
        shutil.rmtree(learner.directory)
        writer.execute("INSERT INTO t VALUES (4)")
        with connect(learner, leader.url) as late:  # This process has already checked the path.
            late.read_barrier()
            assert late.execute(QUERY).fetchall() == [(4,)]
            start_learner(cluster)
            assert read_locally(late, QUERY) == [(4,)]


def test_result_is_discarded_if_file_is_replaced_during_query(cluster, tmp_path):
    node = cluster.bootstrap(*LOCAL_READS)
    with closing(sqlite3.connect(tmp_path / "new.db")) as new:
        new.execute("CREATE TABLE t AS SELECT 7 a")
    restores = [["restore", str(tmp_path / "new.db"), "--yes", "--foreign", "--url", node.url]]

    def restore_once(value: int) -> int:
        if restores:
            assert real_nodes.raftsql(*restores.pop()).returncode == 0
        return value

    with connect(node) as connection:
        create_tables(connection)
        connection.create_function("restore_once", 1, restore_once)
        assert read_locally(connection, "SELECT restore_once(a) FROM t") == [(7,)]


def test_node_stops_long_query_that_blocks_wal_restart(cluster):
    node = cluster.bootstrap(*LOCAL_READS)
    started = threading.Event()
    endless = "WITH n(i) AS (SELECT 1 UNION ALL SELECT pace() FROM n) SELECT count(*) FROM n"
    with connect(node) as reader, connect(node) as writer, ThreadPoolExecutor() as threads:
        create_tables(writer)
        reader.create_function("pace", 0, lambda: started.set() or threading.Event().wait(0.0001))
        query = threads.submit(reader.execute, endless)
        started.wait(30)
        try:
            for _ in range(4):
                writer.execute(WAL_WRITE)
            wait_until(lambda: wal_bytes(node) < PAUSE_WAL_BYTES, "a WAL restart")
        finally:
            wait_until(lambda: reader.interrupt() or query.done(), "the end of the query")
        assert read_locally(writer, QUERY) == [(1,)]
    assert "repair" not in node.output()


def test_idle_result_on_the_node_does_not_pause_local_reads(cluster):
    node = cluster.bootstrap(*LOCAL_READS)
    endless = "WITH n(i) AS (SELECT a FROM t UNION ALL SELECT i FROM n) SELECT i FROM n"
    with connect(node) as local, raftsql.connect(node.url, autocommit=True) as remote:
        create_tables(local)
        result = remote.execute(endless)
        for _ in range(4):
            local.execute(WAL_WRITE)
        status = node.directory / STATUS_FILE
        versions = set()
        wait_until(lambda: versions.add(status.read_bytes()) or len(versions) > 3, "new statuses")
        assert read_locally(local, QUERY) == [(1,)]
        assert wal_bytes(node) > PAUSE_WAL_BYTES
        result.close()


def test_node_evicts_blocking_reader(cluster):
    node = cluster.bootstrap(*LOCAL_READS)
    started, released = threading.Event(), threading.Event()
    with connect(node) as reader, connect(node) as writer, ThreadPoolExecutor() as threads:
        create_tables(writer)
        reader.create_function("hang", 0, lambda: started.set() or released.wait(100))
        query = threads.submit(reader.execute, "SELECT a, hang() FROM t")
        busy = raftsql.connect(node.url, autocommit=True)

        def is_evicted() -> bool:
            """Also keep a read view open on the node, as the clients of a busy node would."""
            with suppress(raftsql.OperationalError):  # The eviction aborts the transaction.
                busy.rollback()
                busy.execute("BEGIN CONCURRENT")
                busy.execute(QUERY).fetchall()
            return "evicted a local reader" in node.output()

        started.wait(30)
        try:
            for _ in range(4):
                writer.execute(WAL_WRITE)
            wait_until(is_evicted, "the eviction", 60)
            busy.close()
            writer.execute("UPDATE t SET a = 2")
            wait_until(lambda: wal_bytes(node) < PAUSE_WAL_BYTES, "a WAL restart")
            # A new SQLite connection would share the stuck connection's outdated WAL index.
            cursor = writer.execute(QUERY)
            assert (cursor.is_local, cursor.fetchall()) == (False, [(2,)])
        finally:
            released.set()
        assert query.result().fetchall() == [(2, 1)]
        assert read_locally(writer, QUERY) == [(2,)]
        assert writer.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    assert "repair" not in node.output()


def wal_bytes(node: Node) -> int:
    return (node.directory / "database.db-wal").stat().st_size


OTHER_USER = """
import json, os, sys, time
import encodings.idna, urllib.request, raftsql, raftsql_driver.local.reads
from raftsql_common.sqlite_config import load_checksum_vfs

url, directory, group, *names = sys.argv[1:]
connection = raftsql.connect(url, autocommit=True)
load_checksum_vfs()  # The other user may be unable to read the virtual environment.
os.setgroups([int(group)])
os.setgid(54321)
os.setuid(54321)
connection = raftsql.connect(url, replica=directory, consistency="session", autocommit=True)
for number in range(600):
    connection.execute("UPDATE t SET a = ?", (number,))
    assert connection.execute("SELECT a FROM t").fetchall() == [(number,)]
    if connection.local_reads == 20:
        break
    time.sleep(0.01)
readable, writable = ([n for n in names if os.access(f"{directory}/{n}", mode)] for mode in (4, 2))
print(json.dumps([connection.local_reads, sorted(readable), writable]))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_group_can_read_only_the_database():
    with tempfile.TemporaryDirectory() as parent, closing(Cluster(Path(parent))) as cluster:
        os.chmod(parent, 0o755)
        node = cluster.bootstrap()

        def run_as_member_of(group: int) -> subprocess.CompletedProcess[str]:
            names = [str(path.relative_to(node.directory)) for path in node.directory.rglob("*")]
            arguments = node.url, str(node.directory), str(group), ".", *names
            command = [sys.executable, "-c", OTHER_USER, *arguments]
            return subprocess.run(command, capture_output=True, text=True)

        with closing(raftsql.connect(node.url)) as connection:
            connection.execute("CREATE TABLE t AS SELECT 1 a")
        node.stop()
        (node.directory / "node.key").touch(mode=0o644)
        node.flags = ["--local-reads-group", "4242"]
        node.start().wait_until_ready()
        member = run_as_member_of(4242)
        assert member.returncode == 0, member.stderr
        files = ["database.db" + suffix for suffix in ("", "-shm", "-wal", "-wal-link")]
        assert json.loads(member.stdout) == [20, [*files, "local-reads"], []]
        assert "permission denied" in run_as_member_of(4243).stderr

        node.stop()
        node.flags = []
        node.start().wait_until_ready()
        assert "permission denied" in run_as_member_of(4242).stderr


def test_node_rejects_unknown_group(tmp_path):
    result = real_nodes.raftsql(
        "serve", "--data-dir", str(tmp_path), "--local-reads-group", "no such"
    )
    assert result.returncode == 2
    assert "unknown group" in result.stderr
