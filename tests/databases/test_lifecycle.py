"""Databases on real nodes: their processes, members, administrators and directories."""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import raftsql
from raftsql_shell.output import CommandError
from tests.databases.hosts import (
    call,
    create_with_row,
    directories,
    healthy,
    kill,
    names,
    query,
    start_with_orders,
)
from tests.support import nodes
from tests.support.nodes import STABLE_LEADER, Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path) as cluster:
        yield cluster


def members(url: str) -> dict[int, bool]:
    return {member["node_id"]: member["voter"] for member in call(url, "Status")["members"]}


@pytest.mark.smoke
def test_database_survives_killed_process_and_killed_node(cluster: Cluster) -> None:
    one, two, _ = start_with_orders(cluster, forked=False)
    assert query(cluster.url, "SELECT name FROM sqlite_schema WHERE name = 't'") == []
    with closing(raftsql.connect(cluster.url + "orders", autocommit=True)) as orders:
        pid = healthy(two, "orders", leader=2, voters=[1, 2, 3])["pid"]
        two.expect_database_exit("orders")
        os.kill(pid, signal.SIGKILL)
        orders.execute("INSERT INTO t VALUES (1)")
        wait_until(lambda: healthy(two, "orders")["pid"] != pid, "a restart")
        kill(one)
        orders.execute("INSERT INTO t VALUES (2)")
        assert orders.execute("SELECT * FROM t").fetchall() == [("orders",), (1,), (2,)]
    kill(two)  # An ordinary child exits with its host too.


@pytest.mark.slow
def test_established_connections_bypass_the_hosts(cluster: Cluster) -> None:
    start_with_orders(cluster)
    with closing(raftsql.connect(cluster.url + "orders", autocommit=True)) as orders:
        orders.execute("INSERT INTO t VALUES (1)")
        for node in cluster.nodes:
            node.pause()
        assert orders.execute("DELETE FROM t").rowcount == 2


@pytest.mark.slow
def test_node_without_directory_rejoins_as_new_learner(cluster: Cluster) -> None:
    _, two, _ = start_with_orders(cluster)
    kill(two)
    shutil.rmtree(*directories(two))
    healthy(two.start(), "orders", leader=2, voters=[1, 2, 3])
    assert members(two.url + "orders") == {1: True, 3: True, 1002: True}
    assert "node 1002 joined as a learner" in "".join(node.output() for node in cluster.nodes)
    assert query(two.url + "orders", "SELECT * FROM t") == [("orders",)]


@pytest.mark.slow
def test_only_node_never_replaces_lost_directory_with_empty_database(cluster: Cluster) -> None:
    node = cluster.bootstrap()
    create_with_row(node.url, "orders")
    kill(node)
    shutil.rmtree(*directories(node))
    node.start().wait_for(lambda s: "another node" in str(s["databases"]), "the child to wait")
    with pytest.raises(raftsql.OperationalError):
        query(node.url + "orders", "SELECT 1", timeout=1)


@pytest.mark.slow
def test_membership_changes_apply_to_every_database(cluster: Cluster) -> None:
    one, two, _ = start_with_orders(cluster)
    four = cluster.node(*STABLE_LEADER, "--join", one.address, "--learner").start()
    healthy(four, "orders")
    assert members(one.url + "orders") == {1: True, 2: True, 3: True, 4: False}
    call(one.url, "SetMemberRole", node=4)
    call(one.url, "SetMemberRole", node=3, learner=True)
    assert members(one.url + "orders") == {1: True, 2: True, 3: False, 4: True}
    for number, node in ((2, two), (1, one)):
        call(one.url, "RemoveMember", node=number)
        kill(node)
    assert query(four.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]
    assert members(four.url + "orders") == {3: False, 4: True}


@pytest.mark.slow
def test_removal_completes_after_removed_node_restarts(cluster: Cluster) -> None:
    one, two = start_with_orders(cluster, size=2)
    stopped = healthy(two, "orders")["pid"]
    two.expect_errors("database orders: the process has not responded")
    os.kill(stopped, signal.SIGSTOP)
    try:
        with pytest.raises(CommandError, match="pending in: orders"):
            call(one.url, "RemoveMember", node=1, force=True)
        assert one.stop() == 0
    finally:
        two.expect_database_exit("orders")
        os.kill(stopped, signal.SIGKILL)
    one.start()
    healthy(two, "orders", voters=[2])
    assert query(two.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]


@pytest.mark.slow
def test_absent_node_catches_up_with_catalog(cluster: Cluster) -> None:
    one, _, three = start_with_orders(cluster)
    assert three.stop() == 0
    clone = call(one.url, "CreateDatabase", name="clone", source="orders")["id"]
    call(one.url, "DropDatabase", name="orders")
    healthy(three.start(), "clone", voters=[1, 2, 3], leader=3)
    assert query(three.url + "clone", "SELECT * FROM t") == [("orders",)]
    wait_until(lambda: [path.name for path in directories(three)] == [clone], "the deletion")


@pytest.mark.slow
def test_rolling_restart_keeps_databases_available(cluster: Cluster) -> None:
    start_with_orders(cluster)
    with closing(raftsql.connect(cluster.url + "orders", autocommit=True)) as orders:
        for node in cluster.nodes:
            assert node.stop() == 0
            orders.execute("INSERT INTO t VALUES (1)")
            status = node.start().wait_for(lambda status: status["ready"], "readiness")
            assert status["databases"][0]["pid"]
        assert orders.execute("SELECT count(*) FROM t").fetchall() == [(4,)]


@pytest.mark.slow
def test_recover_covers_every_database(cluster: Cluster) -> None:
    _, two, _ = start_with_orders(cluster)
    healthy(two, "orders")
    for node in cluster.nodes:
        kill(node)
    arguments = "--data-dir", str(two.directory), "--members", f"2={two.address}", "--yes"
    result = nodes.raftsql("recover", *arguments)
    assert result.returncode == 0, result.stderr
    healthy(two.start(), "orders", voters=[2])
    healthy(cluster.node("--join", two.address).start(), "orders", voters=[2, 4])
    assert query(two.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]


@pytest.mark.slow
def test_recover_repairs_one_database(cluster: Cluster) -> None:
    one, two = start_with_orders(cluster, size=2)
    for node in (two, one):
        kill(node)
    shutil.rmtree(*directories(two))
    (survivor,) = directories(one)
    arguments = "--data-dir", str(survivor), "--members", f"1={one.address}", "--yes"
    result = nodes.raftsql("recover", *arguments)
    assert result.returncode == 0, result.stderr
    cluster.start()
    healthy(two, "orders", voters=[1, 2])
    assert query(two.url + "orders", "DELETE FROM t RETURNING x") == [("orders",)]


def test_restoring_main_keeps_the_catalog(cluster: Cluster, tmp_path: Path) -> None:
    url = cluster.bootstrap().url
    backup = str(tmp_path / "backup.db")
    query(url, "CREATE TABLE t AS SELECT 1")
    assert nodes.raftsql("backup", backup, "--url", url).returncode == 0
    call(url, "CreateDatabase", name="clone", source="main")
    assert nodes.raftsql("restore", backup, "--yes", "--url", url).returncode == 0
    assert names(url) == ["main", "clone"]
    assert query(url + "clone", "SELECT * FROM t") == [(1,)]
    with pytest.raises(CommandError, match="cannot drop main"):
        call(url, "DropDatabase", name="main")


@pytest.mark.slow
def test_open_transaction_cannot_commit_after_drop(cluster: Cluster) -> None:
    url = cluster.bootstrap().url
    create_with_row(url, "orders")
    with closing(raftsql.connect(url + "orders")) as orders:
        orders.execute("INSERT INTO t VALUES (1)")
        call(url, "DropDatabase", name="orders")
        with pytest.raises(raftsql.OperationalError):
            orders.commit()


@pytest.mark.slow
def test_clone_of_frozen_source_fails(cluster: Cluster) -> None:
    node = cluster.bootstrap()
    create_with_row(node.url, "orders")
    os.kill(pid := healthy(node, "orders")["pid"], signal.SIGSTOP)
    try:
        with pytest.raises(CommandError, match="was not created"):
            call(node.url, "CreateDatabase", name="clone", source="orders")
        create_with_row(node.url, "clone")
    finally:
        node.expect_database_exit("orders")
        os.kill(pid, signal.SIGKILL)


def test_users_are_separate_and_admins_are_inherited(cluster: Cluster) -> None:
    node = cluster.bootstrap()

    def url(user: str, database: str = "") -> str:
        return f"raftsql://{user and f'{user}:password@'}{node.address}/{database}"

    def add(at: str, user: str) -> None:
        call(at, "Change", user=user, add={"password": "password", "role": "ROLE_ADMIN"})

    def can_read(user: str, database: str) -> bool:
        try:
            return bool(query(url(user, database), "SELECT 1"))
        except raftsql.AuthenticationFailed:
            return False

    create_with_row(node.url, "orders")
    with pytest.raises(CommandError, match="main first"):
        add(url("", "orders"), "app")
    add(url(""), "root")
    assert not can_read("", "orders")
    add(url("root", "orders"), "app")
    assert (can_read("app", "orders"), can_read("app", "main")) == (True, False)
    with pytest.raises(CommandError, match="main"):
        call(url("app", "orders"), "Change", user="root", remove=True)

    call(url("root"), "CreateDatabase", name="clone", source="orders")
    assert [can_read(user, "clone") for user in ("", "app", "root")] == [False, False, True]

    add(url("root"), "next")
    call(url("next"), "Change", user="root", remove=True)
    assert (can_read("root", "orders"), can_read("next", "orders")) == (False, True)

    call(url("next"), "DropDatabase", name="orders")
    create_with_row(url("next"), "orders")  # This would fail if the old table existed.
    assert not can_read("app", "orders")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    (path := tmp_path / "small").mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=300M", "tmpfs", path]
    if subprocess.run(mount, capture_output=True, check=False).returncode:
        pytest.skip("mounting a file system requires root on Linux")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.slow
def test_clone_that_does_not_fit_affects_nothing(small_disk: Path, cluster: Cluster) -> None:
    node = cluster.node(name="small/node").start().wait_until_ready()
    create_with_row(node.url, "orders")
    query(node.url + "orders", "CREATE TABLE big AS SELECT zeroblob(30000000)")
    # The reserve is 60 MiB. Writes also need room to checkpoint the WAL, but not for two copies.
    (small_disk / "filler").write_bytes(bytes(shutil.disk_usage(small_disk).free - (110 << 20)))
    with pytest.raises(CommandError, match="disk"):
        call(node.url, "CreateDatabase", name="clone", source="orders")
    assert names(node.url) == ["main", "orders"]
    wait_until(lambda: len(directories(node)) == 1, "the deletion")
    for name in ("main", "orders"):
        query(node.url + name, "CREATE TABLE later(x)")
