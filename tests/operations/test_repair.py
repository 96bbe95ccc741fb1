"""Nodes that can't replay an entry, and their repair by a majority or by `raftsql repair`."""

import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest

import raftsql
from raftsql.engine.files.restore import install
from raftsql.engine.files.snapshot import Disk
from raftsql.engine.sqlite.connection import ConnectionKind, open_connection
from raftsql.storage.files import Files, read_metadata
from raftsql_proto import admin_pb2, database_pb2
from raftsql_proto.database_pb2_grpc import DatabaseStub
from tests.api.http.client import Client
from tests.operations.fault_switches import SwitchedCluster
from tests.support.admin_cluster import AdminCluster, modify_offline, query_file
from tests.support.incidents import DIVERGED_CHECKSUM, DIVERGED_STATEMENT, KEPT_DATA
from tests.support.nodes import call_admin
from tests.support.nodes import raftsql as run_raftsql
from tests.support.ports import free_ports
from tests.support.snapshots import take_snapshot

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(150)]

ALL = (1, 2, 3)
COUNT = "SELECT count(*) FROM notes"
INSERT = "INSERT INTO notes VALUES (0)"
DIVERGE = "INSERT INTO sines SELECT 1 FROM accounts WHERE id <= sin(1)"


class FaultyCluster(SwitchedCluster):
    """A cluster of `faulty_node` processes that serve SQL over HTTP too."""

    def __init__(self, directory: Path, count: int = 3, *flags: str) -> None:
        super().__init__(directory / "nodes", count, *flags)
        self.http = [f"127.0.0.1:{port}" for port in free_ports(count)]
        self.notes = 0
        """The number of acknowledged inserts into the table `notes`."""

    def __enter__(self) -> FaultyCluster:
        super().__enter__()
        self.execute("CREATE TABLE notes(x)")
        self.execute("CREATE TABLE sines(x)")
        self.execute("CREATE TABLE accounts(id INTEGER PRIMARY KEY, balance)")
        self.execute("INSERT INTO accounts SELECT value, 100 FROM json_each('[0,1,2,3,4,5,6,7]')")
        return self

    def command(self, number: int) -> list[str]:
        return [*super().command(number), "--http", self.http[number - 1], "--http-sql"]

    def execute(self, sql: str) -> list[Any]:
        with closing(raftsql.connect(self.url, autocommit=True, timeout=40.0)) as connection:
            return connection.execute(sql).fetchall()

    def roles(self) -> tuple[int, ...]:
        """Return the leader, followed by the other nodes."""
        leader = self.leader()
        return leader, *(number for number in self.processes if number != leader)

    def diverge(self, sines: dict[int, int]) -> None:
        """Run a write that inserts `sines[node]` more rows on these nodes than on the others."""
        for number, sine in sines.items():
            self.node(number).expect_errors(DIVERGED_STATEMENT)
            self.data(number).with_suffix(".sine").write_text(str(sine))
        self.execute(DIVERGE)

    def edit_and_lead(self, sql: str) -> tuple[int, ...]:
        """Edit a follower's file, and make that node the leader. Return `roles`."""
        edited = self.follower()
        edit(self, edited, sql)
        assert self.run("transfer", str(edited)).code == 0
        self.wait_until(lambda: self.leader() == edited, "the edited node to lead")
        return self.roles()

    def wait_until_blocked(self, *numbers: int) -> None:
        def is_blocked(number: int) -> bool:
            return "is blocked" in str(self.status(number).get("repair_reason"))

        self.wait_until(lambda: all(map(is_blocked, numbers)), "a blocked repair")

    def replaced(self) -> set[int]:
        """Return the nodes whose database has been replaced."""
        return {number for number in self.processes if any(self.data(number).glob("replaced-*"))}

    def stored(self, number: int, sql: str) -> Any:
        """Run a query on a node's own file."""
        path = self.data(number) / "database.db"
        with closing(open_connection(path, ConnectionKind.READER)) as connection:
            return connection.execute(sql).get

    def assert_serves(self) -> None:
        """Write and read through every node's address, with each protocol and consistency level."""
        for address, http in zip(self.addresses, self.http, strict=True):
            url = f"raftsql://{address}/"
            with closing(raftsql.connect(url, timeout=40.0)) as connection:
                connection.execute(INSERT)
                connection.commit()
            Client(http).query(INSERT)
            with grpc.insecure_channel(address) as channel:
                stub = DatabaseStub(channel)
                stub.Execute(database_pb2.ExecuteRequest(sql=INSERT), timeout=40)
                self.notes += 3
                (response,) = stub.Query(database_pb2.QueryRequest(sql=COUNT), timeout=40)
                assert response.rows[0].values[0].integer == self.notes
            assert Client(http).rows(COUNT) == [[self.notes]]
            _, result = Client(http).post("/query", {"sql": COUNT, "consistency": "stale"})
            assert "rows" in result
            for level in ("quorum", "session", "stale"):
                with closing(raftsql.connect(url, autocommit=True, consistency=level)) as reader:
                    assert reader.execute("SELECT count(*) FROM accounts").fetchone()[0] > 0

    def keep(self, number: int) -> dict[str, Any]:
        self.expect_errors(KEPT_DATA)
        result = self.run("repair", "--keep", str(number), "--yes", "--json")
        assert result.code == 0, result.err
        report: dict[str, Any] = json.loads(result.out)
        return report

    def assert_healthy(self) -> None:
        """Check that the replicas are equal, and have all acknowledged inserts."""
        for number in self.processes:
            self.wait_until(partial(is_ready, self, number), f"node {number} to be ready")
        report = self.verify()
        assert (report["equal"], report["complete"]) == (True, True)
        assert {self.stored(number, COUNT) for number in self.processes} == {self.notes}


def edit(nodes: AdminCluster, number: int, sql: str) -> None:
    """Modify a node's database while the node is stopped."""
    nodes.wait_until_caught_up(number)
    nodes.stop(number)
    nodes.expect_errors(DIVERGED_STATEMENT, DIVERGED_CHECKSUM)
    modify_offline(nodes.data(number), sql)
    nodes.start(number)
    nodes.wait_until_caught_up(number)


def is_ready(nodes: AdminCluster, number: int) -> bool:
    return nodes.status(number).get("ready") is True


def is_repaired(nodes: AdminCluster, number: int) -> bool:
    return "repair finished" in nodes.log(number) and is_ready(nodes, number)


@contextmanager
def background_requests(nodes: FaultyCluster, number: int) -> Iterator[None]:
    """Write and read through one node's HTTP port, which never redirects a client."""
    stop = threading.Event()
    failures = []
    client = Client(nodes.http[number - 1])

    def run() -> None:
        try:
            while not stop.wait(0.02):
                client.query(INSERT)
                nodes.notes += 1
                assert client.rows(COUNT) == [[nodes.notes]]
        except Exception as error:
            failures.append(error)

    def wait_for_progress() -> None:
        before = nodes.notes
        nodes.wait_until(lambda: failures or nodes.notes > before + 2, "more requests")

    thread = threading.Thread(target=run)
    thread.start()
    try:
        wait_for_progress()
        yield
        wait_for_progress()
    finally:
        stop.set()
        thread.join(60)
    assert not failures


def test_majority_repairs_follower_that_differs(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        _, faulty, _ = nodes.roles()
        with background_requests(nodes, faulty):
            nodes.diverge({faulty: 1})
            nodes.wait_until(lambda: is_repaired(nodes, faulty), "the repair")
        nodes.assert_serves()
        nodes.assert_healthy()
        assert nodes.replaced() == {faulty}
        assert nodes.stored(faulty, "SELECT count(*) FROM sines") == 1
        assert nodes.run("repair").code == 0


@pytest.mark.smoke
def test_leader_serves_until_operator_keeps_its_data(tmp_path: Path) -> None:
    """Both followers differ in the same way."""
    with FaultyCluster(tmp_path) as nodes:
        leader, first, second = nodes.roles()
        with background_requests(nodes, first):
            nodes.diverge({first: 1, second: 1})
            nodes.wait_until_blocked(first, second)
        nodes.assert_serves()
        metrics = call_admin(nodes.addresses[first - 1], "Metrics", admin_pb2.MetricsRequest())
        assert "raftsql_repair_blocked 1.0" in metrics["text"].splitlines()
        assert nodes.run("transfer", str(first)).code == 1

        plan = nodes.run("repair", "--keep", str(leader))
        assert (plan.code, DIVERGE in plan.err) == (1, True)
        assert (nodes.leader(), nodes.replaced()) == (leader, set())

        with background_requests(nodes, second):
            nodes.keep(leader)
        nodes.assert_healthy()
        assert nodes.replaced() == {first, second}
        assert nodes.stored(first, "SELECT count(*) FROM sines") == 1


@pytest.mark.slow
def test_operator_keeps_follower_when_all_nodes_differ(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        leader, first, second = nodes.roles()
        nodes.diverge({first: 1, second: 2})
        nodes.wait_until_blocked(first, second)
        nodes.kill(leader)
        nodes.start(leader)
        nodes.wait_until(lambda: is_ready(nodes, leader), "the leader to return")
        nodes.assert_serves()
        assert (nodes.leader(), nodes.replaced()) == (leader, set())
        nodes.keep(second)
        nodes.assert_serves()
        nodes.assert_healthy()
        assert nodes.replaced() == {leader, first}
        assert nodes.stored(leader, "SELECT count(*) FROM sines") == 3


def test_operator_keeps_follower_of_leader_whose_file_was_edited(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        leader, first, second = nodes.edit_and_lead("DELETE FROM accounts WHERE id >= 6")
        nodes.execute("UPDATE accounts SET balance = balance + 1")
        nodes.execute("INSERT INTO accounts VALUES (7, 0)")  # This fails on the correct data.
        nodes.wait_until_blocked(first, second)
        nodes.assert_serves()
        assert nodes.replaced() == set()
        report = nodes.keep(first)
        assert [len(node["discarded"]) for node in report["nodes"]] == [n == first for n in ALL]
        nodes.assert_healthy()
        assert nodes.execute("SELECT count(*), sum(balance) FROM accounts") == [(8, 808)]
        (replaced,) = nodes.data(leader).glob("replaced-*.db")
        assert query_file(replaced, "SELECT count(*) FROM accounts") == [(7,)]


@pytest.mark.slow
def test_operator_continues_from_follower_after_leader_is_lost(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        leader, first, second = nodes.roles()
        nodes.diverge({first: 1, second: 2})
        nodes.wait_until_blocked(first, second)
        nodes.assert_serves()
        nodes.kill(leader)
        assert nodes.run("repair", "--keep", str(leader), "--yes").code == 1
        nodes.keep(first)
        assert nodes.execute(COUNT) == [(nodes.notes,)]
        assert nodes.replaced() == {second}
        nodes.start(leader)  # Its data has the same rows in `notes`, but not in `sines`.
        nodes.wait_until(lambda: is_repaired(nodes, leader), "the repair")
        nodes.assert_healthy()


@pytest.mark.slow
def test_stuck_nodes_survive_restarts_and_compaction(tmp_path: Path) -> None:
    """A node that receives the entry's effects in a snapshot doesn't give the leader a majority."""
    with FaultyCluster(tmp_path, 3, "--log-tail-entries", "1") as nodes:
        leader, stuck, lagging = nodes.roles()
        nodes.kill(lagging)
        nodes.execute("DELETE FROM sines")
        # The leader has queued that entry for the lagging node, which would then need no snapshot.
        nodes.kill(leader)
        nodes.start(leader)
        nodes.execute("DELETE FROM sines")
        nodes.execute("DELETE FROM sines")
        if nodes.wait_for_leader() != leader:
            leader, stuck = stuck, leader
        assert nodes.run("compact", url=nodes.addresses[leader - 1]).code == 0
        nodes.diverge({stuck: 1, lagging: 1})
        nodes.wait_until_blocked(stuck)
        nodes.start(lagging)
        nodes.wait_until(lambda: "installed a snapshot" in nodes.log(lagging), "a snapshot")
        nodes.kill(stuck)
        nodes.start(stuck)
        nodes.wait_until_blocked(stuck)
        nodes.assert_serves()
        assert nodes.replaced() == set()
        nodes.keep(stuck)
        nodes.assert_healthy()
        assert nodes.stored(lagging, "SELECT count(*) FROM sines") == 2


def test_only_node_continues_after_it_cannot_replay_its_own_write(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 1) as nodes:
        database = nodes.data(1) / "database.db"
        before = tmp_path / "before.db"
        take_snapshot(database, before, Disk())
        nodes.diverge({1: 1})
        nodes.kill(1)
        install(before.rename(nodes.data(1) / before.name), database, Disk())  # A power failure.
        nodes.data(1).with_suffix(".sine").write_text("2")
        nodes.start(1)
        nodes.wait_until_blocked(1)
        nodes.keep(1)
        assert nodes.execute("SELECT count(*) FROM sines") == [(3,)]


def test_stuck_node_forwards_watches(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as nodes:
        _, stuck = nodes.roles()
        url = f"raftsql://{nodes.addresses[stuck - 1]}/"
        with closing(raftsql.connect(url, autocommit=True)) as connection:
            watch = connection.watch("notes")
            nodes.diverge({stuck: 1})
            nodes.wait_until_blocked(stuck)
            nodes.execute(INSERT)
            assert next(filter(None, watch))


@pytest.mark.slow
def test_stuck_node_follows_changes_to_users_and_remembers_them(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 2) as nodes:
        leader, stuck = nodes.roles()
        nodes.diverge({stuck: 1})
        nodes.wait_until_blocked(stuck)

        def run(user: str, number: int, *arguments: str) -> Any:
            login = f"{user}:password@" if user else ""
            url = f"raftsql://{login}{nodes.addresses[number - 1]}/"
            return run_raftsql(*arguments, "--url", url, stdin="password\n")

        assert run("", leader, "user", "add", "root", "--role", "admin").returncode == 0
        nodes.wait_until(lambda: not nodes.status(stuck), "the stuck node to require a login")
        assert run("root", stuck, "user", "add", "ann", "--role", "read").returncode == 0
        with closing(
            raftsql.connect(f"raftsql://ann:password@{nodes.addresses[stuck - 1]}/")
        ) as ann:
            assert ann.execute("SELECT count(*) FROM sines").fetchone() == (1,)
        record = nodes.data(stuck) / "repair"
        nodes.wait_until(lambda: read_metadata(Files(), record)["foreseen"], "a saved record")
        nodes.kill(leader)
        nodes.kill(stuck)
        nodes.start(stuck)
        nodes.wait_until(lambda: DIVERGE in run("root", stuck, "repair").stdout, "the stuck node")
        for user in ("", "ann"):
            denied = run(user, stuck, "repair")
            assert (denied.returncode, denied.stdout) == (1, "")
        nodes.start(leader)
        nodes.wait_until(lambda: "healthy" in run("root", stuck, "repair").stdout, "the leader")
        nodes.expect_errors(KEPT_DATA)
        assert run("root", stuck, "repair", "--keep", str(leader), "--yes").returncode == 0


@pytest.mark.slow
def test_verify_repairs_leader_that_differs_from_majority(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        leader, *_ = nodes.edit_and_lead("UPDATE accounts SET balance = 101 WHERE id = 7")
        report = nodes.verify()
        assert (report["equal"], report["repaired"]) == (False, [leader])
        nodes.wait_until(lambda: is_repaired(nodes, leader), "the repair")
        nodes.assert_healthy()


class WithLearners(AdminCluster):
    """A cluster in which every node after the first joins as a permanent learner."""

    def command(self, number: int) -> list[str]:
        return [*super().command(number), *(["--learner"] if number > 1 else [])]


@pytest.mark.slow
def test_only_voter_is_a_majority_for_its_learners(tmp_path: Path) -> None:
    with WithLearners(tmp_path / "nodes", 1) as nodes, closing(nodes.connect()) as connection:
        connection.execute("CREATE TABLE t AS SELECT 1 AS x")
        learners = [nodes.add_node(), nodes.add_node()]
        for learner in learners:
            edit(nodes, learner, "DELETE FROM t")
        connection.execute("UPDATE t SET x = 2")
        for learner in learners:
            nodes.wait_until(partial(is_repaired, nodes, learner), "the repair")
        assert nodes.verify()["equal"]


@pytest.mark.slow
def test_periodic_verification_repairs_edited_node(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path, 3, "--verify-interval-seconds", "2") as nodes:
        edited = nodes.follower()
        edit(nodes, edited, "UPDATE accounts SET balance = 101 WHERE id = 7")
        nodes.wait_until(lambda: is_repaired(nodes, edited), "the repair")

        def equal() -> bool:
            verified = nodes.status(nodes.leader()).get("last_verify") or {}
            return bool(verified.get("equal") and verified.get("complete"))

        nodes.wait_until(equal, "a successful verification")


def test_majority_repairs_leader_that_cannot_apply_its_entry(tmp_path: Path) -> None:
    with FaultyCluster(tmp_path) as nodes:
        leader = nodes.leader()
        nodes.node(leader).expect_errors("injected failure")
        nodes.data(leader).with_suffix(".fails").touch()
        nodes.execute("UPDATE accounts SET balance = balance + 1 /* fail to apply */")
        nodes.wait_until(lambda: is_repaired(nodes, leader), "the repair")
        nodes.assert_healthy()
        assert nodes.stored(leader, "SELECT sum(balance) FROM accounts") == 808
