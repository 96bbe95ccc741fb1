"""`raftsql verify` reports which tables differ on which nodes, with real processes."""

import json
from pathlib import Path
from typing import Any

import pytest

from raftsql.server.logs import NEEDS_REPLACEMENT
from tests.support.admin_cluster import AdminCluster, corrupt_table, modify_offline
from tests.support.incidents import CORRUPTED_DATABASE, DIVERGED_CHECKSUM

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(100)]


def load(connection: Any) -> None:
    connection.execute("CREATE TABLE account(id INTEGER PRIMARY KEY, balance INTEGER)")
    connection.execute("CREATE TABLE other(id INTEGER PRIMARY KEY)")
    connection.executemany("INSERT INTO account VALUES (?, ?)", [(n, 100) for n in range(500)])


def test_reports_table_and_node_of_modified_row(
    tmp_path: Path,
) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        follower = nodes.follower()
        nodes.wait_until_caught_up(follower)
        nodes.stop(follower)
        nodes.expect_errors(DIVERGED_CHECKSUM)
        modify_offline(nodes.data(follower), "UPDATE account SET balance = 101 WHERE id = 77")
        nodes.start(follower)
        nodes.wait_until_caught_up(follower)
        result = nodes.run("verify")
        assert result.code == 1, result.err
        assert f"table account differs on node {follower}" in result.out
        assert "other" not in result.out
        assert "DIFFER; those that disagree with the majority" in result.out
        reported = nodes.status(nodes.leader())["last_verify"]
        assert not reported["equal"]
        assert reported["differences"] == [{"table": "account", "nodes": [follower]}]
        nodes.wait_until(lambda: "repair finished" in nodes.log(follower), "the repair")
        nodes.wait_until_caught_up(follower)
        assert nodes.verify()["equal"]


@pytest.mark.slow
def test_diverged_node_can_be_replaced(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        follower = nodes.follower()
        nodes.wait_until_caught_up(follower)
        nodes.stop(follower)
        nodes.expect_errors(DIVERGED_CHECKSUM)
        modify_offline(nodes.data(follower), "DELETE FROM account WHERE id < 10")
        nodes.start(follower)
        nodes.wait_until_caught_up(follower)
        (difference,) = nodes.verify()["differences"]
        assert nodes.run("remove", str(difference["nodes"][0]), "--yes").code == 0
        nodes.stop(follower)
        new_node = nodes.add_node()
        nodes.wait_until(
            lambda: len([m for m in nodes.status(new_node).get("members", []) if m["voter"]]) == 3,
            "the new node to become a voter",
        )
        nodes.wait_until_caught_up(new_node)
        report = nodes.verify()
        assert report["equal"]
        assert report["complete"]


def test_reports_unreachable_node_and_compares_others(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        killed = nodes.follower()
        nodes.kill(killed)
        result = nodes.run("verify")
        assert result.code == 3
        assert "could not be checked" in result.out
        report = nodes.verify()
        assert report["equal"]
        assert not report["complete"]
        problems = {node["node_id"]: node["problem"] for node in report["nodes"]}
        assert [node for node, problem in problems.items() if problem] == [killed]


def test_reports_no_difference_without_leader(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 2) as nodes:
        nodes.kill(nodes.leader())
        result = nodes.run("verify", "--timeout", "1")
        assert (result.code, result.out) == (3, "")
        assert "a majority of the voters is up" in result.err


@pytest.mark.slow
def test_reports_corrupted_page_and_repairs_node(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        follower = nodes.follower()
        nodes.wait_until_caught_up(follower)
        nodes.stop(follower)
        nodes.expect_errors(CORRUPTED_DATABASE)
        corrupt_table(nodes.data(follower), "account")
        nodes.start(follower)
        nodes.wait_until_caught_up(follower)
        report = nodes.verify()
        reported = {node["node_id"]: node["problem"] for node in report["nodes"]}
        assert "database.db: " in reported[follower]
        assert report["corrupted"] == [follower]
        assert not report["equal"]
        assert not report["complete"]
        assert report["differences"] == []
        nodes.wait_until(lambda: "repair finished" in nodes.log(follower), "the repair")
        report = nodes.verify()
        assert (report["equal"], report["complete"]) == (True, True)


def test_leader_reports_own_corruption_before_exiting(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 1) as nodes:
        load(nodes.connect())
        nodes.stop(1)
        nodes.expect_errors(CORRUPTED_DATABASE)
        corrupt_table(nodes.data(1), "account")
        nodes.start(1)
        nodes.leader()
        result = nodes.run("verify")
        assert result.code == 1
        assert "node 1 is CORRUPTED" in result.out
        assert nodes.node(1).wait_for_exit() == NEEDS_REPLACEMENT


@pytest.mark.slow
def test_cluster_matches_its_backup(nodes: AdminCluster, tmp_path: Path) -> None:
    load(nodes.connect())
    backup = tmp_path / "b.db.gz"
    assert nodes.run("backup", backup, "--gzip").code == 0
    result = nodes.run("verify", "--json", "--file", backup)
    assert result.code == 0, result.err
    assert json.loads(result.out)["tables"]["account"]["rows"] == 500
