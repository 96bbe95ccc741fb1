"""Follows each runbook on a cluster with three databases, using the documented commands.

Every test ends by checking the rows, the users and the voters of every database.
"""

import json
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import raftsql
from raftsql_shell.output import CommandError
from tests.databases.hosts import call, healthy, kill
from tests.operations.page import block
from tests.operations.tenants import USERS, Tenants
from tests.operations.test_fatal_writes import HANG
from tests.support.admin_cluster import corrupt_table, modify_offline
from tests.support.incidents import DIVERGED_STATEMENT, KEPT_DATA, WRONG_CLOCK
from tests.support.nodes import Cluster, Node, wait_until_archived
from tests.support.nodes import raftsql as run_raftsql
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(400)]


def steps(runbook: str, *prefixes: str) -> list[str]:
    """Return the commands of the runbook's blocks that start with these prefixes."""
    return [command for prefix in prefixes for command in block(f"runbooks/{runbook}.md", prefix)]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tenants]:
    with Tenants(tmp_path_factory.mktemp("tenants")) as tenants:
        tenants.set_up()
        yield tenants


@pytest.fixture
def tenants(shared: Tenants) -> Tenants:
    """The shared cluster. Its node IDs and leaders depend on the earlier tests."""
    for node in shared.nodes:
        for old in node.directory.parent.glob("data.*"):
            shutil.rmtree(old)
    return shared


def leader_of(tenants: Tenants, database: str) -> tuple[Node, int]:
    """Return the node that leads a database, and its node ID in that database."""

    def find() -> tuple[Node, int] | None:
        statuses = [(node, call(node.url + database, "Status")) for node in tenants.nodes]
        return next(((n, s["node_id"]) for n, s in statuses if s["role"] == "leader"), None)

    return wait_until(find, f"a leader of {database}")


def wait_for_archive(tenants: Tenants, database: str) -> None:
    wait_until_archived(lambda: call(leader_of(tenants, database)[0].url + database, "Status"))


def test_replace_node(tenants: Tenants) -> None:
    for lost in tenants.nodes[1:]:
        node_id = lost.status()["node_id"]
        kill(lost)
        operator = tenants.operator(lost, {"remove 3": f"remove {node_id}"})
        operator.run_all(steps("replace-node", "raftsql members", "raftsql remove", "systemctl"))
        tenants.wait_for_voters()
        (verified,) = operator.run_all(steps("replace-node", "raftsql verify"))
        assert "equal in all 3 databases" in verified.stdout
        assert lost.status()["node_id"] != node_id
    tenants.check()


def test_corrupted_node(tenants: Tenants) -> None:
    victim = tenants.nodes[2]
    node_id = victim.status()["node_id"]
    assert victim.stop() == 0
    corrupt_table(victim.directory, "sqlite_raftsql_facts")
    assert victim.start().wait_for_exit() == 3
    operator = tenants.operator(victim, {"remove 3": f"remove {node_id}"})
    operator.run_all(steps("corrupted-node", "raftsql remove", "mv "))
    (status,) = steps("corrupted-node", "raftsql status")
    wait_until(lambda: '"ready": true' in operator.run(status).stdout, "readiness")
    tenants.wait_for_voters()
    operator.run_all(steps("corrupted-node", "raftsql verify"))
    tenants.check()


def test_divergence(tenants: Tenants) -> None:
    leader, node_id = leader_of(tenants, "orders")
    directory = leader.directory / "databases" / healthy(leader, "orders")["id"]
    tenants.expect_errors(DIVERGED_STATEMENT, KEPT_DATA)
    modify_offline(directory, "UPDATE account SET cents = 7")
    with tenants.connect("orders") as orders:
        orders.execute("UPDATE account SET cents = cents + 1")

    def inspect() -> str:
        done = tenants.operator().run(*steps("divergence", "raftsql repair --url"))
        return done.stdout if done.returncode == 1 and done.stdout.count("is blocked") == 2 else ""

    assert "put /orders in --url" in wait_until(inspect, "a blocked repair")
    operator = tenants.operator(None, {"--keep 1": f"--keep {node_id}"}, database="orders")
    operator.run_all(steps("divergence", "raftsql repair --keep"))
    tenants.wait_for_voters()
    tenants.operator().run_all(["raftsql verify"])
    tenants.check()


def test_lost_quorum(tenants: Tenants) -> None:
    first, survivor, third = tenants.nodes
    tenants.operator().run_all(["raftsql verify"])  # The survivor has now applied every write.
    for name in USERS:
        wait_for_archive(tenants, name)
    node_id = survivor.status()["node_id"]
    for node in (first, third):
        kill(node)
    operator = tenants.operator(survivor, {"--node 2": f"--node {node_id}", " 2=": f" {node_id}="})
    status, backup = operator.run_all(steps("lost-quorum", "raftsql status", "raftsql backup"))
    assert all(name in backup.stdout for name in USERS)
    (branch,) = steps("lost-quorum", "raftsql branch")
    operator.run_all([branch])
    for each in json.loads(status.stdout)["databases"]:
        name = each["name"]
        operator.run_all([f"{branch.replace('archived', name)}/databases/{name}-{each['id']}"])
    operator.run_all(steps("lost-quorum", "systemctl stop"))
    (preview,) = steps("lost-quorum", "raftsql recover")
    plan = operator.run_all([preview])[0].stdout
    assert all(f"database {name}: the log ends" in plan for name in ("orders", "billing"))
    operator.run_all(steps("lost-quorum", f"{preview} --yes"))
    for node in (first, third):
        tenants.operator(node).run_all(steps("lost-quorum", "mv "))
    tenants.wait_for_voters()
    operator.run_all(steps("lost-quorum", "raftsql verify"))
    tenants.check()


def test_deleted_rows(tenants: Tenants) -> None:
    with tenants.connect("billing", "root") as billing:
        wait_for_archive(tenants, "billing")
        billing.execute("CREATE TABLE customers(id INTEGER PRIMARY KEY, name)")
        billing.execute("INSERT INTO customers(name) VALUES ('Anna'), ('Boris')")
        billing.execute("DELETE FROM customers")
        billing.execute("INSERT INTO customers(name) VALUES ('Clara')")  # She takes Anna's id.
    wait_for_archive(tenants, "billing")
    (history,) = steps("deleted-rows", "raftsql history")
    (writes,) = tenants.operator(database="billing").run_all([f"{history} --json"])
    entry = json.loads(writes.stdout)[-2]["entry"] - 1
    with Cluster(tenants.directory) as temporary:
        before = temporary.node(name="before")
        actual = {
            "48212": str(entry),
            "branch before": f"branch {shlex.quote(str(before.directory))}",
        }
        operator = tenants.operator(None, actual | {"127.0.0.1:4011": before.address}, "billing")
        operator.run_all(steps("deleted-rows", "raftsql branch"))
        before.start().wait_until_ready()
        operator.run_all(steps("deleted-rows", "raftsql 127", "raftsql --format", "raftsql -c"))
    with tenants.connect("billing", "root") as billing:
        rows = billing.execute("SELECT * FROM customers").fetchall()
    assert rows == [(1, "Clara"), (2, "Boris"), (3, "Anna")]
    tenants.check()


def test_blocked_writes(tenants: Tenants) -> None:
    with tenants.connect("orders", autocommit=False) as orders:
        orders.execute("DELETE FROM account")
        leader, _ = leader_of(tenants, "orders")
        number = call(leader.url + "orders", "Status")["write_lock_holder"]["transaction"]
        actual = {"unlock 6514432721": f"unlock {number}"}
        operator = tenants.operator(None, actual, database="orders")
        status, _ = operator.run_all(steps("blocked-writes", "raftsql status", "raftsql unlock"))
        assert f"write lock  transaction {number}" in status.stdout
        with pytest.raises(raftsql.TransactionLost):
            orders.commit()
    tenants.check()


def test_hung_write(tenants: Tenants) -> None:
    leader, _ = leader_of(tenants, "orders")
    leader.expect_errors("still running after it was interrupted")
    leader.expect_database_exit("orders", 1)
    pid = healthy(leader, "orders")["pid"]
    with (
        tenants.connect("orders", statement_timeout=0.5) as orders,
        pytest.raises(raftsql.OperationalError, match="could not interrupt"),
    ):
        orders.execute(HANG.replace("INTO t", "INTO account(cents)"))
    wait_until(lambda: healthy(leader, "orders")["pid"] != pid, "a restart")
    operator = tenants.operator()
    wait_until(lambda: operator.run("raftsql status").stdout.startswith("healthy"), "health")
    tenants.check()


def test_clock_skew(tmp_path: Path) -> None:
    program = (sys.executable, "-m", "tests.operations.skewed_node")
    with Tenants(tmp_path, program=program) as tenants:
        tenants.set_up()
        tenants.expect_errors(WRONG_CLOCK)
        for seconds in (365 * 86_400, 0):
            for node in tenants.nodes:
                node.directory.with_suffix(".skew").write_text(str(seconds))
            wait_until(lambda: all(is_ahead(tenants, name) for name in USERS), "a frozen clock")
        operator = tenants.operator()
        show, reset = steps("clock-skew", "raftsql clock", "raftsql clock --set")
        wait_until(lambda: operator.run(show).stdout.count(" s ahead") == 3, "a new comparison")
        assert operator.run_all([reset])[0].stdout.count("not ahead") == 3
        assert not any(is_ahead(tenants, name) for name in USERS)
        tenants.check()


def is_ahead(tenants: Tenants, database: str) -> bool:
    """Return whether a write gets a time that is days in the future."""
    sql = "UPDATE account SET cents = unixepoch() WHERE id = 1 RETURNING cents - ? > 86400"
    with tenants.connect(database) as connection:
        return bool(connection.execute(sql, (time.time(),)).fetchall()[0][0])


MIB = 1 << 20
RESERVE = 60 * MIB


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Path]]:
    """A small file system for each node."""
    paths = [tmp_path / f"disk{number}" for number in (1, 2, 3)]
    with ExitStack() as mounted:
        for path in paths:
            path.mkdir()
            mount = ["mount", "-t", "tmpfs", "-o", "size=360M", "tmpfs", path]
            if subprocess.run(mount, capture_output=True, check=False).returncode:
                pytest.skip("mounting a file system requires root on Linux")
            mounted.callback(subprocess.run, ["umount", "--lazy", path], check=True)
        yield paths


def error_of(tenants: Tenants, database: str, sql: str, *parameters: object) -> str:
    """Run a write, and return its error if the disk is too full, or else an empty string."""
    with tenants.connect(database, "root") as connection:
        try:
            connection.execute(sql, parameters)
        except raftsql.OperationalError as error:
            if error.sqlite_errorname != "SQLITE_FULL":
                raise
            return str(error)
    return ""


def pids_of(tenants: Tenants) -> list[int]:
    return [call(node.url + name, "Status")["pid"] for node in tenants.nodes for name in USERS]


def test_disk_full(tmp_path: Path, disks: list[Path]) -> None:
    large = (
        "CREATE TABLE large AS WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n"
        " WHERE i < ?) SELECT zeroblob(10000) || i AS x FROM n"
    )
    small = "INSERT INTO spare VALUES (1)"
    with Tenants(tmp_path, "--min-free-bytes", str(RESERVE)) as tenants:
        tenants.set_up()
        call(tenants.url_of(""), "CreateDatabase", name="unused")
        for name in USERS:
            assert not error_of(tenants, name, "CREATE TABLE spare(x)")
        pids = pids_of(tenants)

        # Each of these writes would fit alone, but together they exceed the disks.
        rows = 0.45 * (min(shutil.disk_usage(disk).free for disk in disks) - RESERVE) // 10_300
        with ThreadPoolExecutor() as threads:
            errors = threads.map(lambda name: error_of(tenants, name, large, rows), USERS)
            assert all("disk_shares" in error for error in errors)

        # Small writes are too short to be checked while they run.
        def fill(name: str) -> None:
            sql = "INSERT INTO spare VALUES (?)"
            rows = [(bytes(400_000),)] * 2_000
            with tenants.connect(name) as connection, pytest.raises(raftsql.Error, match="is full"):
                list(map(partial(connection.execute, sql), rows))

        with ThreadPoolExecutor() as threads:
            list(threads.map(fill, USERS))

        def is_rejected() -> bool:
            for disk in disks:  # The rejected writes release their space gradually.
                with (disk / "other-data").open("ab") as file:
                    file.write(bytes(max(0, shutil.disk_usage(disk).free - RESERVE * 2 // 3)))
            return "reserve" in error_of(tenants, "orders", small)

        wait_until(is_rejected, "a rejected write")

        def lists_rejection(node: Node) -> bool:
            listed = run_raftsql("database", "list", "--json", "--url", node.url).stdout
            problems = {each["name"]: each["problem"] or "" for each in json.loads(listed)}
            return all("rejected" in problems[name] for name in ("main", "orders"))

        wait_until(lambda: all(map(lists_rejection, tenants.nodes)), "every node to list it")
        with pytest.raises(CommandError, match="disk space"):
            call(tenants.url_of(""), "CreateDatabase", name="more")
        operator = tenants.operator()
        (compaction,) = operator.run_all(steps("disk-full", "raftsql compact"))
        assert compaction.stdout.count("compacted") == 4
        assert not error_of(tenants, "orders", "DELETE FROM spare WHERE rowid = 1")
        operator.run_all(["raftsql database drop unused --yes"])
        for disk in disks:
            subprocess.run(["mount", "-o", "remount,size=900M", disk], check=True)
        for name in USERS:
            sql = "UPDATE account SET cents = 1"
            wait_until(lambda: not error_of(tenants, name, sql), "writes to resume")  # noqa: B023
        tenants.check()
        assert pids == pids_of(tenants)


def test_removed_node_reports_removal_and_is_not_ready(cluster: Cluster) -> None:
    first, removed = cluster.start_nodes(2)
    call(first.url, "RemoveMember", node=removed.status()["node_id"])
    wait_until(lambda: "removed from the cluster" in removed.output(), "the node to log it")
    status = removed.status()
    assert status["role"] == "removed"
    assert not status["ready"]
