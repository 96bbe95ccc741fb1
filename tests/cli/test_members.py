"""Membership changes and failover, with real node processes and the command line."""

import json
import threading
from pathlib import Path
from typing import Any

import pytest

import raftsql as client
from raftsql.storage.datadir import DataDir, Identity
from raftsql.storage.files import Files
from raftsql_common import frames
from raftsql_common.request_options import Consistency, StatementOptions
from raftsql_common.stored_types import Statement
from tests.cli import patient_node
from tests.support.nodes import Cluster, Node, raftsql, send_request
from tests.support.ports import free_port
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def rows(url: str, sql: str, **options: Any) -> list[tuple[Any, ...]]:
    with client.connect(url, autocommit=True, **options) as connection:
        return list(connection.execute(sql).fetchall())


def write(url: str, *statements: str) -> None:
    with client.connect(url, autocommit=True, timeout=60) as connection:
        for statement in statements:
            connection.execute(statement)


def members(node: Node) -> dict[int, dict[str, Any]]:
    return {member["node_id"]: member for member in node.status().get("members", [])}


def run_admin(name: str, *arguments: str, url: str) -> tuple[int, str]:
    result = raftsql(name, *arguments, "--url", url)
    assert "Traceback" not in result.stderr
    return result.returncode, result.stdout + result.stderr


def test_any_node_serves_reads_and_writes_after_joining(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE t (x)")
    for number, node in enumerate(nodes):
        write(node.url, f"INSERT INTO t VALUES ({number})")
        assert len(rows(node.url, "SELECT x FROM t")) == number + 1
    code, output = run_admin("members", url=nodes[2].url)
    assert code == 0
    assert all(node.address in output for node in nodes)


def test_identical_command_lines_bootstrap_and_restart_one_cluster(cluster: Cluster) -> None:
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    flags = ["--bootstrap-expect", "3", "--join", ",".join(addresses)]
    nodes = [cluster.node(*flags, address=address) for address in addresses]
    for node in (nodes[2], nodes[0]):
        node.start()
    nodes[0].wait_for(lambda s: "2 found" in str(s.get("waiting_for")), "two waiting nodes")
    nodes[1].start()
    for node in nodes:
        node.wait_until_ready()
    nodes[0].wait_for(lambda s: sum(m["voter"] for m in s["members"]) == 3, "three voters")
    assert len({node.status()["cluster"] for node in nodes}) == 1
    write(nodes[1].url, "CREATE TABLE t (x)")
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()
    assert rows(nodes[2].url, "SELECT count(*) FROM t") == [(0,)]


@pytest.mark.slow
def test_emptied_bootstrap_node_reports_foreign_cluster(
    cluster: Cluster,
) -> None:
    first, second, third = cluster.start_nodes(3)
    write(second.url, "CREATE TABLE t (x)")
    first.stop()
    first.directory.rename(first.directory.with_suffix(".lost"))
    first.expect_errors("clients may read the wrong data")
    first.start()
    alone = first.wait_for(lambda s: "--join" in str(s.get("unready_reason")), "the warning")
    assert (alone["ready"], len(alone["members"])) == (False, 1)
    # The warning suggests removing the node from its old cluster, which then stops contacting it.
    command = f"raftsql remove 1 --url {alone['unready_reason'].split('--join ')[1]}"
    assert command in alone["unready_reason"]
    wait_until(lambda: "clients may read the wrong data" in first.output(), "the log message")
    assert first.output().count("clients may read the wrong data from this node") == 1
    assert run_admin("remove", "1", "--yes", url=f"{second.address},{third.address}")[0] == 0
    first.wait_for(lambda s: s["ready"], "the warning to clear")


@pytest.mark.slow
@pytest.mark.smoke
def test_removed_node_is_notified_and_cannot_rejoin(cluster: Cluster) -> None:
    first, second, third = cluster.start_nodes(3)
    removed_id = third.status()["node_id"]
    for _ in range(2):  # Removal is idempotent.
        code, output = run_admin("remove", str(removed_id), "--yes", url=second.url)
        assert code == 0, output
    third.wait_for(lambda s: s["role"] == "removed", "the removal")
    wait_until(lambda: "was removed from the cluster" in third.output(), "the log message")
    write(first.url, "CREATE TABLE t (x)")
    body = frames.encode(Statement("SELECT 1"))
    run = frames.Run(1, 1, body, options=StatementOptions(consistency=Consistency.STALE))
    assert "removed" in send_request(third.address, run).message
    third.kill()
    third.start()
    third.wait_for(lambda s: s["role"] in ("removed", "follower", "learner"), "the restart")
    third.kill()
    code, output = run_admin("remove", "77", "--yes", url=first.url)
    assert code == 1
    assert "77" in output
    # The ID cannot be reused, even with an empty data directory.
    again = cluster.node(
        "--join", first.address, "--node-id", str(removed_id), name="again"
    ).start()
    assert again.wait_for_exit() == 1
    assert "removed" in again.output()


def test_removed_leader_gives_up_leadership(cluster: Cluster) -> None:
    cluster.start_nodes(3)
    leader = cluster.leader()
    number = leader.status()["node_id"]
    other = next(node for node in cluster.nodes if node is not leader)
    code, output = run_admin("remove", str(number), "--yes", url=other.url)
    assert code == 0, output
    leader.wait_for(lambda s: s["role"] == "removed", "the removal")
    other.wait_for(lambda s: s["leader"] not in (None, number), "another leader")
    write(other.url, "CREATE TABLE t (x)")


def test_rejects_wiped_node_with_its_old_id(cluster: Cluster) -> None:
    first, _, third = cluster.start_nodes(3)
    number = third.status()["node_id"]
    third.kill()
    wiped = cluster.node(
        "--join", first.address, "--node-id", str(number), address=third.address, name="wiped"
    ).start()
    assert wiped.wait_for_exit() == 1
    assert "different data directory" in wiped.output()
    # Without --node-id it gets a new ID, but only after the old member is removed.
    wiped.flags = ["--join", first.address]
    assert wiped.start().wait_for_exit() == 1
    assert f"`raftsql remove {number}`" in wiped.output()
    assert run_admin("remove", str(number), "--yes", url=first.url)[0] == 0
    wiped.start().wait_until_ready()
    assert wiped.status()["node_id"] not in (1, 2, number)


def test_rejects_node_of_another_cluster(cluster: Cluster) -> None:
    first = cluster.bootstrap()
    outsider = cluster.node("--join", first.address)
    datadir = DataDir.create(
        outsider.directory, Files(), Identity(cluster=12345, node=2, unique="elsewhere")
    )
    datadir.close()
    outsider.start()
    outsider.wait_for(lambda s: s["role"] == "learner", "the node to start")
    assert list(members(first)) == [1]
    with pytest.raises(client.Error):
        client.connect(outsider.url, timeout=1).execute("SELECT 1")


def test_node_restarts_with_new_address(cluster: Cluster) -> None:
    first, second, third = cluster.start_nodes(3)
    write(first.url, "CREATE TABLE t (x)")
    third.kill()
    third.address = f"127.0.0.1:{free_port()}"
    third.start().wait_until_ready()
    number = third.status()["node_id"]
    first.wait_for(
        lambda s: any(
            m["node_id"] == number and m["address"] == third.address for m in s["members"]
        ),
        "the new address",
    )
    second.kill()
    write(first.url, "INSERT INTO t VALUES (1)")
    assert rows(third.url, "SELECT x FROM t") == [(1,)]


@pytest.mark.parametrize("is_new", [False, True])
def test_node_recovers_after_wrong_advertised_address_is_fixed(
    cluster: Cluster, is_new: bool
) -> None:
    """A node rejoins after restarting with a corrected advertised address.

    The leader couldn't reach the node at the wrong address, so the node's own log has no record of
    that address.
    """
    first = cluster.bootstrap()
    node = cluster.node("--join", first.address, "--learner")
    if not is_new:
        node.start().wait_until_ready()
        node.stop()
    correct_flags = list(node.flags)
    wrong = f"127.0.0.1:{free_port()}"
    node.flags += ["--advertise", wrong]
    node.start()
    first.wait_for(lambda s: wrong in [m["address"] for m in s["members"]], "the wrong address")
    node.stop()
    node.flags = correct_flags
    node.start().wait_until_ready()
    first.wait_for(lambda s: node.address in [m["address"] for m in s["members"]], "the fix")


def test_all_nodes_restart_with_new_addresses(cluster: Cluster) -> None:
    """The nodes find each other through the addresses in --join."""
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE t (x)")
    for node in nodes:
        node.kill()
    for node in nodes:
        node.address = f"127.0.0.1:{free_port()}"
    for node in nodes:
        node.flags = ["--join", ",".join(other.address for other in nodes)]
        node.start()
    for node in nodes:
        node.wait_until_ready()
    write(cluster.leader().url, "INSERT INTO t VALUES (1)")


def test_transfers_leadership_to_given_node(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    leader = cluster.leader()
    target = next(node for node in nodes if node is not leader)
    number = target.status()["node_id"]
    code, output = run_admin("transfer", str(number), url=leader.url)
    assert (code, output.strip()) == (0, f"node {number} is the leader")
    assert target.is_leader()
    code, output = run_admin("transfer", "99", url=leader.url)
    assert code == 1
    assert "99" in output
    code, output = run_admin("transfer", "--json", url=leader.url)
    assert code == 0
    assert json.loads(output)["leader"] != number


def test_promotes_and_demotes_member(cluster: Cluster) -> None:
    first = cluster.bootstrap()
    learner = cluster.node("--join", first.address, "--learner").start().wait_until_ready()
    learner.wait_for(lambda s: s["role"] == "learner", "the learner role")
    write(learner.url, "CREATE TABLE t (x)")
    assert rows(learner.url, "SELECT count(*) FROM t") == [(0,)]
    assert run_admin("promote", "2", url=first.url)[0] == 0
    learner.wait_for(lambda s: s["role"] == "follower", "the promotion")
    assert run_admin("demote", "2", url=first.url)[0] == 0
    learner.wait_for(lambda s: s["role"] == "learner", "the demotion")
    code, output = run_admin("promote", "9", url=first.url)
    assert code == 1
    assert "--join" in output


def test_status_works_without_quorum(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    for node in nodes[1:]:
        node.kill()
    result = raftsql("status", "--json", "--url", nodes[0].url)
    assert result.returncode == 0, result.stderr
    status = json.loads(result.stdout)
    assert status["role"] in ("leader", "follower", "candidate")
    assert {"term", "node_id", "applied_index", "leader", "members"} <= status.keys()
    nodes[0].wait_for(lambda s: s["role"] != "leader", "the leader to step down")
    nodes[0].wait_for(lambda s: s["leader"] is None, "the node to notice that there is no leader")
    code, output = run_admin("status", url=nodes[0].url)
    assert (code, output.partition(":")[0]) == (0, "unavailable")
    with pytest.raises(client.Error):
        client.connect(nodes[0].url, autocommit=True, timeout=1).execute("CREATE TABLE t (x)")


@pytest.mark.slow  # The node searches for a leader for ten seconds.
def test_removal_fails_without_leader(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    for node in nodes[1:]:
        node.kill()
    nodes[0].wait_for(lambda s: s["role"] != "leader", "the leader to step down")
    nodes[0].wait_for(lambda s: s["leader"] is None, "the node to notice that there is no leader")
    code, output = run_admin("remove", "2", "--yes", url=nodes[0].url)
    assert code == 1
    assert "no leader is known" in output


@pytest.mark.slow
def test_rejects_removal_that_would_lose_quorum(
    cluster: Cluster,
) -> None:
    first, second, third = cluster.start_nodes(3)
    healthy, down = (node.status()["node_id"] for node in (second, third))
    third.kill()
    leader = cluster.leader()
    leader.wait_for(
        lambda s: any(
            m["node_id"] == down and (m["last_contact_ms"] or 0) > 2000 for m in s["members"]
        ),
        "the killed node to become unresponsive",
    )
    refusal = run_admin("remove", str(healthy), "--yes", url=first.url)[1]
    assert "remaining voters" in refusal
    assert [node for node in (first, second, third) if node.address in refusal] == [third]
    assert "majority" not in refusal, "a majority is up"
    assert run_admin("remove", str(down), "--yes", url=first.url)[0] == 0
    write(first.url, "CREATE TABLE t (x)")


@pytest.mark.parametrize("paused", [False, True])
def test_removes_failed_leader_through_follower(cluster: Cluster, paused: bool) -> None:
    """`raftsql remove` can remove a failed leader through a follower.

    The command arrives during the election, while the follower still considers the failed node the
    leader.
    """
    nodes = cluster.start_nodes(3)
    lost = cluster.leader()
    number = lost.status()["node_id"]
    queried = next(node for node in nodes if node is not lost)
    if paused:
        lost.pause()
    else:
        lost.kill()
    code, output = run_admin("remove", str(number), "--yes", url=queried.url)
    assert code == 0, output
    assert number not in members(queried)


def test_serves_stale_reads_without_quorum(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE t (x)", "INSERT INTO t VALUES (1)")
    alone = nodes[2]
    read = "SELECT x FROM t"
    newest = cluster.leader().status()["applied_index"]
    alone.wait_for(lambda status: status["applied_index"] >= newest, "the row to be applied")
    for node in nodes[:2]:
        node.kill()
    assert rows(alone.url, read, consistency="stale") == [(1,)]
    with pytest.raises(client.Error):
        rows(alone.url, read, timeout=1)


class Load:
    """A client that writes and reads continuously, and records any errors."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.count = 0
        self.errors: list[BaseException] = []
        self._counting = threading.Lock()
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._singles),
            threading.Thread(target=self._transactions),
        ]
        for thread in self._threads:
            thread.start()

    def _singles(self) -> None:
        self._work(self._single, autocommit=True)

    def _transactions(self) -> None:
        self._work(self._transaction, autocommit=False)

    def _work(self, operation: Any, *, autocommit: bool) -> None:
        with client.connect(self.url, autocommit=autocommit, timeout=60) as connection:
            while not self._stop.is_set():
                try:
                    operation(connection)
                    with self._counting:
                        self.count += 1
                except BaseException as error:
                    self.errors.append(error)
                    if not autocommit:
                        connection.rollback()

    def _single(self, connection: Any) -> None:
        connection.execute("INSERT INTO t VALUES (1)")
        connection.execute("SELECT count(*) FROM t").fetchall()

    def _transaction(self, connection: Any) -> None:
        connection.execute("INSERT INTO t VALUES (2)")
        connection.execute("UPDATE t SET x = x WHERE x = 3")
        connection.commit()

    def wait_for_progress(self, more: int) -> None:
        """Wait until `more` additional operations have completed, or one has failed."""
        goal = self.count + more
        wait_until(lambda: self.count >= goal or self.errors, "progress")

    def end(self) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()


@pytest.mark.slow
def test_graceful_leader_stop_fails_no_requests(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Node, "program", patient_node.PROGRAM)
    flags = ("--election-timeout-ms", "10000", "--idle-transaction-timeout-ms", "45000")
    nodes = cluster.start_nodes(3, *flags)
    write(nodes[0].url, "CREATE TABLE t (x)")
    load = Load(cluster.url)
    try:
        for _ in range(3):
            load.wait_for_progress(20)
            leader = cluster.leader()
            assert leader.stop() == 0
            load.wait_for_progress(20)
            leader.start().wait_until_ready()
    finally:
        load.end()
    assert load.errors == []
    ones = rows(cluster.url, "SELECT count(*) FROM t")[0][0]
    assert ones == load.count


@pytest.mark.smoke
def test_writes_apply_exactly_once_when_leader_is_killed(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE n (v)", "INSERT INTO n VALUES (0)")
    result = [0]
    errors = []
    stop = threading.Event()

    def count_up() -> None:
        with client.connect(cluster.url, autocommit=True, timeout=60) as connection:
            while not stop.is_set():
                try:
                    connection.execute("UPDATE n SET v = v + 1")
                    result[0] += 1
                except client.Error as error:
                    errors.append(error)

    threads = [threading.Thread(target=count_up) for _ in range(3)]
    for thread in threads:
        thread.start()
    try:
        for _ in range(2):
            goal = result[0] + 30
            wait_until(lambda: result[0] >= goal, "progress")  # noqa: B023
            leader = cluster.leader()
            leader.kill()
            goal = result[0] + 30
            wait_until(lambda: result[0] >= goal, "progress")  # noqa: B023
            leader.start().wait_until_ready()
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    assert errors == []
    assert rows(cluster.url, "SELECT v FROM n") == [(result[0],)]


def test_paused_leader_is_replaced_and_steps_down(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE t (x)")
    leader = cluster.leader()
    leader.pause()
    others = [node for node in nodes if node is not leader]
    others[0].wait_for(
        lambda s: s["leader"] and s["leader_address"] != leader.address, "another leader"
    )
    write(others[0].url, "INSERT INTO t VALUES (1)")
    leader.resume()
    leader.wait_for(lambda s: s["role"] == "follower", "the leader to step down")
    assert rows(leader.url, "SELECT x FROM t") == [(1,)]


def test_lagging_node_receives_snapshot(cluster: Cluster) -> None:
    nodes = cluster.start_nodes(3, "--max-log-entries", "50", "--log-tail-entries", "10")
    lagging = next(node for node in nodes if node is not cluster.leader())
    lagging.kill()
    running = [node for node in nodes if node is not lagging]
    with client.connect(running[0].url, autocommit=True) as connection:
        connection.execute("CREATE TABLE t (x INTEGER PRIMARY KEY, y)")
        # Until its first compaction, the leader queues the missing entries for the lagging node.
        for end in (200, 400):
            for number in range(end - 200, end):
                connection.execute("INSERT INTO t VALUES (?, randomblob(1000))", (number,))
            for node in running:
                node.wait_for(lambda s, n=end - 100: s["first_index"] > n, "log compaction")
    expected = rows(running[0].url, "SELECT * FROM t")
    lagging.start().wait_until_ready()
    lagging.wait_for(lambda s: s["first_index"] > 300, "the snapshot")
    assert rows(lagging.url, "SELECT * FROM t") == expected
    assert "installed a snapshot" in lagging.output()
    write(lagging.url, "INSERT INTO t VALUES (1000, 'after')")
    lagging.kill()
    lagging.start().wait_until_ready()
    assert len(rows(lagging.url, "SELECT * FROM t")) == 401


@pytest.mark.slow
@pytest.mark.smoke
def test_recovers_from_lost_quorum(cluster: Cluster, tmp_path: Path) -> None:
    nodes = cluster.start_nodes(3)
    write(nodes[0].url, "CREATE TABLE t (x)")
    with client.connect(nodes[0].url, autocommit=True) as connection:
        position = connection.watch("t").position
    write(nodes[0].url, "INSERT INTO t VALUES (1)")
    survivor = nodes[1]
    newest = cluster.leader().status()["commit_index"]
    survivor.wait_for(lambda status: status["applied_index"] >= newest, "the row")
    number = survivor.status()["node_id"]
    flags = ["--data-dir", str(survivor.directory), "--members", f"{number}={survivor.address}"]
    busy = raftsql("recover", *flags, "--yes")
    assert busy.returncode == 1
    assert "by another process" in busy.stderr
    for node in nodes:
        node.kill()
    queried = raftsql("recover", *flags)
    assert queried.returncode == 0
    assert "nothing was changed" in queried.stdout
    assert "lost" in queried.stdout
    outsider = raftsql("recover", *flags[:2], "--members", f"9={survivor.address}", "--yes")
    assert outsider.returncode == 1
    nowhere = raftsql("recover", "--data-dir", str(tmp_path / "none"), *flags[2:])
    assert nowhere.returncode == 1
    assert "not a raftsql data directory" in nowhere.stderr
    result = raftsql("recover", *flags, "--yes")
    assert result.returncode == 0, result.stderr
    survivor.start().wait_until_ready()
    write(survivor.url, "INSERT INTO t VALUES (2)")
    assert rows(survivor.url, "SELECT x FROM t") == [(1,), (2,)]
    with (
        client.connect(survivor.url, autocommit=True) as connection,
        pytest.raises(client.ChangesLost, match="restored or recovered"),
    ):
        next(connection.watch("t", since=position))
    # If a lost member returns after all, it learns that it was removed.
    nodes[2].start()
    nodes[2].wait_for(lambda s: s["role"] == "removed", "the removal")
    # It can't know whether the survivor is a copy, so the advice covers both cases.
    advice = raftsql("status", "--url", nodes[2].url).stdout
    assert "stop the copy" in advice
    assert "stop it" not in advice
    fresh = cluster.node("--join", survivor.address).start().wait_until_ready()
    assert rows(fresh.url, "SELECT x FROM t") == [(1,), (2,)]
