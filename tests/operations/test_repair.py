"""Automatic repair of a node that has diverged or cannot apply an entry, with real processes."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftsql
from raftsql.engine.connection import ConnectionKind, open_connection
from raftsql_proto import admin_pb2
from tests.support.admin_cluster import AdminCluster, modify_offline, query_file
from tests.support.nodes import call_admin
from tests.support.nodes import raftsql as run_raftsql

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]


def load(connection: Any) -> None:
    connection.execute("CREATE TABLE account(id INTEGER PRIMARY KEY, balance INTEGER)")
    connection.executemany("INSERT INTO account VALUES (?, ?)", [(n, 100) for n in range(200)])


def diverge(nodes: AdminCluster, diverged: int, sql: str) -> None:
    """Make a node diverge by modifying its database while it is stopped."""
    nodes.wait_until_caught_up(diverged)
    nodes.stop(diverged)
    modify_offline(nodes.data(diverged), sql)
    nodes.start(diverged)
    nodes.wait_until_caught_up(diverged)


def update_balances(nodes: AdminCluster, where: str) -> int:
    """Update the balances that match `where`, and return the row count.

    A node with diverged data computes a different row count.
    """
    connection = raftsql.connect(nodes.url, timeout=40.0)
    try:
        count = connection.execute(f"UPDATE account SET balance = balance + 1 WHERE {where}")
        connection.commit()
        return int(count.rowcount)
    finally:
        connection.close()


@contextmanager
def background_writes(nodes: AdminCluster) -> Iterator[list[int]]:
    """Insert rows in the background.

    After each insert, check that all rows inserted so far are visible.
    """
    done: list[int] = []
    wrong: list[Any] = []
    stop = threading.Event()

    def write() -> None:
        connection = raftsql.connect(nodes.url, autocommit=True, timeout=40.0)
        while not stop.is_set():
            number = 1_000 + len(done)
            connection.execute("INSERT INTO account VALUES (?, 7)", [number])
            done.append(number)
            ((count,),) = connection.execute("SELECT count(*) FROM account WHERE balance = 7")
            if count != len(done):
                wrong.append((count, len(done)))
        connection.close()

    thread = threading.Thread(target=write)
    thread.start()
    try:
        nodes.wait_until(lambda: len(done) > 5, "writes")
        yield done
        before = len(done)
        nodes.wait_until(lambda: len(done) > before + 5, "more writes")
    finally:
        stop.set()
        thread.join(60)
    assert not wrong


def is_repaired(nodes: AdminCluster, number: int) -> bool:
    status = nodes.status(number)
    return "repair finished" in nodes.log(number) and status.get("ready") is True


@pytest.mark.smoke
def test_diverged_follower_repairs_itself_under_load(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        diverged = nodes.follower()
        diverge(nodes, diverged, "DELETE FROM account WHERE id = 77")
        with background_writes(nodes):
            assert update_balances(nodes, "id < 100") == 100
            nodes.wait_until(lambda: is_repaired(nodes, diverged), "the repair")
        nodes.wait_until_caught_up(diverged)
        report = nodes.verify()
        assert (report["equal"], report["complete"]) == (True, True)
        assert nodes.processes[diverged].poll() is None


def test_diverged_leader_steps_down_and_repairs_itself(
    tmp_path: Path,
) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        diverged = nodes.follower()
        diverge(nodes, diverged, "DELETE FROM account WHERE id = 77")
        assert nodes.run("transfer", str(diverged)).code == 0
        nodes.wait_until(lambda: nodes.leader() == diverged, "the diverged node to lead")
        update_balances(nodes, "id < 100")
        nodes.wait_until(lambda: is_repaired(nodes, diverged), "the repair")
        assert nodes.leader() != diverged
        nodes.wait_until_caught_up(diverged)
        connection = nodes.connect()
        # The majority's rows are intact, and the transaction was applied to them.
        result = connection.execute("SELECT count(*), sum(balance) FROM account").fetchone()
        assert tuple(result) == (200, 200 * 100 + 100)
        report = nodes.verify()
        assert (report["equal"], report["complete"]) == (True, True)


def test_acknowledged_write_that_fails_on_majority_is_not_discarded(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        corrupt = nodes.follower()
        diverge(nodes, corrupt, "DELETE FROM account WHERE id = 77")
        assert nodes.run("transfer", str(corrupt)).code == 0
        nodes.wait_until(lambda: nodes.leader() == corrupt, "the corrupt node to lead")
        with closing(raftsql.connect(nodes.url, timeout=40.0)) as connection:
            connection.execute("INSERT INTO account VALUES (77, 1)")
            connection.commit()

        def waits(number: int) -> bool:
            return "is blocked" in str(nodes.status(number).get("repair_reason"))

        nodes.wait_until(lambda: "can't be applied" in nodes.log(corrupt % 3 + 1), "the conflict")
        nodes.wait_until(lambda: all(map(waits, (1, 2, 3))), "all nodes to wait")
        assert stored_accounts(nodes, corrupt) == (200, 199 * 100 + 1)

        # The operator keeps the data that contains the write.
        for number in (1, 2, 3):
            nodes.stop(number)
        members, data = f"{corrupt}={nodes.addresses[corrupt - 1]}", str(nodes.data(corrupt))
        done = run_raftsql("recover", "--data-dir", data, "--members", members, "--yes")
        assert done.returncode == 0, done.stderr
        nodes.start(corrupt)
        nodes.wait_until(lambda: nodes.status(corrupt).get("ready"), "the recovered node")
        result = nodes.connect().execute("SELECT balance FROM account WHERE id = 77")
        assert result.fetchall() == [(1,)]


class Dispute(NamedTuple):
    """The nodes of a cluster in which the two running voters disagree."""

    corrupt_leader: int
    waiting: int
    stopped: int


def dispute(nodes: AdminCluster) -> Dispute:
    """Commit a transaction on a leader that has lost rows, while one healthy voter is stopped."""
    load(nodes.connect())
    corrupt = nodes.follower()
    waiting, stopped = sorted({1, 2, 3} - {corrupt})
    diverge(nodes, corrupt, "DELETE FROM account WHERE id >= 10")
    assert nodes.run("transfer", str(corrupt)).code == 0
    nodes.wait_until(lambda: nodes.leader() == corrupt, "the corrupt node to lead")
    nodes.stop(stopped)
    assert update_balances(nodes, "true") == 10
    nodes.wait_until(
        lambda: "is blocked" in str(nodes.status(waiting).get("repair_reason")), "a blocked repair"
    )
    return Dispute(corrupt, waiting, stopped)


def stored_accounts(nodes: AdminCluster, number: int) -> tuple[int, int]:
    """Return the number of accounts and their total balance in one node's database."""
    path = nodes.data(number) / "database.db"
    with closing(open_connection(path, ConnectionKind.READER)) as connection:
        count, total = connection.execute("SELECT count(*), sum(balance) FROM account").get
    return count, total


def test_repair_waits_for_missing_voter_instead_of_trusting_leader(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        corrupt, waiting, stopped = dispute(nodes)
        for _ in range(5):  # The majority has to agree on each of these again.
            update_balances(nodes, "true")
        request = admin_pb2.MetricsRequest()
        metrics = call_admin(nodes.addresses[waiting - 1], "Metrics", request)["text"]
        assert "raftsql_repair_waiting_for_majority 1.0" in metrics.splitlines()
        nodes.start(stopped)
        nodes.wait_until(lambda: is_repaired(nodes, corrupt), "the repair")
        for number in (1, 2, 3):
            nodes.wait_until_caught_up(number)
            assert stored_accounts(nodes, number) == (200, 200 * 106)
        (replaced,) = nodes.data(corrupt).glob("replaced-*.db")
        assert query_file(replaced, "SELECT count(*) FROM account") == [(10,)]


def test_operator_can_keep_leader_by_removing_other_voters(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        leader, waiting, stopped = dispute(nodes)
        for number in (stopped, waiting):
            removed = nodes.run("remove", str(number), "--yes", url=nodes.addresses[leader - 1])
            assert removed.code == 0, removed.err
        nodes.stop(waiting)
        assert update_balances(nodes, "true") == 10


def test_waiting_node_continues_after_operator_recovers_it(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        corrupt, waiting, _ = dispute(nodes)
        nodes.stop(waiting)
        nodes.stop(corrupt)
        members = f"{waiting}={nodes.addresses[waiting - 1]}"
        data = str(nodes.data(waiting))
        done = run_raftsql("recover", "--data-dir", data, "--members", members, "--yes")
        assert done.returncode == 0, done.stderr
        nodes.start(waiting)
        nodes.wait_until(lambda: is_repaired(nodes, waiting), "the repair")
        assert stored_accounts(nodes, waiting) == (200, 200 * 101)


def test_verify_repairs_node_that_differs_from_majority(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        diverged = nodes.follower()
        diverge(nodes, diverged, "UPDATE account SET balance = 101 WHERE id = 77")
        assert nodes.run("transfer", str(diverged)).code == 0
        nodes.wait_until(lambda: nodes.leader() == diverged, "the diverged node to lead")
        report = nodes.verify()
        assert (report["equal"], report["repaired"]) == (False, [diverged])
        nodes.wait_until(lambda: is_repaired(nodes, diverged), "the repair")
        nodes.wait_until_caught_up(diverged)
        assert nodes.verify()["equal"]


class WithLearners(AdminCluster):
    """A cluster in which every node after the first joins as a permanent learner."""

    def command(self, number: int) -> list[str]:
        return [*super().command(number), *(["--learner"] if number > 1 else [])]


def test_verify_repairs_learners_that_differ_from_only_voter(tmp_path: Path) -> None:
    with WithLearners(tmp_path / "nodes", 1) as nodes:
        load(nodes.connect())
        learners = [nodes.add_node(), nodes.add_node()]
        for learner in learners:
            diverge(nodes, learner, "DELETE FROM account WHERE id >= 10")
        assert nodes.verify()["repaired"] == [2, 3]
        for learner in learners:
            nodes.wait_until(partial(is_repaired, nodes, learner), "the repair")
            assert stored_accounts(nodes, learner) == (200, 200 * 100)


def test_periodic_verification_repairs_diverged_node(tmp_path: Path) -> None:
    with AdminCluster(tmp_path / "nodes", 3, "--verify-interval-seconds", "4") as nodes:
        load(nodes.connect())
        diverged = nodes.follower()
        nodes.wait_until(lambda: nodes.status(nodes.leader()).get("last_verify"), "a comparison")
        diverge(nodes, diverged, "UPDATE account SET balance = 101 WHERE id = 77")
        with background_writes(nodes):
            nodes.wait_until(lambda: is_repaired(nodes, diverged), "the repair")
        connection = nodes.connect()
        count = "SELECT count(*) FROM account WHERE balance = 100"
        assert connection.execute(count).fetchone() == (200,)

        def equal() -> bool:
            verified = nodes.status(nodes.leader()).get("last_verify") or {}
            return bool(verified.get("equal") and verified.get("complete"))

        nodes.wait_until(equal, "a successful verification")


class FailingApplyCluster(AdminCluster):
    """A cluster in which node 3 fails to apply marked entries."""

    def command(self, number: int) -> list[str]:
        command = super().command(number)
        if number == 3:
            command[command.index("raftsql")] = "tests.operations.failing_apply_node"
        return command


@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_node_that_cannot_apply_entry_repairs_itself(tmp_path: Path, leads: bool) -> None:
    with FailingApplyCluster(tmp_path / "nodes", 3) as nodes:
        load(nodes.connect())
        if nodes.leader() == 3 and not leads:
            nodes.run("transfer", "1")
        elif nodes.leader() != 3 and leads:
            nodes.run("transfer", "3")
        nodes.wait_until(lambda: (nodes.leader() == 3) is leads, "the leadership transfer")
        with background_writes(nodes):
            connection = nodes.connect()
            connection.execute("UPDATE account SET balance = 8 /* fail to apply */ WHERE id = 5")
            nodes.wait_until(lambda: is_repaired(nodes, 3), "the repair")
        nodes.wait_until_caught_up(3)
        assert nodes.verify()["equal"]
